//! Asks the admin listener for the server of each key. The load sends no request for this.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::admin::AdminConnection;
use crate::keys::Keys;
use crate::moves::KeyMoves;
use crate::request::encode;
use crate::target::{KEY_PLACEHOLDER, Target, Template};
use crate::workload::Mix;
use ringway_base::mix;

/// Maximum number of keys that are asked about. A share of this many keys is exact to 1.6 points in 19 of 20 cases.
const KEYS_MAX: u32 = 4_096;
/// Number of evenly spread keys whose requests are explained, to find their route and how it reads a key.
const EXAMPLES_MAX: u64 = 16;
/// Longest reason of a refusal that is shown, in characters.
const REASON_CHARS_MAX: usize = 300;

/// The server of each sampled key, or why the servers are unknown.
#[derive(Debug, Clone)]
pub(crate) struct Census(pub(crate) Result<Vec<Option<Server>>, String>);

/// A server under one of its names. Several pools can list one address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Server {
    /// `POOL/ID`.
    name: String,
    address: String,
}

/// The keys of a census, and the requests that carry them.
#[derive(Debug)]
pub(crate) struct KeySample {
    target: Target,
    methods: Vec<&'static str>,
    names: Vec<String>,
}

/// Where the admin listener explains the sampled keys, and how the proxy spells them there.
#[derive(Debug, PartialEq)]
struct Question {
    path: String,
    keys: Vec<String>,
    route: Route,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Route {
    /// `None` for a pool with a listener of its own.
    #[serde(rename = "route")]
    name: Option<String>,
    pool: Option<String>,
    backup: Option<String>,
    diverted_by: Option<String>,
}

#[derive(Debug, Deserialize)]
struct RequestExplanation {
    #[serde(flatten)]
    route: Route,
    explanation: Option<Explanation>,
}

#[derive(Debug, Deserialize)]
struct Explanation {
    key: String,
    owners: Vec<Owner>,
    choice: Option<String>,
    substitute: Option<String>,
    place: Option<Place>,
}

#[derive(Debug, Deserialize)]
struct Owner {
    id: String,
    data: String,
    health: String,
}

#[derive(Debug, Deserialize)]
struct Place {
    pool: Option<String>,
}

impl Census {
    /// A server is known by its address. If no key is at that address any more, it may have restarted at a new one, and
    /// is known by its name.
    pub(crate) fn moves_until(&self, later: &Self) -> Option<KeyMoves> {
        let (before, after) = (self.0.as_ref().ok()?, later.0.as_ref().ok()?);
        // The move of a key that is on hold at one of the moments would be missing.
        if before.iter().zip(after).any(|(before, after)| before.is_some() != after.is_some()) {
            return None;
        }
        let by_name = BTreeMap::from_iter(after.iter().flatten().map(|it| (&it.name, &it.address)));
        let in_use = BTreeSet::from_iter(by_name.values().copied());
        let former = BTreeSet::from_iter(before.iter().flatten().map(|it| &it.address));
        KeyMoves::of(before.iter().zip(after).filter_map(|(before, after)| {
            let Server { name, address } = before.as_ref()?;
            let restarted =
                by_name.get(name).copied().filter(|new| !in_use.contains(address) && !former.contains(new));
            Some((restarted.unwrap_or(address), &after.as_ref()?.address))
        }))
    }
}

impl KeySample {
    /// One key of each equal part of the first `count` keys. A fixed step would meet only some shards of a table by modulo.
    pub(crate) fn new(target: &Target, mix: &Mix, keys: &Keys, count: u32) -> Self {
        let (count, size) = (u64::from(count), u64::from(count.min(KEYS_MAX)));
        let names = (0..size).map(|part| keys.owned_name(key_in_part(part, size, count) as u32)).collect();
        let reads = mix.reads + mix.scans;
        let shares = [
            (target.read_method(), reads + mix.updates),
            ("PUT", 1.0 - reads - mix.deletes),
            ("DELETE", mix.deletes),
        ];
        let methods =
            shares.iter().filter(|(_, share)| *share > f64::EPSILON).map(|(method, _)| *method).collect();
        Self { target: target.clone(), methods, names }
    }

