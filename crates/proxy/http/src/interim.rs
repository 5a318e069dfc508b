//! Passes interim responses (1xx, RFC 9110 §15.2) from a node to the client.
//!
//! The client's connection polls the future of its request, and that future reads the node's response. So an interim
//! response reaches the connection within one poll. `forward` stores it in a thread-local list. `begin_collecting`
//! and `take_collected`, called around the poll, collect the list. `100 Continue` is not forwarded: the connection
//! sends its own when the body is first read ([`crate::edge`]), which is when the node asks for the body.

use std::cell::{Cell, RefCell};

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};

use crate::fields::{self, is_ringway_field};

/// An interim response with the fields that the client gets.
#[derive(Debug)]
pub(crate) struct InterimAnswer {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
}

/// Whether a connection collects interim responses in this thread at the moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Collector {
    Absent,
    Present,
    /// The list holds at least one response.
    Filled,
}

thread_local! {
    static COLLECTOR: Cell<Collector> = const { Cell::new(Collector::Absent) };
    static COLLECTED: RefCell<Vec<InterimAnswer>> = const { RefCell::new(Vec::new()) };
}

/// Call this before a request's future is polled, and [`take_collected`] afterwards. One function around the poll would
/// have to move the response, which is large.
#[inline]
pub(crate) fn begin_collecting() {
    if COLLECTOR.replace(Collector::Present) == Collector::Filled {
        // The list still holds responses, because the previous poll panicked.
        COLLECTED.take();
    }
}

/// The interim responses since [`begin_collecting`].
///
/// *Cost*: a load and a store. The responses themselves are on the heap.
#[inline(always)]
pub(crate) fn take_collected() -> Option<Vec<InterimAnswer>> {
    (COLLECTOR.replace(Collector::Absent) == Collector::Filled).then(|| COLLECTED.take())
}

/// Passes a node's interim response to the client's connection, without hop-by-hop fields and ringway's own fields.
/// The response is dropped when no connection collects, as in an embedded router.
#[cold]
pub(crate) fn forward(status: StatusCode, fields: &[httparse::Header<'_>]) {
    let fields = fields.iter().filter_map(|field| {
        Some((HeaderName::try_from(field.name).ok()?, HeaderValue::from_bytes(field.value).ok()?))
    });
    // `extend` would keep only the last of several fields with the same name.
    let mut headers = HeaderMap::new();
    for (name, value) in fields {
        headers.append(name, value);
    }
    forward_parsed(status, headers);
}

/// [`forward`] for fields in a map.
#[cold]
pub(crate) fn forward_parsed(status: StatusCode, mut headers: HeaderMap) {
    if COLLECTOR.get() == Collector::Absent {
        return;
    }
    fields::remove_connection(&mut headers);
    fields::remove_hop_by_hop(&mut headers);
    fields::remove_fields(&mut headers, |name| is_ringway_field(name.as_bytes()));
    // An interim response has no body.
    headers.remove(header::CONTENT_LENGTH);
    COLLECTED.with_borrow_mut(|collected| collected.push(InterimAnswer { status, headers }));
    COLLECTOR.set(Collector::Filled);
}

/// Removes fields from the interim responses of the current poll.
#[cold]
pub fn remove_fields(is_removed: impl Fn(&str) -> bool) {
    COLLECTED.with_borrow_mut(|collected| {
        collected.iter_mut().for_each(|response| fields::remove_fields(&mut response.headers, &is_removed));
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hint(link: &'static str) {
        let fields = [("Link", link), ("Connection", "x-hop"), ("X-Hop", "1"), ("Ringway-Epoch", "7")];
        let fields = fields.map(|(name, value)| httparse::Header { name, value: value.as_bytes() });
        forward(StatusCode::EARLY_HINTS, &fields);
    }

    #[test]
    fn interim_response_of_a_node_is_discarded_if_no_client_connection_collects_it() {
        hint("before");
        begin_collecting();
        hint("one");
        hint("two");
        let collected = take_collected().unwrap();
        let links: Vec<_> = collected.iter().map(|response| &response.headers["link"]).collect();
        assert_eq!(links, ["one", "two"]);
        assert!(collected.iter().all(|response| response.headers.len() == 1 && response.status == 103));
        hint("after");
        begin_collecting();
        assert!(take_collected().is_none());
        begin_collecting();
        hint("of a poll that panicked");
        begin_collecting();
        assert!(take_collected().is_none());
    }
}
