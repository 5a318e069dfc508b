//! `redis:` in a pool: the pool's servers are Redis or Valkey, and clients reach it at a listener of its own.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ringway_backends::{BackendAddress, BackendSettings, Probe, Source};
use ringway_proxy::edge::{ADDRESSES_MAX, EdgeOptions};
use ringway_proxy::{AccessRule, RequestMatch, RoutingOptions};
use ringway_redis::{
    DATABASES, KeyHash, Login, Password, PasswordSetting, RedisOptions, SLOTS, Transactions, WhenDown,
};
use ringway_topology::{ClusterSettings, NodeId, ZoneName};

use super::{backends, cluster, kubernetes, network};
use crate::problem::echo;
use crate::section::{Field, Section};

/// Largest number of users, of groups in `together`, of patterns in a group, and of sentinels or replicas.
const ITEMS_MAX: usize = 256;
/// Largest number of passwords of one user.
const PASSWORDS_MAX: usize = 8;
const MIB: u64 = 1 << 20;

const KEYS: [&str; 22] = [
    "listen",
    "read_listen",
    "cluster_listen",
    "tls",
    "advertise",
    "users",
    "needs_password",
    "user",
    "password",
    "hash",
    "together",
    "databases",
    "transactions",
    "trusted_scripts",
    "cache",
    "when_down",
    "cluster",
    "replicas",
    "sentinels",
    "sentinel_password",
    "unread_max",
    "clients_memory_max",
];

/// Reads `redis:` of a pool. `None` if the pool has no such section.
pub(super) fn read(pool: &Section<'_>, settings: Option<&ClusterSettings>) -> Option<RedisOptions> {
    if pool.is_left_empty("redis") {
        pool.refuse("redis", "has no value")
            .accepted("`redis: {}`, or settings like `redis: { listen: \"0.0.0.0:6379\" }`")
            .because("without a value, the servers of the pool would get HTTP")
            .remedy("write `redis: {}` for the defaults");
    }
    let section = pool.section("redis", &KEYS)?;
    let mut options = RedisOptions::default();
    listeners(&section, &mut options);
    logins(&section, &mut options);
    let has_ring = settings.is_some_and(|settings| settings.algorithm.ring().is_some());
    key_rules(&section, &mut options, has_ring);
    let because = "`split` makes the commands for each server one transaction; `strict` refuses keys of several partitions";
    let choices = [("split", Transactions::Split), ("strict", Transactions::Strict)];
    options.transactions = section.choice("transactions", &choices, because).unwrap_or_default();
    let scripts = section.field("trusted_scripts").map(|field| field.items(ITEMS_MAX));
    options.trusted_scripts = scripts.iter().flatten().filter_map(script_name).collect();
    let because = "a cache follows a changed list, and the keys that change their server are not found";
    section.flag("cache", &mut options.is_cache, because);
    when_down(&section, &mut options);
    let because = "the listed servers are then nodes of a Redis Cluster, which places the keys itself";
    section.flag("cluster", &mut options.is_cluster, because);
    if options.is_cluster {
        refuse_beside_cluster(&section, &["hash", "together", "databases", "cache", "replicas", "sentinels"]);
        refuse_beside_cluster(pool, &["placement", "partitions", "hash_seed"]);
    }
    leaders(&section, &mut options);
    check_read_listen(&section, &options);
    let because =
        "clients write a whole pipeline before they read; a client with more unread replies is closed";
    section.size("unread_max", &mut options.unread_bytes_max, MIB..=MIB << 16, because);
    let because = "if all clients together need more memory, the one with the most is closed";
    section.size("clients_memory_max", &mut options.clients_bytes_max, MIB..=MIB << 20, because);
    Some(options)
}

fn when_down(section: &Section<'_>, options: &mut RedisOptions) {
    let because = "`wait` holds the commands for a server that is down; `miss` replies to reads as if its keys were missing";
    let choices = [("wait", WhenDown::Wait), ("miss", WhenDown::Miss)];
    options.when_down = section.choice("when_down", &choices, because).unwrap_or_default();
    if options.when_down == WhenDown::Miss && !options.is_cache {
        section
            .refuse("when_down", "`miss` needs `cache: true`")
            .accepted("`when_down: miss` beside `cache: true`")
            .because("an application would take stored data for deleted")
            .remedy("take the line out; or add `cache: true`, if the pool's keys may be lost");
    }
}

