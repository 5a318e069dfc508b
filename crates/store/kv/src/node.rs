//! Starts a node on one of the two stores.
//!
//! A node's request path is generic, so it is compiled with the crate that names the store. These functions make that
//! this crate, which is optimised for speed. The program's own crate is optimised for size.

use ringway_node::{Node, NodeError, NodeOptions, NodeParts, OwnerOptions, OwnerParts};

use crate::{KvStore, ReplicatedStore};

impl KvStore {
    /// [`Node::start`] with this store.
    ///
    /// # Errors
    /// As [`Node::start`].
    #[inline(never)]
    pub fn start_node(options: NodeOptions, parts: NodeParts<Self>) -> Result<Node, NodeError> {
        Node::start(options, parts)
    }
}

impl ReplicatedStore {
    /// [`Node::start_claimed`] with this store.
    ///
    /// # Errors
    /// As [`Node::start_claimed`].
    #[inline(never)]
    pub fn start_node(
        options: NodeOptions,
        owner: OwnerOptions,
        parts: NodeParts<Self>,
        owner_parts: OwnerParts,
    ) -> Result<Node, NodeError> {
        Node::start_claimed(options, owner, parts, owner_parts)
    }
}
