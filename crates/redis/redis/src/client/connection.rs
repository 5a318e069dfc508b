//! The socket of a client: reads commands for the session, and writes the replies.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use ringway_net::buffers::PooledBuffer;
use ringway_net::clock;
use ringway_net::counters::ConnectionEnd;
use ringway_net::edge::{ClientStream, Connection, DrainWatch, Transport as _};
use ringway_redis_core::departure::{Activity, Departure};
use ringway_resp::request::RequestParser;
use ringway_resp::write;
use tokio::io::{AsyncReadExt as _, AsyncWrite as _, AsyncWriteExt as _};
use tokio::time::{Instant, Sleep, sleep, sleep_until, timeout};

use super::{Client, Replies};
use crate::session::{Progress, Session};
use crate::worker::Worker;

/// Room for a read, and room for a read while a long request arrives.
const READ_BYTES: usize = 4 << 10;
const READ_BYTES_LONG: usize = 64 << 10;
/// The socket is not read while this many bytes of commands wait for their turn.
const WAITING_BYTES_MAX: usize = 1 << 20;
/// Longest request of a client that has not logged in.
const LOGIN_BYTES_MAX: usize = 16 << 10;
/// A client that needs a password must send it within this time.
const LOGIN_TIME_MAX: Duration = Duration::from_secs(60);
/// After the last reply, the client's input is dropped for at most this long. A reset could destroy that reply.
const LINGER_TIME_MAX: Duration = Duration::from_secs(1);
/// A worker that stops serves a connection as usual until it has this age. A library that is still in its greeting cannot
/// be told to move, and fails its first command if it is closed.
const NEW_CLIENT_TIME: Duration = Duration::from_secs(1);
/// A client that closes this long after its last command has waited for replies, and has given up. One that only sends,
/// or that reads on after it has closed its side, closes at once.
const GIVE_UP_TIME: Duration = Duration::from_millis(250);

/// Serves a client until it leaves or the worker stops.
pub(crate) async fn serve(worker: Rc<Worker>, connection: Connection) -> ConnectionEnd {
    let Connection { stream, peer, local, drain, lacks_tls, lacks_certificate } = connection;
    if lacks_tls {
        return refuse(stream, "ERR ringway: this port accepts only TLS; use rediss:// or --tls").await;
    }
    if lacks_certificate {
        return refuse(stream, "ERR ringway: this port requires a client certificate; use --cert and --key")
            .await;
    }
    let refusal = worker.view().options.refusal(peer.ip());
    if let Some(error) = refusal {
        return refuse(stream, error).await;
    }
    stream.watch_client();
    let client = Rc::new(Client::new(&worker, peer, local));
    let session = Session::new(worker, Rc::clone(&client));
    let mut connection = ClientConnection {
        login_deadline: (!session.is_logged_in()).then(|| Box::pin(sleep(LOGIN_TIME_MAX))),
        stream,
        drain,
        client,
        session,
        input: PooledBuffer::none(),
        parser: RequestParser::default(),
        read_at: clock::now(),
        is_stalled: false,
        is_broken: false,
        has_split_transaction: false,
        state: State::Open,
    };
    poll_fn(|cx| Poll::Ready(connection.client.entry.waker.get_or_init(|| cx.waker().clone()))).await;
    let end = poll_fn(|cx| connection.poll(cx)).await;
    connection.session.end();
    if matches!(connection.state, State::Closing(_))
        && !connection.is_broken
        && !connection.client.entry.is_ending()
    {
        Box::pin(linger(&mut connection.stream)).await;
    }
    end
}

async fn refuse(mut stream: ClientStream, error: &str) -> ConnectionEnd {
    let _ = stream.write_all(&write::error(error)).await;
    Box::pin(linger(&mut stream)).await;
    ConnectionEnd::Protocol
}

async fn linger(stream: &mut ClientStream) {
    let close = async {
        stream.shutdown().await?;
        tokio::io::copy(stream, &mut tokio::io::sink()).await
    };
    let _ = timeout(LINGER_TIME_MAX, close).await;
}

struct ClientConnection {
    stream: ClientStream,
    drain: DrainWatch,
    client: Rc<Client>,
    session: Session,
    input: PooledBuffer,
    parser: RequestParser,
    /// When bytes were last read.
    read_at: Instant,
    /// The next command is complete, and waits for the replies to earlier ones.
    is_stalled: bool,
    /// No reply can be written. The commands that have arrived whole are still executed, as at a server.
    is_broken: bool,
    /// The client has waited for a reply within a transaction. Libraries obey `MOVING` at once, and would send the rest of
    /// such a transaction on a new connection.
    has_split_transaction: bool,
    login_deadline: Option<Pin<Box<Sleep>>>,
    state: State,
}

