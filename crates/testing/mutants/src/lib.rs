//! For tests: copies of the protocols in which each rule can be switched off.
//!
//! # What it is for
//!
//! The simulator proves that every rule of the protocol is needed: without the rule, a checker must find a violation.
//! A protocol without one of its rules is a *mutant*. [`Mutant`] lists them, with the edits that make them out of the
//! sources that ship. So the shipped sources contain no trace of the mutants.
//!
//! # How it works
//!
//! The build script copies the sources to the build folder and makes the edits of all mutants in the copies. Each edit
//! takes effect only while its mutant is [switched on](with_mutant).
//!
//! | original | copy | edits |
//! |---|---|---|
//! | `ringway-ownership` | the root of this crate, which the simulator's unit tests name `ringway_ownership` | [`Mutant`] |
//! | `ringway_table::row_move` | the module `row_move` | [`Mutant`] |
//! | `ringway-redis-core` | the module `redis` | [`RedisMutant`] |
//! | `ringway-store-moves` | the module `store_moves` | [`StoreMutant`] |
//!
//! # Why a copy
//!
//! - One copy with a switch for each mutant is compiled once. A copy for each mutant would be compiled dozens of times.
//! - The simulator's unit tests are compiled anyway, so no second build of the simulator is needed.
//! - The originals need no feature for mutants. Cargo would turn such a feature on in every program that is built
//!   together with the tests.

#![allow(clippy::all, reason = "clippy checks the original, and replacements need not be pretty")]

#[cfg(not(any(test, doc)))]
include!(concat!(env!("OUT_DIR"), "/ownership/lib.rs"));

/// The copy of `ringway_table::row_move`.
#[cfg(not(any(test, doc)))]
pub mod row_move {
    include!(concat!(env!("OUT_DIR"), "/ownership/row_move/mod.rs"));
}

/// The copy of `ringway-redis-core`.
#[cfg(not(any(test, doc)))]
pub mod redis {
    include!(concat!(env!("OUT_DIR"), "/redis-core/lib.rs"));
}

/// The copy of `ringway-store-moves`.
#[cfg(not(any(test, doc)))]
pub mod store_moves {
    include!(concat!(env!("OUT_DIR"), "/store-moves/lib.rs"));
}

mod redis_table;
mod store_table;
mod table;

use std::cell::Cell;

pub use redis_table::RedisMutant;
pub use store_table::StoreMutant;
pub use table::{Edit, INVARIANTS, Mutant};

thread_local! {
    static ON: Cell<Option<Mutant>> = const { Cell::new(None) };
    static REDIS_ON: Cell<Option<RedisMutant>> = const { Cell::new(None) };
    static STORE_ON: Cell<Option<StoreMutant>> = const { Cell::new(None) };
}

/// Runs `run` with a mutant switched on in this thread, or with none.
pub fn with_mutant<T>(mutant: Option<Mutant>, run: impl FnOnce() -> T) -> T {
    /// Switches the mutant off, also after a panic.
    struct Off;
    impl Drop for Off {
        fn drop(&mut self) {
            ON.set(None);
        }
    }
    let _off = Off;
    ON.set(mutant);
    run()
}

impl Mutant {
    /// Whether this mutant is switched on in this thread.
    #[must_use]
    pub fn is_on(self) -> bool {
        ON.get() == Some(self)
    }

    /// Whether any mutant is switched on in this thread.
    #[must_use]
    pub fn is_any_on() -> bool {
        ON.get().is_some()
    }
}

impl RedisMutant {
    /// Switches a mutant on in this thread, in place of any other one.
    pub fn switch_on(mutant: Option<Self>) {
        REDIS_ON.set(mutant);
    }

    /// Whether this mutant is switched on in this thread.
    #[must_use]
    pub fn is_on(self) -> bool {
        REDIS_ON.get() == Some(self)
    }
}

impl StoreMutant {
    /// Switches a mutant on in this thread, in place of any other one.
    pub fn switch_on(mutant: Option<Self>) {
        STORE_ON.set(mutant);
    }

    /// Whether this mutant is switched on in this thread.
    #[must_use]
    pub fn is_on(self) -> bool {
        STORE_ON.get() == Some(self)
    }
}