fn refuse_beside_cluster(section: &Section<'_>, keys: &[&str]) {
    for key in keys.iter().filter(|key| section.has("", key)) {
        section
            .refuse(key, "has no effect beside `redis.cluster: true`")
            .accepted("the settings that docs/guide/redis-failover.md names for a Redis Cluster")
            .because("the cluster places the keys and chooses its primaries")
            .remedy("take the line out");
    }
}

fn listeners(section: &Section<'_>, options: &mut RedisOptions) {
    if let Some(field) = section.field("listen") {
        options.listen = network::data_addresses(&field);
    }
    options.read_listen = section.field("read_listen").iter().flat_map(network::data_addresses).collect();
    let because = "clients of a Redis Cluster see each address as a node";
    let items = section.field("cluster_listen").map(|field| field.non_empty_items(ADDRESSES_MAX, because));
    options.cluster_listen = items.iter().flatten().filter_map(network::address).collect();
    let ports: Vec<u16> = options.listen.iter().map(SocketAddr::port).collect();
    if let Some(address) =
        options.cluster_listen.iter().find(|address| address.port() != 0 && ports.contains(&address.port()))
    {
        section
            .refuse("cluster_listen", format!("`{address}` has a port of `listen`"))
            .accepted("ports of their own")
            .because("the port tells the two kinds of clients apart")
            .remedy("write another port");
    }
    section.flag(
        "tls",
        &mut options.has_tls,
        "clients then speak TLS, with the certificates in `tls` at the top of the file",
    );
    options.advertise = section.field("advertise").and_then(|field| backends::address(&field));
}

fn check_read_listen(section: &Section<'_>, options: &RedisOptions) {
    if options.read_listen.is_empty() {
        return;
    }
    let ports: Vec<u16> =
        options.listen.iter().chain(&options.cluster_listen).map(SocketAddr::port).collect();
    if let Some(address) = options.read_listen.iter().find(|it| it.port() != 0 && ports.contains(&it.port()))
    {
        section
            .refuse("read_listen", format!("`{address}` has a port of `listen` or `cluster_listen`"))
            .accepted("a port of its own")
            .because("the port tells the kinds of clients apart")
            .remedy("write another port");
    } else if options.replicas.is_empty() && options.sentinels.is_empty() && !options.is_cluster {
        section
            .warn("read_listen", "the pool has neither `replicas` nor `sentinels`")
            .accepted("`read_listen` beside `replicas`, `sentinels` or `cluster: true`")
            .because("the primaries serve all reads while no replica is known")
            .remedy("name the replicas, as in `replicas: { r1: [\"10.0.0.31:6379\"] }`");
    }
}

fn logins(section: &Section<'_>, options: &mut RedisOptions) {
    let users = section.field("users").map(|field| field.entries(ITEMS_MAX, "`USER: PASSWORD` lines"));
    for entry in users.iter().flatten() {
        // In `{ app:secret }`, the name has the password.
        if entry.value.is_null() {
            section
                .refuse("users", "a user has no password")
                .accepted("`USER: PASSWORD`, with a space after the colon")
                .because("clients log in with both")
                .remedy("add the password, or the space");
            continue;
        }
        let Some(name) = entry.name.text() else { continue };
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_graphic()) {
            entry
                .name
                .refuse(format!("`{}` is no name of a user", echo(name)))
                .accepted("ASCII letters, digits and punctuation")
                .because("`CLIENT LIST` shows the name between spaces")
                .remedy("write another name; clients that send only a password are the user `default`");
        }
        let mut read = |(position, field): (usize, &Field<'_>)| {
            password(field, PasswordSetting::User(name.to_owned(), position), &mut options.password_files)
        };
        let passwords = match entry.value.is_list() {
            true => {
                let fields = entry.value.non_empty_items(PASSWORDS_MAX, "a client logs in with any of them");
                fields.iter().enumerate().filter_map(read).collect()
            }
            false => Vec::from_iter(read((0, &entry.value))),
        };
        options.users.insert(name.to_owned(), passwords);
    }
    let mut login = |key: &str, user, setting| {
        let password = password(&section.field(key)?, setting, &mut options.password_files)?;
        Some(Login { user, password })
    };
    let user = section.text("user").map(|(user, _)| user.to_owned());
    if user.is_some() && !section.has("", "password") {
        section
            .refuse("user", "has no `password`")
            .accepted("`user` beside `password`")
            .because("the proxy logs in at the servers with both")
            .remedy("add the password; the users of clients go into `users`");
    }
    options.login = login("password", user, PasswordSetting::Servers);
    options.sentinel_login = login("sentinel_password", None, PasswordSetting::Sentinels);
    let because = "`false` lets other machines read and delete all keys without a password";
    section.flag("needs_password", &mut options.needs_password, because);
    if !options.needs_password && !options.users.is_empty() {
        section
            .refuse("needs_password", "is `false` beside `users`")
            .accepted("one of the two")
            .because("with `users`, every client must log in")
            .remedy("take the line out");
    }
}

