//! HTTP/1.1 health checks on a kept connection. [`ConnectionReuse`] makes the decisions.

use std::any::Any;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Weak;
use std::task::{Context, Waker};
use std::time::Duration;

use ringway_control::backends::{
    CheckConnection, CheckOrder, CheckPatience, ConnectionReuse, KEPT_CHECK_TIMEOUT, KeptCheckOutcome,
};
use ringway_net::descriptors::DescriptorLimits;
use ringway_net::random;
use ringway_reason::failure::BackendError;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::response::{self, Received};
use super::{CheckConnector, CheckStream, HealthOptions, HttpProbe, Probe};

/// A longer response is not read to its end, so its connection is closed.
const RESPONSE_BYTES_MAX: usize = 16 << 10;
const USUAL_RESPONSE_BYTES: usize = 512;

/// The terms on which health checks may keep connections.
#[derive(Debug, Clone)]
pub struct ReuseTerms {
    /// Longest time that a connection may be idle.
    pub idle_timeout: Duration,
    /// Identifies the settings of new connections. A connection from other settings is not used again.
    pub settings: Weak<dyn Any + Send + Sync>,
    /// See [`ConnectionReuse::handle_lost_attempts`].
    pub lost_attempts: Option<u64>,
}

/// Checks one backend, and holds its connection between two checks.
pub(crate) struct Checker {
    address: SocketAddr,
    host: Option<String>,
    settings: Weak<dyn Any + Send + Sync>,
    reuse: ConnectionReuse,
    patience: CheckPatience,
    kept: Option<Connection>,
    /// When the last check ended.
    pub(crate) used_at: Duration,
}

struct Connection {
    stream: Box<dyn CheckStream>,
    request: String,
}

/// A check that is due.
pub(crate) struct Check<'a> {
    pub(crate) health: &'a HealthOptions,
    pub(crate) order: &'a CheckOrder,
    pub(crate) connector: &'a CheckConnector,
}

impl Checker {
    /// The previous checker if the address and the settings are still the same, or else a new one.
    pub(crate) fn resume(
        mut previous: Option<Box<Self>>,
        order: &CheckOrder,
        terms: ReuseTerms,
    ) -> Box<Self> {
        // New settings end no hang.
        let at_same_address = previous.as_mut().filter(|it| it.address == order.address);
        let patience = at_same_address.map(|it| std::mem::take(&mut it.patience)).unwrap_or_default();
        let is_current = |it: &Self| {
            (it.address, &it.host) == (order.address, &order.host) && it.settings.ptr_eq(&terms.settings)
        };
        let mut checker = previous.filter(|it| is_current(it)).unwrap_or_else(|| {
            Box::new(Self {
                address: order.address,
                host: order.host.clone(),
                settings: terms.settings,
                reuse: ConnectionReuse::default(),
                patience: CheckPatience::default(),
                kept: None,
                used_at: Duration::ZERO,
            })
        });
        checker.patience = patience;
        checker.reuse.handle_lost_attempts(terms.lost_attempts);
        checker
    }

    /// Does the same as [`HealthOptions::check`], on a kept connection if possible.
    pub(crate) async fn run(
        &mut self,
        now: Duration,
        check: Check<'_>,
        may_keep: bool,
    ) -> Result<(), BackendError> {
        let result = self.check(now, check, may_keep).await;
        self.patience.end_check(result.is_ok());
        result
    }

    async fn check(&mut self, now: Duration, check: Check<'_>, may_keep: bool) -> Result<(), BackendError> {
        let Check { health, order, connector } = check;
        let choice = self.reuse.begin(now, may_keep && connector.refusal(order).is_none(), random::word());
        if let Probe::Http(probe) = &health.probe
            && choice != CheckConnection::Single
        {
            let attempt = check.keeping(probe, choice, self.kept.take());
            let outcome = match timeout(KEPT_CHECK_TIMEOUT.min(health.timeout), attempt).await {
                Ok(Ok(connection)) => {
                    self.kept = Some(connection);
                    KeptCheckOutcome::Kept
                }
                Ok(Err(outcome)) => outcome,
                Err(_) => KeptCheckOutcome::NoResponse,
            };
            if let Some(result) = self.reuse.end(now, outcome) {
                return result;
            }
        }
        self.kept = None;
        // This future has some kilobytes, which each task would copy.
        Box::pin(health.check_with(order, connector, &mut self.patience)).await
    }
}

/// Each function returns the connection to keep, or why there is none.
impl Check<'_> {
    async fn keeping(
        &self,
        probe: &HttpProbe,
        choice: CheckConnection,
        kept: Option<Connection>,
    ) -> Result<Connection, KeptCheckOutcome> {
        let _open_meanwhile = match kept {
            Some(kept) if choice == CheckConnection::Kept => return self.exchange(probe, kept).await,
            Some(kept) => kept,
            None => Box::pin(self.on_new_connection(probe)).await?,
        };
        Box::pin(self.on_new_connection(probe)).await
    }

    async fn on_new_connection(&self, probe: &HttpProbe) -> Result<Connection, KeptCheckOutcome> {
        let address = self.health.address(self.order);
        let socket = TcpStream::connect(address).await.map_err(no_response)?;
        let lacks_files = DescriptorLimits::of_process().is_exhausted_for_idle_check(&socket);
        let stream = self.health.encrypt(self.order, self.connector, socket).await.map_err(no_response)?;
        let request = probe.request_text(address).ok_or(KeptCheckOutcome::NoResponse)?;
        let connection = self.exchange(probe, Connection { stream, request }).await?;
        if lacks_files { Err(KeptCheckOutcome::Closed(Ok(()))) } else { Ok(connection) }
    }

    async fn exchange(
        &self,
        probe: &HttpProbe,
        mut connection: Connection,
    ) -> Result<Connection, KeptCheckOutcome> {
        let Connection { stream, request } = &mut connection;
        // Bytes that arrive before the request are no response to it.
        if pin!(stream.read_u8()).poll(&mut Context::from_waker(Waker::noop())).is_ready() {
            return Err(KeptCheckOutcome::NoResponse);
        }
        stream.write_all(request.as_bytes()).await.map_err(no_response)?;
        stream.flush().await.map_err(no_response)?;
        let address = self.health.address(self.order);
        let judge = |status| probe.judge(status).map_err(|error| probe.locate(error, address));
        let mut bytes = Vec::with_capacity(USUAL_RESPONSE_BYTES);
        while bytes.len() < RESPONSE_BYTES_MAX && stream.read_buf(&mut bytes).await.map_err(no_response)? > 0
        {
            match response::parse(&bytes, &probe.method).ok_or(KeptCheckOutcome::NoResponse)? {
                Received::Partial => {}
                Received::Reusable(status) if judge(status).is_ok() => return Ok(connection),
                Received::Reusable(status) | Received::Last(status) => {
                    return Err(KeptCheckOutcome::Closed(judge(status)));
                }
            }
        }
        Err(KeptCheckOutcome::NoResponse)
    }
}

/// The repeated check reports the error, if the error lasts.
fn no_response<E>(_: E) -> KeptCheckOutcome {
    KeptCheckOutcome::NoResponse
}

#[cfg(test)]
mod tests;
