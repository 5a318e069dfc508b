//! `WATCH`. A link of the client's own watches the keys at their server, and carries the transaction.
//!
//! `EXEC` replies nil only if a watched key has changed or has moved. Job queues take nil for a fact about their keys.

use std::cell::Cell;
use std::rc::Rc;

use ringway_redis_core::link::WatchLoss;
use ringway_resp::reply::Reply;
use ringway_resp::write;

use super::{Call, Lane, Progress, Session};
use crate::client::gather::Recipient;
use crate::counters::Failure;
use crate::plan::Partitions;
use crate::server::link::{Link, Purpose, Ticket};
use crate::server::{OwnLink, Server};
use crate::view::{Keyspace, View};

/// Memory of a watched key besides its name, roughly.
const KEY_OVERHEAD_BYTES: usize = 48;

/// The keys that a client watches.
pub(super) enum Watch {
    Sent(Box<SentWatch>),
    /// The proxy has not watched some keys, so the next transaction must not be executed.
    Refused,
}

pub(super) struct SentWatch {
    /// All watched keys are in the partition of this one.
    first_key: Vec<u8>,
    link: OwnLink,
    /// Set when a `WATCH` gets an error.
    has_failed: Rc<Cell<bool>>,
    bytes: usize,
}

/// The state of the watched keys when `EXEC` arrives.
pub(super) enum WatchEnd {
    /// The server with this index watches them for this link.
    Intact(usize, OwnLink),
    Moved,
    Interrupted(Failure),
    Refused,
}

impl Watch {
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Sent(sent) => sent.bytes,
            Self::Refused => 0,
        }
    }

    /// The partition that the transaction must keep to. A transaction that cannot be executed may have any keys.
    pub(super) fn partitions(&self, keys: Keyspace<'_>) -> Partitions {
        match self {
            Self::Sent(sent) if sent.is_intact(keys) => Partitions::One(keys.partition(&sent.first_key)),
            _ => Partitions::None,
        }
    }

    pub(super) fn end(self, keys: Keyspace<'_>) -> WatchEnd {
        let sent = match self {
            Self::Sent(sent) if !sent.has_failed.get() => sent,
            _ => return WatchEnd::Refused,
        };
        if sent.has_moved(keys) {
            return WatchEnd::Moved;
        }
        match sent.link.watch_loss().map(WatchLoss::failure) {
            None => WatchEnd::Intact(keys.server(&sent.first_key), sent.link),
            Some(None) => WatchEnd::Moved,
            Some(Some(failure)) => WatchEnd::Interrupted(sent.link.describe_failure(keys.view, failure)),
        }
    }
}

impl SentWatch {
    /// The links of a pool without a record do not hear that keys change their server.
    fn has_moved(&self, keys: Keyspace<'_>) -> bool {
        !self.link.is_to(&keys.view.servers[keys.server(&self.first_key)])
    }

    fn is_intact(&self, keys: Keyspace<'_>) -> bool {
        !self.has_failed.get() && !self.has_moved(keys) && self.link.watch_loss().is_none()
    }
}

impl Session {
    pub(super) fn watch(&mut self, call: Call<'_>) -> Progress {
        let Call { planner, command, request } = call;
        if self.transaction.is_some() {
            return self.answer(Some(call), &write::error("ERR WATCH inside MULTI is not allowed"));
        }
        let watched = self.watch.as_ref().map_or(Partitions::None, |watch| watch.partitions(planner.keys));
        let all = planner.partitions(command, request).0.and(watched);
        if all == Partitions::Several && !planner.relies_on_one_server(command) {
            self.answer(Some(call), write::CROSSSLOT);
            self.watch = Some(Watch::Refused);
            return Progress::Done;
        }
        let first_key = request.word(1);
        let server = planner.keys.server(first_key);
        let mut sent = match self.watch.take() {
            None => Box::new(SentWatch {
                first_key: first_key.to_vec(),
                link: planner.view.servers[server].borrow_link(&self.worker, self.dialect, Purpose::Commands),
                has_failed: Rc::default(),
                bytes: 0,
            }),
            Some(Watch::Sent(sent)) if sent.is_intact(planner.keys) => sent,
            // The reply to `EXEC` tells the client.
            lost => {
                self.watch = lost;
                return self.answer(Some(call), write::OK);
            }
        };
        sent.bytes += request.bytes().len() + request.word_count() * KEY_OVERHEAD_BYTES;
        let (place, sending) = self.open(call, Some(server), Lane::Own);
        self.invalidate_watched(call);
        let has_failed = Rc::clone(&sent.has_failed);
        let merge = Box::new(move |replies: &[Reply<'_>]| {
            has_failed.set(replies[0].is_error());
            replies[0].0.to_vec()
        });
        for recipient in Recipient::parts(&self.client, place, 1, merge) {
            sent.link.send_watch(planner.view, request.bytes(), Ticket::new(recipient, sending));
        }
        self.watch = Some(Watch::Sent(sent));
        Progress::Done
    }

    /// Sends the first `WATCH` again, because its keys have gone to this server before they were watched.
    pub(super) fn watch_at(&mut self, view: &View, server: &Rc<Server>, command: &[u8], ticket: Ticket) {
        if let Some(Watch::Sent(sent)) = &mut self.watch {
            sent.link = server.borrow_link(&self.worker, self.dialect, Purpose::Commands);
            sent.link.send_watch(view, command, ticket);
        }
    }

    pub(super) fn unwatch(&mut self) {
        if let Some(Watch::Sent(sent)) = self.watch.take()
            && !sent.link.is_closed()
            && sent.link.watch_loss().is_none()
        {
            sent.link.send_own(&write::command(["UNWATCH"]));
            sent.link.give_back();
        }
    }

    /// The first watched key.
    pub(super) fn watched_key(&self) -> Option<&[u8]> {
        match self.watch.as_ref()? {
            Watch::Sent(sent) => Some(&sent.first_key),
            Watch::Refused => None,
        }
    }

    /// Whether the client's commands may take [`Self::link_through_hold`].
    pub(super) fn is_watching_during_move(&self, keys: Keyspace<'_>) -> bool {
        self.watch.is_some() && keys.facts.moving.is_some()
    }

    /// The watching link, if it leads to this server and a hold would not stop it. A read between `WATCH` and `EXEC` would
    /// otherwise wait for the hold, which waits for the transaction.
    pub(super) fn link_through_hold(&self, keys: Keyspace<'_>, server: &Rc<Server>) -> Option<Rc<Link>> {
        let Some(Watch::Sent(sent)) = &self.watch else { return None };
        let is_usable = self.is_watching_during_move(keys)
            && sent.link.is_to(server)
            && sent.link.has_young_transaction(keys.view);
        is_usable.then(|| Rc::clone(&sent.link))
    }
}
