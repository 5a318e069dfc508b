//! Makes one reply of the replies of several servers. Each function gets at least one reply, and none is an error.

use std::collections::BTreeMap;

use crate::reply::{Reply, info_field};
use crate::{Version, write};

/// The numbers of `INFO` that add up over the servers.
const SUMMED_INFO: [&str; 15] = [
    "blocked_clients",
    "connected_clients",
    "evicted_keys",
    "expired_keys",
    "instantaneous_ops_per_sec",
    "keyspace_hits",
    "keyspace_misses",
    "maxmemory",
    "total_commands_processed",
    "total_connections_received",
    "total_net_input_bytes",
    "total_net_output_bytes",
    "used_memory",
    "used_memory_peak",
    "used_memory_rss",
];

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

/// The reply to `CONFIG GET`, with empty values in place of passwords.
#[must_use]
pub fn without_passwords(replies: &[Reply<'_>], version: Version) -> Vec<u8> {
    let items: Vec<Reply<'_>> = replies[0].items().collect();
    let field = |pair: &[Reply<'_>]| {
        let name = String::from_utf8_lossy(pair[0].text().unwrap_or_default()).to_ascii_lowercase();
        let is_secret = ["pass", "auth", "secret"].iter().any(|end| name.ends_with(end));
        (name, if is_secret { write::string("") } else { pair[1].0.to_vec() })
    };
    write::map(version, &items.chunks_exact(2).map(field).collect::<Vec<_>>())
}

/// The first server's `INFO`, with the sums of all servers for memory, clients, commands and keys. `is_cluster`: the
/// client takes the proxy for a Redis Cluster.
#[must_use]
pub fn info(replies: &[Reply<'_>], version: Version, is_cluster: bool) -> Vec<u8> {
    let texts: Vec<_> =
        replies.iter().map(|reply| String::from_utf8_lossy(reply.text().unwrap_or_default())).collect();
    let total = |name: &str| {
        texts.iter().filter_map(|text| info_field(text, name)?.parse().ok()).fold(0, u64::saturating_add)
    };
    let mut out = String::new();
    for line in texts[0].lines().filter(|line| keyspace_line(line).is_none()) {
        let name = line.split(':').next().unwrap_or_default();
        let value = match (name, name.strip_suffix("_human")) {
            ("redis_mode" | "server_mode", _) => {
                Some(if is_cluster { "cluster" } else { "standalone" }.to_owned())
            }
            ("cluster_enabled", _) => Some(u8::from(is_cluster).to_string()),
            (_, Some(name)) if SUMMED_INFO.contains(&name) => {
                Some(format!("{:.2}M", total(name) as f64 / f64::from(1 << 20)))
            }
            _ => SUMMED_INFO.contains(&name).then(|| total(name).to_string()),
        };
        out += &value.map_or_else(|| format!("{line}\r\n"), |value| format!("{name}:{value}\r\n"));
        if line == "# Keyspace" {
            out += &keyspace(texts.iter().flat_map(|text| text.lines()));
        }
    }
    write::verbatim(version, &out)
}

/// Reads `db0:keys=7,expires=2,…`: the database, its keys, and those of them that expire.
#[must_use]
pub fn keyspace_line(line: &str) -> Option<(u32, u64, u64)> {
    let (database, rest) = line.strip_prefix("db")?.split_once(":keys=")?;
    let (keys, rest) = rest.split_once(",expires=")?;
    Some((database.parse().ok()?, keys.parse().ok()?, rest.split(',').next()?.parse().ok()?))
}

fn keyspace<'a>(lines: impl Iterator<Item = &'a str>) -> String {
    let mut databases: BTreeMap<u32, (u64, u64)> = BTreeMap::new();
    for (database, keys, expiring) in lines.filter_map(keyspace_line) {
        let sums = databases.entry(database).or_default();
        *sums = (sums.0.saturating_add(keys), sums.1.saturating_add(expiring));
    }
    let line =
        |(database, (keys, expiring))| format!("db{database}:keys={keys},expires={expiring},avg_ttl=0\r\n");
    databases.into_iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn info_adds_up_memory_and_the_databases_of_all_servers() {
        let texts = [
            "redis_mode:standalone\r\nused_memory:1048576\r\nused_memory_human:1M\r\n# Keyspace\r\ndb0:keys=2,expires=1",
            "used_memory:1048576\r\n# Keyspace\r\ndb0:keys=3,expires=0,avg_ttl=0\r\ndb2:keys=1,expires=1,avg_ttl=9",
        ];
        let replies = texts.map(write::string);
        let merged = info(&[Reply(&replies[0]), Reply(&replies[1])], Version::Resp3, true);
        let expected = "redis_mode:cluster\r\nused_memory:2097152\r\nused_memory_human:2.00M\r\n# Keyspace\r\n\
                        db0:keys=5,expires=1,avg_ttl=0\r\ndb2:keys=1,expires=1,avg_ttl=0\r\n";
        assert_eq!(str::from_utf8(Reply(&merged).text().unwrap()), Ok(expected));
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
