//! A single request: sends it, reads the response, and counts and records the result.

use std::cell::Cell;
use std::time::Duration;

use crate::audit::{Action, Content, Op, ReadResponse, Session, UNANSWERED};
use crate::engine::{Engine, ScheduledRequest, TargetConnections, nanos};
use crate::keys::NameBuffer;
use crate::outcome::{self, Method, Outcome};
use crate::redis;
use crate::request::RequestHead;
use crate::stats::Phase;
use crate::target::Target;
use crate::wire::{Connection, ExchangeError, Reply};

/// A connection to one target with its buffer, and the client session that it represents.
#[derive(Debug, Default)]
pub(crate) struct ClientConnection {
    link: Link,
    request: Vec<u8>,
    /// The last session token.
    token: Option<String>,
    session: Session,
}

#[derive(Debug, Default)]
enum Link {
    #[default]
    Closed,
    /// HTTP/1.1 or Redis.
    Own(Connection),
    /// HTTP/2, with the body of the last response.
    Shared(Vec<u8>),
}

/// The result of a request.
#[derive(Debug)]
pub(crate) struct RequestResult {
    pub(crate) outcome: Outcome,
    pub(crate) answered: u64,
    /// What a read returned, if the audit could identify it.
    pub(crate) content: Option<Content>,
    /// What a conditional write compares: the entity tag, or with Redis the value itself.
    pub(crate) tag: Option<Vec<u8>>,
}

impl Engine {
    /// Sends a request, reads the response, and counts and records the result.
    pub(crate) async fn perform(
        &self,
        client: &mut ClientConnection,
        job: &ScheduledRequest,
    ) -> RequestResult {
        let invoked = Cell::new(0);
        let sent = Cell::new(false);
        let time_left = (job.due + nanos(self.options.timeout)).saturating_sub(self.clock.now());
        let result = if time_left == 0 {
            Err(())
        } else {
            let exchange = self.exchange(client, job, &invoked, &sent);
            tokio::time::timeout(Duration::from_nanos(time_left), exchange).await.map_err(drop)
        };
        let answered = self.clock.now();
        let (outcome, reply) = match result {
            Ok(Ok(answered)) => answered,
            Ok(Err(fault)) => (outcome::of_fault(&fault), Reply::default()),
            Err(()) => (outcome::timeout(sent.get()), Reply::default()),
        };
        if reply.session.is_some() {
            client.token.clone_from(&reply.session);
        }
        for cookie in &reply.cookies {
            self.cookies.borrow_mut().set(job.key, cookie, self.clock.unix_ms());
        }
        if matches!((&outcome, &client.link), (Outcome::Failed { .. }, Link::Own(own)) if !own.is_open()) {
            client.link = Link::Closed;
        }
        self.count(job, answered, &outcome, reply.server.as_deref());
        let content = self.record(client, job, invoked.get(), answered, &outcome, reply.staleness_ms);
        let tag = match &self.targets[job.target_index].target.redis {
            Some(_) if job.then_write && outcome == Outcome::Done => Some(client.link.body().to_vec()),
            _ => reply.etag.map(String::into_bytes),
        };
        RequestResult { outcome, answered, content, tag }
    }

    async fn exchange(
        &self,
        client: &mut ClientConnection,
        job: &ScheduledRequest,
        invoked: &Cell<u64>,
        sent: &Cell<bool>,
    ) -> Result<(Outcome, Reply), ExchangeError> {
        let connections @ TargetConnections { target, dialer, wanted, http2, .. } =
            &self.targets[job.target_index];
        if !client.link.is_usable()
            && let Some(kind) = Box::pin(client.link.open(connections)).await?
        {
            return Ok((Outcome::Failed { kind, unknown: false }, Reply::default()));
        }
        client.request.clear();
        match target.redis {
            Some(_) => self.compose_command(job, &mut client.request),
            None => self.compose(job, target, client.token.as_deref(), &mut client.request),
        }
        if let Some(recorder) = self.recorder.borrow_mut().as_mut()
            && !job.is_initial_read()
        {
            match job.method {
                Method::Delete => recorder.invoke_delete(job.key),
                _ => recorder.invoke(job.key),
            }
        }
        invoked.set(self.clock.now());
        let reply = match &mut client.link {
            Link::Own(connection) if target.is_redis() => {
                let reply = connection.call(&client.request, sent).await?;
                return Ok((redis::outcome(job.method, reply), Reply::default()));
            }
            Link::Own(connection) => connection.exchange(&client.request, wanted, sent).await?,
            Link::Shared(body) => {
                Box::pin(http2.exchange((dialer, wanted), &client.request, body, sent)).await?
            }
            Link::Closed => return Err(ExchangeError::Unprocessed),
        };
        let outcome = match target.is_store {
            true => outcome::of_reply(job.method, &reply, client.link.body()),
            false => outcome::of_page(&reply, client.link.body()),
        };
        Ok((outcome, reply))
    }

    fn compose_command(&self, job: &ScheduledRequest, out: &mut Vec<u8>) {
        if job.method.has_value() {
            self.values.write(job.key, job.number, out);
        }
        let (expected, mut name) =
            (job.condition.as_ref().and_then(|it| it.1.as_deref()), NameBuffer::default());
        *out = redis::command(job.method, self.keys.name(job.key, &mut name).as_bytes(), out, expected);
    }