/// Gives a pool the address lists and the demand for a certificate that hold for all clients of the proxy.
pub(super) fn guard(
    pool: &Field<'_>,
    options: &mut RedisOptions,
    edge: &EdgeOptions,
    routing: &RoutingOptions,
) {
    let Some(section) = pool.checked_section("redis") else { return };
    let for_all = || routing.access_rules.iter().filter(|rule| rule.requests == RequestMatch::default());
    for door in routing.front_door.iter().cloned().chain(for_all().map(AccessRule::address_lists)) {
        options.allow.extend(door.allow);
        options.deny.extend(door.deny);
    }
    let is_required = edge.client_tls.as_ref().is_some_and(|clients| clients.is_required);
    if is_required && options.has_tls {
        options.needs_password = false;
    } else if is_required && section.field("tls").is_none() {
        section
            .refuse("tls", "is missing, so these clients need no certificate")
            .accepted("`true` or `false`, beside `edge.client_tls`")
            .because("`edge.client_tls` holds only for listeners with TLS")
            .remedy("write `tls: true`, or `tls: false` for clients without certificates");
    } else if options.users.is_empty() && for_all().any(|rule| rule.requires_certificate) {
        section
            .refuse("users", "is missing, and the rule that demands a certificate does not hold for Redis")
            .accepted("`users`, or `tls: true` with `edge.client_tls.required: true`")
            .because("rules ask only clients of HTTP for a certificate")
            .remedy("write `users: { default: { file: PATH } }`, with a password in that file");
    }
    let exposed = options.addresses().into_iter().find(|address| !address.ip().is_loopback());
    if let Some(address) = exposed
        && options.needs_password
        && options.users.is_empty()
    {
        section
            .warn("listen", format!("`{address}` is not loopback, and there are no `users`"))
            .accepted("`users` with passwords, or a loopback address")
            .because("clients on other machines get `DENIED`")
            .remedy(
                "write `users: { default: { file: PATH } }`, or `needs_password: false` behind a firewall",
            );
    }
}

/// Reads a password's file again, by the rules for the configuration file.
///
/// # Errors
/// The file cannot be read, or has no single password. The text is a sentence about the file.
pub fn read_password_file(path: &Path) -> Result<Password, String> {
    let text = super::secrets::read_secret(path)?;
    let line = text.trim_end_matches(['\r', '\n']);
    match is_one_line(line) {
        true => Ok(Password(line.to_owned())),
        false => Err("it is empty, or has several lines".to_owned()),
    }
}

fn is_one_line(text: &str) -> bool {
    !text.is_empty() && !text.contains(['\r', '\n'])
}

