//! One worker's HTTP/2 connections to one backend.

use std::cell::RefCell;
use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
use ringway_reason::Reason;

use super::connection::{self, Connection};
use crate::upstream::{ConnectionLease, Fallback, NodePool, SharedConnections, UpstreamPools};

/// Room for one stream. Use it without waiting, because its connection may end.
#[derive(Debug)]
pub struct StreamLease(pub(super) Rc<Connection>);

/// The connections that may take new streams, oldest first.
#[derive(Debug, Default)]
struct Http2Connections(RefCell<Vec<Rc<Connection>>>);

impl StreamLease {
    /// Room on an open connection.
    #[must_use]
    pub fn pooled(node: &NodePool) -> Option<Self> {
        let must_wait = Self::find(node, Connection::holds_back_calls).is_some();
        Self::on_live_connection(node).filter(|lease| !must_wait && !lease.0.needs_proof())
    }

    /// [`Self::pooled`] for a request that has another way to the backend. If no connection has room, one is opened for
    /// later requests.
    #[must_use]
    pub fn without_wait(node: &Rc<NodePool>) -> Option<Self> {
        let lease = Self::on_live_connection(node);
        if lease.is_none() {
            node.dial_ahead();
        }
        lease.filter(|lease| !lease.0.needs_proof())
    }

    /// Makes the connection end in a reset if a cancelled request may be stuck in it. TCP could otherwise deliver that
    /// request after a later one on another connection. Every request of the connection must be repeatable.
    pub fn forbid_late_delivery(&self) {
        self.0.forbids_late_delivery.set(true);
    }

    /// Waits for a new connection, for the end of a stream, or for a byte on a silent connection.
    ///
    /// # Errors
    /// As [`UpstreamPools::wait_for`]. [`Reason::UpstreamProtocol`]: the backend has replied in another protocol.
    pub async fn wait(
        pools: &UpstreamPools,
        node: &Rc<NodePool>,
        fallback: Fallback,
    ) -> Result<Self, Reason> {
        loop {
            if Self::on_live_connection(node).is_some() {
                match Self::pooled(node) {
                    Some(lease) => return Ok(lease),
                    None => node.changed().notified().await,
                }
            } else if let Err(reason) =
                pools.wait_for(node, fallback, || Self::on_live_connection(node)).await
            {
                // A backend that takes no further connection may only be slow.
                let is_last =
                    fallback == Fallback::Fail && Self::find(node, Connection::holds_back_calls).is_none();
                return Self::find(node, |it| is_last && it.has_room()).ok_or(reason);
            }
        }
    }

    /// A silent connection will do only if the limit allows no other.
    fn on_live_connection(node: &NodePool) -> Option<Self> {
        Self::find(node, Connection::takes_call)
            .or_else(|| Self::find(node, |it| node.is_full() && it.has_room()))
    }

    fn find(node: &NodePool, is_usable: impl Fn(&Connection) -> bool) -> Option<Self> {
        let mut open = node.shared_connections::<Http2Connections>().0.borrow_mut();
        open.retain(|connection| !connection.is_retired());
        open.iter().find(|connection| is_usable(connection)).cloned().map(Self)
    }
}

impl SharedConnections for Http2Connections {
    fn adopt<'a>(
        &'a self,
        node: &'a NodePool,
        new: ConnectionLease,
    ) -> LocalBoxFuture<'a, Result<(), Reason>> {
        Box::pin(async { connection::open(new, node).await.map(|open| self.0.borrow_mut().push(open)) })
    }
}

impl Drop for Http2Connections {
    fn drop(&mut self) {
        self.0.get_mut().iter().for_each(|connection| connection.retire());
    }
}
