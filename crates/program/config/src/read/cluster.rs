//! `cluster:` has the settings that all members share. `node:` and `router:` have the settings of this process.

use std::str::FromStr;
use std::time::Duration;

use ringway_node::NodeOptions;
use ringway_topology::ids::NAME_BYTES_MAX;
use ringway_topology::settings::{
    BACKENDS_NAME_DEFAULT, BACKENDS_REPLICAS_DEFAULT, CLAIMED_PARTITIONS_DEFAULT, EPSILON_PPM_DEFAULT,
    EPSILON_PPM_RANGE, TOKENS_PER_WEIGHT_DEFAULT, TOKENS_PER_WEIGHT_RANGE,
};
use ringway_topology::{
    Algorithm, ClusterName, ClusterSettings, NameError, NodeId, Ownership, PartitionCount, ProxyRing,
    REPLICAS_MAX, Weight, ZoneName,
};

use super::key;
use crate::problem::echo;
use crate::row::{Role, Row};
use crate::section::{Field, Section};
use crate::settings::{NodeSettings, RouterSettings};
use crate::units::{DAY, HOUR, MINUTE, SECOND};

/// Default zone of a node.
const ZONE_DEFAULT: &str = "default";
/// Largest number of nodes in a bootstrap list.
const BOOTSTRAP_MAX: usize = 1_024;

/// [`NAME`] as a pattern for the JSON Schema.
const NAME_PATTERN: &str = "^[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?$";
const NAME: &str = "1 to 63 of a-z, 0-9, `.` and `-`, starting and ending with a letter or digit";
const MUST_AGREE: &str = "members compare this setting when they meet and refuse each other when it differs";

/// The settings of the placement, which a pool has beside its servers.
pub(super) const PLACEMENT_KEYS: [&str; 6] =
    ["partitions", "replicas", "hash_seed", "epsilon_ppm", "placement", "tokens"];

/// The settings of the placement whose defaults depend on no other setting.
pub(super) struct PlacementNumbers {
    hash_seed: u64,
    epsilon_ppm: u32,
    tokens: u16,
}

impl Default for PlacementNumbers {
    fn default() -> Self {
        Self { hash_seed: 0, epsilon_ppm: EPSILON_PPM_DEFAULT, tokens: TOKENS_PER_WEIGHT_DEFAULT }
    }
}

pub(super) fn rows() -> Row<PlacementNumbers> {
    type R = Row<PlacementNumbers>;
    let rows = [
        R::read_by_caller("name")
            .doc("1 to 63 of a-z, 0-9, `.` and `-`. Required.")
            .example("shop"),
        R::read_by_caller("partitions")
            .doc("Number of partitions (equal arcs of the hash ring), fixed for the life of the cluster. A power of \
                  two from 1 to 1048576, in `claimed` ownership to 65536. Choose 64 to 256 for each node that the \
                  cluster will ever have. In `claimed` ownership, a file without the setting works with any cluster, \
                  and founds one with 1024, which suits up to 16 nodes. Otherwise the default is 16384.")
            .example("1024"),
        R::read_by_caller("replicas")
            .doc("Owners per partition, 1 to 7. In `claimed` ownership every key has that many copies, and writes \
                  need a quorum (a majority of the copies). With 3 copies one node may be down, with 5 copies two. \
                  The kv store in `derived` ownership needs 1. Required. In `claimed` ownership the number in the \
                  file counts only when the cluster is founded. Later, `ringway plan --replicas 5 --commit` changes \
                  it.")
            .example("3"),
        R::count("hash_seed", |o| &mut o.hash_seed, 0..=u64::MAX)
            .doc("Seed of the key hash. Keep it secret if clients choose keys: a client that knows the seed can \
                  choose keys that all belong to one partition.")
            .because(MUST_AGREE),
        R::count("epsilon_ppm", |o| &mut o.epsilon_ppm, EPSILON_PPM_RANGE)
            .doc("How much more than its share a node may own, in millionths: 50000 is 5 %.")
            .because("it is how much more than its share a node may own, in millionths; members must agree on it"),
        R::read_by_caller("placement")
            .doc("Algorithm that chooses the owners: `balanced` (weighted rendezvous hashing) or `tokens` (a ring of \
                  tokens). Default balanced. If ringway replaces another proxy, the ring of that proxy keeps the \
                  keys on their backends: `nginx`, `haproxy`, `ketama` (twemproxy) or `envoy-ring`. These rings need \
                  `ownership: derived`; `partitions` is then 1048576 by default. docs/guide/migrating.md has the steps.")
            .example("balanced"),
        R::count("tokens", |o| &mut o.tokens, TOKENS_PER_WEIGHT_RANGE)
            .doc("With `placement: tokens`, the number of tokens of a node per unit of weight.")
            .because("more tokens spread the load more evenly and make every change of membership more expensive")
            .commented_out(),
        R::read_by_caller("ownership")
            .doc("How a partition moves. `claimed`: its data is copied first, then a quorum (a majority of its \
                  owners) agrees; writes are acknowledged when a quorum has them. `derived`: at once, when a node \
                  joins or leaves, and without its data. Fixed for the life of the cluster. Required.")
            .example("claimed"),
    ];
    R::section("cluster", rows).doc(
        "Settings of the whole cluster. Members compare them when they meet, and refuse each other if they \
              differ.",
    )
}

