//! The server of a waiting command after the routing has changed.

use std::collections::BTreeSet;

use ringway_resp::action::{Action, ServerCommand};
use ringway_resp::command::{CommandTable, Effect};
use ringway_resp::request;

use super::Sending;
use crate::facts::Facts;
use crate::record;

/// Whether a change between these facts is a step of a move, or leaves the servers as they are.
#[must_use]
pub fn keeps_keys_visible(facts: [Option<&Facts>; 2]) -> bool {
    let has_same_servers =
        matches!(facts, [Some(one), Some(other)] if one.servers.keys().eq(other.servers.keys()));
    has_same_servers || facts.into_iter().flatten().any(|facts| facts.moving.is_some())
}

/// Like [`route_again`], for any command of a link. `WAIT` stays at its server, whatever precedes it there.
pub fn route_waiter_again(
    (commands, sending): (&[u8], Sending),
    (table, former): (&CommandTable, Option<usize>),
    server_of: impl Fn(&[u8]) -> usize,
) -> Option<usize> {
    if sending.effect == Effect::Wait { former } else { route_again(commands, (table, former), server_of) }
}

/// The one server that has all keys of a command or a transaction, after the routing has changed. `None` if there is no
/// such server, or if a command has no keys and so may have been meant for the former one. Such a command stays at the
/// `former` server if it changes no key, and if the change [keeps the keys visible](keeps_keys_visible).
pub fn route_again(
    commands: &[u8],
    (table, former): (&CommandTable, Option<usize>),
    server_of: impl Fn(&[u8]) -> usize,
) -> Option<usize> {
    let mut servers = BTreeSet::new();
    let mut is_routable = true;
    let mut has_only_harmless = true;
    request::for_each(commands, |request| {
        let command = table.find(request);
        let mut has_key = false;
        if let Some(command) = command {
            command.for_each_key(request, |key| {
                servers.insert(server_of(key));
                // The script that flushes a server names the record.
                has_key = key != record::KEY.as_bytes();
            });
        }
        let is_frame = request.has_word(0, "MULTI") || request.has_word(0, "EXEC");
        let is_harmless = command.is_some_and(|command| match command.action {
            Action::Servers(kind) => !matches!(kind, ServerCommand::FlushAll | ServerCommand::FlushDb),
            _ => matches!(command.effect, Effect::Read | Effect::Publish),
        });
        has_only_harmless &= is_harmless && !has_key;
        // A message goes where the next one of its channel will go.
        if command.is_some_and(|it| it.action == Action::Publish) && request.bytes().len() == commands.len() {
            servers.insert(server_of(request.word(1)));
            has_key = true;
        }
        is_routable &= is_frame || (has_key && command.is_some_and(|command| !command.has_hidden_keys));
    });
    if is_routable && servers.len() == 1 {
        return servers.pop_first();
    }
    if has_only_harmless { former } else { None }
}