    pub(super) async fn take(&self, admin: &AdminConnection) -> Census {
        Census(self.servers(admin).await)
    }

    async fn servers(&self, admin: &AdminConnection) -> Result<Vec<Option<Server>>, String> {
        if self.target.is_redis() {
            return self.question_for_redis(admin).await?.servers(admin).await;
        }
        if self.target.keeps_cookies {
            return Err("cookies may choose a key's backend, so only --server-header shows it".to_owned());
        }
        // The proxy leaves a server at its first failure, before any verdict on it.
        super::metrics::scrape(std::slice::from_ref(admin)).await;
        let (mut questions, mut servers) = (Vec::new(), Vec::new());
        for method in &self.methods {
            let question = self.question_for_route(admin, method).await?;
            if !questions.contains(&question) {
                servers.push(question.servers(admin).await?);
                questions.push(question);
            }
        }
        servers.dedup();
        let only = servers.pop().filter(|_| servers.is_empty());
        only.ok_or_else(|| "a key's backend depends on the method; send only reads or only writes".to_owned())
    }

    async fn question_for_redis(&self, admin: &AdminConnection) -> Result<Question, String> {
        if self.target.redis.as_ref().is_some_and(|it| it.database != 0) {
            return Err("the admin listener explains only the keys of database 0".to_owned());
        }
        let places: Vec<Route> = ask(admin, &admin.of_pool("/v1/explain/all"), "text/plain", "k").await?;
        let mut pools = places.into_iter().filter(|it| it.name.is_none()).filter_map(|it| it.pool);
        let pool =
            pools.next().filter(|_| pools.next().is_none()).ok_or("--pool must name the Redis pool")?;
        Ok(Question {
            path: format!("/pools/{pool}/v1/explain"),
            keys: self.names.clone(),
            route: Route::default(),
        })
    }

