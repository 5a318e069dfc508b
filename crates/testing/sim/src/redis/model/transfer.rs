//! What a mover needs of a server: `SCAN`, dumps, and reports of changed keys.

use std::collections::BTreeMap;
use std::rc::Rc;

use ringway_resp::reply::Reply;
use ringway_resp::request::Request;
use ringway_resp::{parse_integer, write};

use super::{Effect, Server, Value};

/// `SCAN` returns no more keys, and the mover's script reads no more. So a few keys need many commands.
const PAGE_KEYS: usize = 12;
const READ_KEYS: usize = 3;
/// The memory of a large key, for each millisecond of its copy.
const BYTES_PER_MS: i64 = 50_000;

impl Server {
    pub(super) fn keyspace(&self) -> String {
        let mut counts: BTreeMap<u8, usize> = BTreeMap::new();
        self.data.keys.keys().for_each(|(database, _)| *counts.entry(*database).or_default() += 1);
        counts
            .iter()
            .map(|(database, keys)| format!("db{database}:keys={keys},expires=0\r\n"))
            .collect::<Vec<_>>()
            .concat()
    }

    /// The cursor is the last key of the former page.
    pub(super) fn scan(&self, database: u8, request: Request<'_>) -> Vec<u8> {
        let is_next = |(own, key): &&(u8, Rc<[u8]>)| *own == database && **key > *request.word(1);
        let page: Vec<&[u8]> =
            self.data.keys.keys().filter(is_next).take(PAGE_KEYS).map(|(_, key)| &**key).collect();
        let cursor = page.get(PAGE_KEYS - 1).copied().unwrap_or(b"0");
        write::array(&[write::string(cursor), write::command(page)])
    }

    /// The reply of the mover's script. Only lists move.
    pub(super) fn read_values(&mut self, request: Request<'_>) -> Vec<u8> {
        let database = parse_integer(request.word(3)).unwrap_or(0) as u8;
        let found = request.words_from(7).take(READ_KEYS).flat_map(|key| {
            let items: Vec<&[u8]> = self.data.list(database, key).iter().map(|item| &**item).collect();
            let dump = if items.is_empty() { Vec::new() } else { write::command(items) };
            let mut value = write::string(&dump);
            if let Some(&[read_time, write_time]) = self.large_keys.get(key).filter(|_| !dump.is_empty()) {
                let bytes = (read_time + write_time).as_millis() as i64 * BYTES_PER_MS;
                if parse_integer(request.word(5)).is_some_and(|limit| bytes >= limit) {
                    value = write::integer(bytes);
                } else {
                    self.work += read_time;
                    self.effects.push(Effect::LargeKeyRead(key.to_vec()));
                }
            }
            [write::integer(-1), write::string("list"), write::integer(0), value]
        });
        write::array(&found.collect::<Vec<_>>())
    }

    pub(super) fn restore(&mut self, key: (u8, Rc<[u8]>), dump: &[u8]) -> Vec<u8> {
        self.work += self.large_keys.get(&*key.1).map(|[_, time]| *time).unwrap_or_default();
        let items = Reply(dump).items().filter_map(Reply::text).map(Rc::from);
        self.data.keys.insert(key, Value::List(Rc::new(items.collect())));
        write::OK.to_vec()
    }

    /// The messages for the clients that track keys. A real server sends them after each round of commands.
    pub(in crate::redis) fn take_reports(&mut self) -> Vec<(u64, Vec<u8>)> {
        let (changed, mut reports) = (std::mem::take(&mut self.changed), Vec::new());
        for (&id, client) in &mut self.clients {
            let Some(prefix) = &client.tracked else { continue };
            let names = changed.iter().filter_map(|key| match key {
                Some(key) if client.read_keys.as_mut().is_some_and(|keys| !keys.remove(key)) => None,
                Some(key) => key.starts_with(prefix).then(|| write::command([key])),
                None => Some(b"_\r\n".to_vec()),
            });
            reports.extend(
                names.map(|names| (id, [b">2\r\n$10\r\ninvalidate\r\n".as_slice(), &names].concat())),
            );
        }
        reports
    }
}
