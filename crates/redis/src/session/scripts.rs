//! What a session tells its pool about scripts and their keys.

use ringway_redis_core::script_uses::ScriptCall;
use ringway_redis_core::scripts::Script;
use ringway_resp::action::Action;
use ringway_resp::write;

use super::{Call, Session};
use crate::service::hex_digest;

impl Session {
    /// Remembers the script of `EVAL` and `SCRIPT LOAD`, and forgets all at `SCRIPT FLUSH`. Notes scripts that may build
    /// keys.
    pub(super) fn note_scripts(&self, call: Call<'_>) {
        let Call { command, request, .. } = call;
        let shared = &self.worker.shared;
        match command.action {
            Action::Script => {
                let digest = shared.remember_script(request.word(1));
                let script = shared.scripts().get(&digest).cloned();
                self.note_script_call(call, script.as_deref(), || hex_digest(&digest));
            }
            Action::ScriptByDigest => {
                let script = shared.scripts().named_by(request).cloned();
                self.note_script_call(call, script.as_deref(), || {
                    write::echo(request.word(1)).to_ascii_lowercase()
                });
            }
            Action::Function => self.note_script_call(call, None, || write::echo(request.word(1))),
            _ if command.name != "script" => {}
            _ if request.has_word(1, "LOAD") => _ = shared.remember_script(request.word(2)),
            _ if request.has_word(1, "FLUSH") => shared.forget_scripts(),
            _ => {}
        }
    }

    /// `script` is `None` if the text is unknown. Only a pool with a record moves keys.
    fn note_script_call(&self, call: Call<'_>, script: Option<&Script>, name: impl FnOnce() -> String) {
        let Call { planner, command, request } = call;
        if script.is_some_and(|script| !script.may_build_keys) || !planner.view.options.has_record() {
            return;
        }
        let rules = &planner.keys.facts.rules;
        let mut declared = None;
        command.for_each_key(request, |key| declared = declared.or(Some(key)));
        let grouped_argument = || request.words_from(3).find(|word| rules.group_of(word).is_some());
        self.worker.shared.note_script_call(ScriptCall {
            name: &name(),
            literal_prefixes: script.map(|script| script.literal_prefixes.as_slice()),
            database: self.dialect.database,
            key: declared.or_else(grouped_argument).unwrap_or_default(),
            rules,
        });
    }
}
