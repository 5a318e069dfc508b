//! The decisions of a proxy in front of Redis servers, without sockets and clocks. `ringway-redis` carries the bytes and
//! the timers, and `ringway-sim` drives the same code against a model of the servers. docs/internals/redis.md has the rules.
//!
//! On the path from gossip to the owner (docs/internals/architecture.md): the decisions of steps 2, 5 and 6 for Redis.
//!
//! | machine | one for each | decides |
//! |---|---|---|
//! | [`Supervisor`] | pool | runs the next four, and publishes [`Facts`] and findings |
//! | `watcher` | server | which address is the primary, and what it says |
//! | `keeper` | pool | which [record] is in force; commits |
//! | `mover` | pool | which keys are copied, held, switched and deleted during a move |
//! | [`replicas`] | pool | which replicas may serve reads |
//! | [`tracking`] | worker | which clients hear that a key has changed |
//! | [`link`] | connection to a server | when to connect, and which commands wait, fail or are repeated |
//! | [`durability`] | client | which servers `WAIT` asks, and whether their replies count |
//! | [`departure`] | client | when a proxy that stops closes the client |
//! | [`homecoming`] | hidden key | whether it is copied to its server, and deleted where it was |
//! | [`memory`] | pool | which client is dropped at the limit |
//!
//! Times are durations since any fixed moment. Start reading in `supervisor/mod.rs`.

mod cluster;
pub mod departure;
pub mod durability;
mod facts;
mod findings;
pub mod homecoming;
mod in_place;
mod keeper;
mod layout;
pub mod link;
mod login;
mod lookups;
pub mod memory;
mod mover;
mod placement;
mod probe;
pub mod record;
pub mod replicas;
mod routing;
pub mod script_uses;
pub mod scripts;
mod settings;
mod supervisor;
pub mod tracking;
mod transactions;
mod watcher;

pub use facts::{Commands, Facts, MoveFacts, RecordFacts, RecordPlace, ServerFacts, ServerMemory, Verdict};
pub use findings::Usage;
pub use in_place::push_in_place;
pub use keeper::CommitError;
pub use login::{DEFAULT_USER, Login, LoginHistory, Password, hello, is_wrong_password};
pub use mover::{MoveOptions, Preview, scripts as mover_scripts};
pub use placement::place;
pub use probe::{Address, Ask, AskFailure, Channel, Endpoint, Exchange, is_forbidden};
pub use ringway_control::backends::{Backend, Observation};
pub use routing::Locator;
pub use settings::Settings;
pub use supervisor::{Input, KeyCheck, KeyCounts, Output, Supervisor, Survey};
pub use transactions::Transactions;
