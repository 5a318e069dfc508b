//! The load generator with an audit: does a service keep its guarantees while its cluster changes?
//!
//! On the path from gossip to the owner (docs/internals/architecture.md): outside. It is a client that measures the
//! steps.
//!
//! [`run()`] sends requests on a fixed schedule and checks what the service answers. The schedule is an open loop: a
//! slow response delays no later request, and latency counts from the scheduled time. So a stall shows with its full
//! length. Meanwhile the run follows the events of the cluster. The result is a [`Summary`], which becomes a JSON
//! document or, with [`report`], an HTML page. [`run_experiment`] also runs commands at given times, and reports what
//! each one cost. `docs/guide/load-testing.md` is the user's manual.
//!
//! # Invariants
//! - One thread generates the load, so its state needs no locks. The [`audit`] runs on a second thread, and
//!   the actions and the requests to admin listeners on a third.
//! - No arrival is skipped silently: one that cannot be sent counts as an error.
//! - The audit reports a violation only if the recorded operations prove it. If a window or a key cannot be checked,
//!   the run does not pass.
//! - Memory is bounded by the requests in flight, the number of keys and the length of the run in seconds.
//!
//! # Where to start reading
//! - `run.rs` is the sequence of a run.
//! - `engine.rs` sends the arrivals of `schedule.rs`, with the operations of `workload.rs`. `exchange.rs` is a single
//!   request, and `wire.rs`, `http2.rs` and `redis.rs` are its protocols. `lateness.rs` measures the engine's delays.
//! - In `audit/`, `recorder.rs` collects the operations of each key, and the crate `ringway-linearizability` decides
//!   whether they are linearizable.
//! - `observer/` starts the actions and asks the admin listeners. `cost.rs` and `moves.rs` decide what an action cost.

mod action_limits;
pub mod audit;
mod body;
mod clock;
mod cookies;
mod cost;
mod engine;
mod exchange;
mod experiment;
mod header;
mod histogram;
mod http2;
mod idle;
mod keys;
mod lateness;
mod logged_keys;
mod moves;
mod observer;
mod options;
mod outcome;
mod progress;
mod redis;
pub mod report;
mod request;
mod run;
mod schedule;
mod shell;
mod stats;
mod summary;
mod target;
mod transport;
mod value;
mod wire;
pub mod workload;

pub use action_limits::ActionLimits;
pub use body::Body;
pub use cost::{Cost, Limits};
pub use engine::IN_FLIGHT_MAX;
pub use experiment::{ACTIONS_MAX, Experiment, TimedAction};
pub use header::{Header, without_credentials};
pub use histogram::{Histogram, Percentiles};
pub use keys::KeysFile;
pub use logged_keys::KeyLines;
pub use moves::KeyMoves;
pub use observer::Event;
pub use options::{
    CONNECTIONS_MAX, DURATION_MAX, KEYS_MAX, Objectives, Options, OptionsError, RATE_MAX, Reads,
    VALUE_BYTES_MAX,
};
pub use progress::RunProgress;
pub use run::{ExperimentError, LoadError, run, run_experiment};
pub use summary::{ActionResult, AskedFor, Part, Ramp, SecondOf, Summary};
pub use target::Target;
pub use value::VALUE_BYTES_MIN;