    async fn question_for_route(&self, admin: &AdminConnection, method: &str) -> Result<Question, String> {
        let (mut route, mut examples) = (Route::default(), Vec::new());
        for name in examples_of(&self.names) {
            let target = &self.target;
            let mut headers = vec![("Host", target.host.with(name))];
            headers
                .extend(target.headers.iter().map(|header| (header.name.as_str(), header.value.with(name))));
            headers.extend(target.implied_content_type().map(|it| ("Content-Type", it.to_owned())));
            let mut request =
                json!({ "method": method, "target": target.path(&encode(name)), "headers": headers });
            if let Some(body) = target.body_with(name) {
                request["body"] = body.into();
            }
            let explained: RequestExplanation =
                ask(admin, "/v1/explain/request", "application/json", &request.to_string()).await?;
            let key =
                explained.explanation.map(|it| percent_decode_str(&it.key).decode_utf8_lossy().into_owned());
            if !examples.is_empty() && route.name != explained.route.name {
                return Err("the keys take different routes".to_owned());
            }
            examples.push((name, key.unwrap_or_default()));
            route = explained.route;
        }
        let key_of = infer_key(&examples).ok_or_else(|| {
            format!("the key that the route reads is not {KEY_PLACEHOLDER}, alone or within a fixed text")
        })?;
        let name = utf8_percent_encode(route.name.as_deref().unwrap_or_default(), NON_ALPHANUMERIC);
        let path = format!("/v1/explain?route={name}");
        Ok(Question { path, keys: self.names.iter().map(|name| key_of(name)).collect(), route })
    }
}

impl Question {
    async fn servers(&self, admin: &AdminConnection) -> Result<Vec<Option<Server>>, String> {
        let mut lines = String::new();
        for key in &self.keys {
            let _ = writeln!(lines, "{}", utf8_percent_encode(key, NON_ALPHANUMERIC));
        }
        let explanations: Vec<Explanation> = ask(admin, &self.path, "text/plain", &lines).await?;
        match explanations.iter().find_map(|it| it.doubt(&self.route, &admin.failing.borrow().names)) {
            Some(doubt) => Err(format!("{doubt}, so only --server-header shows a key's backend")),
            None => Ok(explanations.iter().map(|it| it.server(&self.route)).collect()),
        }
    }
}

fn key_in_part(part: u64, parts: u64, count: u64) -> u64 {
    let (start, end) = (part * count / parts, (part + 1) * count / parts);
    start + mix(part) % (end - start)
}

/// Some evenly spread names, the first and the last one, and one for each way in which a route may spell names.
fn examples_of(names: &[String]) -> impl Iterator<Item = &str> {
    let spelled = [
        names.iter().find(|it| it.to_lowercase() != **it),
        names.iter().find(|it| encode(it) != it.as_str()),
    ];
    let (count, parts) = (names.len() as u64, EXAMPLES_MAX.min(names.len() as u64));
    let spread = (0..parts).map(move |part| &names[key_in_part(part, parts, count) as usize]);
    let spread = names.first().into_iter().chain(spread).chain(names.last());
    spread.chain(spelled.into_iter().flatten()).map(String::as_str)
}

/// Finds the rule by which a route makes its key from a name. It must explain all examples of a name and its key.
fn infer_key(examples: &[(&str, String)]) -> Option<impl Fn(&str) -> String + use<>> {
    let spellings: [fn(&str) -> String; 3] =
        [str::to_owned, |name| encode(name).into_owned(), str::to_lowercase];
    let (name, key) = examples.first()?;
    spellings.into_iter().find_map(|spell| {
        let name = spell(name);
        let once = key
            .match_indices(&name)
            .map(|(at, _)| [&key[..at], &key[at + name.len()..]].join(KEY_PLACEHOLDER));
        let everywhere = key.contains(&name).then(|| key.replace(&name, KEY_PLACEHOLDER));
        let mut templates = once.chain(everywhere).map(|text| Template::new(&text));
        let template =
            templates.find(|it| examples.iter().all(|(name, key)| it.with(&spell(name)) == *key))?;
        Some(move |name: &str| template.with(&spell(name)))
    })
}

impl Explanation {
    /// Why the key's requests may reach another server than [`Self::server`].
    fn doubt(&self, route: &Route, failing: &BTreeSet<String>) -> Option<&'static str> {
        let primary = self.owners.first().filter(|_| route.name.is_some())?;
        let chosen = self.owners.iter().find(|owner| Some(&owner.id) == self.choice.as_ref());
        let has_live_owner = self.owners.iter().any(|owner| owner.health == "alive");
        let is_failing =
            self.choice.is_some() && self.server(route).is_some_and(|it| failing.contains(&it.name));
        let is_spared = primary.health == "alive" && self.choice.as_ref().is_some_and(|id| *id != primary.id);
        if route.diverted_by.is_some() {
            Some("the route has `busy`, `spread` or `retry_on`")
        } else if route.backup.is_some() && !has_live_owner {
            Some("requests may go to the `backup` pool")
        } else if is_failing || is_spared {
            Some("a backend fails its requests and counts as alive")
        } else if has_live_owner && chosen.is_some_and(|owner| owner.health == "dead") {
            Some("the proxy tries backends that count as dead")
        } else {
            None
        }
    }

    /// The primary, or the server that replaces it while it is down. `None` if a table gives the key no pool.
    fn server(&self, route: &Route) -> Option<Server> {
        let pool = match &self.place {
            Some(place) => place.pool.as_deref()?,
            None => route.pool.as_deref().unwrap_or_default(),
        };
        let id = self.choice.as_ref().or(self.owners.first().map(|primary| &primary.id))?;
        let owner = self.owners.iter().find(|owner| owner.id == *id);
        let address = owner.map(|owner| &owner.data).or(self.substitute.as_ref()).unwrap_or(id);
        Some(Server { name: format!("{pool}/{id}"), address: address.clone() })
    }
}