/// Reads a password, or `{ file: PATH }`. Notes such a file in `files`.
fn password(
    field: &Field<'_>,
    setting: PasswordSetting,
    files: &mut BTreeMap<PasswordSetting, PathBuf>,
) -> Option<Password> {
    let accepted = "a file with the password in one line";
    let text = match field.is_mapping() {
        false => field.text()?.to_owned(),
        true => {
            let file = field.section(&["file"])?.required("file", accepted, "it holds the password")?;
            let path = file.path()?;
            let text =
                super::secrets::secret_file(&file, path, accepted, "any user that can read it can log in")?;
            files.insert(setting, path.to_owned());
            text.trim_end_matches(['\r', '\n']).to_owned()
        }
    };
    if !is_one_line(&text) {
        field
            .refuse("the password is empty, or has several lines")
            .accepted("one line of text, or `{ file: PATH }`")
            .because("this is more often a wrong file or a missing variable than a password")
            .remedy("write the password alone into the file or the variable");
        return None;
    }
    let padding = (text.trim() != text).then_some("begins or ends with a space");
    if let Some(doubt) = padding.or(text.contains(char::REPLACEMENT_CHARACTER).then_some("is not UTF-8")) {
        field
            .warn(format!("the password {doubt}"))
            .accepted("UTF-8 text without spaces around it")
            .because("a login fails unless both sides have the same bytes")
            .remedy("save the password alone, as UTF-8");
    }
    Some(Password(text))
}

fn key_rules(section: &Section<'_>, options: &mut RedisOptions, has_ring: bool) {
    let because =
        "`redis` makes a partition a slot of Redis Cluster; `placement` hashes a key as routes over HTTP do";
    let hash =
        section.choice("hash", &[("redis", KeyHash::Redis), ("placement", KeyHash::Placement)], because);
    options.keys.hash = hash.unwrap_or(if has_ring { KeyHash::Placement } else { KeyHash::Redis });
    let groups = section.field("together").map(|field| field.items(ITEMS_MAX));
    for group in groups.iter().flatten() {
        let patterns: Vec<String> = match group.is_list() {
            true => group
                .non_empty_items(ITEMS_MAX, "the keys of a group stay together")
                .iter()
                .filter_map(pattern)
                .collect(),
            false => pattern(group).into_iter().collect(),
        };
        options.keys.together.extend((!patterns.is_empty()).then_some(patterns));
    }
    let databases =
        section.field("databases").map(|field| field.entries(DATABASES.into(), "`NUMBER: spread` lines"));
    for entry in databases.iter().flatten() {
        let (Some(name), Some(value)) = (entry.name.text(), entry.value.text()) else { continue };
        let spread = name.parse::<usize>().ok().and_then(|database| options.keys.spread.get_mut(database));
        match (spread, value) {
            (Some(is_spread), "spread" | "whole") => *is_spread = value == "spread",
            _ => entry
                .value
                .refuse(format!("`{}: {}` is no rule for a database", echo(name), echo(value)))
                .accepted("a number from 0 to 15, and `spread` or `whole`")
                .because("a database is spread over the servers, or lives whole on one")
                .remedy("write for example `databases: { 1: spread }`"),
        }
    }
}

fn pattern(field: &Field<'_>) -> Option<String> {
    let text = field.text()?;
    if text.is_empty() || text.contains(['[', '\\']) {
        field
            .refuse(format!("`{}` is no pattern", echo(text)))
            .accepted("a text in which `*` stands for any bytes and `?` for one")
            .because("brackets and backslashes do not have the meaning that they have in `KEYS`")
            .remedy("write `?` in their place, or several patterns in one group");
        return None;
    }
    Some(text.to_owned())
}

/// Reads the SHA-1 of a script, or the name of a function.
fn script_name(field: &Field<'_>) -> Option<String> {
    const DIGEST_DIGITS: usize = 40;
    let text = field.text()?;
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
        field
            .refuse(format!("`{}` names no script", echo(text)))
            .accepted("the SHA-1 of a script, or the name of a function")
            .because("each entry stands for one script, whose keys you have checked")
            .remedy("write the name from the script's error");
        return None;
    }
    let is_digest = text.len() == DIGEST_DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    Some(if is_digest { text.to_ascii_lowercase() } else { text.to_owned() })
}

