//! Request-time decisions of the router: which owner gets an attempt, what the attempt's outcome means, and whether the
//! request is retried or held.
//!
//! On the path from gossip to the owner (docs/internals/architecture.md): the decisions of steps 4 and 5. The data
//! plane asks this crate before and after each attempt.
//!
//! # Entry points
//!
//! The data plane (`crates/proxy/proxy/src/attempts/mod.rs`) calls them in this order for each attempt:
//!
//! 1. [`Chooser::choose`] chooses a backend. [`AdmissionControl`] says whether a storage node has time for the request.
//! 2. [`next_step()`] judges the attempt's outcome: respond, retry, hold or fail. It builds on [`verdict()`].
//! 3. A retry may need a permit from the [`RetryBudget`]. A held request needs [`HoldCapacity`].
//!
//! The chooser builds on [`pick()`] for a partition's owners, and on [`candidates()`] for the order of ordinary backends.
//! [`health`] tells it which backends keep failing. [`room`] says when long connections move. Every error that the
//! router makes itself is a [`Reason`].
//!
//! [`spread`] lets hot keys leave a busy backend, and [`queue`] lets keys take turns at a full one.
//!
//! # Example
//!
//! A retry budget allows retries in proportion to the requests, so that a failing node does not double the load:
//!
//! ```
//! use std::time::Duration;
//!
//! use ringway_choice::{BudgetOptions, RetryBudget};
//!
//! let options = BudgetOptions { percent: 20, per_second: 0, ..BudgetOptions::default() };
//! let mut budget = RetryBudget::new(options);
//! let now = Duration::from_secs(1);
//! (0..100).for_each(|_| budget.request(now));
//! let retries = (0..100).filter(|_| budget.withdraw(now)).count();
//! assert_eq!(retries, 20);
//! ```
//!
//! # Invariants
//!
//! - The crate is pure: no sockets, no clock, no ambient randomness. `now` and random words are arguments, so that
//!   tests and the simulator run the code that ships.
//! - In `claimed` ownership a write goes to the partition's primary and to no other node.
//! - A request that may have been processed is repeated only if its method is safe or its request id makes a second
//!   copy harmless. The exception is an idempotent write whose connection has failed: [`next_step()`] may resend it.
//!
//! Start reading at [`chooser`], and then at [`next_step()`]. It decides what follows each attempt, with [`verdict()`]
//! as its table for the outcomes without a response.

pub mod admission;
pub mod body_budget;
pub mod budget;
mod busy;
pub mod bypass;
pub mod candidates;
pub mod chooser;
pub mod health;
pub mod hold;
pub mod multiplexing;
pub mod next_step;
pub mod outlier;
pub mod pick;
pub mod queue;
pub mod ramp;
pub mod room;
pub mod spread;
pub mod upload_pace;
pub mod usability;
pub mod verdict;

pub use admission::{AdmissionControl, ServiceTimes};
pub use budget::{BudgetOptions, RetryBudget};
pub use bypass::Bypass;
pub use candidates::candidates;
pub use chooser::{Affinity, AffinityCause, BackendStates, Chooser, PoolKind};
pub use hold::{HoldCapacity, HoldLimits};
pub use next_step::{Delivery, PoolChange, RetryFacts, StatusRule, Step, next_step};
pub use outlier::{OutlierDetector, OutlierOptions};
pub use pick::{Access, HealthView, NodeLoads, PickContext, PickOutcome, PickReason, TriedOwners, pick};
pub use ringway_reason::{self as reason, Reason};
pub use usability::{Usability, usability};
pub use verdict::{AttemptOutcome, Verdict, VerdictContext, verdict};