    fn compose(&self, job: &ScheduledRequest, target: &Target, token: Option<&str>, out: &mut Vec<u8>) {
        let (jars, mut name) = (self.cookies.borrow(), NameBuffer::default());
        let cookies = match target.keeps_cookies {
            true => jars.of(job.key, self.clock.unix_ms()).collect(),
            false => Vec::new(),
        };
        let key = self.keys.name(job.key, &mut name);
        let body = target.body_with(key);
        let value_bytes = job.method.has_value().then_some(self.options.value_bytes);
        let body_bytes = body.as_ref().map(String::len).or(value_bytes);
        RequestHead { target, job, key, token, cookies, body_bytes }.write(out);
        if let Some(body) = body {
            out.extend_from_slice(body.as_bytes());
        } else if job.method.has_value() {
            self.values.write(job.key, job.number, out);
        }
    }

    /// Records a request for the audit. Returns what a read saw.
    fn record(
        &self,
        client: &mut ClientConnection,
        job: &ScheduledRequest,
        invoked: u64,
        answered: u64,
        outcome: &Outcome,
        staleness_ms: Option<u64>,
    ) -> Option<Content> {
        let body = client.link.body();
        let mut recorder = self.recorder.borrow_mut();
        let Some(recorder) = recorder.as_mut() else {
            // Without an audit, the exact content does not matter.
            return Some(Content::Value(0));
        };
        if invoked == 0 {
            return None;
        }
        let key = job.key;
        if job.is_initial_read() {
            match outcome {
                Outcome::Done => recorder.begin(key, &ReadResponse::Body(body)),
                Outcome::Absent => recorder.begin(key, &ReadResponse::Absent),
                _ => {}
            }
            return None;
        }
        let op = |action| Op { action, invoked, answered };
        let unanswered = |action| Op { action, invoked, answered: UNANSWERED };
        let write =
            Action::Write { value: job.number, expects: job.condition.as_ref().map(|(content, _)| *content) };
        let is_last = job.phase == Phase::FinalReads;
        let target = &self.targets[job.target_index].target;
        let mut content = None;
        let completed: &[Op] = match (job.method, outcome) {
            (Method::Read, Outcome::Done | Outcome::Absent) => {
                let response =
                    if *outcome == Outcome::Done { ReadResponse::Body(body) } else { ReadResponse::Absent };
                content = recorder.identify(key, &response, answered);
                match content {
                    Some(content) if job.is_load() && target.reads_any() => {
                        let session = target.keeps_sessions.then_some(&mut client.session);
                        let fresh_until =
                            staleness_ms.map(|ms| invoked.saturating_sub(ms.saturating_mul(1_000_000)));
                        recorder.any_read(session, key, op(Action::Read(content)), fresh_until);
                        &[]
                    }
                    Some(content) => &[op(Action::Read(content))],
                    None => &[],
                }
            }
            (Method::Read, _) => &[],
            (Method::Write | Method::ConditionalWrite, Outcome::Done | Outcome::Absent) => &[op(write)],
            (Method::Write | Method::ConditionalWrite, Outcome::Unmet) => match &job.condition {
                Some((expected, _)) => &[op(Action::Unmet(*expected)), op(Action::Refused(job.number))],
                None => &[op(Action::Refused(job.number))],
            },
            (Method::Write | Method::ConditionalWrite, Outcome::Failed { unknown: false, .. }) => {
                &[op(Action::Refused(job.number))]
            }
            (Method::Write | Method::ConditionalWrite, Outcome::Failed { unknown: true, .. }) => {
                &[unanswered(write)]
            }
            (Method::Delete, Outcome::Failed { unknown: false, .. }) => &[],
            (Method::Delete, Outcome::Failed { unknown: true, .. }) => &[unanswered(Action::Delete)],
            (Method::Delete, _) => &[op(Action::Delete)],
        };
        recorder.finish(key, completed, is_last);
        let wrote =
            matches!(job.method, Method::Write | Method::ConditionalWrite) && *outcome == Outcome::Done;
        if wrote && target.keeps_sessions {
            client.session.record(key, job.number, invoked);
        }
        content
    }
}

impl ClientConnection {
    /// Whether the last request has left the connection open.
    pub(crate) fn is_connected(&self) -> bool {
        !matches!(self.link, Link::Closed)
    }
}

impl Link {
    fn is_usable(&mut self) -> bool {
        match self {
            Self::Closed => false,
            Self::Own(connection) => connection.is_usable(),
            Self::Shared(_) => true,
        }
    }

    /// Connects and logs in. Returns the kind of the error if Redis refuses the login.
    async fn open(&mut self, connections: &TargetConnections) -> Result<Option<String>, ExchangeError> {
        let TargetConnections { target, dialer, .. } = connections;
        if target.speaks_http2 {
            *self = Self::Shared(Vec::new());
            return Ok(None);
        }
        *self = Self::Closed;
        let mut connection = Connection::connect(dialer).await?;
        for (name, command) in target.redis.iter().flat_map(redis::greeting) {
            let reply = connection.call(&command, &Cell::new(false)).await?;
            if reply.is_error() {
                return Ok(Some(format!("{name}: {}", redis::error_code(reply))));
            }
        }
        *self = Self::Own(connection);
        Ok(None)
    }

    /// The body of the last response.
    fn body(&self) -> &[u8] {
        match self {
            Self::Closed => &[],
            Self::Own(connection) => connection.body(),
            Self::Shared(body) => body,
        }
    }
}