/// Reads the placement of a pool from its section.
pub(super) fn of_servers(pool: &Section<'_>) -> Option<ClusterSettings> {
    of_section(pool, true)
}

/// Reads `cluster:`. `None` if a required setting is missing or invalid. With `has_backends` no setting is required,
/// because there are no other members that must have the same settings.
pub(super) fn settings(root: &Section<'_>, has_backends: bool) -> Option<ClusterSettings> {
    let keys = rows().keys(root.role());
    let section = match has_backends {
        true => root.section_or_empty("cluster", &keys)?,
        false => root.required_section("cluster", &keys, "members only talk within their cluster")?,
    };
    of_section(&section, has_backends)
}

/// Whether the file leaves the number of partitions to the cluster.
pub(super) fn adopts_partitions(root: &Section<'_>, cluster: &ClusterSettings) -> bool {
    cluster.ownership == Ownership::Claimed && !root.has("cluster", "partitions")
}

fn of_section(section: &Section<'_>, has_backends: bool) -> Option<ClusterSettings> {
    let uses_default = |key: &str| has_backends && section.field(key).is_none();
    let name: Option<ClusterName> = match uses_default("name") {
        true => BACKENDS_NAME_DEFAULT.parse().ok(),
        false => section
            .required("name", NAME, "members of another cluster are refused by this name")
            .and_then(|field| name(&field, "members of another cluster are refused by this name")),
    };
    let mut numbers = PlacementNumbers::default();
    rows().read_rows(section, section.role(), &mut numbers);
    let PlacementNumbers { hash_seed, epsilon_ppm, tokens } = numbers;
    let algorithm = algorithm(section, tokens);
    let mut replicas = if has_backends { BACKENDS_REPLICAS_DEFAULT } else { 0 };
    if uses_default("replicas")
        || section.required("replicas", "a whole number from 1 to 7", MUST_AGREE).is_some()
    {
        section.count("replicas", &mut replicas, 1..=REPLICAS_MAX as u64, MUST_AGREE);
    }
    let ownership = if uses_default("ownership") { Some(Ownership::Derived) } else { ownership(section) };
    let partitions = partitions(section, algorithm, ownership);
    if let Some(ring) = algorithm.ring() {
        check_ring_settings(section, ring, ownership, partitions, hash_seed);
    }
    Some(ClusterSettings {
        name: name?,
        partitions: partitions?,
        replicas: (replicas > 0).then_some(replicas)?,
        hash_seed,
        epsilon_ppm,
        algorithm,
        ownership: ownership?,
    })
}

fn partitions(
    section: &Section<'_>,
    algorithm: Algorithm,
    ownership: Option<Ownership>,
) -> Option<PartitionCount> {
    let is_claimed = ownership == Some(Ownership::Claimed) && algorithm.ring().is_none();
    let mut count = if is_claimed { CLAIMED_PARTITIONS_DEFAULT } else { algorithm.partitions_default() };
    let because = "the number is fixed for the life of the cluster; use 256 for each node that the cluster may ever have";
    section.count("partitions", &mut count, 1..=1 << PartitionCount::LOG2_MAX, because);
    let partitions = PartitionCount::new(count);
    if partitions.is_none() {
        let rounded_up = count.next_power_of_two();
        section
            .refuse("partitions", format!("`{count}` is not a power of two"))
            .accepted("a power of two from 1 to 1048576")
            .because("a key's partition is the top bits of its hash")
            .remedy(format!("write {rounded_up} or {}", rounded_up / 2));
    }
    partitions
}

fn algorithm(section: &Section<'_>, per_weight: u16) -> Algorithm {
    let because = "it decides which node owns each partition; members must agree on it";
    let own_algorithms = [("balanced", Algorithm::Balanced), ("tokens", Algorithm::Tokens(per_weight))];
    let rings = ProxyRing::ALL.map(|ring| (ring.name(), Algorithm::Ring(ring)));
    let choices: Vec<(&str, Algorithm)> = own_algorithms.into_iter().chain(rings).collect();
    let algorithm = section.choice("placement", &choices, because).unwrap_or(Algorithm::Balanced);
    if matches!(algorithm, Algorithm::Tokens(_)) {
        return algorithm;
    }
    if section.field("tokens").is_some() {
        section
            .refuse("tokens", "is set, and `placement` is not `tokens`")
            .accepted("only with `placement: tokens`")
            .because(format!("{algorithm} placement has no tokens"))
            .remedy("take the line out, or write `placement: tokens`");
    }
    algorithm
}

