//! Lists, reads, writes and deletes the values of an HTTP store that knows nothing of ringway: a WebDAV server, an S3 server,
//! or any server with a command that lists its paths. docs/internals/store-moves.md says what each kind can carry.
//!
//! On the path from gossip to the owner (docs/internals/architecture.md): the requests with which `ringway-companion`
//! copies values in step 6.
//!
//! A [`Store`] does the IO that the tasks of `ringway-store-moves` need at the own store. It decides nothing about partitions.
//!
//! # Invariants
//! - A listing is complete, or fails. [`Store::hides_dot_names`] names the one exception.
//! - A write succeeds only if the store then returns the same bytes and metadata.
//! - No deletion takes another value with it.

mod client;
mod command;
mod error;
mod link;
mod listing;
mod path;
mod path_file;
mod s3;
mod store;
mod value;
mod webdav;

pub use error::StoreError;
pub use link::Link;
pub use listing::{Listing, Spool};
pub use path::StorePath;
pub use path_file::PathFile;
pub use s3::{S3Options, keys_of_batch_delete};
pub use store::{EVICTED_DIRECTORY, MARKER_DIRECTORY, Store, StoreKind, StoreOptions};
pub use value::{Chunks, Fingerprint, Value};