enum State {
    Open,
    /// The worker stops, and serves the client as usual until the moment to close it.
    Stopping(Box<Stop>),
    /// Further input is ignored. The connection ends when the commands that have arrived are answered.
    Closing(ConnectionEnd),
}

struct Stop {
    drain_end: Duration,
    /// `None` while the connection is new.
    departure: Option<Departure>,
    /// The last [`ClientConnection::read_at`] that the departure knows of.
    read_at: Instant,
    timer: Pin<Box<Sleep>>,
}

impl Drop for ClientConnection {
    fn drop(&mut self) {
        self.client.end();
    }
}

impl ClientConnection {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<ConnectionEnd> {
        if let Some(end) = self.client.entry.end.get() {
            return Poll::Ready(*end);
        }
        self.client.replies.borrow_mut().is_task_woken = false;
        if self.read(cx).is_err() {
            self.note_end_of_input();
            (self.is_broken, self.state) = (true, State::Closing(ConnectionEnd::Broken));
        }
        self.execute();
        self.follow_state(cx);
        let is_ending = self.is_broken || matches!(self.state, State::Closing(_));
        if self.session.is_blocked() && is_ending && !self.session.interrupt_blocking_command() {
            self.session.end();
            if !matches!(self.state, State::Closing(_)) {
                self.state = State::Closing(ConnectionEnd::Broken);
            }
        }
        let written = self.write(cx);
        if written.is_pending() && matches!(self.state, State::Closing(_)) && self.session.is_logged_in() {
            self.discard_input(cx);
        }
        self.client.input_bytes.set(self.input.len() + self.session.queued_bytes());
        self.client.may_grow(&self.client.replies.borrow(), 0);
        if let Poll::Ready(Err(_)) = written {
            self.client.entry.set_has_left();
            self.is_broken = true;
            self.client.entry.wake();
        }
        match self.state {
            State::Closing(end) if written.is_ready() && self.session.is_idle() => {
                Poll::Ready(if self.is_broken { ConnectionEnd::Broken } else { end })
            }
            _ if self.client.entry.has_left() && self.drain.has_lost_place(cx) => {
                self.is_broken = true;
                Poll::Ready(ConnectionEnd::Broken)
            }
            _ => Poll::Pending,
        }
    }

    /// Reads until the socket is empty. After a long read, other tasks run first.
    fn read(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let is_full = self.is_stalled && self.input.len() >= WAITING_BYTES_MAX;
        if is_full || matches!(self.state, State::Closing(_)) {
            return Ok(());
        }
        let before = self.input.len();
        while self.stream.poll_readable(cx)?.is_ready() {
            if self.input.len() - before >= READ_BYTES_LONG {
                cx.waker().wake_by_ref();
                break;
            }
            self.input.ensure(if self.input.len() < READ_BYTES { READ_BYTES } else { READ_BYTES_LONG });
            match pin!(self.stream.read_buf(&mut *self.input)).poll(cx) {
                Poll::Ready(Ok(1..)) => self.read_at = clock::now(),
                Poll::Pending => break,
                // Many clients close TLS without its closing message.
                Poll::Ready(Err(error)) if error.kind() != io::ErrorKind::UnexpectedEof => return Err(error),
                Poll::Ready(_) => {
                    self.note_end_of_input();
                    self.state = State::Closing(ConnectionEnd::Finished);
                    break;
                }
            }
        }
        Ok(())
    }

    /// A client may send its whole pipeline before it reads. Unless the rest is taken, both sides wait for ever.
    #[cold]
    fn discard_input(&mut self, cx: &mut Context<'_>) {
        let result = pin!(tokio::io::copy(&mut self.stream, &mut tokio::io::sink())).poll(cx);
        // TLS must not be read again after an error.
        if matches!(result, Poll::Ready(Err(error)) if error.kind() != io::ErrorKind::UnexpectedEof) {
            self.is_broken = true;
            cx.waker().wake_by_ref();
        }
    }

    /// Drops the waiting commands of a client that has given up. They would overwrite what it writes after it has connected
    /// anew, also at servers that are not late.
    #[cold]
    fn note_end_of_input(&mut self) {
        self.client.entry.set_has_left();
        if self.is_stalled && clock::now() >= self.read_at + GIVE_UP_TIME {
            self.input = PooledBuffer::none();
            self.parser.reset();
        }
    }

