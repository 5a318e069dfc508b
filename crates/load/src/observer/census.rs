//! Asks the admin listener for the server of each key. The load sends no request for this.

use std::fmt::Write;

use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::admin::AdminConnection;
use crate::keys::Keys;
use crate::moves::KeyMoves;
use crate::random::mix;
use crate::request::encode;
use crate::target::{KEY_PLACEHOLDER, Target, Template};

/// Maximum number of keys that are asked about. A share of this many keys is exact to 1.6 points in 19 of 20 cases.
const KEYS_MAX: u32 = 4_096;
/// Number of evenly spread keys whose requests are explained, to find their route and how it reads a key.
const EXAMPLES_MAX: usize = 16;
/// Longest reason of a refusal that is shown, in characters.
const REASON_CHARS_MAX: usize = 300;

/// The server of each sampled key, or why the servers are unknown.
#[derive(Debug, Clone)]
pub(crate) struct Census(pub(crate) Result<Vec<Option<String>>, String>);

/// The keys of a census, and the target whose requests carry them.
#[derive(Debug)]
pub(crate) struct KeySample {
    target: Target,
    names: Vec<String>,
}

#[derive(Debug, Deserialize)]
struct RequestExplanation {
    route: String,
    explanation: Option<Explanation>,
}

#[derive(Debug, Deserialize)]
struct Explanation {
    key: String,
    owners: Vec<Owner>,
    choice: Option<String>,
    place: Option<Place>,
}

#[derive(Debug, Deserialize)]
struct Owner {
    id: String,
    health: String,
}

#[derive(Debug, Deserialize)]
struct Place {
    pool: Option<String>,
}

impl Census {
    pub(crate) fn moves_until(&self, later: &Self) -> Option<KeyMoves> {
        let (before, after) = (self.0.as_ref().ok()?, later.0.as_ref().ok()?);
        KeyMoves::of(
            before.iter().zip(after).filter_map(|(before, after)| before.as_ref().zip(after.as_ref())),
        )
    }
}

impl KeySample {
    /// One key of each equal part of the first `count` keys. A fixed step would meet only some shards of a table by modulo.
    pub(crate) fn new(target: &Target, keys: &Keys, count: u32) -> Self {
        let (count, size) = (u64::from(count), u64::from(count.min(KEYS_MAX)));
        let names = (0..size).map(|part| keys.owned_name(key_in_part(part, size, count) as u32)).collect();
        Self { target: target.clone(), names }
    }

    pub(super) async fn take(&self, admin: &AdminConnection) -> Census {
        Census(self.servers(admin).await)
    }

    async fn servers(&self, admin: &AdminConnection) -> Result<Vec<Option<String>>, String> {
        let (path, keys) = match self.target.is_redis() {
            true if self.target.redis.as_ref().is_some_and(|it| it.database != 0) => {
                return Err("the admin listener explains only the keys of database 0".to_owned());
            }
            true => (admin.of_pool("/v1/explain"), self.names.clone()),
            false => self.keys_on_route(admin).await?,
        };
        let mut lines = String::new();
        for key in keys {
            let _ = writeln!(lines, "{}", utf8_percent_encode(&key, NON_ALPHANUMERIC));
        }
        let explanations: Vec<Explanation> = ask(admin, &path, "text/plain", &lines).await?;
        Ok(explanations.into_iter().map(Explanation::server).collect())
    }

    /// The path that explains keys on the target's route, and the key that this route reads for each name.
    async fn keys_on_route(&self, admin: &AdminConnection) -> Result<(String, Vec<String>), String> {
        let (mut route, mut examples) = (String::new(), Vec::new());
        for name in examples_of(&self.names) {
            let target = &self.target;
            let mut headers = vec![("Host", target.host.with(name))];
            headers
                .extend(target.headers.iter().map(|header| (header.name.as_str(), header.value.with(name))));
            let request =
                json!({ "method": "GET", "target": target.path(&encode(name)), "headers": headers });
            let explained: RequestExplanation =
                ask(admin, "/v1/explain/request", "application/json", &request.to_string()).await?;
            let key =
                explained.explanation.map(|it| percent_decode_str(&it.key).decode_utf8_lossy().into_owned());
            if !examples.is_empty() && route != explained.route {
                return Err("the keys take different routes".to_owned());
            }
            examples.push((name, key.unwrap_or_default()));
            route = explained.route;
        }
        let key_of = infer_key(&examples).ok_or_else(|| {
            format!("the key that the route reads is not {KEY_PLACEHOLDER}, alone or within a fixed text")
        })?;
        let path = format!("/v1/explain?route={}", utf8_percent_encode(&route, NON_ALPHANUMERIC));
        Ok((path, self.names.iter().map(|name| key_of(name)).collect()))
    }
}

fn key_in_part(part: u64, parts: u64, count: u64) -> u64 {
    let (start, end) = (part * count / parts, (part + 1) * count / parts);
    start + mix(part) % (end - start)
}

/// Some evenly spread names, the last one, and one for each way in which a route may spell names.
fn examples_of(names: &[String]) -> impl Iterator<Item = &str> {
    let spelled = [
        names.iter().find(|it| it.to_lowercase() != **it),
        names.iter().find(|it| encode(it) != it.as_str()),
    ];
    let spread = names.iter().step_by(names.len().div_ceil(EXAMPLES_MAX)).chain(names.last());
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
    /// The primary, or the server that replaces it while it is down.
    fn server(self) -> Option<String> {
        let primary = self.owners.into_iter().next();
        let stand_in = self.choice.filter(|_| primary.as_ref().is_none_or(|owner| owner.health != "alive"));
        let server = stand_in.or(primary.map(|owner| owner.id))?;
        Some(format!("{}/{server}", self.place.and_then(|place| place.pool).unwrap_or_default()))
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
        assert_eq!(Vec::from_iter(examples_of(&names).filter(|name| *name != "a")), ["z", "B", "c d"]);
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
}
