//! RESP, the protocol of Redis and Valkey, without sockets.
//!
//! On the path from gossip to the owner (docs/internals/architecture.md): the bytes of Redis before step 4 and in step
//! 5.
//!
//! | module | what it does |
//! |---|---|
//! | [`request`] | reads the commands of clients |
//! | [`reply`] | finds the end of a server's reply, and takes replies apart |
//! | [`whole`] | reads the usual commands and replies faster, if they have arrived whole |
//! | [`write`](mod@write) | writes commands and replies |
//! | [`command`] | knows the commands that the servers have, and where their keys are |
//! | [`action`] | says what a proxy does with each command |
//! | [`modules`] | corrects the keys that modules declare |
//! | [`script`] | finds which data a script uses |
//! | [`keys`] | maps a key to its hash |
//! | [`merge`] | makes one reply of the replies of several servers |
//! | [`miss`] | replies to reads in place of a server without keys |
//!
//! # Invariants
//!
//! - A server reads each accepted request exactly as [`request::RequestParser`] does. So a request can be forwarded
//!   unchanged on a connection that clients share.
//! - Parsers continue where they stopped. Input that arrives in pieces is read once, and its first piece also by [`whole`].

pub mod action;
pub mod cluster;
pub mod command;
mod inline;
pub mod keys;
pub mod label;
pub mod merge;
pub mod miss;
pub mod modules;
mod number;
pub mod reply;
pub mod request;
pub mod script;
pub mod whole;
pub mod write;

pub use number::parse_integer;

/// The version of the protocol that a connection speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Version {
    /// Every connection begins with this version.
    #[default]
    Resp2,
    /// After `HELLO 3`. It has maps, doubles, one null, and pushed messages.
    Resp3,
}

impl Version {
    /// The number in `HELLO`.
    #[must_use]
    pub fn number(self) -> u8 {
        match self {
            Self::Resp2 => 2,
            Self::Resp3 => 3,
        }
    }
}
