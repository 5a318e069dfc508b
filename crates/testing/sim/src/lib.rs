//! The deterministic simulator: whole clusters, single partitions and gossip groups on virtual time, with every fault
//! that the design must survive.
//!
//! A run is determined by its scenario, its seed and its number of nodes. The simulator drives the pure crates that
//! ship (`ringway-control`, `ringway-gossip`, `ringway-ownership`, `ringway-redis-core`, `ringway-choice`), and replaces
//! sockets, disks and clocks by models. `docs/internals/simulator.md` describes the scenarios, the rules and the reports.
//!
//! # Entry points
//! - [`play`] runs any scenario by name and returns one report for all kinds. `ringway sim` is built on it.
//! - [`explorer`] runs one partition on four or five nodes through a random schedule of faults.
//! - [`cluster`] runs whole clusters with their control planes, by random faults or by scenarios that are data.
//! - [`gossip`] runs up to thousands of gossip members, and measures them.
//! - [`redis`] runs proxies in front of Redis servers, replicas and sentinels.
//! - [`companions`] runs the group in which ordinary servers are announced.
//! - [`sweep`] runs many seeds in parallel.
//!
//! Five modules exist only in the unit tests. `mutants` checks that every rule of the ownership protocol is needed.
//! `script` is the language of schedules written by hand, and `directed` contains these schedules: one for each bug
//! that random schedules rarely find. `set_back` sets disks back to snapshots. `store_moves` runs companions that move
//! the values of unchanged stores.
//!
//! # Invariants
//! - All randomness comes from the seed ([`rng`]), and nothing depends on hash order, threads or the real clock.
//! - [`checkers`] and [`history`] judge a run, and [`trace`] and [`story`] describe it. None of them changes it.
//! - The `Debug` text of every event of [`world`] enters the [`digest`] of a run. Renaming a struct, field or variant
//!   in it changes `digests.txt`.
//!
//! # Where to start reading
//! [`world`] owns the nodes, the routers, the network and the event queue. [`node`] is one process with its disk and
//! clock, [`plane`] its control plane, and [`router`] a router with its clients. The models below them are [`disk`],
//! [`store`], [`network`] and [`clock`].

/// The unit tests run a copy of the ownership protocol, in which `mutants` can switch off each rule. While all rules
/// are in force, the copy does the same as the original.
#[cfg(test)]
extern crate ringway_mutants as ringway_ownership;

/// Declares an enum whose values each have a text, and the list of all values.
macro_rules! texts {
    ($(#[$doc:meta])* $visible:vis enum $name:ident, $text:ident {
        $($(#[$value_doc:meta])* $value:ident = $words:literal,)+
    }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        $visible enum $name {
            $(#[doc = concat!("`` ", $words, " ``\n")] $(#[$value_doc])* $value,)+
        }

        impl $name {
            /// All values.
            $visible const ALL: [Self; [$($words),+].len()] = [$(Self::$value),+];

            /// The text of this value.
            #[must_use]
            $visible fn $text(self) -> &'static str {
                match self { $(Self::$value => $words,)+ }
            }
        }
    };
}

pub mod checkers;
pub mod clock;
pub mod cluster;
pub mod companions;
pub mod digest;
pub mod digests;
#[cfg(test)]
pub mod directed;
pub mod disk;
pub mod explorer;
pub mod gossip;
pub mod history;
#[cfg(test)]
pub mod mutants;
pub mod network;
pub mod node;
pub mod plane;
pub mod play;
pub mod redis;
pub mod rng;
pub mod router;
#[cfg(test)]
mod row_moves;
#[cfg(test)]
pub mod script;
#[cfg(test)]
mod set_back;
pub mod show;
pub mod store;
#[cfg(test)]
mod store_moves;
pub mod story;
pub mod sweep;
pub mod trace;
pub mod world;
