//! The scripts in use that may build keys from a declared one.
//!
//! A built key is stored at the server of the declared key, whatever its own place is. A move follows the places, so it
//! parts the two. A group in `redis.together`, a hash tag or a whole database gives both the same place.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringway_resp::keys::{KeyRules, hash_tag, prefix_pattern, together_setting};

use crate::mover::Plan;

/// Largest number of scripts that are remembered, and of keys for each.
const SCRIPTS_MAX: usize = 256;
const KEYS_MAX: usize = 4;
/// Only the start of a longer key is remembered.
const KEY_BYTES_MAX: usize = 1_024;
/// Largest number of scripts that one sentence names.
const NAMED_SCRIPTS_MAX: usize = 8;

/// The scripts and functions that clients have called with a declared key, by digest or name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ScriptUses(BTreeMap<String, ScriptUse>);

/// One call of a script that may build keys.
#[derive(Debug, Clone, Copy)]
pub struct ScriptCall<'a> {
    /// The SHA-1 of the script, or the name of the function.
    pub name: &'a str,
    /// The proxy has seen the text. Otherwise any script is suspect.
    pub is_text_known: bool,
    /// The database of the call.
    pub database: u8,
    /// The first declared key.
    pub key: &'a [u8],
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct ScriptUse {
    first_called_at: Duration,
    is_text_known: bool,
    /// The first declared key for each database and [`prefix_pattern`].
    keys: BTreeMap<(u8, Option<String>), Vec<u8>>,
    /// The script has declared further keys, which may be on any server.
    has_other_keys: bool,
}

impl ScriptUses {
    /// Whether [`Self::add`] would change anything.
    #[must_use]
    pub fn is_new(&self, call: ScriptCall<'_>) -> bool {
        if hash_tag(call.key).is_some() {
            return false;
        }
        let Some(known) = self.0.get(call.name) else { return self.0.len() < SCRIPTS_MAX };
        let is_key_new = match known.keys.get(&(call.database, prefix_pattern(call.key))) {
            Some(key) => key != call.key && !known.has_other_keys,
            None => known.keys.len() < KEYS_MAX || !known.has_other_keys,
        };
        is_key_new || (call.is_text_known && !known.is_text_known)
    }

    /// Notes a call that [is new](Self::is_new).
    pub fn add(&mut self, now: Duration, call: ScriptCall<'_>) {
        let known = self.0.entry(call.name.to_owned()).or_insert_with(|| ScriptUse {
            first_called_at: now,
            is_text_known: false,
            keys: BTreeMap::new(),
            has_other_keys: false,
        });
        known.is_text_known |= call.is_text_known;
        let kind = (call.database, prefix_pattern(call.key));
        if known.keys.len() < KEYS_MAX {
            let start = &call.key[..call.key.len().min(KEY_BYTES_MAX)];
            known.keys.entry(kind.clone()).or_insert_with(|| start.to_vec());
        }
        known.has_other_keys |= known.keys.get(&kind).is_none_or(|key| key != call.key);
    }

    /// Forgets a script whose text has turned out to build no keys.
    pub fn remove(&mut self, name: &str) {
        self.0.remove(name);
    }

    /// Whether a script is remembered.
    #[must_use]
    pub fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// The known scripts that were first called at this time or later, and whose keys these rules do not keep together.
    pub(crate) fn ungrouped_since(&self, since: Duration, rules: &KeyRules) -> Option<Suspects> {
        self.suspects(|script, database, key| {
            script.is_text_known && script.first_called_at >= since && !keeps_together(rules, database, key)
        })
    }

    /// The scripts that a move may part from their keys.
    pub(crate) fn parted_by(&self, plan: &Plan) -> Option<Suspects> {
        let [former, next] = plan.placements.each_ref().map(|placement| &placement.rules);
        let has_one_source = plan.placements[0].layout.servers.len() == 1;
        let sources: BTreeSet<&str> = plan.pairs().map(|[source, _]| source).collect();
        self.suspects(|script, database, key| {
            // On a single server, every built key is at its place.
            let is_at_its_place = has_one_source || keeps_together(former, database, key);
            let moves_whole =
                plan.replaces_only_server() || (is_at_its_place && keeps_together(next, database, key));
            let loses_keys = match script.has_other_keys {
                true => !sources.is_empty(),
                false => sources.contains(plan.route_of("", database, key)[0]),
            };
            loses_keys && !moves_whole
        })
    }

