//! Parks an idle connection: it keeps its stream and its timeouts, and frees the state and the future of its requests.
//!
//! Most connections of a proxy are idle. Waking one costs two allocations, so a busy connection is parked only once in
//! [`BUSY_TIME`].

use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use ringway_net::edge::Transport;
use tokio::task::unconstrained;
use tokio::time::{Sleep, sleep};

use super::Http1Connection;
use super::wire::{ClientPolicy, Http1Wire};
use crate::clock;
use crate::counters::ConnectionEnd;
use crate::edge::ConnectionInfo;
use crate::edge::connection::{ConnectionContext, GracefulConnection};
use crate::edge::gate::{RequestGate, RequestHandler};
use crate::edge::timing::ConnectionClock;

/// A connection that wakes within this time after a response is busy, and stays awake for the same time.
const BUSY_TIME: Duration = Duration::from_secs(1);

/// One connection, which [`crate::edge::connection`] drives.
pub(in crate::edge) struct ParkableConnection<T: Transport, S, C: RequestHandler, F> {
    /// The stream, while the connection is parked.
    parked: Option<T>,
    awake: Option<AwakeConnection<T, F>>,
    /// Makes the future of an awake connection. Its output is that of [`Http1Connection::serve`].
    serve: fn(Http1Connection<T, S, C>) -> F,
    info: ConnectionInfo,
    clock: Rc<ConnectionClock>,
    worker: Rc<ConnectionContext<S>>,
    gate: RequestGate<C>,
}

struct AwakeConnection<T: Transport, F> {
    wire: Rc<Http1Wire<T>>,
    serving: Pin<Box<F>>,
}

impl<T: Transport, S, C: RequestHandler, F> ParkableConnection<T, S, C, F> {
    /// A connection whose first bytes have already been read.
    pub(in crate::edge) fn new(
        stream: T,
        first_bytes: &[u8],
        info: ConnectionInfo,
        clock: Rc<ConnectionClock>,
        worker: Rc<ConnectionContext<S>>,
        gate: RequestGate<C>,
        serve: fn(Http1Connection<T, S, C>) -> F,
    ) -> Self {
        let mut connection = Self { parked: Some(stream), awake: None, serve, info, clock, worker, gate };
        connection.wake(first_bytes);
        connection
    }

    /// Does nothing if the connection is awake.
    #[inline(never)]
    fn wake(&mut self, first_bytes: &[u8]) {
        let Some(stream) = self.parked.take() else { return };
        let (clock, worker, gate) = (Rc::clone(&self.clock), Rc::clone(&self.worker), self.gate.clone());
        let policy = ClientPolicy::of(&worker.options);
        let wire = Rc::new(Http1Wire::new(stream, first_bytes, clock, worker.counters.clone(), policy));
        let connection = Http1Connection { wire: Rc::clone(&wire), info: self.info, worker, gate };
        self.awake = Some(AwakeConnection { wire, serving: Box::pin((self.serve)(connection)) });
    }

    /// The stream keeps the waker of its last read.
    #[inline(never)]
    fn park(&mut self) {
        self.parked = self.awake.take().and_then(|awake| awake.wire.state.borrow_mut().stream.take());
    }
}

impl<T: Transport, S, C: RequestHandler, F> GracefulConnection for ParkableConnection<T, S, C, F>
where
    F: Future<Output = Option<ConnectionEnd>>,
{
    #[inline(always)]
    fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<ConnectionEnd> {
        if let Some(stream) = &mut self.parked {
            // The read reports an error.
            let _ = ready!(stream.poll_readable(cx));
            self.wake(&[]);
        }
        if let Some(awake) = &mut self.awake {
            match ready!(awake.serving.as_mut().poll(cx)) {
                Some(end) => return Poll::Ready(end),
                None => self.park(),
            }
        }
        Poll::Pending
    }

    fn finish(&mut self) {
        self.wake(&[]);
        self.awake.iter().for_each(|awake| awake.wire.finish());
    }

    fn drain(&mut self) {
        self.finish();
        self.awake.iter().for_each(|awake| awake.wire.is_draining.set(true));
    }
}

