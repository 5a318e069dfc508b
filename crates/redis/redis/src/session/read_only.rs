//! The clients of `redis.read_listen`, to whom the proxy is a replica.

use std::rc::Rc;

use ringway_resp::action::{Action, ServerCommand};
use ringway_resp::command::{Effect, has_block_option};
use ringway_resp::request::OwnedRequest;
use ringway_resp::write;

use super::{Call, Progress, Session, cluster};
use crate::server::Server;
use crate::view::View;

const READONLY: &str = "READONLY You can't write against a read only replica.";

impl Session {
    /// Refuses a command that may write, and runs a script by the command that forbids it to. `None` for other commands.
    pub(super) fn keep_from_writing(&mut self, call: Call<'_>) -> Option<Progress> {
        let Call { planner, command, request } = call;
        if command.effect == Effect::Script && may_write(call) {
            let name = format!("{}_ro", command.name);
            let read_only =
                OwnedRequest::new(Vec::from_iter([name.as_bytes()].into_iter().chain(request.words_from(1))));
            if let Some(command) = planner.keys.facts.commands.table.find(read_only.request()) {
                return Some(self.execute_any(Call { planner, command, request: read_only.request() }));
            }
        }
        may_write(call).then(|| self.refuse(Some(call), &write::error(READONLY)))
    }

    /// The replica that gets the next read, if any. A value for a cache comes from the primary, which reports its changes.
    pub(super) fn choose_replica(&self, view: &View, primary: &Server) -> Option<Rc<Server>> {
        let replica = if self.may_cache() { None } else { primary.replica_for(self.client.entry.id, view) };
        if replica.is_none() {
            self.client.counters.reads.from_primaries.add(primary.is_local(view), 1);
        }
        replica
    }

    /// The reply to `ROLE`. The primary of the read address is the pool's first address.
    pub(super) fn role(&self) -> Vec<u8> {
        if !self.is_read_only {
            return write::array(&[write::string("master"), write::integer(0), b"*0\r\n".to_vec()]);
        }
        let ip = cluster::canonical(self.client.entry.local).ip().to_string();
        let port = self.worker.shared.bound_addresses().first().map_or(0, |address| address.port());
        let state = write::string("connected");
        write::array(&[
            write::string("slave"),
            write::string(ip),
            write::integer(port),
            state,
            write::integer(0),
        ])
    }
}

/// Whether a command means the same at a replica as at its primary. A cursor belongs to one process.
pub(super) fn suits_replica(call: Call<'_>) -> bool {
    let Call { planner, command, request } = call;
    command.effect == Effect::Read
        && !(planner.view.options.is_cluster && combines_keys(call))
        && match command.action {
            Action::ByKey | Action::Split(_) => !command.name.contains("scan") && !command.has_hidden_keys,
            Action::ReadStreams => !has_block_option(request),
            _ => false,
        }
}

/// Whether the reply would not show that one of several keys is missing. A replica in a Redis Cluster may lack a key that
/// has moved.
fn combines_keys(Call { command, request, .. }: Call<'_>) -> bool {
    let mut keys = 0;
    command.for_each_key(request, |_| keys += 1);
    keys > 1 && command.name != "mget"
}

/// The primaries get some commands of these clients, and would not refuse them.
fn may_write(Call { command, request, .. }: Call<'_>) -> bool {
    const SEARCH_CHANGES: [&str; 5] = ["ft.alias", "ft._alias", "ft.config", "ft.dictadd", "ft.dictdel"];
    const CHANGES: [&str; 8] = ["DELETE", "FLUSH", "KILL", "LOAD", "PURGE", "RESET", "RESTORE", "SET"];
    match command.action {
        Action::Session(_) | Action::Publish | Action::Refuse => false,
        Action::Script | Action::ScriptByDigest | Action::Function => !command.name.ends_with("_ro"),
        Action::Servers(ServerCommand::BySubcommand)
            if command.name == "script" && request.has_word(1, "LOAD") =>
        {
            false
        }
        Action::Servers(ServerCommand::BySubcommand) => CHANGES.iter().any(|word| request.has_word(1, word)),
        Action::Servers(kind) => kind == ServerCommand::BackgroundSave || command.effect > Effect::Other,
        // The search module calls these commands reads.
        _ => !command.is_read || SEARCH_CHANGES.iter().any(|start| command.name.starts_with(start)),
    }
}
