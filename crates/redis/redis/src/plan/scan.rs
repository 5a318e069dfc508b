//! `SCAN` over one server after the other.
//!
//! A server's cursor means nothing to another process, and a position among the servers nothing after a commit. So the
//! client's cursor has a check number of both. If that does not fit, the scan begins anew: `SCAN` may repeat keys, and must
//! not miss one.

use std::rc::Rc;

use ringway_resp::reply::Reply;
use ringway_resp::request::Request;
use ringway_resp::write;
use xxhash_rust::xxh3::xxh3_64;

use super::{Part, Plan, Planner};
use crate::client::gather::unless_error;
use crate::view::View;

/// The number of check numbers. Cursors stay below 2⁵³, which JavaScript needs, for up to 64 servers of 2³⁵ keys.
const CHECKS: u64 = 4_093;

/// Where a scan goes on.
#[derive(Clone, Copy, Default)]
struct Cursor {
    /// The position among the scanned servers.
    position: usize,
    of_server: u64,
}

impl Cursor {
    fn read(number: u64, view: &View, servers: &[usize]) -> Self {
        let (rest, count) = (number / CHECKS, servers.len() as u64);
        let cursor = Self { position: (rest % count) as usize, of_server: rest / count };
        if cursor.write(view, servers) == Some(number) { cursor } else { Self::default() }
    }

    /// Never 0, which ends a scan. All proxies of a pool write the same number.
    fn write(self, view: &View, servers: &[usize]) -> Option<u64> {
        let facts = view.servers[servers[self.position]].facts().filter(|_| self.of_server != 0);
        let checked =
            format!("{:?} {} {:?}", view.stamp(), servers.len(), facts.as_ref().map(|facts| &facts.process));
        let rest = self.of_server.checked_mul(servers.len() as u64)?.checked_add(self.position as u64)?;
        rest.checked_mul(CHECKS)?.checked_add(1 + xxh3_64(checked.as_bytes()) % (CHECKS - 1))
    }
}

impl Planner<'_> {
    pub(super) fn scan<'a>(&self, request: Request<'a>) -> Plan<'a> {
        let number = |text: &[u8]| str::from_utf8(text).ok()?.parse::<u64>().ok();
        let Some(given) = number(request.word(1)) else {
            return Plan::Reply(write::error("ERR invalid cursor"));
        };
        let (view, servers, is_own) = (Rc::clone(self.view), self.shown_servers(), self.ownership());
        let cursor = Cursor::read(given, &view, &servers);
        let (server, planned, of_server) =
            (servers[cursor.position], cursor.write(&view, &servers), cursor.of_server.to_string());
        let words: Vec<&[u8]> =
            [b"SCAN", of_server.as_bytes()].into_iter().chain(request.words_from(2)).collect();
        let merge = unless_error(move |replies| {
            let (mut items, position) = (replies[0].items(), cursor.position);
            let next = match items.next().and_then(Reply::text).and_then(number) {
                // The command has waited for another process.
                _ if cursor.write(&view, &servers) != planned => Cursor::default().write(&view, &servers),
                Some(0) if position + 1 == servers.len() => Some(0),
                Some(0) => Cursor { position: position + 1, of_server: 0 }.write(&view, &servers),
                next => next.and_then(|of_server| Cursor { position, of_server }.write(&view, &servers)),
            };
            let Some(next) = next else {
                return write::error("ERR ringway: the server's cursor is too large");
            };
            let keys = items.flat_map(Reply::items).filter(|key| is_own(server, *key)).map(|key| key.0);
            write::array(&[write::string(next.to_string()), write::array(&keys.collect::<Vec<_>>())])
        });
        Plan::Parts(vec![Part::new(server, write::command(words))], merge)
    }
}