    fn suspects(&self, is_suspect: impl Fn(&ScriptUse, u8, &[u8]) -> bool) -> Option<Suspects> {
        let mut suspects = Suspects::default();
        for (name, script) in &self.0 {
            let mut keys = script
                .keys
                .iter()
                .filter(|((database, _), key)| is_suspect(script, *database, key))
                .peekable();
            if keys.peek().is_some() {
                let doubt = if script.is_text_known { "" } else { " (whose text this process has not seen)" };
                suspects.names.push(format!("`{}`{doubt}", name.escape_debug()));
            }
            suspects.patterns.extend(keys.filter_map(|((_, pattern), _)| pattern.clone()));
        }
        (!suspects.names.is_empty()).then_some(suspects)
    }
}

/// Some scripts, and the patterns of their declared keys.
#[derive(Debug, Default)]
pub(crate) struct Suspects {
    names: Vec<String>,
    patterns: BTreeSet<String>,
}

impl Suspects {
    /// As in "the script `…` may build keys that it does not declare".
    pub(crate) fn fault(&self) -> String {
        let named = self.names[..self.names.len().min(NAMED_SCRIPTS_MAX)].join(", ");
        match self.names.len() {
            1 => format!("the script {named} may build keys that it does not declare"),
            ..=NAMED_SCRIPTS_MAX => format!("the scripts {named} may build keys that they do not declare"),
            count => {
                let others = count - NAMED_SCRIPTS_MAX;
                format!("the scripts {named} and {others} more may build keys that they do not declare")
            }
        }
    }

    /// What keeps such keys together.
    pub(crate) fn remedy(&self) -> String {
        let settings: Vec<String> = self
            .patterns
            .iter()
            .map(|pattern| format!("`{}`", together_setting([pattern.as_str()])))
            .collect();
        match settings.as_slice() {
            [] => "a group in `redis.together`".to_owned(),
            _ => format!("{} in `redis`", settings[..settings.len().min(NAMED_SCRIPTS_MAX)].join(" and ")),
        }
    }
}

fn keeps_together(rules: &KeyRules, database: u8, key: &[u8]) -> bool {
    !rules.is_spread(database) || rules.group_of(key).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call<'a>(name: &'a str, key: &'a str) -> ScriptCall<'a> {
        ScriptCall { name, is_text_known: true, database: 0, key: key.as_bytes() }
    }

    #[test]
    fn any_number_of_scripts_and_keys_causes_a_bounded_number_of_changes() {
        let mut uses = ScriptUses::default();
        let mut changes = 0;
        for number in 0..100_000 {
            let name = format!("script{}", number % 1_000);
            let key = format!("kind{}:{number}", number % 97);
            if uses.is_new(call(&name, &key)) {
                uses.add(Duration::ZERO, call(&name, &key));
                changes += 1;
            }
        }
        assert_eq!(changes, SCRIPTS_MAX * (KEYS_MAX + 1));
    }

    #[test]
    fn warning_names_the_group_and_ends_with_it() {
        let mut uses = ScriptUses::default();
        assert!(!uses.is_new(call("a", "{queue}:wait")), "a hash tag keeps built keys together");
        uses.add(Duration::from_secs(5), call("a", "dramatiq"));
        let mut rules = KeyRules::default();
        let suspects = uses.ungrouped_since(Duration::ZERO, &rules).unwrap();
        assert_eq!(suspects.remedy(), "`together: [\"dramatiq*\"]` in `redis`");
        assert!(uses.ungrouped_since(Duration::from_secs(6), &rules).is_none());
        rules.together.push(vec!["dramatiq*".to_owned()]);
        assert!(uses.ungrouped_since(Duration::ZERO, &rules).is_none());
    }
}
