//! The scripts in use that may build keys.
//!
//! A built key is stored at the server that runs the script, whatever its own place is. Other commands and a move follow
//! the places. A whole database and a hash tag prevent that, and so does a group of `redis.together` that has all keys.
//!
//! No text proves that a group has all keys. But on several servers, the keys that it lacks become hidden ones. So a group
//! counts for a move only if it has been in force there, and if the preview finds no hidden key.

use std::collections::{BTreeMap, BTreeSet};

use ringway_resp::keys::{KeyRules, hash_tag, prefix_pattern, together_setting};

use crate::mover::Plan;

/// Largest number of scripts that are remembered, and of kinds of keys for each. Further kinds count as any key.
const SCRIPTS_MAX: usize = 256;
const KINDS_MAX: usize = 16;
const PREFIX_BYTES_MAX: usize = 256;
/// Largest number of scripts, and of groups, that one sentence names.
const NAMED_MAX: usize = 8;

/// The scripts and functions that clients have called, by digest or name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ScriptUses(BTreeMap<String, ScriptUse>);

/// One call of a script that may build keys.
#[derive(Debug, Clone, Copy)]
pub struct ScriptCall<'a> {
    /// The SHA-1 of the script, or the name of the function.
    pub name: &'a str,
    /// The starts of keys in its text. `None` if the proxy has not seen the text.
    pub literal_prefixes: Option<&'a [String]>,
    /// The database of the call.
    pub database: u8,
    /// The key that has chosen the server. Empty if there is none.
    pub key: &'a [u8],
    /// The rules in force.
    pub rules: &'a KeyRules,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct ScriptUse {
    literal_prefixes: Option<Vec<String>>,
    /// The longest prefix that all keys of a kind have shared.
    prefixes: BTreeMap<KeyKind, Vec<u8>>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct KeyKind {
    database: u8,
    /// The pattern of `redis.together` that has matched the keys, or else their [`prefix_pattern`].
    pattern: Option<String>,
}

impl ScriptCall<'_> {
    /// Whether the keys that the script builds belong to the server of the call, as far as its text shows.
    #[must_use]
    pub fn is_confined(self) -> bool {
        if !self.rules.is_spread(self.database) || self.relies_on_tag() {
            return true;
        }
        let group = self.rules.group_of(self.key);
        group.is_some()
            && self.literals().all(|literal| self.rules.group_of_prefix(literal.as_bytes()) == group)
    }

    /// Whether a key always has the server of the call.
    #[must_use]
    pub fn takes_along(self, key: &[u8]) -> bool {
        self.rules.hashed(self.database, key) == self.rules.hashed(self.database, self.key)
    }

    /// The error for a call that is not [confined](Self::is_confined).
    #[must_use]
    pub fn refusal(self) -> String {
        let group = match group_setting(self.key, self.literals()) {
            Some(setting) => format!("write {setting} with a pattern for each of its keys"),
            None => "let it declare a key of a group in `together`".to_owned(),
        };
        format!(
            "UNDECLARED ringway: the script `{}` may build keys; {group}, or give the application a database of its own; \
             if it builds none, add it to `trusted_scripts`",
            self.name.escape_debug()
        )
    }

    /// A key that begins with a text of the script lacks the tag, unless the script adds it.
    fn relies_on_tag(self) -> bool {
        hash_tag(self.key).is_some() && self.literals().next().is_none()
    }

    fn literals(&self) -> impl Iterator<Item = &String> {
        self.literal_prefixes.into_iter().flatten()
    }
}

impl ScriptUses {
    /// Whether [`Self::add`] would change anything.
    #[must_use]
    pub fn is_new(&self, call: ScriptCall<'_>) -> bool {
        if call.relies_on_tag() {
            return false;
        }
        let Some(known) = self.0.get(call.name) else { return self.0.len() < SCRIPTS_MAX };
        let (kind, key) = known.entry_for(call);
        known.prefixes.get(&kind).is_none_or(|prefix| !key.starts_with(prefix))
            || (call.literal_prefixes.is_some() && known.literal_prefixes.is_none())
    }

