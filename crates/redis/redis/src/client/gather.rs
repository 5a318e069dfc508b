//! The way of a server's reply to its client, alone or as one part of several.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use ringway_dispatch::metrics::Observation;
use ringway_resp::reply::Reply;

use super::Client;

/// The replies that have arrived for each [`Gather`].
pub(super) type PartReplies = BTreeMap<(u64, u32), Vec<Vec<u8>>>;
/// Makes the client's reply of the replies to all parts of a command.
pub(crate) type Merge = Box<dyn FnOnce(&[Reply<'_>]) -> Vec<u8>>;

/// A merge that answers with the first error, if a part has failed.
pub(crate) fn unless_error(merge: impl FnOnce(&[Reply<'_>]) -> Vec<u8> + 'static) -> Merge {
    Box::new(|replies| match replies.iter().find(|reply| reply.is_error()) {
        Some(error) => error.0.to_vec(),
        None => merge(replies),
    })
}

/// A merge of the parts that have succeeded. It answers with an error only if all have failed.
pub(crate) fn unless_all_fail(merge: impl FnOnce(&[Reply<'_>]) -> Vec<u8> + 'static) -> Merge {
    Box::new(|replies| {
        let succeeded: Vec<Reply<'_>> = replies.iter().copied().filter(|reply| !reply.is_error()).collect();
        if succeeded.is_empty() { replies[0].0.to_vec() } else { merge(&succeeded) }
    })
}

/// Where the reply to a command goes.
pub(crate) enum Recipient {
    /// To this place among the replies of a client.
    Client(Rc<Client>, u64),
    /// To this part of a command.
    Part(Rc<Gather>, usize),
}

/// A command with several parts. Its client keeps their replies, so they are freed when it is closed.
pub(crate) struct Gather {
    client: Rc<Client>,
    /// The place of the reply, and a number that tells the command from its parts that were split again.
    id: (u64, u32),
    missing: Cell<usize>,
    merge: Cell<Option<(Merge, Recipient)>>,
}

impl Recipient {
    /// The recipients for `count` parts, at least one, of the command at this place.
    pub(crate) fn parts(
        client: &Rc<Client>,
        place: u64,
        count: usize,
        merge: Merge,
    ) -> impl Iterator<Item = Self> + use<> {
        Self::Client(Rc::clone(client), place).split(count, merge)
    }

    /// The recipients for `count` parts, at least one, whose merged replies this one gets.
    pub(crate) fn split(self, count: usize, merge: Merge) -> impl Iterator<Item = Self> + use<> {
        let (client, place) = (Rc::clone(self.client()), self.place());
        let last = client
            .parts
            .borrow()
            .range((place, 0)..(place + 1, 0))
            .next_back()
            .map(|((_, number), _)| *number);
        let id = (place, last.map_or(0, |number| number + 1));
        client.parts.borrow_mut().insert(id, vec![Vec::new(); count]);
        let gather =
            Rc::new(Gather { client, id, missing: Cell::new(count), merge: Cell::new(Some((merge, self))) });
        (0..count).map(move |part| Self::Part(Rc::clone(&gather), part))
    }

    /// Passes a reply on. `elapsed` is the duration of its command.
    #[inline(always)]
    pub(crate) fn deliver(self, reply: &[u8], elapsed: Observation) {
        match self {
            Self::Client(client, place) => client.deliver(place, reply, elapsed),
            Self::Part(gather, part) => gather.deliver(part, reply, elapsed),
        }
    }

    /// Counts further bytes of the command against its client, until the reply.
    pub(crate) fn charge(&self, bytes: usize) {
        match self {
            Self::Client(client, place) => client.charge(*place, bytes),
            Self::Part(gather, _) => gather.client.charge(gather.id.0, bytes),
        }
    }

    pub(crate) fn client(&self) -> &Rc<Client> {
        match self {
            Self::Client(client, _) => client,
            Self::Part(gather, _) => &gather.client,
        }
    }

    /// The place of the reply among those of the client.
    pub(crate) fn place(&self) -> u64 {
        match self {
            Self::Client(_, place) => *place,
            Self::Part(gather, _) => gather.id.0,
        }
    }
}

impl Gather {
    /// Keeps a message for the merge, which gets it after the replies to all parts.
    pub(crate) fn add_message(&self, message: &[u8]) {
        if self.client.keep(message.len())
            && let Some(replies) = self.client.parts.borrow_mut().get_mut(&self.id)
        {
            replies.push(message.to_vec());
        }
    }

    #[inline(never)]
    fn deliver(&self, part: usize, reply: &[u8], elapsed: Observation) {
        if !self.client.keep(reply.len()) {
            return;
        }
        if let Some(replies) = self.client.parts.borrow_mut().get_mut(&self.id) {
            replies[part] = reply.to_vec();
        }
        self.missing.set(self.missing.get() - 1);
        if self.missing.get() == 0
            && let Some((merge, recipient)) = self.merge.take()
        {
            let replies = self.client.parts.borrow_mut().remove(&self.id).unwrap_or_default();
            self.client.release(replies.iter().map(Vec::len).sum());
            let merged = merge(&replies.iter().map(|reply| Reply(reply)).collect::<Vec<_>>());
            recipient.deliver(&merged, elapsed);
        }
    }
}
