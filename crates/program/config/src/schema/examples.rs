//! Files that make the readers look up every setting. A setting is recorded even if the file does not have it, so a
//! section may be empty here. Only settings that are read in several ways need values. Regular sections
//! come from their rows.

use crate::read;
use crate::row::{Described, Role};

/// Stands for every name that a user chooses.
pub(super) const ANY_NAME: &str = "any-name";

/// The kinds of configuration files. Each has its own settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FileKind {
    Node,
    ProxyWithGossip,
    ProxyWithBackends,
}

impl FileKind {
    pub(super) fn role(self) -> Role {
        if self == Self::Node { Role::Node } else { Role::Proxy }
    }

    pub(super) fn examples(self) -> Vec<String> {
        let sections = read::describe(self.role());
        let (gossip, others): (Vec<_>, Vec<_>) = sections.iter().partition(|row| row.name == "gossip");
        let [gossip, others] =
            [gossip, others].map(|rows| rows.into_iter().map(example).collect::<Vec<_>>().join("\n"));
        let list = format!("{LIST}\n{others}{ROUTES}");
        let lists = [&list, SHORT_LIST, FILE, DNS, ETCD, CONSUL, ZOOKEEPER, KUBERNETES, GOSSIP];
        // A pool has the settings of `backends`, too.
        let pools = lists.map(|list| list.replacen("backends:", "pools:\n  any-name:", 1));
        let pools = pools.into_iter().chain(
            [
                POOL,
                SHORT_POOL,
                POOL_OF_ADDRESSES,
                REDIS_POOL,
                REDIS_POOL_WITH_FILES,
                TABLE_BY_NUMBER,
                TABLE_IN_ORDER,
                TABLE_BEFORE_ANOTHER,
                TABLE_IN_ETCD,
                TABLE_IN_STORE,
                TABLE_AT_MEMBERS,
                TABLE_AT_DIRECTORY,
            ]
            .map(str::to_owned),
        );
        match self {
            Self::Node => vec![format!("{gossip}\n{others}"), SHORT_NODE.to_owned()],
            Self::ProxyWithGossip => {
                let pools = pools.map(|pools| format!("{pools}\ngossip: {{}}"));
                std::iter::once(format!("{gossip}\n{others}{ROUTES}")).chain(pools).collect()
            }
            Self::ProxyWithBackends => lists.map(str::to_owned).into_iter().chain(pools).collect(),
        }
    }
}

/// A row and the examples of its settings, as YAML on one line.
fn example(row: &Described) -> String {
    if row.has_example {
        // No file exists below /dev/null, so making the schema reads no file of the working directory.
        return format!("{}: {}", row.name, row.value.replace("./", "/dev/null/"));
    }
    let settings = row.settings.iter().filter(|row| row.has_example || !row.settings.is_empty());
    format!("{}: {{ {} }}", row.name, settings.map(example).collect::<Vec<_>>().join(", "))
}

/// The places of a key that `usual_places` has no room for.
macro_rules! more_places {
    () => {
        "{ certificate: uri }, { json: /a }, { conversation: true }"
    };
}

/// A list with the usual places of a key. A list has at most 8.
macro_rules! usual_places {
    () => {
        "[{ path: a }, { header: a, pattern: a }, { query: a, as: sent }, { cookie: a, as_written: true }, { host: true },
          { target: true }, { client: true }, { token: a }]"
    };
}

/// The settings of a front door, without `rate_limit`.
macro_rules! front_door {
    () => {
        "request: { set: { any-name: a }, add: { any-name: a }, remove: [a] }, allow: [a], deny: [a],
         response: { set: { any-name: a }, add: { any-name: a }, remove: [a], status: 200 },
         cors: { origins: [a], methods: [a], headers: [a], expose: [a] }"
    };
}

/// The settings of a front door that can also be lists.
macro_rules! front_door_lists {
    () => {
        "rate_limit: [{ requests: 1, except: [a] }],
         response: [{ set: { any-name: a }, add: { any-name: a }, remove: [a], status: [200] }, { status: 200 }]"
    };
}