async fn ask<T: DeserializeOwned>(
    admin: &AdminConnection,
    path: &str,
    media_type: &str,
    body: &str,
) -> Result<T, String> {
    let authority = admin.authority();
    match admin.post(path, media_type, body).await {
        Ok((200, body)) => {
            serde_json::from_slice(&body).map_err(|_| format!("{authority} is no admin listener"))
        }
        Ok((status, body)) => {
            let problem: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
            let words = ["detail", "next"].into_iter().filter_map(|field| problem[field].as_str());
            let words: String = words.flat_map(|text| ": ".chars().chain(text.chars())).collect();
            let words = words.chars().filter(|c| !c.is_control()).take(REASON_CHARS_MAX);
            Err(format!("{authority} responded with {status}{}", String::from_iter(words)))
        }
        Err(()) => Err(format!("{authority} does not respond")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_has_the_right_share_of_each_shard_by_modulo() {
        for (count, shards) in [(4_096, 4), (8_192, 4), (65_536, 16), (12_288, 3)] {
            let in_first =
                (0..4_096).filter(|part| key_in_part(*part, 4_096, count).is_multiple_of(shards)).count();
            assert!((in_first as u64).abs_diff(4_096 / shards) < 100, "{in_first} of {count}");
        }
    }

    #[test]
    fn examples_show_each_spelling() {
        let mut names = vec!["a".to_owned(); 100];
        (names[1], names[2], names[99]) = ("B".to_owned(), "c d".to_owned(), "z".to_owned());
        assert_eq!(BTreeSet::from_iter(examples_of(&names)), ["a", "z", "B", "c d"].into());
    }

    #[test]
    fn key_of_a_route_is_inferred_only_if_it_follows_the_name() {
        for (keys, expected) in [
            (["1", "A b"], Some("7")),
            (["/v1/users/1", "/v1/users/A%20b"], Some("/v1/users/7")),
            (["1.shop", "a b.shop"], Some("7.shop")),
            (["/1?u=1", "/A%20b?u=A%20b"], Some("/7?u=7")),
            (["shop1", "shop1"], None),
            (["", ""], None),
        ] {
            let examples = Vec::from_iter(["1", "A b"].into_iter().zip(keys.map(String::from)));
            assert_eq!(infer_key(&examples).map(|key_of| key_of("7")).as_deref(), expected, "{keys:?}");
        }
    }

    #[test]
    fn server_is_known_by_its_address_and_after_a_restart_by_its_name() {
        let census = |text: &str| {
            let server =
                |(name, address): (&str, &str)| Server { name: name.into(), address: address.into() };
            Census(Ok(text.split(' ').map(|word| word.split_once('@').map(server)).collect()))
        };
        assert_eq!(census("a/x@1 a/y@2").moves_until(&census("a/x@1 held")), None);
        for (after, moved) in [
            ("b/x@1 b/y@2", 0),
            ("b/x@3 b/y@4", 2),
            ("a/x@3 a/y@2", 0),
            ("a/x@2 a/y@1", 2),
            ("a/x@2 a/y@3", 2),
        ] {
            assert_eq!(census("a/x@1 a/y@2").moves_until(&census(after)).unwrap().moved, moved, "{after}");
        }
    }

    #[test]
    fn key_has_no_known_server_if_more_than_the_map_decides() {
        for (route, healths, choice, doubt) in [
            (json!({ "route": "r", "backup": "b" }), ["dead", "alive"], Some("1"), None),
            (json!({ "route": "r" }), ["dead", "dead"], None, None),
            (json!({ "route": "r", "backup": "b" }), ["dead", "dead"], None, Some("backup")),
            (json!({ "route": "r", "diverted_by": "busy" }), ["alive", "alive"], Some("0"), Some("busy")),
            (json!({ "route": "r" }), ["alive", "alive"], Some("1"), Some("as alive")),
            (json!({ "route": "r", "pool": "p" }), ["alive", "alive"], Some("0"), Some("as alive")),
            (json!({ "route": "r" }), ["dead", "alive"], Some("0"), Some("as dead")),
        ] {
            let owners = [0, 1].map(|at| json!({ "id": at.to_string(), "data": "", "health": healths[at] }));
            let explanation =
                Explanation::deserialize(json!({ "key": "k", "owners": owners, "choice": choice }));
            let found =
                explanation.unwrap().doubt(&Route::deserialize(route).unwrap(), &["p/0".to_owned()].into());
            assert_eq!(
                found.map(|it| it.contains(doubt.unwrap_or_default())),
                doubt.map(|_| true),
                "{found:?}"
            );
        }
    }
}
