//! Counters since the start of the process.

/// Declares [`Stats`] together with the names of its counters, so that the metrics cannot miss one.
macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident),* $(,)?) => {
        /// Counts of what a member did and dropped since its start. Every limit has a counter.
        #[derive(Debug, Clone, Default, PartialEq, Eq)]
        #[non_exhaustive]
        pub struct Stats {
            $($(#[$doc])* pub $name: u64,)*
        }

        impl Stats {
            /// Every counter with its name, in declaration order, for metrics.
            #[must_use]
            pub fn fields(&self) -> Vec<(&'static str, u64)> {
                vec![$((stringify!($name), self.$name)),*]
            }
        }
    };
}

counters! {
    /// Datagrams handed to the driver.
    datagrams_sent,
    /// Bytes of the datagrams sent.
    datagram_bytes_sent,
    /// Datagrams received, including those dropped later.
    datagrams_received,
    /// Bytes of the datagrams received.
    datagram_bytes_received,
    /// Stream messages handed to the driver, including replies.
    streams_sent,
    /// Bytes of the stream messages sent.
    stream_bytes_sent,
    /// Stream messages received, including replies and those dropped later.
    streams_received,
    /// Bytes of the stream messages received.
    stream_bytes_received,
    /// Dropped: larger than the maximum of the transport.
    dropped_oversized,
    /// Dropped: unknown wire version.
    dropped_version,
    /// Dropped: from another cluster.
    dropped_cluster,
    /// Dropped: not encrypted, although this member has a keyring.
    dropped_unsealed,
    /// Accepted although not encrypted, because the keyring accepts plain messages while encryption is being
    /// switched on.
    accepted_unsealed,
    /// Dropped: encrypted with a key that is not in the keyring.
    dropped_key,
    /// Decrypted with a key of the ring other than the one in use. The sender or this member does not know yet that the
    /// keys were rotated.
    opened_by_other_key,
    /// Dropped: the authentication tag does not match, because the key is wrong or the message was changed on
    /// its way.
    dropped_tag,
    /// Dropped: the message ends too early.
    dropped_truncated,
    /// Dropped: unknown message kind.
    dropped_kind,
    /// Dropped: the message has the right form, but impossible content.
    dropped_malformed,
    /// Dropped: this kind of message is not allowed on this transport, such as a join by datagram.
    dropped_transport,
    /// Dropped: this member lost a conflict over its id and no longer takes part.
    dropped_retired,
    /// Dropped: the sender has this member's own id, and the message is not about ids. It is an echo, or comes from
    /// another process with the same id.
    dropped_own_name,
    /// Probes begun.
    probes,
    /// Probes without an answer.
    probes_failed,
    /// Pings repeated by stream because the datagram was not answered in time.
    pings_by_stream,
    /// Pings by stream that this member answered.
    stream_pings_answered,
    /// Faults of the path to a living member that were reported.
    path_faults,
    /// Pings sent on behalf of another member.
    relays,
    /// Requests to ping on behalf of another member that were refused because too many such pings were in flight.
    relays_refused,
    /// Pings received that name another member as their target.
    pings_misaddressed,
    /// Acks, nacks and other answers without a matching request: late or replayed.
    answers_unexpected,
    /// Suspicions begun, because of this member's own probe or because another member suspects the member.
    suspicions,
    /// Messages sent only to tell a suspect that it is suspected.
    warnings,
    /// Number of times that a verdict was delayed because this member itself seemed slow or cut off. One suspicion
    /// can count several times.
    expiries_gated,
    /// Number of times that a verdict was delayed because so many members were suspect at once that the network may
    /// be split. One suspicion can count several times.
    expiries_held,
    /// Members declared dead because this member's own suspicion ran out.
    expiries,
    /// Number of times that this member refuted an accusation against itself.
    refutations,
    /// Messages from members believed dead; each sender was told so.
    dead_answered,
    /// Messages from a member with an older generation than the known one; each sender was told so.
    replaced_answered,
    /// Number of times that this member's timers fired so late that its process must have been paused.
    pauses,
    /// Members forgotten.
    members_forgotten,
    /// Members not added because the table is full.
    members_refused,
    /// Updates that contradict the known address of a member, although generation and incarnation are the same.
    members_address_conflicts,
    /// Records not stored because the table is full.
    records_refused,
    /// Conflicts seen: two different values under one version of a record.
    records_conflicted,
    /// Messages from another group, recognised by its value of the pinned record. Nothing in them was merged.
    strangers,
    /// Number of times that a backlog of records was sent by stream.
    backlogs_streamed,
    /// Copies of records that the tree or gossip has delivered.
    records_received,
    /// Those of `records_received` that were not new here.
    records_redundant,
    /// Copies of records pushed to neighbours in the tree by datagram.
    tree_pushes,
    /// Requests for a record that was announced and did not arrive in time.
    tree_grafts,
    /// Records that arrived after such a request.
    tree_repairs,
    /// Requested records that never arrived, usually because a newer version replaced them.
    tree_repairs_abandoned,
    /// Grafted links that became lazy again.
    tree_prunes,
    /// Hellos sent to a neighbour's silent neighbour.
    tree_relays,
    /// Records that gossip spread in addition to the tree, because neighbours did not respond.
    tree_fallbacks,
    /// Announcements that were ignored, because too many records were missing.
    tree_announcements_refused,
    /// Hellos sent to live members, which begin anti-entropy.
    hellos,
    /// Hellos sent to dead members.
    hellos_to_dead,
    /// Hellos sent to addresses at which missing members may be.
    hellos_to_missing,
    /// Hellos received whose sum equals this member's sum: both states agree.
    hellos_matched,
    /// Digests sent, because the states differ or because datagrams to the member are lost.
    digests_sent,
    /// Deltas sent.
    deltas_sent,
    /// Entries that anti-entropy repaired here.
    entries_repaired,
    /// Joins of others that this member accepted.
    joins_accepted,
    /// Joins of others that this member refused because terms or cluster differ.
    joins_refused,
    /// Joins of this member that were refused.
    joins_refused_by_peer,
    /// Join replies without a matching request: late or replayed.
    joins_unexpected,
    /// Joins not sent because too many are in flight.
    joins_dropped,
    /// Other living processes found that use this member's id.
    conflicts,
    /// Messages not sent because the queue to the driver was full.
    transmits_dropped,
    /// Events lost because the queue to the program was full. The program must read the whole state again.
    events_dropped,
}
