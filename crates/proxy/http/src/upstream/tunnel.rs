//! A connection to a node after `101 Switching Protocols`: bytes in both directions, no longer HTTP.

use std::cell::Cell;
use std::fmt;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use ringway_net::edge::handover::{self, Role};
use tokio::io::AsyncWrite as _;

use crate::http1::buffers::PooledBuffer;
use crate::upstream::ConnectionLease;

/// Counts and limits the tunnels of one worker.
#[derive(Debug, Clone, Default)]
pub struct TunnelCapacity {
    max: usize,
    open: Rc<Cell<usize>>,
}

impl TunnelCapacity {
    /// The same counter with another limit.
    #[must_use]
    pub fn with_max(self, max: usize) -> Self {
        Self { max, ..self }
    }

    /// Reserves capacity for one more tunnel until the permit is dropped. `None` at the limit.
    #[must_use]
    pub fn enter(&self) -> Option<TunnelPermit> {
        if self.open.get() >= self.max {
            return None;
        }
        self.open.set(self.open.get() + 1);
        Some(TunnelPermit(Rc::clone(&self.open)))
    }
}

/// Counts a tunnel, or a request for one, until it is dropped.
#[derive(Debug)]
pub struct TunnelPermit(Rc<Cell<usize>>);

impl Drop for TunnelPermit {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

/// Completes when the router withdraws the tunnel: its node should no longer serve it.
pub type Withdrawal = Pin<Box<dyn Future<Output = ()>>>;

/// The node's side of a tunnel. Dropping it closes the connection.
pub struct Tunnel {
    lease: ConnectionLease,
    /// Bytes read from the node and not yet sent to the client.
    pub(crate) input: PooledBuffer,
    terms: Option<TunnelTerms>,
}

/// When the router ends a tunnel that neither side has ended.
pub struct TunnelTerms {
    /// How long the tunnel may carry no bytes.
    pub idle_timeout: Duration,
    /// Ends the tunnel when it completes.
    pub withdrawal: Withdrawal,
    /// Ends the tunnel when it completes, without the delay of `closing_spread`. It is dropped with the tunnel.
    pub interruption: Option<Withdrawal>,
    /// Set to `true` whenever the node sends bytes.
    pub has_received: Rc<Cell<bool>>,
    /// When one cause closes many tunnels, such as a node that leaves, each closes after a random delay of up to this
    /// length. So the clients do not all reconnect at once.
    pub closing_spread: Duration,
    /// The tunnel stays in the old process of a hot restart, until that process ends.
    pub outlasts_restart: bool,
    /// Counts the tunnel.
    pub permit: TunnelPermit,
}

impl Tunnel {
    /// Takes the connection out of its pool. It no longer counts towards the node's limit.
    pub(super) fn new(mut lease: ConnectionLease, input: PooledBuffer) -> Self {
        lease.leave_pool();
        lease.settle();
        Self { lease, input, terms: None }
    }

    /// Sets the conditions under which the router ends the tunnel.
    pub fn set_terms(&mut self, terms: TunnelTerms) {
        self.terms = Some(terms);
    }

    /// How long the tunnel may carry no bytes.
    pub(crate) fn idle_timeout(&self) -> Duration {
        self.terms.as_ref().map_or(Duration::ZERO, |terms| terms.idle_timeout)
    }

    /// [`TunnelTerms::closing_spread`].
    pub(crate) fn closing_spread(&self) -> Duration {
        self.terms.as_ref().map_or(Duration::ZERO, |terms| terms.closing_spread)
    }

    /// Whether the drain of this process ends the tunnel.
    pub(crate) fn ends_in_drain(&self) -> bool {
        let outlasts_restart = self.terms.as_ref().is_some_and(|terms| terms.outlasts_restart);
        !outlasts_restart || handover::role() != Role::Replaced
    }

    /// Ready once, when the router withdraws the tunnel.
    pub(crate) fn poll_withdrawal(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.terms.as_mut().map_or(Poll::Pending, |terms| terms.withdrawal.as_mut().poll(cx))
    }

    /// Ready when the tunnel must end at once.
    pub(crate) fn poll_interruption(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let interruption = self.terms.as_mut().and_then(|terms| terms.interruption.as_mut());
        interruption.map_or(Poll::Pending, |interruption| interruption.as_mut().poll(cx))
    }

    /// Appends received bytes to `input`. Ready with 0 when the node sends nothing more.
    pub(crate) fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        match self.lease.poll_receive(cx, &mut self.input) {
            // Many servers close without TLS's `close_notify`. The protocol inside the tunnel knows whether it is
            // complete.
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(0)),
            received => {
                if let (Poll::Ready(Ok(1..)), Some(terms)) = (&received, &self.terms) {
                    terms.has_received.set(true);
                }
                received
            }
        }
    }

    /// Sends at least one of the bytes to the node. Sent bytes may stay buffered until [`Self::poll_flush`].
    pub(crate) fn poll_write(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.lease).poll_write(cx, bytes));
        Poll::Ready(if matches!(written, Ok(0)) { Err(io::ErrorKind::WriteZero.into()) } else { written })
    }

    pub(crate) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.lease).poll_flush(cx)
    }

    /// Tells the node that the client sends nothing more.
    pub(crate) fn poll_shutdown(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.lease).poll_shutdown(cx)
    }

    /// Makes the connection end in a reset when the tunnel is dropped, so that the node can tell it from an orderly
    /// end.
    pub(crate) fn reset(&mut self) {
        self.lease.reset();
    }
}

impl fmt::Debug for Tunnel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tunnel").field("lease", &self.lease).finish_non_exhaustive()
    }
}