    /// Notes a call that [is new](Self::is_new).
    pub fn add(&mut self, call: ScriptCall<'_>) {
        let known = self.0.entry(call.name.to_owned()).or_default();
        if let Some(literal_prefixes) = call.literal_prefixes {
            known.literal_prefixes = Some(literal_prefixes.to_vec());
        }
        let (kind, key) = known.entry_for(call);
        let prefix =
            known.prefixes.entry(kind).or_insert_with(|| key[..key.len().min(PREFIX_BYTES_MAX)].to_vec());
        let shared_length = prefix.iter().zip(key).take_while(|(own, other)| own == other).count();
        prefix.truncate(shared_length);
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

    /// The scripts that a move may part from their keys.
    pub(crate) fn parted_by(&self, plan: &Plan, has_hidden_keys: bool) -> Option<Suspects> {
        if plan.replaces_only_server() || plan.pairs().next().is_none() {
            return None;
        }
        let [former, next] = plan.placements.each_ref().map(|placement| &placement.rules);
        let had_one_server = plan.placements[0].layout.servers.len() == 1;
        self.suspects(next, |script, kind, prefix| {
            let was_whole = had_one_server || !former.is_spread(kind.database);
            let is_whole = !next.is_spread(kind.database);
            let has_proven_group = !was_whole && !has_hidden_keys && script.is_grouped(former, kind, prefix);
            let moves_whole =
                (was_whole && is_whole) || (has_proven_group && script.is_grouped(next, kind, prefix));
            !moves_whole
        })
    }

    /// The scripts that rely on a group after a move. Only the operator knows whether it has all their keys.
    pub(crate) fn grouped_in(&self, plan: &Plan) -> Option<Suspects> {
        let next = &plan.placements[1].rules;
        self.suspects(next, |_, kind, _| next.is_spread(kind.database) && !plan.replaces_only_server())
    }

    /// `rules` tell which groups are still to be written.
    fn suspects(
        &self,
        rules: &KeyRules,
        is_suspect: impl Fn(&ScriptUse, &KeyKind, &[u8]) -> bool,
    ) -> Option<Suspects> {
        let mut suspects = Suspects::default();
        for (name, script) in &self.0 {
            let mut is_named = false;
            for (kind, prefix) in
                script.prefixes.iter().filter(|(kind, prefix)| is_suspect(script, kind, prefix))
            {
                is_named = true;
                if !script.is_grouped(rules, kind, prefix) {
                    suspects.groups.extend(group_setting(prefix, script.literal_prefixes.iter().flatten()));
                }
            }
            if is_named {
                let doubt = if script.literal_prefixes.is_some() {
                    ""
                } else {
                    " (whose text this process has not seen)"
                };
                suspects.names.push(format!("`{}`{doubt}", name.escape_debug()));
            }
        }
        (!suspects.names.is_empty()).then_some(suspects)
    }
}

impl ScriptUse {
    /// The kind of a call's key, and the key as far as it counts.
    fn entry_for<'a>(&self, call: ScriptCall<'a>) -> (KeyKind, &'a [u8]) {
        let pattern = call.rules.pattern_of(call.key).map(str::to_owned).or_else(|| prefix_pattern(call.key));
        let kind = KeyKind { database: call.database, pattern };
        match self.prefixes.len() < KINDS_MAX || self.prefixes.contains_key(&kind) {
            true => (kind, call.key),
            false => (KeyKind { pattern: None, ..kind }, b""),
        }
    }

    /// Whether a whole database or one group has the keys with this prefix, and those that the text names.
    fn is_grouped(&self, rules: &KeyRules, kind: &KeyKind, prefix: &[u8]) -> bool {
        if !rules.is_spread(kind.database) {
            return true;
        }
        let group = rules.group_of_prefix(prefix);
        let mut literal_prefixes = self.literal_prefixes.iter().flatten();
        group.is_some() && literal_prefixes.all(|literal| rules.group_of_prefix(literal.as_bytes()) == group)
    }
}

/// The setting that would group a script's key, and the prefixes in the script's text.
fn group_setting<'a>(key: &[u8], literal_prefixes: impl Iterator<Item = &'a String>) -> Option<String> {
    // Without a key that matches it, a group would not take the script along.
    let mut patterns = BTreeSet::from([prefix_pattern(key)?]);
    patterns.extend(literal_prefixes.map(|literal| format!("{literal}*")));
    Some(format!("`{}`", together_setting(patterns.iter().map(String::as_str))))
}

/// Some scripts, and the groups that they lack.
#[derive(Debug, Default)]
pub(crate) struct Suspects {
    names: Vec<String>,
    groups: BTreeSet<String>,
}

impl Suspects {
    /// As in "the script `…` may build keys that it does not declare".
    pub(crate) fn fault(&self) -> String {
        let named = self.names[..self.names.len().min(NAMED_MAX)].join(", ");
        match self.names.len() {
            1 => format!("the script {named} may build keys that it does not declare"),
            ..=NAMED_MAX => format!("the scripts {named} may build keys that they do not declare"),
            count => {
                let others = count - NAMED_MAX;
                format!("the scripts {named} and {others} more may build keys that they do not declare")
            }
        }
    }