fn leaders(section: &Section<'_>, options: &mut RedisOptions) {
    let because = "they are asked for the primary";
    let entries = section.field("replicas").map(|field| field.entries(ITEMS_MAX, "`NAME: [ADDRESS]` lines"));
    for entry in entries.iter().flatten() {
        let name: Option<NodeId> = cluster::name(&entry.name, "it is the name of a listed server");
        let Some(name) = name else { continue };
        let mut addresses = Vec::new();
        for (address, zone) in entry.value.non_empty_items(ITEMS_MAX, because).iter().filter_map(replica) {
            options.zones.extend(zone.map(|zone| (address.clone(), zone)));
            addresses.push(address);
        }
        options.replicas.insert(name, addresses);
    }
    let sentinels = section.field("sentinels").map(|field| field.non_empty_items(ITEMS_MAX, because));
    options.sentinels = sentinels.iter().flatten().filter_map(backends::address).collect();
    if options.sentinels.is_empty() {
        return;
    }
    // The sentinels name the replicas, so the entries give only their zones.
    let replicas = std::mem::take(&mut options.replicas);
    if replicas.values().flatten().any(|address| !options.zones.contains_key(address)) {
        section
            .refuse("replicas", "has no effect beside `sentinels`")
            .accepted("one of `replicas` and `sentinels`, or only entries like `{ address: …, zone: a }`")
            .because("the sentinels name the primaries")
            .remedy("take `replicas` out");
    }
}

/// Reads `"10.0.0.31:6379"` or `{ address: "10.0.0.31:6379", zone: b }`.
fn replica(field: &Field<'_>) -> Option<(BackendAddress, Option<ZoneName>)> {
    if !field.is_mapping() {
        return Some((backends::address(field)?, None));
    }
    let section = field.section(&["address", "zone"])?;
    let address = section.required("address", "HOST:PORT", "the replica is asked there")?;
    let because = "reads prefer the servers in the proxy's zone";
    let zone = section.field("zone").and_then(|field| cluster::name(&field, because));
    Some((backends::address(&address)?, zone))
}

/// Refuses the settings of a pool that have no meaning for Redis, and sets those that have only one value.
pub(super) fn fit_pool(
    pool: &Section<'_>,
    options: &RedisOptions,
    settings: &mut ClusterSettings,
    backends: &mut BackendSettings,
) {
    let has_http_check = backends.health.as_ref().is_some_and(|health| health.probe != Probe::Connect);
    let is_set = |key: &&str| {
        pool.has("", key)
            && (*key != "health" || has_http_check)
            && (*key != "hold_removed" || !options.is_cache)
    };
    for key in
        ["replicas", "failover", "outlier", "retry_budget", "health", "hold_removed", "slow_start", "queue"]
            .into_iter()
            .filter(is_set)
    {
        pool.refuse(key, "has no effect beside `redis`")
            .accepted("the settings that config/redis.yaml names")
            .because("each key has one server, which speaks the protocol of Redis; no other server stands in for it")
            .remedy(if key == "replicas" { "take the line out; replicas of servers go into `redis.replicas`" } else { "take the line out" });
    }
    settings.replicas = 1;
    if !options.is_cache {
        // The servers' record keeps a missing server, until an operator decides.
        backends.hold_removed = Duration::ZERO;
    }
    if options.keys.hash == KeyHash::Redis && settings.partitions.get() > SLOTS {
        pool.refuse(
            "partitions",
            format!("{} are more than the {SLOTS} slots of `hash: redis`", settings.partitions.get()),
        )
        .accepted(format!("at most {SLOTS}"))
        .because("most partitions would get no key")
        .remedy("write fewer, or `hash: placement` in `redis`");
    }
    if let Source::Kubernetes(source) = &mut backends.source {
        kubernetes::fit_redis(pool, options, source);
    }
    let Source::List(list) = &backends.source else { return };
    if let Some(name) = options.replicas.keys().find(|name| !list.iter().any(|server| server.id == **name)) {
        pool.refuse_in("redis", "replicas", format!("there is no server `{name}`"))
            .accepted(list.iter().map(|server| format!("`{}`", server.id)).collect::<Vec<_>>().join(", "))
            .because("replicas belong to a listed server")
            .remedy("write the name that the server has in `list`");
    }
}
