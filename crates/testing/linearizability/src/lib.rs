//! Decides whether the operations on one key, as its clients saw them, are linearizable. The audit of `ringway load`
//! and the checkers of the simulator use it.
//!
//! [`KeyState`] is the state of one key. [`KeyState::judge`] checks a *window* of operations: no operation is in flight
//! at its start and at its end. A window may be a whole history. `check.rs` describes the method.

mod check;
mod history;
mod key;
mod search;

pub use history::{Action, Content, Op, UNANSWERED};
pub use key::{KeyState, Offence, ViolationKind, WindowResult};
