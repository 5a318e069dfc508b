//! The reference store: keeps values in redb, an embedded B-tree database. docs/internals/architecture.md explains derived and
//! claimed ownership.
//!
//! On the path from gossip to the owner (docs/internals/architecture.md): the disk behind `ringway-node`, in steps 5
//! and 6.
//!
//! # Entry points
//! - [`KvStore`] is the store for derived ownership. It implements [`PartitionStore`](ringway_node::PartitionStore).
//! - [`ReplicatedStore`] is the store for claimed ownership. It implements
//!   [`ReplicaStore`](ringway_node::replica::ReplicaStore), and has a write-ahead log in front of the same engine.
//! - [`KvStore::dump`] lists the values of a stopped node as JSON lines. [`LiveDump`] lists those of a running store.
//! - [`KvOptions`] has the settings of both stores.
//!
//! # Example
//! ```
//! use http_body_util::BodyExt;
//! use ringway_kv::{KvOptions, KvStore};
//! use ringway_node::{ContentType, PartitionStore, Precondition, Upload};
//! use ringway_topology::{Partition, StoreId};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let dir = tempfile::tempdir()?;
//! let store = KvStore::open(dir.path(), StoreId(1), KvOptions::default())?;
//! let mut upload = store.put(Partition(0), b"user-17", ContentType::default());
//! upload.write("a value".into()).await?;
//! upload.commit(Precondition::NONE).await?;
//!
//! let (_, value) = store.get(Partition(0), b"user-17").await?.expect("the value is stored");
//! assert_eq!(value.collect().await?.to_bytes(), "a value");
//! store.close().await;
//! # Ok(())
//! # }
//! ```
//!
//! # Invariants
//! - One thread writes to the database: `kv-writer` in derived ownership, `kv-flusher` in claimed ownership.
//! - A write is acknowledged after the fsync that makes it durable. [`Durability::Relaxed`] is the exception.
//! - A failed fsync ends the process with [`FATAL_EXIT_CODE`], because the state of the disk is then unknown.
//! - Every value has a checksum that is seeded with its table key. A damaged value is never served.
//! - Reads continue while the disk is full.
//! - A database holds data of one kind of ownership. Opening it in the other kind is refused.
//!
//! # Where to start
//! `writer.rs`, read from the top, shows the path of a write in derived ownership. `replica/mod.rs` describes claimed
//! ownership. docs/internals/storage.md has the layout on disk and the reasons for the design.
//!
//! | module | contents |
//! |---|---|
//! | `store`, `writer`, `value` | derived ownership: uploads and lookups, the writer thread, streaming a value |
//! | `replica` | claimed ownership |
//! | `node` | starts a node on either store |
//! | `engine` | the database file: opening, checking and reopening it |
//! | `disk`, `disk_file` | free disk space, the ballast, fsync; reads and writes of the database file |
//! | `space`, `compaction` | the rule for disk space; gives unused space back to the disk |
//! | `record` | the encoding of the tables |
//! | `pins` | chunks that garbage collection must keep |
//! | `snapshot`, `dump` | consistent reads, and the dump of a store |
//! | `read_ahead`, `spool` | keep a slow reader from holding a snapshot |

mod compaction;
mod disk;
mod disk_file;
mod dump;
mod engine;
mod metrics;
mod node;
mod options;
mod page_cache;
mod pins;
mod read_ahead;
mod record;
mod replica;
mod snapshot;
mod space;
mod spool;
mod store;
mod value;
mod writer;

pub use compaction::Compacted;
pub use disk::FatalHook;
pub use dump::{DumpCounts, DumpError, DumpScope, LiveDump, NodeDump, format as dump_format};
pub use engine::OpenError;
pub use options::{CHUNK_BYTES, Durability, KvOptions};
pub use replica::{KvExport, KvImport, ReplicatedStore};
pub use space::DiskSpace;
pub use store::{FATAL_EXIT_CODE, KvStore, KvUpload};
pub use value::KvValue;
