//! The part of `ringway announce --store` that stands in front of the store. It serves the store's partitions, forwards
//! other requests to their owner, and does the IO of moves. `ringway-store-moves` makes the decisions, and
//! docs/internals/store-moves.md has the rules.
//!
//! On the path from gossip to the owner (docs/internals/architecture.md): the owner at the end of step 5, and the IO of
//! step 6 between unchanged stores.
//!
//! ```text
//! proxy ──▶ service ──▶ requests ──▶ shared: StoreMover::admit ──▶ routers ──▶ the store, or its owner's companion
//!              │                        ▲          │ outputs
//! companion ──▶ inbox ──────────────────┘          ▼
//!                                  gossip ◀──▶ driver ──▶ tasks ──▶ the store, other companions, the directory
//! ```
//!
//! | module | job |
//! |---|---|
//! | `companion` | starts and stops the other parts |
//! | `identity` | which store this is, by its marker |
//! | `key`, `requests`, `object_names` | the key of a path, and what a request does at the store; all are pure |
//! | `service`, `routers`, `uploads` | a client's request, on a worker thread |
//! | `inbox`, `wire` | the messages of other companions, and their format |
//! | `driver`, `reporter` | carries out the mover's outputs, follows gossip, and reports to it |
//! | `tasks`, `listings` | the IO of moves |
//! | `founding` | stray values, and the first claims of a pool |
//! | `directory` | the ledger and the journals on disk |

mod companion;
mod directory;
mod driver;
mod founding;
mod identity;
mod inbox;
mod key;
mod listings;
mod object_names;
mod options;
mod reporter;
mod requests;
mod routers;
mod service;
mod shared;
mod tasks;
mod uploads;
mod wire;

pub use companion::{StartError, StoreCompanion};
pub use key::KeyRule;
pub use options::{CompanionOptions, StrayAction};
pub use ringway_stores::{S3Options, StoreKind};
