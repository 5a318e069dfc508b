//! Refuses a script that could store keys at another server than theirs.

use std::sync::Arc;

use ringway_redis_core::script_uses::ScriptCall;
use ringway_redis_core::scripts::Script;
use ringway_resp::action::Action;
use ringway_resp::command::Command;
use ringway_resp::reply::Reply;
use ringway_resp::request::Request;
use ringway_resp::{merge, write};

use super::Planner;
use crate::client::gather::{Merge, unless_error};
use crate::service::hex_digest;

/// Libraries send a script's text after this error, and the proxy can then examine the text.
const NOSCRIPT: &str = "NOSCRIPT No matching script. Please use EVAL.";

/// A script or function that may build keys.
struct Suspect {
    name: String,
    /// `None` for a function, and for a script whose text this process has not seen.
    script: Option<Arc<Script>>,
}

impl Planner<'_> {
    /// Remembers the script of `EVAL`, and notes the call of a script that may build keys. The error is the reply to a call
    /// whose keys no group, hash tag or whole database keeps together.
    pub(super) fn admit_script(&self, command: &Command, request: Request<'_>) -> Result<(), Vec<u8>> {
        let Some(Suspect { name, script }) = self.suspect(command, request) else { return Ok(()) };
        if script.as_ref().is_some_and(|script| script.may_change_database)
            && self.examines_script(&name)
            && !self.relies_on_one_server(command)
        {
            return Err(write::error(&format!(
                "UNDECLARED ringway: the script `{name}` uses another database, which may be on another server; call it \
                 in that database, or add it to `trusted_scripts`"
            )));
        }
        let rules = &self.keys.facts.rules;
        let mut declared = None;
        command.for_each_key(request, |key| declared = declared.or(Some(key)));
        let key =
            declared.or_else(|| request.words_from(3).find(|word| self.has_group(word))).unwrap_or_default();
        let call = ScriptCall {
            name: &name,
            literal_prefixes: script.as_ref().map(|script| script.literal_prefixes.as_slice()),
            database: self.keys.database,
            key,
            rules,
        };
        let is_changing_group = rules.group_of(key).is_none() && self.has_group(key);
        if self.is_sharded() && self.examines_script(&name) && !is_changing_group {
            if !call.is_confined() {
                let is_unseen = command.action == Action::ScriptByDigest && script.is_none();
                return Err(if is_unseen { write::error(NOSCRIPT) } else { write::error(&call.refusal()) });
            }
            let mut keys = script.iter().flat_map(|script| keys_among_arguments(script, request));
            if let Some(other) = keys.find(|other| !call.takes_along(other)) {
                return Err(write::error(&format!(
                    "UNDECLARED ringway: the script `{name}` uses its argument `{}` as a key, which may be on another \
                     server; give all its keys one hash tag, or one group in `together`",
                    write::echo(other).escape_debug()
                )));
            }
        }
        if self.view.options.has_record() {
            self.view.shared.note_script_call(call);
        }
        Ok(())
    }

    /// The merge for `SCRIPT EXISTS`. Libraries rely on its reply in a transaction, so it denies a script that could get
    /// [`NOSCRIPT`].
    pub(super) fn existing_scripts(&self, request: Request<'_>) -> Merge {
        let is_callable = |digest: &[u8]| {
            let name = write::echo(digest).to_ascii_lowercase();
            !self.is_sharded()
                || !self.examines_script(&name)
                || self.view.shared.scripts().by_hex_digest(digest).is_some()
        };
        let own = write::array(&Vec::from_iter(
            request.words_from(2).map(|digest| write::integer(u8::from(is_callable(digest)))),
        ));
        unless_error(move |replies| merge::minimum(&[replies, &[Reply(&own)]].concat()))
    }

    /// Whether a group has a key. The rules of a move lack the groups that the move changes.
    pub(super) fn has_group(&self, key: &[u8]) -> bool {
        let facts = self.keys.facts;
        facts.rules.group_of(key).is_some() || facts.locator.as_ref().is_some_and(|it| it.has_group(key))
    }

    /// A node of a Redis Cluster refuses the keys of other nodes itself.
    fn examines_script(&self, name: &str) -> bool {
        let options = &self.view.options;
        !options.is_cluster && !options.trusted_scripts.contains(name)
    }

    fn is_sharded(&self) -> bool {
        self.keys.servers().len() > 1
    }

    fn suspect(&self, command: &Command, request: Request<'_>) -> Option<Suspect> {
        let shared = &self.view.shared;
        let digest = (command.action == Action::Script).then(|| shared.remember_script(request.word(1)));
        let script = match &digest {
            Some(digest) => shared.scripts().get(digest).cloned(),
            None => shared.scripts().named_by(request).cloned(),
        };
        if script.as_ref().is_some_and(|script| !script.may_build_keys && !script.may_change_database) {
            return None;
        }
        let name = match digest {
            Some(digest) => hex_digest(&digest),
            None if command.action == Action::Function => write::echo(request.word(1)),
            None => write::echo(request.word(1)).to_ascii_lowercase(),
        };
        Some(Suspect { name, script })
    }
}

/// The arguments of a call that its script uses as keys. An empty one usually stands for no key.
fn keys_among_arguments<'r>(script: &Script, request: Request<'r>) -> impl Iterator<Item = &'r [u8]> {
    let key_count: usize = write::echo(request.word(2)).parse().unwrap_or(0);
    let word = move |number: &usize| request.word(key_count.saturating_add(*number).saturating_add(2));
    script.key_arguments.iter().map(word).filter(|key| !key.is_empty())
}
