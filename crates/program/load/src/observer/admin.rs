//! Requests to an admin listener.

use std::cell::{Cell, RefCell};
use std::io::Write;
use std::time::Duration;

use super::metrics::FailingServers;
use crate::target::Target;
use crate::transport::Dialer;
use crate::wire::{Connection, ExchangeError, WantedFields};

/// Timeout of a `GET`, and of a `POST`, which asks about many keys.
const GET_TIMEOUT: Duration = Duration::from_secs(2);
const POST_TIMEOUT: Duration = Duration::from_secs(5);

/// The connections to an admin listener. A connection is opened again when it fails.
#[derive(Debug)]
pub(crate) struct AdminConnection {
    target: Target,
    dialer: Dialer,
    pub(super) pool: Option<String>,
    idle: RefCell<Vec<Connection>>,
    /// Whether the last request that has ended got a response.
    pub(super) responds: Cell<bool>,
    pub(super) failing: RefCell<FailingServers>,
}

impl AdminConnection {
    pub(super) fn new(target: Target, dialer: Dialer, pool: Option<String>) -> Self {
        Self {
            target,
            dialer,
            pool,
            idle: RefCell::default(),
            responds: Cell::new(true),
            failing: RefCell::default(),
        }
    }

    pub(super) fn authority(&self) -> &str {
        &self.target.authority
    }

    /// The path of a page, below that of the pool if there is one.
    pub(super) fn of_pool(&self, path: &str) -> String {
        self.pool.as_ref().map_or_else(|| path.to_owned(), |pool| format!("/pools/{pool}{path}"))
    }

    /// Requests a path. Returns the status and the body.
    pub(super) async fn get(&self, path: &str) -> Result<(u16, Vec<u8>), ()> {
        self.send("GET", path, "\r\n", GET_TIMEOUT).await
    }

    /// Like [`Self::get`], with a body.
    pub(super) async fn post(&self, path: &str, media_type: &str, body: &str) -> Result<(u16, Vec<u8>), ()> {
        let rest = format!("Content-Type: {media_type}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        self.send("POST", path, &rest, POST_TIMEOUT).await
    }

    async fn send(
        &self,
        method: &str,
        path: &str,
        rest: &str,
        timeout: Duration,
    ) -> Result<(u16, Vec<u8>), ()> {
        let (base, host) = (self.target.base(), self.target.host.with(""));
        let mut request = format!("{method} {base}{path} HTTP/1.1\r\nHost: {host}\r\n").into_bytes();
        for header in &self.target.headers {
            let _ = write!(request, "{}: {}\r\n", header.name, header.value.with(""));
        }
        request.extend_from_slice(rest.as_bytes());
        let exchange = async {
            let idle = self.idle.borrow_mut().pop();
            let mut connection = match idle.and_then(|mut it| it.is_usable().then_some(it)) {
                Some(connection) => connection,
                None => Connection::connect(&self.dialer).await?,
            };
            let reply = connection.exchange(&request, &WantedFields::default(), &Cell::new(false)).await?;
            let body = connection.body().to_vec();
            self.idle.borrow_mut().push(connection);
            Ok::<_, ExchangeError>((reply.status, body))
        };
        let response = tokio::time::timeout(timeout, exchange).await.ok().and_then(Result::ok);
        self.responds.set(response.is_some());
        response.ok_or(())
    }
}
