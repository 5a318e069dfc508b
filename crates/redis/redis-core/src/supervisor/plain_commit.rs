//! A commit without a flag hides no key.

use std::collections::BTreeSet;

use super::Supervisor;
use crate::findings;
use crate::mover::MoveOptions;
use crate::watcher::Watcher;

impl Supervisor {
    /// Whether the commit of a digest could give a stored key another server.
    pub(super) fn changes_owners(&self, digest: &str) -> bool {
        if !self.is_layout_digest(digest) {
            return false;
        }
        match (self.moves.proposal(), &self.keeper.in_force) {
            (Some(plan), _) => plan.pairs().next().is_some(),
            (None, Some(edition)) => edition.record.layout != self.wanted,
            // No client writes before the first layout.
            (None, None) => self.listed.len() > 1 && self.watchers.values().any(|it| keys_at(it).is_some()),
        }
    }

    /// The refusal of a digest that accepts an empty server at another address. The former one may still have the keys.
    pub(super) fn refusal_of_replacement(&self, digest: &str) -> Option<String> {
        let edition = self.keeper.in_force.as_ref()?;
        let is_meant = |it: &&Watcher| digest == findings::server_digest(&self.settings.pool, edition, it);
        let name = self
            .watchers
            .values()
            .find(is_meant)
            .filter(|it| findings::has_other_address(edition, it))?
            .name();
        Some(format!(
            "{name} has another address, and its keys may be at the former one; to move them, list that address as {name}, \
             and the new server under another name; `--abandon-keys` gives them up"
        ))
    }

    /// Refuses a change of owners if a server that gives partitions away has keys. Otherwise the commit begins a move, because
    /// clients can write until that server is fenced.
    pub(super) fn commit_without_keys(&mut self, number: u64, digest: &str) -> Result<(), String> {
        let sources: Option<BTreeSet<&str>> =
            self.moves.proposal().map(|plan| plan.pairs().map(|[source, _]| source).collect());
        let is_source = |watcher: &&Watcher| sources.as_ref().is_none_or(|all| all.contains(watcher.name()));
        if let Some(keys) = self.watchers.values().filter(is_source).find_map(keys_at) {
            return Err(format!(
                "{keys}, and keys that get another server would not be found any more; add `--move` to move them, or \
                 `--abandon-keys` to give them up"
            ));
        }
        self.order_move(number, digest, MoveOptions::default()).map_err(|obstacle| {
            format!("new keys could not move: {obstacle}; `--abandon-keys` gives them up")
        })
    }
}

/// A sentence about the keys of a server. `None` if the server has none.
fn keys_at(server: &Watcher) -> Option<String> {
    let name = server.name();
    let Some(counts) = server.key_counts() else {
        return Some(format!("{name} cannot be asked for its keys"));
    };
    (!counts.keys.is_empty()).then(|| format!("{name} has keys"))
}
