//! The way of a server's reply to its client, alone or as one part of several.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use ringway_resp::reply::Reply;

use super::Client;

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
    /// The proxy has sent the command for itself.
    Nobody,
}

/// The replies to the parts of one command.
pub(crate) struct Gather {
    client: Rc<Client>,
    place: u64,
    replies: RefCell<Vec<Vec<u8>>>,
    missing: Cell<usize>,
    merge: Cell<Option<Merge>>,
}

impl Recipient {
    /// The recipients for `count` parts, at least one, of the command at this place.
    pub(crate) fn parts(
        client: &Rc<Client>,
        place: u64,
        count: usize,
        merge: Merge,
    ) -> impl Iterator<Item = Self> + use<> {
        let gather = Rc::new(Gather {
            client: Rc::clone(client),
            place,
            replies: RefCell::new(vec![Vec::new(); count]),
            missing: Cell::new(count),
            merge: Cell::new(Some(merge)),
        });
        (0..count).map(move |part| Self::Part(Rc::clone(&gather), part))
    }

    #[inline]
    pub(crate) fn deliver(self, reply: &[u8]) {
        match self {
            Self::Client(client, place) => client.deliver(place, reply),
            Self::Part(gather, part) => gather.deliver(part, reply),
            Self::Nobody => {}
        }
    }

    /// Whether the client has closed its connection, or at least its own side.
    pub(crate) fn has_left(&self) -> bool {
        match self {
            Self::Client(client, _) => client.has_left.get(),
            Self::Part(gather, _) => gather.client.has_left.get(),
            Self::Nobody => false,
        }
    }
}

impl Gather {
    fn deliver(&self, part: usize, reply: &[u8]) {
        if !self.client.keep(reply.len()) {
            return;
        }
        self.replies.borrow_mut()[part] = reply.to_vec();
        self.missing.set(self.missing.get() - 1);
        if self.missing.get() == 0
            && let Some(merge) = self.merge.take()
        {
            let replies = self.replies.take();
            self.client.release(replies.iter().map(Vec::len).sum());
            let merged = merge(&replies.iter().map(|reply| Reply(reply)).collect::<Vec<_>>());
            self.client.deliver(self.place, &merged);
        }
    }
}