impl<T: Transport, F> Drop for AwakeConnection<T, F> {
    fn drop(&mut self) {
        self.wire.hang_up();
    }
}

/// How long a connection stays awake between its requests.
pub(super) enum ParkingDelay {
    None,
    /// The connection is busy, and has not waited for a request yet.
    NotStarted,
    Running(Pin<Box<Sleep>>),
}

impl ParkingDelay {
    /// The delay of a connection that has just woken.
    pub(super) fn new(clock: &ConnectionClock) -> Self {
        let is_busy = clock.idle_since().is_some_and(|since| clock::now() < since + BUSY_TIME);
        if is_busy { Self::NotStarted } else { Self::None }
    }

    /// Whether the connection may be parked. If not, the calling task is woken at the end of the delay.
    #[inline]
    pub(super) fn is_over(&mut self, cx: &mut Context<'_>) -> bool {
        match self {
            Self::None => true,
            Self::NotStarted => self.start(cx).is_ready(),
            Self::Running(timer) => timer.is_elapsed(),
        }
    }

    #[cold]
    fn start(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut timer = Box::pin(sleep(BUSY_TIME));
        // This is the only poll, so it must store the waker even if the task has used up the runtime's budget.
        let polled = pin!(unconstrained(&mut timer)).poll(cx);
        *self = Self::Running(timer);
        polled
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::Arc;

    use ringway_net::edge::tasks::Tasks;
    use ringway_net::edge::{WorkerHandle, WorkerId};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;
    use crate::edge::gate::gate;
    use crate::edge::memory::AlwaysReadable;
    use crate::edge::tests::Puppet;

    const REQUEST: &str = "GET /worker HTTP/1.1\r\nhost: x\r\n\r\n";

    /// Sends each text and waits for its milliseconds. Returns whether the connection was parked after each wait, and
    /// the number of successful responses.
    async fn play<const N: usize>(steps: [(&str, u64); N]) -> ([bool; N], usize) {
        let ((mut client, server), service) = (duplex(1 << 16), Rc::new(Puppet::new(WorkerId(0))));
        let handle = WorkerHandle { id: WorkerId(0), tasks: Tasks::new(|_| {}), drain: Rc::default() };
        let worker =
            Rc::new(ConnectionContext::new(Arc::default(), Arc::default(), &handle, Rc::clone(&service)));
        let (stream, info) = (AlwaysReadable(server), ConnectionInfo::without_network());
        let (clock, gate) = (ConnectionClock::new(false), gate(service, 1));
        let mut connection =
            ParkableConnection::new(stream, &[], info, clock, worker, gate, Http1Connection::serve);
        let (mut parked, mut received) = ([false; N], String::new());
        for ((text, millis), is_parked) in steps.into_iter().zip(&mut parked) {
            client.write_all(text.as_bytes()).await.unwrap();
            // The write has woken this task, and a surplus poll would wake a connection that is always readable.
            sleep(Duration::from_millis(1)).await;
            tokio::select! {
                // The end of the wait must not poll the connection.
                biased;
                () = sleep(Duration::from_millis(millis)) => *is_parked = connection.awake.is_none(),
                _ = poll_fn(|cx| connection.poll_end(cx)) => break,
            }
        }
        drop(connection);
        client.read_to_string(&mut received).await.unwrap();
        (parked, received.matches("200 OK").count())
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connection_is_parked_at_once_and_a_busy_one_after_a_delay() {
        assert_eq!(play([("", 5), (REQUEST, 2_000), (REQUEST, 5)]).await, ([true; 3], 2));
        let busy = [5, 5, 900, 200].map(|millis| (REQUEST, millis));
        assert_eq!(play(busy).await, ([true, false, false, true], 4));
    }

    #[tokio::test(start_paused = true)]
    async fn connection_is_not_parked_within_a_request() {
        let request = "\r\nPUT /worker HTTP/1.1\r\nhost: x\r\ncontent-length: 2\r\n\r\nab";
        for (start, rest) in (1..request.len()).map(|at| request.split_at(at)) {
            let steps = [(REQUEST, 2_000), (start, 500), (rest, 5)];
            assert_eq!(play(steps).await, ([true, false, true], 2), "{start:?}");
        }
    }
}
