//! The load generator with an audit: does a service keep its guarantees while its cluster changes?
//!
//! [`run()`] sends requests on a fixed schedule and checks what the service answers. The schedule is an open loop: a
//! slow response delays no later request, and latency counts from the scheduled time. So a stall shows with its full
//! length. Meanwhile the run follows the events of the cluster. The result is a [`Summary`], which becomes a JSON
//! document or, with [`report`], an HTML page. `docs/guide/load-testing.md` is the user's manual.
//!
//! # Invariants
//! - One thread generates the load, so its state needs no locks. The [`audit`] runs on a second thread.
//! - No arrival is skipped silently: one that cannot be sent counts as an error.
//! - The audit reports a violation only if the recorded operations prove it. If a window or a key cannot be checked,
//!   the run does not pass.
//! - Memory is bounded by the requests in flight, the number of keys and the length of the run in seconds.
//!
//! # Where to start reading
//! `run.rs` is the sequence of a run. `engine.rs` has the schedule, the connections and a single request, `workload.rs`
//! the choice of operations. In `audit/`, `recorder.rs` collects the operations of each key, and the crate
//! `ringway-linearizability` decides whether they are linearizable. `redis.rs` writes requests as commands of Redis.

pub mod audit;
mod clock;
mod engine;
mod follow;
mod former_names;
mod histogram;
mod options;
mod outcome;
mod progress;
pub mod random;
mod redis;
pub mod report;
mod run;
mod stats;
mod summary;
mod value;
mod wire;
pub mod workload;

pub use engine::IN_FLIGHT_MAX;
pub use follow::Event;
#[expect(deprecated, reason = "programs written for 0.1.0 use these names")]
pub use former_names::progress::Tick;
pub use histogram::{Histogram, Percentiles};
pub use options::{
    CONNECTIONS_MAX, DURATION_MAX, KEYS_MAX, Objectives, Options, OptionsError, RATE_MAX, Reads, Target,
    VALUE_BYTES_MAX,
};
pub use progress::RunProgress;
pub use run::{LoadError, run};
pub use summary::{AskedFor, Part, SecondOf, Summary};
pub use value::VALUE_BYTES_MIN;
