//! Makes one `INFO` that is true of the whole pool.

use std::collections::BTreeMap;

use crate::reply::Reply;
use crate::{Version, write};

/// What the client of `INFO` is to see, besides the servers' figures.
#[derive(Debug, Clone, Copy)]
pub struct InfoOptions {
    /// The client's version of the protocol.
    pub version: Version,
    /// The client takes the proxy for a Redis Cluster.
    pub is_cluster: bool,
    /// The client takes the proxy for a replica.
    pub is_replica: bool,
    /// The port that the client has connected to.
    pub port: u16,
    /// The number of keys in database 0 that belong to the proxy.
    pub own_keys: u64,
}

/// How the servers' values of a field become one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Merge {
    /// The field describes a process, and the first server stands for all.
    First,
    Sum,
    /// The sum, unless a server has 0, which stands for no limit.
    Limit,
    Least,
    Greatest,
    /// This value if all servers have it, and otherwise the first other one.
    Unless(&'static str),
    /// Like `calls=2,usec=9`: the parts add up.
    Parts,
    /// The field is not true of the pool, or would lead clients past the proxy.
    Hidden,
    Fixed(&'static str),
}

fn merge_of(name: &str) -> Merge {
    const SUMMED_STARTS: [&str; 10] = [
        "total_",
        "mem_clients_",
        "instantaneous_",
        "used_memory",
        "used_cpu_",
        "evicted_",
        "expired_",
        "keyspace_",
        "sync_",
        "acl_access_",
    ];
    match name {
        "connected_slaves" => Merge::Fixed("0"),
        "maxmemory" => Merge::Limit,
        "maxmemory_policy" => Merge::Unless("noeviction"),
        "aof_enabled"
        | "maxclients"
        | "min_slaves_good_slaves"
        | "rdb_last_save_time"
        | "uptime_in_days"
        | "uptime_in_seconds" => Merge::Least,
        "aof_rewrite_in_progress"
        | "aof_rewrite_scheduled"
        | "async_loading"
        | "latest_fork_usec"
        | "loading"
        | "used_memory_peak_time"
        | "mem_fragmentation_ratio"
        | "rdb_bgsave_in_progress"
        | "rdb_current_bgsave_time_sec"
        | "rdb_last_bgsave_time_sec" => Merge::Greatest,
        "blocked_clients"
        | "connected_clients"
        | "aof_current_size"
        | "aof_delayed_fsync"
        | "lazyfree_pending_objects"
        | "rdb_changes_since_last_save"
        | "rejected_connections"
        | "client_output_buffer_limit_disconnections"
        | "client_query_buffer_limit_disconnections" => Merge::Sum,
        "master_host" | "master_port" => Merge::Hidden,
        // The sizes of one server's keys.
        _ if name.contains("_distrib_") => Merge::Hidden,
        _ if name.ends_with("_status") => Merge::Unless("ok"),
        _ if name.ends_with("_perc") => Merge::First,
        _ if name.starts_with("cmdstat_") || name.starts_with("errorstat_") => Merge::Parts,
        _ if SUMMED_STARTS.iter().any(|start| name.starts_with(start)) => Merge::Sum,
        _ if ["slave", "listener"]
            .iter()
            .filter_map(|start| name.strip_prefix(start))
            .any(|rest| rest.parse::<u32>().is_ok()) =>
        {
            Merge::Hidden
        }
        _ => Merge::First,
    }
}

/// The sections of the first server. Counters add up, health takes the worst value, and addresses of servers are left out.
#[must_use]
pub fn info(replies: &[Reply<'_>], options: InfoOptions) -> Vec<u8> {
    let texts: Vec<_> =
        replies.iter().map(|reply| String::from_utf8_lossy(reply.text().unwrap_or_default())).collect();
    let mut values: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (name, value) in texts.iter().flat_map(|text| text.lines()).filter_map(|line| line.split_once(':')) {
        values.entry(name).or_default().push(value);
    }
    let field = |name: &str| Some(format!("{name}:{}\r\n", value(name, &values, options)?));
    let mut out = String::new();
    for line in texts[0].lines() {
        match line.split_once(':').map(|(name, _)| name) {
            Some(name) if keyspace_line(line).is_some() || merge_of(name) == Merge::Parts => {}
            // A server has this line once for each module.
            Some("module") | None => out += &format!("{line}\r\n"),
            Some(name) => out.extend(field(name)),
        }
        let starting = |start: &'static str| values.keys().filter(move |name| name.starts_with(start));
        match line {
            "# Commandstats" => out.extend(starting("cmdstat_").filter_map(|name| field(name))),
            "# Errorstats" => out.extend(starting("errorstat_").filter_map(|name| field(name))),
            "# Keyspace" => out += &keyspace(texts.iter().flat_map(|text| text.lines()), options.own_keys),
            _ => {}
        }
    }
    write::verbatim(options.version, &out)
}

fn value(name: &str, values: &BTreeMap<&str, Vec<&str>>, options: InfoOptions) -> Option<String> {
    let all = values.get(name)?;
    let number = |text: &&&str| text.parse::<f64>().unwrap_or(0.0);
    let by_number = |one: &&&str, other: &&&str| number(one).total_cmp(&number(other));
    if let Some(exact) = name.strip_suffix("_human").filter(|exact| merge_of(exact) != Merge::First) {
        let bytes: f64 = value(exact, values, options)?.parse().ok()?;
        return Some(format!("{:.2}M", bytes / f64::from(1 << 20)));
    }
    Some(match (name, merge_of(name)) {
        ("redis_mode" | "server_mode", _) => {
            if options.is_cluster { "cluster" } else { "standalone" }.to_owned()
        }
        ("cluster_enabled", _) => u8::from(options.is_cluster).to_string(),
        // Health checks of replicas look for the second line.
        ("role", _) if options.is_replica => "slave\r\nmaster_link_status:up".to_owned(),
        ("tcp_port", _) => options.port.to_string(),
        (_, Merge::Hidden) => return None,
        (_, Merge::Fixed(text)) => text.to_owned(),
        (_, Merge::Limit) if all.contains(&"0") => "0".to_owned(),
        (_, Merge::Sum | Merge::Limit) => sum(all.iter().copied()),
        (_, Merge::Least) => (*all.iter().min_by(by_number)?).to_owned(),
        (_, Merge::Greatest) => (*all.iter().max_by(by_number)?).to_owned(),
        (_, Merge::Unless(good)) => {
            all.iter().copied().find(|value| *value != good).unwrap_or(good).to_owned()
        }
        (_, Merge::Parts) => sum_of_parts(all),
        (_, Merge::First) => all[0].to_owned(),
    })
}

fn sum<'a>(values: impl Iterator<Item = &'a str> + Clone) -> String {
    match values.clone().map(|value| value.parse::<u64>().ok()).collect::<Option<Vec<_>>>() {
        Some(integers) => integers.into_iter().fold(0, u64::saturating_add).to_string(),
        None => format!("{:.2}", values.filter_map(|value| value.parse::<f64>().ok()).sum::<f64>()),
    }
}

fn sum_of_parts(all: &[&str]) -> String {
    let parts = || all.iter().flat_map(|value| value.split(',')).filter_map(|part| part.split_once('='));
    let total = |name: &str| sum(parts().filter(|(own, _)| *own == name).map(|(_, value)| value));
    let part =
        |(name, _)| match (name, ["usec", "calls"].map(|name| total(name).parse::<f64>().unwrap_or(0.0))) {
            ("usec_per_call", [time, calls]) => format!("{name}={:.2}", time / calls.max(1.0)),
            _ => format!("{name}={}", total(name)),
        };
    all[0].split(',').filter_map(|part| part.split_once('=')).map(part).collect::<Vec<_>>().join(",")
}

/// Reads `db0:keys=7,expires=2,…`: the database, its keys, and those of them that expire.
#[must_use]
pub fn keyspace_line(line: &str) -> Option<(u32, u64, u64)> {
    let (database, rest) = line.strip_prefix("db")?.split_once(":keys=")?;
    let (keys, rest) = rest.split_once(",expires=")?;
    Some((database.parse().ok()?, keys.parse().ok()?, rest.split(',').next()?.parse().ok()?))
}

fn keyspace<'a>(lines: impl Iterator<Item = &'a str>, own_keys: u64) -> String {
    // The keys, those that expire, and the sum of their times to live.
    let mut databases: BTreeMap<u32, (u64, u64, f64)> = BTreeMap::new();
    for line in lines {
        let Some((database, keys, expiring)) = keyspace_line(line) else { continue };
        let time = line
            .split(',')
            .find_map(|part| part.strip_prefix("avg_ttl=")?.parse::<f64>().ok())
            .unwrap_or(0.0);
        let sums = databases.entry(database).or_default();
        *sums =
            (sums.0.saturating_add(keys), sums.1.saturating_add(expiring), sums.2 + time * expiring as f64);
    }
    databases.entry(0).and_modify(|(keys, ..)| *keys = keys.saturating_sub(own_keys));
    let line = |(database, (keys, expiring, times)): (u32, (u64, u64, f64))| {
        format!(
            "db{database}:keys={keys},expires={expiring},avg_ttl={:.0}\r\n",
            times / expiring.max(1) as f64
        )
    };
    databases.into_iter().filter(|(_, (keys, ..))| *keys > 0).map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Spaces stand for line ends, and `#` for `# `.
    fn merged(texts: [&str; 2]) -> String {
        let replies = texts.map(|text| write::string(text.replace(' ', "\r\n").replace('#', "# ")));
        let options = InfoOptions {
            version: Version::Resp3,
            is_cluster: true,
            is_replica: false,
            port: 7,
            own_keys: 2,
        };
        let merged = info(&[Reply(&replies[0]), Reply(&replies[1])], options);
        String::from_utf8_lossy(Reply(&merged).text().unwrap())
            .replace("# ", "#")
            .replace("\r\n", " ")
            .trim()
            .to_owned()
    }

    #[test]
    fn counters_add_up_health_takes_the_worst_and_addresses_are_hidden() {
        for (one, other, expected) in [
            ("redis_mode:standalone tcp_port:1", "", "redis_mode:cluster tcp_port:7"),
            (
                "used_memory:1048576 used_memory_human:1M",
                "used_memory:1048576",
                "used_memory:2097152 used_memory_human:2.00M",
            ),
            (
                "used_cpu_sys:1.5 maxmemory:9",
                "used_cpu_sys:0.25 maxmemory:0",
                "used_cpu_sys:1.75 maxmemory:0",
            ),
            (
                "rdb_last_bgsave_status:ok loading:0",
                "rdb_last_bgsave_status:err loading:1",
                "rdb_last_bgsave_status:err loading:1",
            ),
            ("rdb_last_save_time:10", "rdb_last_save_time:9", "rdb_last_save_time:9"),
            ("maxmemory_policy:noeviction", "maxmemory_policy:allkeys-lru", "maxmemory_policy:allkeys-lru"),
            (
                "connected_slaves:1 slave0:ip=10.0.0.1 slave_expires_tracked_keys:0",
                "",
                "connected_slaves:0 slave_expires_tracked_keys:0",
            ),
            ("module:name=a module:name=b", "module:name=a", "module:name=a module:name=b"),
            ("#Errorstats", "errorstat_OOM:count=2", "#Errorstats errorstat_OOM:count=2"),
            (
                "#Commandstats cmdstat_get:calls=1,usec=4,usec_per_call=4.00",
                "cmdstat_get:calls=3,usec=2,usec_per_call=0.67",
                "#Commandstats cmdstat_get:calls=4,usec=6,usec_per_call=1.50",
            ),
            (
                "#Keyspace db0:keys=2,expires=1",
                "db0:keys=3,expires=0,avg_ttl=0 db2:keys=1,expires=1,avg_ttl=9",
                "#Keyspace db0:keys=3,expires=1,avg_ttl=0 db2:keys=1,expires=1,avg_ttl=9",
            ),
            ("#Keyspace db0:keys=1,expires=0", "db0:keys=1,expires=0", "#Keyspace"),
        ] {
            assert_eq!(merged([one, other]), expected);
        }
    }
}