    /// What keeps such keys together.
    pub(crate) fn remedy(&self) -> String {
        let groups: Vec<&str> = self.groups.iter().take(NAMED_MAX).map(String::as_str).collect();
        let rule = "each needs a whole database, or one group in `redis.together` that matches all its keys, and a declared \
                    key or an argument of each call, or else an entry in `redis.trusted_scripts`";
        match groups.as_slice() {
            [] => rule.to_owned(),
            _ => format!(
                "write {} in `redis`, and add further patterns if needed: {rule}",
                groups.join(" and ")
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(groups: &[&[&str]]) -> KeyRules {
        let together = groups.iter().map(|group| group.iter().map(|pattern| (*pattern).to_owned()).collect());
        KeyRules { together: together.collect(), ..KeyRules::default() }
    }

    /// Returns whether the call has changed anything.
    fn note(
        uses: &mut ScriptUses,
        name: &str,
        key: &str,
        rules: &KeyRules,
        literal_prefixes: &[String],
    ) -> bool {
        let call = ScriptCall {
            name,
            literal_prefixes: Some(literal_prefixes),
            database: 0,
            key: key.as_bytes(),
            rules,
        };
        let is_new = uses.is_new(call);
        if is_new {
            uses.add(call);
        }
        is_new
    }

    fn is_grouped(uses: &ScriptUses, rules: &KeyRules) -> bool {
        uses.suspects(rules, |script, kind, prefix| !script.is_grouped(rules, kind, prefix)).is_none()
    }

    #[test]
    fn any_number_of_scripts_and_keys_causes_a_bounded_number_of_changes() {
        let mut uses = ScriptUses::default();
        let rules = rules(&[]);
        let is_change = |number: &usize| {
            note(
                &mut uses,
                &format!("script{}", number % 300),
                &format!("kind{}:{number}", number % 97),
                &rules,
                &[],
            )
        };
        let changes = (0..200_000).filter(is_change).count();
        assert!(changes < SCRIPTS_MAX * KINDS_MAX * 5, "{changes}");
        assert!(
            uses.0.len() == SCRIPTS_MAX
                && uses.0.values().all(|script| script.prefixes.len() == KINDS_MAX + 1)
        );
    }

    #[test]
    fn script_is_never_grouped_if_any_of_its_calls_has_a_key_outside_the_groups() {
        let keys = ["app:mail:1", "app:mail:2", "app:sms", "apple", "other:1", "7", ""];
        let layouts = [
            rules(&[]),
            rules(&[&["app:mail*"]]),
            rules(&[&["app:mail*"], &["app:sms*"]]),
            rules(&[&["app:mail*", "other:*"]]),
            rules(&[&["app*"], &["other:*"]]),
        ];
        let mut grouped_count = 0;
        for order in 0..keys.len().pow(3) {
            let called = [0, 1, 2].map(|digit| keys[order / keys.len().pow(digit) % keys.len()]);
            for (at_call, judged) in
                layouts.iter().flat_map(|one| layouts.iter().map(move |other| (one, other)))
            {
                let mut uses = ScriptUses::default();
                called.iter().for_each(|key| _ = note(&mut uses, "script", key, at_call, &[]));
                let has_groups = called.iter().all(|key| judged.group_of(key.as_bytes()).is_some());
                assert!(
                    has_groups || !is_grouped(&uses, judged),
                    "{called:?} under {at_call:?}, and {judged:?}"
                );
                assert!(
                    !has_groups || at_call != judged || is_grouped(&uses, judged),
                    "{called:?} under {judged:?}"
                );
                grouped_count += usize::from(is_grouped(&uses, judged));
            }
        }
        assert!(grouped_count > 100);
    }

    #[test]
    fn no_group_is_advised_for_a_script_that_no_key_would_take_along() {
        let mut uses = ScriptUses::default();
        note(&mut uses, "a", "", &rules(&[]), &["app:".to_owned()]);
        let suspects = uses.suspects(&rules(&[]), |_, _, _| true).unwrap();
        assert!(suspects.remedy().starts_with("each needs a whole database"));
    }

    #[test]
    fn call_is_refused_until_one_group_has_its_key_and_the_prefixes_of_the_text() {
        fn call<'a>(
            database: u8,
            key: &'a str,
            rules: &'a KeyRules,
            literals: &'a [String],
        ) -> ScriptCall<'a> {
            ScriptCall { name: "a", literal_prefixes: Some(literals), database, key: key.as_bytes(), rules }
        }
        let literals = ["job:".to_owned()];
        for lacking in [rules(&[]), rules(&[&["queue:*"]]), rules(&[&["queue:*"], &["job:*"]])] {
            let refused = call(0, "queue:mail", &lacking, &literals);
            assert!(!refused.is_confined(), "{lacking:?}");
            assert!(refused.refusal().contains(r#"write `together: [["job:*", "queue:*"]]`"#));
            assert!(call(0, "{queue}:mail", &lacking, &[]).is_confined());
            assert!(!call(0, "{queue}:mail", &lacking, &literals).is_confined());
            assert!(call(1, "queue:mail", &lacking, &literals).is_confined());
            assert!(!call(0, "", &lacking, &[]).is_confined());
        }
        assert!(call(0, "queue:mail", &rules(&[&["job:*", "queue:*"]]), &literals).is_confined());
    }
}
