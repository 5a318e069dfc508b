//! Passes orders from the admin listener of the demo's proxy to the demo. An order stops or starts a node.

use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};

use crate::DemoVerb;

/// Largest number of queued orders. Further callers wait.
const REQUESTS_MAX: usize = 8;

/// A refusal: a stable word for programs, the reason for people, and the next step.
pub type RefusalText = (&'static str, String, String);

/// An order to stop or start a node.
pub struct NodeOrder {
    /// The node's id.
    pub id: String,
    /// What to do.
    pub verb: DemoVerb,
    /// Takes the node's new state.
    pub reply: oneshot::Sender<Result<DemoNode, RefusalText>>,
}

/// The state of a node after an order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DemoNode {
    /// The node's id.
    pub id: String,
    /// Whether the node is running.
    pub running: bool,
    /// URL of the node's data listener; `None` if the node is stopped.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub url: Option<String>,
    /// URL of the node's admin listener; `None` if the node is stopped, or has no such listener.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub admin: Option<String>,
}

impl DemoNode {
    /// A node that does not run.
    pub fn stopped(id: &str) -> Self {
        Self { id: id.to_owned(), running: false, url: None, admin: None }
    }

    /// A node that runs at these URLs.
    pub fn running(id: &str, url: &str, admin: &str) -> Self {
        Self { id: id.to_owned(), running: true, url: Some(url.to_owned()), admin: Some(admin.to_owned()) }
    }
}

/// Sends orders to the demo.
#[derive(Debug, Clone)]
pub struct DemoHandle(mpsc::Sender<NodeOrder>);

/// Makes the channel for orders.
pub fn channel() -> (DemoHandle, mpsc::Receiver<NodeOrder>) {
    let (order_sender, orders) = mpsc::channel(REQUESTS_MAX);
    (DemoHandle(order_sender), orders)
}

impl DemoHandle {
    /// Stops or starts a node, and returns its new state.
    ///
    /// # Errors
    /// The order was refused or has failed.
    pub async fn send_order(&self, id: &str, verb: DemoVerb) -> Result<DemoNode, RefusalText> {
        let ending_refusal =
            || ("stopping", "the demo is ending".to_owned(), "start it again: `ringway demo`".to_owned());
        let (reply, outcome) = oneshot::channel();
        self.0.send(NodeOrder { id: id.to_owned(), verb, reply }).await.map_err(|_| ending_refusal())?;
        outcome.await.unwrap_or_else(|_| Err(ending_refusal()))
    }
}
