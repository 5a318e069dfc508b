//! Tells a slow peer from a silent one, across all partitions.
//!
//! The age of one request says nothing, because its reply may wait behind thousands of others. A peer is *silent* only if
//! it has replied to nothing for a whole lease. Its own requests do not count: a node that receives nothing sends them, too.
//!
//! These verdicts only decide when an election begins. No safety rule depends on them.

use std::collections::BTreeMap;
use std::time::Duration;

use ringway_topology::Owner;

use crate::message::Message;

/// The recent replies of all peers.
#[derive(Debug)]
pub(crate) struct PeerActivity {
    lease: Duration,
    unanswered: BTreeMap<Owner, Unanswered>,
    /// When an election of each peer last took a step that needs a quorum.
    election_steps: BTreeMap<Owner, Duration>,
}

/// The requests that a peer was sent since its last reply.
#[derive(Debug)]
struct Unanswered {
    first_at: Duration,
    last_at: Duration,
}

impl PeerActivity {
    pub(crate) fn new(lease: Duration) -> Self {
        Self { lease, unanswered: BTreeMap::new(), election_steps: BTreeMap::new() }
    }

    pub(crate) fn record_sent(&mut self, now: Duration, to: &Owner, message: &Message) {
        if !expects_reply(message) {
            return;
        }
        match self.unanswered.get_mut(to) {
            Some(requests) if now < requests.last_at + self.lease => requests.last_at = now,
            // After a time without requests, the peer may have returned unnoticed.
            _ => {
                self.unanswered.insert(to.clone(), Unanswered { first_at: now, last_at: now });
            }
        }
    }

    pub(crate) fn record_received(&mut self, from: &Owner, message: &Message) {
        if is_reply(message) {
            self.unanswered.remove(from);
        }
    }

    /// Records a new proposal or decision of a candidate. Both are its replies to votes.
    pub(crate) fn record_election_step(&mut self, now: Duration, candidate: &Owner) {
        self.unanswered.remove(candidate);
        self.election_steps.insert(candidate.clone(), now);
    }

    pub(crate) fn is_silent(&self, now: Duration, peer: &Owner) -> bool {
        self.unanswered.get(peer).is_some_and(|requests| requests.first_at + self.lease <= now)
    }

    pub(crate) fn silent(&self, now: Duration) -> impl Iterator<Item = &Owner> {
        self.unanswered.keys().filter(move |peer| self.is_silent(now, peer))
    }

    /// When any election of this peer last made progress.
    pub(crate) fn last_election_step(&self, peer: &Owner) -> Option<Duration> {
        self.election_steps.get(peer).copied()
    }
}

/// Appends are left out, because a primary also requests leases from each owner.
fn expects_reply(message: &Message) -> bool {
    matches!(
        message,
        Message::LeaseAsk { .. }
            | Message::Prepare { .. }
            | Message::Promise { .. }
            | Message::Fetch { .. }
            | Message::Accept { .. }
            | Message::Accepted { .. }
    )
}

fn is_reply(message: &Message) -> bool {
    matches!(
        message,
        Message::LeaseGrant { .. }
            | Message::AppendReply { .. }
            | Message::Promise { .. }
            | Message::Fetched { .. }
            | Message::Accepted { .. }
            | Message::Refused { .. }
    )
}
