//! Why a member did not start, and why it stopped.

use std::fmt;
use std::io;
use std::net::SocketAddr;

use ringway_control::{FatalReason, PlaneError};
use thiserror::Error;

use crate::record_file::RecordFileError;

/// Why a member did not start. In all these cases, nothing was sent and nothing on disk was changed.
#[derive(Debug, Error)]
pub enum StartError {
    /// The gossip port could not be bound.
    #[error("cannot listen for gossip on {address} ({protocol}): {source}")]
    Bind {
        /// The requested address.
        address: SocketAddr,
        /// `UDP` or `TCP`.
        protocol: &'static str,
        /// The error of the system.
        source: io::Error,
    },
    /// The options contradict each other.
    #[error(transparent)]
    Plane(#[from] PlaneError),
    /// The record file could not be read or is invalid.
    #[error(transparent)]
    RecordFile(#[from] RecordFileError),
    /// The system provided no random bytes.
    #[error("cannot seed the random generator: {0}")]
    Random(String),
}

/// Why a running member stopped on its own. The process must stop serving and exit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fatal {
    /// The cluster refuses this member.
    Refused(FatalReason),
    /// The gossip socket has failed.
    Socket(String),
    /// The driver panicked, which is a bug.
    Panicked(String),
}

impl fmt::Display for Fatal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused(reason) => reason.fmt(f),
            Self::Socket(error) => write!(f, "the gossip socket failed: {error}"),
            Self::Panicked(message) => write!(f, "the membership driver panicked: {message}"),
        }
    }
}

impl std::error::Error for Fatal {}