/// Checks the settings that are restricted if another proxy's ring places the partitions.
fn check_ring_settings(
    section: &Section<'_>,
    ring: ProxyRing,
    ownership: Option<Ownership>,
    partitions: Option<PartitionCount>,
    hash_seed: u64,
) {
    let ring = ring.name();
    if ownership == Some(Ownership::Claimed) {
        section
            .refuse("placement", format!("`{ring}` does not work with `ownership: claimed`"))
            .accepted("balanced, tokens; with `ownership: derived` also the ring of another proxy")
            .because("such a ring limits no node's load and ignores zones; it is for services that have moved from another proxy, and it moves no data")
            .remedy("write `ownership: derived`, or `placement: balanced`");
    }
    if hash_seed != 0 {
        section
            .refuse("hash_seed", format!("`{hash_seed}` has no effect with `placement: {ring}`"))
            .accepted("0")
            .because("keys are hashed as the other proxy hashes them, without a seed")
            .remedy("take the line out");
    }
    if let Some(count) = partitions.map(PartitionCount::get).filter(|&q| q < ProxyRing::PARTITIONS_DEFAULT) {
        section
            .warn("partitions", format!("`{count}` is few for `placement: {ring}`"))
            .accepted(ProxyRing::PARTITIONS_DEFAULT.to_string())
            .because("a partition goes to one backend even if a border between two backends lies inside it: with fewer partitions, more keys leave the backend that the other proxy chose")
            .remedy("take the line out: the default is the most there can be");
    }
}

fn ownership(section: &Section<'_>) -> Option<Ownership> {
    let because = "it says whether data moves before a partition changes hands; members must agree on it";
    section.required("ownership", "claimed, derived", because)?;
    let choices = [("claimed", Ownership::Claimed), ("derived", Ownership::Derived)];
    section.choice("ownership", &choices, because)
}

pub(super) fn router_rows() -> Row<RouterSettings> {
    type R = Row<RouterSettings>;
    let rows = [
        R::value("id", |field, o| o.id = name(field, "it names this router among the members"))
            .doc("Its name among the members, by the rules of cluster.name. Default: made up at each start.")
            .example("proxy-1"),
        R::value("zone", |field, o| o.zone = super::zones::router_zone(field))
            .doc("Zone of this router. `any` reads, `own_zone` and `redis.read_listen` prefer it; see docs/guide/zones.md. Default none.")
            .example("z1"),
    ];
    R::section("router", rows).doc("This router.").only(Role::Proxy)
}

/// The settings of `node:` that are numbers with a default.
pub(super) struct NodeNumbers {
    weight: u32,
    ready_wait: Duration,
    replace_after: Duration,
    stop_timeout: Duration,
}

impl Default for NodeNumbers {
    fn default() -> Self {
        Self {
            weight: Weight::ONE.get(),
            ready_wait: NodeOptions::default().ready_wait,
            replace_after: NodeSettings::REPLACE_AFTER_DEFAULT,
            stop_timeout: NodeSettings::STOP_TIMEOUT_DEFAULT,
        }
    }
}

