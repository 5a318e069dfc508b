//! Makes one reply of the replies of several servers. Each function gets at least one reply, and none is an error.

mod info;

use std::collections::BTreeSet;

pub use self::info::{InfoOptions, info, keyspace_line};
use crate::keys::DATABASES_MAX;
use crate::reply::Reply;
use crate::{Version, parse_integer, write};

/// The first reply. All servers say the same, such as `OK`.
#[must_use]
pub fn first(replies: &[Reply<'_>]) -> Vec<u8> {
    replies[0].0.to_vec()
}

/// The sum of integers.
#[must_use]
pub fn sum(replies: &[Reply<'_>]) -> Vec<u8> {
    write::integer(replies.iter().filter_map(|reply| reply.integer()).fold(0, i64::saturating_add))
}

/// The smallest integer, or of arrays the smallest integer at each position.
#[must_use]
pub fn minimum(replies: &[Reply<'_>]) -> Vec<u8> {
    if let Some(least) = replies.iter().filter_map(|reply| reply.integer()).min() {
        return write::integer(least);
    }
    let mut least: Vec<i64> = replies[0].items().map(|_| i64::MAX).collect();
    for reply in replies {
        let numbers = reply.items().map(|item| item.integer().unwrap_or(0));
        least.iter_mut().zip(numbers).for_each(|(least, number)| *least = number.min(*least));
    }
    write::array(&least.into_iter().map(write::integer).collect::<Vec<_>>())
}

/// The items of all arrays.
#[must_use]
pub fn joined(replies: &[Reply<'_>]) -> Vec<u8> {
    write::array(&replies.iter().flat_map(|reply| reply.items()).map(|item| item.0).collect::<Vec<_>>())
}

/// The `count` newest entries of logs such as `SLOWLOG`, whose second item is a time.
#[must_use]
pub fn newest(replies: &[Reply<'_>], count: usize) -> Vec<u8> {
    let mut entries: Vec<&[u8]> = replies.iter().flat_map(|reply| reply.items()).map(|item| item.0).collect();
    entries
        .sort_by_cached_key(|entry| std::cmp::Reverse(Reply(entry).items().nth(1).and_then(Reply::integer)));
    entries.truncate(count);
    write::array(&entries)
}

/// The values of `MGET` in the order of its keys. `sources` names for each key the reply that has its value.
#[must_use]
pub fn in_order(replies: &[Reply<'_>], sources: &[usize]) -> Vec<u8> {
    let mut values: Vec<_> = replies.iter().map(|reply| reply.items()).collect();
    match sources.iter().map(|source| Some(values[*source].next()?.0)).collect::<Option<Vec<_>>>() {
        Some(values) => write::array(&values),
        None => write::error("ERR ringway: a server returned too few values"),
    }
}

/// The reply to `CONFIG GET`: what all servers have, with empty values in place of passwords and of other servers'
/// addresses. `port` is the one that the client has connected to.
#[must_use]
pub fn settings(replies: &[Reply<'_>], version: Version, port: u16) -> Vec<u8> {
    let field = |name: Reply<'_>| {
        let name = String::from_utf8_lossy(name.text().unwrap_or_default()).into_owned();
        let values: Vec<_> = replies.iter().filter_map(|reply| reply.field(&name)?.text()).collect();
        let value = write::string(common_setting(&name.to_ascii_lowercase(), &values, port));
        (name, value)
    };
    write::map(version, &replies[0].items().step_by(2).map(field).collect::<Vec<_>>())
}

fn common_setting(name: &str, values: &[&[u8]], port: u16) -> Vec<u8> {
    let first = values.first().copied().unwrap_or_default();
    let weakest = |is_weak: &dyn Fn(&[u8]) -> bool| {
        values.iter().copied().find(|value| is_weak(value)).unwrap_or(first).to_vec()
    };
    match name {
        _ if ["pass", "auth", "secret", "announce-ip"].iter().any(|end| name.ends_with(end)) => Vec::new(),
        "bind" | "replicaof" | "slaveof" => Vec::new(),
        "port" => port.to_string().into_bytes(),
        "databases" => {
            let counts = values.iter().filter_map(|value| parse_integer(value));
            counts.fold(DATABASES_MAX.into(), i64::min).to_string().into_bytes()
        }
        _ if values.iter().all(|value| *value == first) => first.to_vec(),
        "notify-keyspace-events" => {
            let flags = values.iter().map(|value| notification_flags(&String::from_utf8_lossy(value)));
            let common = flags.reduce(|one, other| &one & &other).unwrap_or_default();
            common.into_iter().collect::<String>().into_bytes()
        }
        "appendonly" => weakest(&|value| value == b"no"),
        "maxmemory-policy" => weakest(&|value| value != b"noeviction"),
        "save" => weakest(&<[u8]>::is_empty),
        _ => first.to_vec(),
    }
}

/// The single flags of a value of `notify-keyspace-events`.
#[must_use]
pub fn notification_flags(value: &str) -> BTreeSet<char> {
    value.replace('A', "g$lshzxet").chars().collect()
}

/// The libraries in `FUNCTION LIST` that all servers have, except the one with the name `hidden`.
#[must_use]
pub fn common_libraries(replies: &[Reply<'_>], hidden: &str) -> Vec<u8> {
    fn name(library: Reply<'_>) -> Option<&[u8]> {
        library.field("library_name")?.text()
    }
    let names: Vec<BTreeSet<_>> = replies.iter().map(|reply| reply.items().map(name).collect()).collect();
    let is_shown = |library: &Reply<'_>| {
        name(*library) != Some(hidden.as_bytes()) && names.iter().all(|own| own.contains(&name(*library)))
    };
    write::array(&replies[0].items().filter(is_shown).map(|library| library.0).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_those_that_all_servers_have() {
        for (name, values, expected) in [
            ("notify-keyspace-events", ["AKE", "AKE"], "AKE"),
            ("notify-keyspace-events", ["AKE", "xE"], "Ex"),
            ("notify-keyspace-events", ["xE", ""], ""),
            ("appendonly", ["yes", "no"], "no"),
            ("databases", ["1000", "512"], "256"),
            ("databases", ["16", "4"], "4"),
            ("masterauth", ["secret", "secret"], ""),
            ("port", ["1", "2"], "7"),
        ] {
            let replies = values.map(|value| write::command([name, value]));
            let merged = settings(&[Reply(&replies[0]), Reply(&replies[1])], Version::Resp2, 7);
            assert_eq!(merged, write::command([name, expected]), "{name} of {values:?}");
        }
    }

    #[test]
    fn library_is_listed_only_if_all_servers_have_it() {
        let list = |names: &[&str]| {
            write::array(&names.iter().map(|name| write::command(["library_name", name])).collect::<Vec<_>>())
        };
        let replies = [list(&["a", "b", "own"]), list(&["own", "b"])];
        assert_eq!(common_libraries(&[Reply(&replies[0]), Reply(&replies[1])], "own"), list(&["b"]));
    }

    #[test]
    fn minimum_of_arrays_is_taken_at_each_position() {
        let replies = [Reply(b"*2\r\n:1\r\n:0\r\n"), Reply(b"*2\r\n:0\r\n:3\r\n")];
        assert_eq!(minimum(&replies), b"*2\r\n:0\r\n:0\r\n");
        assert_eq!(minimum(&[Reply(b":2\r\n"), Reply(b":1\r\n")]), b":1\r\n");
    }

    #[test]
    fn values_return_in_the_order_of_their_keys() {
        let replies = [Reply(b"*2\r\n+a\r\n+c\r\n"), Reply(b"*1\r\n_\r\n")];
        assert_eq!(in_order(&replies, &[0, 1, 0]), b"*3\r\n+a\r\n_\r\n+c\r\n");
        assert!(Reply(&in_order(&replies, &[1, 1])).is_error());
    }

    #[test]
    fn logs_are_joined_with_the_newest_entry_first() {
        let replies =
            [Reply(b"*2\r\n*2\r\n:1\r\n:50\r\n*2\r\n:0\r\n:10\r\n"), Reply(b"*1\r\n*2\r\n:0\r\n:70\r\n")];
        assert_eq!(newest(&replies, 2), b"*2\r\n*2\r\n:0\r\n:70\r\n*2\r\n:1\r\n:50\r\n");
    }
}