/// Access rules that have these settings in each place for a `match`.
macro_rules! rules {
    ($settings:literal) => {
        concat!(
            "{ match: { ",
            $settings,
            " }, except: { ",
            $settings,
            " }, allow: [a], deny: [a] }, { except: [{ ",
            $settings,
            " }] }, "
        )
    };
}

/// The irregular sections that both kinds of proxies have.
const ROUTES: &str = concat!(
    "
routes:
  - { match: {}, key: { path: a, part: { between: [a] } }, timeouts: {}, max_lag: 1s }
  - { key: { header: a } }
  - { match: { path: '/{a}' }, key: { path: a, as: sent } }
  - { key: { query: a, as: sent } }
  - { key: { cookie: a, as_written: true } }
  - { key: { host: true } }
  - { key: { target: true } }
  - { key: { client: true } }
  - { key: { certificate: uri } }
  - { key: { json: /a }, match: { pattern: a, host: a, method: A, port: 1, headers: { any-name: a }, query: { any-name: a } } }
  - { key: { conversation: true }, match: { pattern: [a], host: [a], method: [A], port: [1] }, rewrite: / }
  - { match: { path: [/], headers: { any-name: { pattern: a } }, query: { any-name: { pattern: a } } } }
  - { key: { join: [", more_places!(), "] } }
  - { key: [", more_places!(), ", { join: [", more_places!(), "] }] }
  - { key: { any: [", more_places!(), ", { join: [", more_places!(), "] }] } }
  - { key: { sticky_cookie: a } }
  - { key: { sticky_cookie: { name: a, domain: a, path: / } } }
  - { match: { path: '/{a}' }, key: [{ path: a }, { header: a }, { query: a, as: sent }] }
  - { key: [{ cookie: a, as_written: true }, { host: true }, { target: true }, { client: true }] }
  - { key: [{ sticky_cookie: a }] }
  - { key: [{ sticky_cookie: { name: a, domain: a, path: / } }] }
  - { key: { any: [{ sticky_cookie: a }, { sticky_cookie: { name: a, domain: a, path: / } }] } }
  - { key: { join: [{ sticky_cookie: a }, { sticky_cookie: { name: a, domain: a, path: / } }] } }
  - { key: [{ join: [{ sticky_cookie: a }, { sticky_cookie: { name: a, domain: a, path: / } }] }] }
  - { key: { any: [{ join: [{ sticky_cookie: a }, { sticky_cookie: { name: a, domain: a, path: / } }] }] } }
  - { key: { token: a, pattern: a }, busy: { above: a }, retry_on: [a], backup: a }
  - { key: { target: true }, spread: true }
  - { key: { target: true }, spread: { above: a } }
  - { match: { path: '/{a}' }, key: [{ token: a, pattern: a }, { join: ",
    usual_places!(),
    " }] }
  - { match: { path: '/{a}' }, key: { join: ",
    usual_places!(),
    " } }
  - { match: { path: '/{a}' }, key: { any: ",
    usual_places!(),
    " } }
  - { match: { path: '/{a}' }, key: { any: [{ join: ",
    usual_places!(),
    " }] } }
  - { answer: { body: a, type: a }, ",
    front_door!(),
    ", rate_limit: { requests: 1, except: [a] } }
  - { answer: {}, exempt: [allow], ",
    front_door_lists!(),
    " }
  - { answer: {}, response: { status: [200] } }
front_door: { ",
    front_door!(),
    ", rate_limit: { requests: 1, except: [a] }, rules: [",
    rules!("path: /, host: a, method: A, port: 1, headers: { any-name: a }, query: { any-name: a }"),
    rules!("path: [/], host: [a], method: [A], port: [1]"),
    rules!("pattern: a, headers: { any-name: { pattern: a } }, query: { any-name: { pattern: a } }"),
    rules!("pattern: [a]"),
    "] }
"
);

const LIST: &str = "\
backends: { list: { any-name: { address: a, zone: a, metadata: { any-name: a } } }, queue: {},
             failures: {}, health: { check: http, host: a, statuses: [a] } }";
const SHORT_LIST: &str = concat!(
    "backends: { list: { any-name: a } }\nlisten: { data: [a], plain: [a] }\nfront_door: { ",
    front_door_lists!(),
    " }"
);
const POOL: &str = "
front_door: { response: { status: [200] } }
pools:
  any-name:
    { list: { any-name: a }, retry_budget: {}, outlier: {},
      upstream: { tls: { ca: /dev/null, certificate: /dev/null, key: /dev/null, name: a } } }";
const SHORT_POOL: &str = "pools: { any-name: [a] }\nroutes: [{ pool: any-name }]";
const POOL_OF_ADDRESSES: &str = "pools: { any-name: { list: [a] } }";
const REDIS_POOL: &str = "
pools:
  any-name:
    list: { any-name: 'a:1' }
    redis: { listen: a, cluster_listen: [a], advertise: a, users: { any-name: a }, password: a, together: [a],
             read_listen: a, trusted_scripts: [a],
             databases: { any-name: a }, replicas: { any-name: [a] }, sentinels: [a], sentinel_password: a }";
const REDIS_POOL_WITH_FILES: &str = "
pools:
  any-name:
    list: { any-name: 'a:1' }
    redis: { listen: [a], users: { any-name: { file: /dev/null } }, password: { file: /dev/null }, together: [[a]],
             read_listen: [a], replicas: { any-name: [{ address: a, zone: a }] },
             sentinel_password: { file: /dev/null } }";
const TABLE_BY_NUMBER: &str = "
pools: { any-name: [a] }
tables: { any-name: { file: /dev/null, key: { mod: 1 }, unlisted: any-name } }
routes: [{ key: { host: true }, table: any-name }]";
const TABLE_IN_ORDER: &str = "
pools: { any-name: [a] }
tables: { any-name: { file: /dev/null, order: bytes, unlisted: { hash: [any-name] } } }";
const TABLE_BEFORE_ANOTHER: &str = "tables: { any-name: { file: /dev/null, unlisted: { table: any-name } } }";
const TABLE_IN_ETCD: &str = "\
tables: { any-name: { etcd:
    { endpoints: ['https://a:1'], prefix: a/, user: a,
      tls: { ca: /dev/null, certificate: /dev/null, key: /dev/null } } } }";
const TABLE_IN_STORE: &str = "\
tables: { any-name: { store: 'https://a/a', tls: { ca: /dev/null, certificate: /dev/null, key: /dev/null } } }";
const TABLE_AT_MEMBERS: &str = "tables: { any-name: { store: ['http://a/a'] } }";
const TABLE_AT_DIRECTORY: &str = "tables: { any-name: { ask: 'http://a/{key}' } }";
const FILE: &str = "backends: { file: a }";
const DNS: &str = "backends: { dns: { servers: [a] } }";
const ETCD: &str = "\
backends: { etcd:
    { endpoints: ['https://a:1'], prefix: a, user: a,
      tls: { ca: /dev/null, certificate: /dev/null, key: /dev/null } } }";
const CONSUL: &str = "\
backends: { consul:
    { service: a, endpoint: 'https://a:1', tags: [a],
      tls: { ca: /dev/null, certificate: /dev/null, key: /dev/null } } }";
const ZOOKEEPER: &str = "\
backends: { zookeeper:
    { connect: 'a:1', path: /a, user: a,
      tls: { ca: /dev/null, certificate: /dev/null, key: /dev/null } } }";
const KUBERNETES: &str = "\
backends: { kubernetes:
    { service: a, port: a, drain: [a], namespace: a, endpoint: 'https://a:1', token_file: /dev/null,
      tls: { ca: /dev/null, certificate: /dev/null, key: /dev/null } } }";
const GOSSIP: &str = "backends: { gossip: { seeds: ['a:1'], keyring_file: /dev/null, pool: a } }";

const SHORT_NODE: &str = "node: { part: { between: [a] } }\nlisten: { data: [a] }";