    /// Passes complete commands to the session until one has to wait.
    fn execute(&mut self) {
        let was_full = self.is_stalled && self.input.len() >= WAITING_BYTES_MAX;
        self.session.resume();
        self.is_stalled = false;
        if !self.input.is_empty() {
            self.client.entry.set_active(clock::now());
            let (view, was_answered, mut done) = (self.session.view(), self.client.is_answered(), 0);
            let problem = loop {
                if !self.parser.has_begun() {
                    done += self.session.forward_simple(&view, &self.input[done..]);
                }
                let rest @ [_, ..] = &self.input[done..] else { break None };
                let length = match self.parser.parse(rest) {
                    Ok(Some(length)) => length,
                    Ok(None) if rest.len() > LOGIN_BYTES_MAX && !self.session.is_logged_in() => {
                        break Some("unauthenticated bulk length".to_owned());
                    }
                    Ok(None) => break None,
                    Err(error) => break Some(error.to_string()),
                };
                match self.session.execute(&view, self.parser.request(rest)) {
                    Progress::Done => done += length,
                    Progress::Later => {
                        self.is_stalled = true;
                        break None;
                    }
                    Progress::Quit => {
                        (done, self.state) = (self.input.len(), State::Closing(ConnectionEnd::Finished));
                    }
                }
                self.parser.reset();
            };
            self.input.consume(done);
            self.has_split_transaction |= self.session.is_in_transaction();
            // A client that has more to send needs each reply at once, to make room.
            if was_answered && !self.is_stalled {
                self.client.begin_pipeline();
            }
            if let Some(problem) = problem {
                self.session.refuse_input(&problem);
                self.input.clear();
                self.state = State::Closing(ConnectionEnd::Protocol);
            }
        }
        self.input.release_if_empty();
        if was_full && !(self.is_stalled && self.input.len() >= WAITING_BYTES_MAX) {
            // The socket was not read, so nothing else would wake this task. Its end may have come long ago.
            self.read_at = clock::now();
            self.client.entry.wake();
        }
    }

    /// Follows the timers and the worker's drain.
    fn follow_state(&mut self, cx: &mut Context<'_>) {
        self.session.poll_timers(cx);
        self.login_deadline.take_if(|_| self.session.is_logged_in());
        if self.login_deadline.as_mut().is_some_and(|deadline| deadline.as_mut().poll(cx).is_ready()) {
            self.state = State::Closing(ConnectionEnd::HeaderTimeout);
        }
        if self.client.must_close() && !matches!(self.state, State::Closing(_)) {
            self.state = State::Closing(ConnectionEnd::Broken);
        }
        if self.drain.is_draining(cx) && self.follow_stop(cx).is_ready() {
            self.state = State::Closing(ConnectionEnd::Finished);
        }
    }

    /// Ready when a worker that stops must close this client.
    #[cold]
    fn follow_stop(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let shared = &self.client.shared;
        let now = shared.now();
        if matches!(self.state, State::Open) {
            self.state = State::Stopping(Box::new(Stop {
                drain_end: now + shared.options.borrow().drain_time,
                departure: None,
                read_at: self.read_at,
                timer: Box::pin(sleep_until(self.client.entry.since + NEW_CLIENT_TIME)),
            }));
        }
        let State::Stopping(stop) = &mut self.state else { return Poll::Pending };
        let has_sent = std::mem::replace(&mut stop.read_at, self.read_at) != self.read_at;
        if stop.departure.is_none() {
            ready!(stop.timer.as_mut().poll(cx));
        }
        let departure = stop.departure.get_or_insert_with(|| {
            let notice_time = if self.has_split_transaction { None } else { self.session.announce_move() };
            match notice_time {
                Some(time) => Departure::announced(now + time, stop.drain_end),
                None => Departure::new(now, stop.drain_end),
            }
        });
        let activity = if self.session.is_in_transaction() {
            Activity::InTransaction
        } else if self.session.is_idle() && self.input.is_empty() {
            Activity::Quiet
        } else {
            Activity::Busy
        };
        let close_at = departure.close_at(now, activity, has_sent);
        if close_at <= now {
            return Poll::Ready(());
        }
        stop.timer.as_mut().reset(shared.started + close_at);
        stop.timer.as_mut().poll(cx)
    }

    /// Ready when all replies that have arrived are written.
    fn write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let replies = &mut *self.client.replies.borrow_mut();
        replies.repeat_invalidations();
        let Replies { output, early, .. } = replies;
        early.release_if_empty();
        if self.is_broken {
            *output = PooledBuffer::none();
            return Poll::Ready(Ok(()));
        }
        while !output.is_empty() {
            let written = match self.stream.write_last(output) {
                Some(written) => written?,
                None => ready!(Pin::new(&mut self.stream).poll_write(cx, output))?,
            };
            output.consume(written);
        }
        output.release_if_empty();
        Pin::new(&mut self.stream).poll_flush(cx)
    }
}
