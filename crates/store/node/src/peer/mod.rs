//! Traffic between storage nodes besides gossip: messages of the ownership protocol, and copies of partitions.
//! docs/reference/node-contract.md shows the bytes.
//!
//! | module | content |
//! |---|---|
//! | [`seal`] | encoding and encryption of requests and of export frames |
//! | [`refusal`] | the reasons for refusing a peer's request |
//! | [`listener`] | the server of the paths below |
//! | [`export`] | sending a copy of a partition |
//! | [`client`] | connections to other nodes' peer listeners |
//! | [`stream`] | many batches in one long request: sending and reading |
//! | [`link`] | the queue and the connection to one peer |
//! | [`import`] | pulling a copy of a partition |
//! | [`data_port`] | whether nodes reach each other's data ports |
//! | [`cpu_reports`] | the CPU time that other nodes use and lack |
//! | [`mending`] | replacing a damaged value by the copy of another owner |

pub(crate) mod client;
pub(crate) mod cpu_reports;
pub(crate) mod data_port;
pub(crate) mod export;
pub(crate) mod import;
pub(crate) mod link;
pub(crate) mod listener;
pub(crate) mod mending;
pub(crate) mod refusal;
pub(crate) mod seal;
pub(crate) mod stream;

/// The path for batches of messages.
pub const MESSAGES_PATH: &str = "/ringway/v1/messages";
/// The path for requesting a copy of a partition.
pub const EXPORT_PATH: &str = "/ringway/v1/export";
/// The path for requesting a copy without the values that the receiver has already.
pub const CHANGES_PATH: &str = "/ringway/v1/changes";
/// The path for requesting one value.
pub const VALUE_PATH: &str = "/ringway/v1/value";
