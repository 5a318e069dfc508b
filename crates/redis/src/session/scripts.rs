//! What a session tells its pool about scripts and their keys.

use ringway_redis_core::script_uses::ScriptCall;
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
                let may_build_keys = shared.scripts().get(&digest).map(|script| script.may_build_keys);
                self.note_script_call(call, may_build_keys, || hex_digest(&digest));
            }
            Action::ScriptByDigest => {
                let may_build_keys = shared.scripts().named_by(request).map(|script| script.may_build_keys);
                self.note_script_call(call, may_build_keys, || {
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

    /// `may_build_keys` is `None` if the text is unknown. Only a pool with a record moves keys.
    fn note_script_call(&self, call: Call<'_>, may_build_keys: Option<bool>, name: impl FnOnce() -> String) {
        if may_build_keys == Some(false) || !call.planner.view.options.has_record() {
            return;
        }
        let mut first_key = None;
        call.command.for_each_key(call.request, |key| first_key = first_key.or(Some(key)));
        if let Some(key) = first_key {
            let is_text_known = may_build_keys.is_some();
            let database = self.dialect.database;
            self.worker.shared.note_script_call(ScriptCall { name: &name(), is_text_known, database, key });
        }
    }
}
