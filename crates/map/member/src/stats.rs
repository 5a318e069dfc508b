//! The counters of this crate. Gossip and the plane have their own.

use std::sync::atomic::{AtomicU64, Ordering};

/// Declares the counters, their snapshot and their names together, so that the metrics cannot miss one.
macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident),* $(,)?) => {
        /// Counts since the start of the member. Every limit has a counter.
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
        #[non_exhaustive]
        pub struct MemberStats {
            $($(#[$doc])* pub $name: u64,)*
        }

        impl MemberStats {
            /// Every counter with its name, in declaration order, for metrics.
            #[must_use]
            pub fn fields(&self) -> Vec<(&'static str, u64)> {
                vec![$((stringify!($name), self.$name)),*]
            }
        }

        /// The live counters. They are not used on the request path, so shared atomics are cheap enough.
        #[derive(Debug, Default)]
        pub(crate) struct Counters {
            $(pub(crate) $name: Counter,)*
        }

        impl Counters {
            pub(crate) fn snapshot(&self) -> MemberStats {
                MemberStats { $($name: self.$name.0.load(Ordering::Relaxed)),* }
            }
        }
    };
}

counters! {
    /// Datagrams that the system did not send, because the send buffer was full or there was no route. Gossip and
    /// anti-entropy make up for the loss.
    datagrams_unsent,
    /// Errors while receiving datagrams.
    receive_errors,
    /// Streams that could not be accepted, usually because file descriptors ran out.
    accept_errors,
    /// Incoming streams closed to make space for newer ones.
    streams_in_evicted,
    /// Incoming streams that broke, or ended in the middle of an exchange.
    streams_in_failed,
    /// Incoming streams that took too long.
    streams_in_timed_out,
    /// Incoming streams that announced more bytes than a message may have.
    streams_in_oversized,
    /// Incoming streams that were closed because messages on other streams already use all the memory for arriving
    /// messages.
    streams_in_over_memory,
    /// Outgoing messages by stream that were dropped because too many were queued.
    streams_out_dropped,
    /// Outgoing streams that failed.
    streams_out_failed,
    /// Outgoing streams that took too long.
    streams_out_timed_out,
    /// Lookups of a seed's name that failed.
    seed_lookups_failed,
    /// Number of times that the seeds' addresses were passed to gossip, which then tries to join them.
    seed_joins,
    /// Number of times that the record file was written.
    record_file_writes,
    /// Writes of the record file that failed.
    record_file_errors,
    /// Number of times that the keyring file was written, or already held the cluster's keyring.
    keyring_file_writes,
    /// Keyrings that could not be written to the keyring file, or for which no file is configured. A restart would
    /// then begin with older keys.
    keyring_file_errors,
    /// Claims from refused requests that were dropped because too many were queued.
    hints_dropped,
}

/// One counter.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add_one(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}
