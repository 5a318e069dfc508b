//! The membership simulator: up to thousands of gossip members on virtual time, with faults, rules and measurements.
//!
//! The members run the production code (`ringway-gossip`). Read in this order:
//!
//! - [`targets`] lists the promised figures and the scenarios that measure them.
//! - [`scenario`] is the table of scenarios, [`mixture`] draws a random one, and [`run`] plays one.
//! - [`burst`] has the scenarios in which many claims change at once, and measures them.
//! - [`world`] holds the processes and the event queue, and [`links`] is the network between them.
//! - [`member`] connects `ringway-gossip` with the world.
//! - [`checkers`] are the rules, and [`meters`] measure durations. Both see the output of the
//!   members, and when faults begin and end.
//! - [`views`] records which members consider which others alive, and [`history`] computes the digest of a run.

pub mod burst;
pub mod checkers;
pub mod history;
pub mod links;
pub mod member;
pub mod meters;
pub mod mixture;
pub mod run;
pub mod scenario;
pub mod targets;
pub mod views;
pub mod world;
