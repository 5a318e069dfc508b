//! The function libraries that a target gets from its source.

use std::collections::{BTreeMap, BTreeSet};

use ringway_resp::reply::Reply;
use ringway_resp::write;

use crate::record::LIBRARY;

/// The code of the applications' libraries at a source, by name.
#[derive(PartialEq, Eq)]
pub(super) struct Libraries(BTreeMap<Vec<u8>, Vec<u8>>);

impl Libraries {
    pub(super) fn question() -> Vec<u8> {
        write::command(["FUNCTION", "LIST", "WITHCODE"])
    }

    /// `None` for the reply to another command than [`Self::question`].
    pub(super) fn parse(list: Reply<'_>) -> Option<Self> {
        let read = |library: Reply<'_>| {
            let name = library.field("library_name")?.text()?.to_vec();
            Some((name, library.field("library_code")?.text()?.to_vec()))
        };
        let own = list.items().filter_map(read).filter(|(name, _)| name != LIBRARY.as_bytes());
        (list.0.starts_with(b"*") && list.items().all(|it| read(it).is_some())).then(|| Self(own.collect()))
    }

    /// The transaction for a target that has the libraries `present`. Only a new target loses these: at any other one, a
    /// client may just have replaced them.
    pub(super) fn transaction(
        &self,
        present: Option<&BTreeSet<String>>,
        is_target_new: bool,
    ) -> Vec<Vec<u8>> {
        let missing = self
            .0
            .iter()
            .filter(|(name, _)| is_target_new || present.is_none_or(|it| !it.contains(&write::echo(name))));
        let mut commands = vec![write::command(["MULTI"])];
        commands.extend(is_target_new.then(|| write::command(["FUNCTION", "FLUSH"])));
        commands.extend(missing.map(|(_, code)| write::command([b"FUNCTION".as_slice(), b"LOAD", code])));
        commands.push(write::command(["EXEC"]));
        commands
    }
}
