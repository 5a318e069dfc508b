//! The reference store for claimed ownership: redb behind [`ReplicaStore`](ringway_node::replica::ReplicaStore).
//!
//! # The path of a batch
//! 1. `store` queues the batch of the ownership protocol.
//! 2. The `writer` thread takes all queued batches as one group.
//! 3. `batch` computes the rows that the group changes. `view` reads the rows that exist, and `requests` detects
//!    repeated requests.
//! 4. `wal` makes the group durable in the write-ahead log, encoded by `ops`. A group in which no batch has to be
//!    durable is written to the log later, at the latest with the next group that has to be durable. Its replies do
//!    not wait for that.
//! 5. `memory`, the memtable, makes the rows visible to readers.
//! 6. The `flusher` thread writes the memtable to the engine from time to time (`flush`).
//!
//! At a start, `replay` applies the groups that only the log holds, and `recover` reads what votes depend on.
//!
//! # Copies of a partition
//! `export` reads a partition for another node. `import` writes a partition from another node as a staged copy: its
//! rows (`copy_rows`) have a generation of their own. The flusher writes them to the engine, and they are not in the log.
//! Installing the copy moves no rows: it only replaces the partition's state, which names the current generation.
//! `sweep` later removes the replaced rows.
//!
//! # Reads
//! `store` looks values up in the memtable and in the engine. `large_reads` bounds the memory for values that slow
//! clients read. `damage` collects values that are damaged, and the flusher replaces them by copies of other owners.
//! `log_end` gives a dump the writes that are logged and not yet applied.
//!
//! `record` has the encoding of the rows, and `tables` the tables.

mod batch;
mod copy_rows;
mod damage;
mod export;
mod flush;
mod flusher;
mod import;
mod large_reads;
mod log_end;
mod memory;
mod metrics;
mod ops;
mod record;
mod recover;
mod replay;
mod requests;
mod store;
mod sweep;
mod tables;
mod view;
mod wal;
mod writer;

pub use export::KvExport;
pub use import::KvImport;
pub use store::ReplicatedStore;

pub(crate) use damage::DamagedValues;
pub(crate) use large_reads::{CopyBytes, SharedCopy, ValueCopy};
pub(crate) use log_end::{ChangedValues, LogEnd, read_log_end};
pub(crate) use record::{DataGeneration, PartitionState, split_head_key};
pub(crate) use replay::{Replayed, has_log, replay_stopped};
pub(crate) use tables::{
    ACCEPTORS, META_WAL, REPLICA_HEADS, STATES, open_if_exists, read_acceptor, read_state, read_value,
};
pub(crate) use writer::now;