pub(super) fn node_rows() -> Row<NodeNumbers> {
    type R = Row<NodeNumbers>;
    let rows = [
        R::read_by_caller("id")
            .doc("Name of the node, by the rules of cluster.name. A data directory cannot be used under another name \
                  later. Required.")
            .example("n1"),
        R::read_by_caller("zone")
            .doc("Its failure zone, by the same rules; replicas of a partition are put into different zones. Default \
                  `default`.")
            .example("z1"),
        R::count("weight", |o| &mut o.weight, 1..=Weight::MAX.into())
            .doc("Its share of the load relative to the others.")
            .because("a node's share of the load is its weight over the sum of all; a weight of 0 would be a drain, \
                      which is a command"),
        R::read_by_caller("bootstrap")
            .doc("The nodes that form the cluster, at most 1024, or 128 in `claimed` ownership. Each of these nodes \
                  needs the same list in its file. In `claimed` ownership each node binds its store to the list for \
                  good, and the cluster serves nothing before all of them have done so. A node that joins later has \
                  `gossip.seeds` and no list. Default none. In `derived` ownership, a node without list and seeds is \
                  a cluster of one node.")
            .example("[n1, n2, n3, n4, n5]"),
        R::read_by_caller("data_dir")
            .doc("Directory for the node's data, created if it does not exist. Only one process can use it at a \
                  time. Required.")
            .example("./data/n1"),
        R::read_by_caller("part")
            .doc("Only a part of the key is hashed: `{ until: \":\" }` or `{ between: [\"{\", \"}\"] }`; the same as \
                  in the proxy's route. Default: the whole key.")
            .example(r#"{ until: ":" }"#)
            .commented_out(),
        R::time("ready_wait", |o| &mut o.ready_wait, Duration::ZERO..=MINUTE)
            .doc("A request that comes before the node is ready waits this long; then 503.")
            .because("a request that arrives before the node has a map waits this long, and then gets 503"),
        R::time("replace_after", |o| &mut o.replace_after, SECOND * 10..=DAY)
            .doc("In `claimed` ownership, if a node is away for longer than this, its partitions are copied to other \
                  nodes until it is back.")
            .because("the partitions of a node that is away for longer are copied to other nodes; a shorter time \
                      causes copies at every reboot, a longer time leaves keys with fewer copies for longer"),
        R::time("stop_timeout", |o| &mut o.stop_timeout, Duration::ZERO..=HOUR)
            .doc("In `claimed` ownership, a node that stops first hands the partitions that it leads to other \
                  owners. This takes at most this long. The other owners take over the remaining partitions after \
                  the node has ended.")
            .because("a stopping node first hands over the partitions whose primary it is, for at most this long; \
                      the remaining ones are not served until another node takes over"),
    ];
    R::section("node", rows).doc("This node. The section makes the file a storage node's.").only(Role::Node)
}

/// Reads `node:`. `None` if a required setting is missing or invalid.
pub(super) fn node(root: &Section<'_>) -> Option<NodeSettings> {
    let (rows, mut numbers) = (node_rows(), NodeNumbers::default());
    let because = "a storage node needs a name and a directory";
    let section = root.required_section("node", &rows.keys(Role::Node), because)?;
    rows.read_rows(&section, Role::Node, &mut numbers);
    let because =
        "it determines which partitions the node owns, so a data directory must always have the same id";
    let id: Option<NodeId> = section.required("id", NAME, because).and_then(|field| name(&field, because));
    let zone = match section.field("zone") {
        None => ZoneName::new(ZONE_DEFAULT).ok(),
        Some(field) => name(&field, "replicas of a partition are put into different zones"),
    };
    let bootstrap = bootstrap(&section);
    let data_dir = section
        .required("data_dir", "a directory", "a store needs a place for its data")
        .and_then(|field| field.path())
        .map(Into::into);
    let part = key::part(&section);
    let NodeNumbers { weight, ready_wait, replace_after, stop_timeout } = numbers;
    Some(NodeSettings {
        id: id?,
        zone: zone?,
        weight: Weight::new(weight).unwrap_or(Weight::ONE),
        bootstrap,
        data_dir: data_dir?,
        part,
        ready_wait,
        replace_after,
        stop_timeout,
    })
}

fn bootstrap(section: &Section<'_>) -> Vec<NodeId> {
    let items = section.field("bootstrap").map(|field| field.items(BOOTSTRAP_MAX)).unwrap_or_default();
    let mut ids: Vec<NodeId> = Vec::new();
    for item in &items {
        let because = "the cluster is formed when all of these nodes have been seen";
        let Some(id) = name::<NodeId>(item, because) else { continue };
        if ids.contains(&id) {
            refuse_repeated(item, &id);
        } else {
            ids.push(id);
        }
    }
    ids
}

/// Reads a name. The remedy for an invalid name suggests a similar valid one.
pub(super) fn name<T: FromStr<Err = NameError>>(field: &Field<'_>, because: &str) -> Option<T> {
    field.has_pattern(NAME_PATTERN);
    let text = field.text()?;
    match text.parse() {
        Ok(name) => Some(name),
        Err(error) => {
            let remedy = match valid_name(text) {
                Some(name) => format!("write for example `{name}`"),
                None => "write a short word".to_owned(),
            };
            field
                .refuse(format!("`{}` is not a name: {}", echo(text), error.problem))
                .accepted(NAME)
                .because(because)
                .remedy(remedy);
            None
        }
    }
}

/// A valid name that is similar to `text`: invalid characters become `-`.
fn valid_name(text: &str) -> Option<String> {
    let sanitize = |c: char| if c.is_ascii_alphanumeric() || c == '.' { c.to_ascii_lowercase() } else { '-' };
    let name: String = text.chars().take(NAME_BYTES_MAX).map(sanitize).collect();
    let name = name.trim_matches(['-', '.']);
    (!name.is_empty() && echo(text) == text).then(|| name.to_owned())
}

fn refuse_repeated(item: &Field<'_>, id: &NodeId) {
    item.refuse(format!("`{}` is in the list twice", echo(id.as_str())))
        .accepted("each node once")
        .because("a repeated name is often the misspelt name of another node")
        .remedy("take one of them out, or write the name that was meant");
}
