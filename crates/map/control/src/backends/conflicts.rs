//! Makes a usable list of one whose entries are invalid or contradict each other. One such entry must not stop the
//! changes of all others, and must not move keys.
//!
//! A name, an address and a ring name each belong to one backend. Entries get them in this order:
//!
//! 1. backends in use whose address and ring name are unchanged;
//! 2. other backends in use, first those with an unchanged address;
//! 3. new backends;
//! 4. the previous forms of backends whose entries are unusable. They come last, because an address that the source
//!    gives to another backend is no longer the same server. A pod's previous address is never used.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use ringway_topology::placement::RingNameError;
use ringway_topology::{NodeId, ProxyRing};

use super::{BACKENDS_MAX, Backend, ListProblem, follow_refused_list, ring};

/// Longest description of an unusable entry, in characters. It quotes text that other programs write.
const PROBLEM_CHARS_MAX: usize = 400;

/// An entry of a list that is invalid, or that contradicts another entry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnusableEntry {
    /// The name of the backend, if it is known.
    pub id: Option<NodeId>,
    /// Names the entry and the cause. Printable and short.
    pub problem: String,
    /// Whether the backend stays in use in its last valid form. Otherwise the entry is left out.
    pub keeps_previous: bool,
}

impl UnusableEntry {
    /// An entry that is left out. `problem` may be any text.
    #[must_use]
    pub fn new(id: Option<NodeId>, problem: &str) -> Self {
        let mut printable = String::new();
        for c in problem.chars().take(PROBLEM_CHARS_MAX + 1) {
            // `escape_debug` knows the invisible characters, but would escape these three, too.
            if matches!(c, '"' | '\'' | '\\') {
                printable.push(c)
            } else {
                printable.extend(c.escape_debug())
            }
        }
        if let Some((end, _)) = printable.char_indices().nth(PROBLEM_CHARS_MAX) {
            printable.replace_range(end.., "…");
        }
        Self { id, problem: printable, keeps_previous: false }
    }
}

/// The result of [`resolve_conflicts`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UsableList {
    /// The backends, ascending by name. They pass [`ListProblem::check`] and [`super::check_ring_names`].
    pub backends: Vec<Backend>,
    /// The entries that are not used as they are listed, ascending.
    pub unusable: Vec<UnusableEntry>,
}

/// Chooses the backends to use. `listed` and `invalid` are the entries of one reading, in any order. `previous` is the
/// last result. Entries with the same name and address are one server.
///
/// # Errors
/// There are more than [`BACKENDS_MAX`] entries, or none can be used. The message names the cause.
pub fn resolve_conflicts(
    ring: Option<ProxyRing>,
    previous: &[Backend],
    listed: Vec<Backend>,
    invalid: Vec<UnusableEntry>,
) -> Result<UsableList, String> {
    let count = listed.len() + invalid.len();
    if count > BACKENDS_MAX {
        return Err(ListProblem::TooMany(count).to_string());
    }
    let previous: BTreeMap<&NodeId, &Backend> =
        previous.iter().map(|backend| (&backend.id, backend)).collect();
    let mut chosen = ChosenBackends { ring, ..ChosenBackends::default() };
    let mut servers = distinct_servers(ring, listed);
    // The sort is stable, so name and address decide among equals.
    servers.sort_by_cached_key(|backend| {
        let before = previous.get(&backend.id);
        let has_address = before.is_some_and(|before| before.address == backend.address);
        let has_points = before.is_some_and(|before| ring_points(ring, before) == ring_points(ring, backend));
        (!backend.owns_address(), !(has_address && has_points), !has_address, before.is_none(), backend.drain)
    });
    let mut unusable = invalid;
    for backend in &servers {
        if let Err(problem) = chosen.add(backend) {
            unusable.push(UnusableEntry::new(Some(backend.id.clone()), &problem));
        }
    }
    unusable.sort();
    if chosen.by_id.is_empty() && servers.iter().any(Backend::is_ephemeral) {
        let mut pods = Vec::from_iter(previous.values().copied().filter(|it| it.is_ephemeral()).cloned());
        follow_refused_list(&mut pods, &servers);
        pods.iter().for_each(|pod| _ = chosen.add(pod));
        for entry in &mut unusable {
            entry.keeps_previous = entry.id.as_ref().is_some_and(|id| chosen.by_id.contains_key(id));
        }
    }
    if chosen.by_id.is_empty() {
        return Err(unusable.first().map_or_else(|| ListProblem::Empty.to_string(), |it| it.problem.clone()));
    }
    let mut kept = BTreeSet::new();
    for entry in &mut unusable {
        let before = entry.id.as_ref().and_then(|id| previous.get(id));
        let Some(before) = before.filter(|before| !before.is_ephemeral()) else { continue };
        if chosen.add(before).is_ok() {
            kept.insert(&before.id);
        }
        entry.keeps_previous = kept.contains(&before.id);
    }
    Ok(UsableList { backends: chosen.by_id.into_values().collect(), unusable })
}

/// One entry for each pair of name and address, ascending. A server that restarts may be registered twice until its old
/// session ends. The choice depends only on the entries, so that all proxies agree.
fn distinct_servers(ring: Option<ProxyRing>, mut listed: Vec<Backend>) -> Vec<Backend> {
    listed.sort_by_cached_key(|backend| {
        let Backend { id, address, host, weight, zone, drain, metadata, facts } = backend.clone();
        (
            id,
            address,
            check_ring_name(ring, backend).is_err(),
            drain,
            weight.get(),
            zone,
            host,
            metadata,
            facts,
        )
    });
    listed.dedup_by(|later, first| later.id == first.id && later.address == first.address);
    listed
}

fn check_ring_name(ring: Option<ProxyRing>, backend: &Backend) -> Result<(), ListProblem> {
    ring.map_or(Ok(()), |ring| ring::check_ring_names(ring, std::slice::from_ref(backend)))
}

/// The text that determines a backend's points on the ring. A drained backend has no points.
fn ring_points(ring: Option<ProxyRing>, backend: &Backend) -> Option<String> {
    ring.filter(|_| !backend.drain).map(|ring| ring::hashed_name(ring, backend))
}

/// Backends that do not contradict each other.
#[derive(Default)]
struct ChosenBackends {
    ring: Option<ProxyRing>,
    by_id: BTreeMap<NodeId, Backend>,
    ids_by_address: BTreeMap<SocketAddr, NodeId>,
    ids_by_ring_name: BTreeMap<String, NodeId>,
}

impl ChosenBackends {
    /// Adds a backend, or names its conflict and changes nothing.
    fn add(&mut self, backend: &Backend) -> Result<(), String> {
        let (id, address) = (backend.id.clone(), backend.address);
        check_ring_name(self.ring, backend).map_err(|problem| problem.to_string())?;
        if let Some(first) = self.by_id.get(&id) {
            return Err(format!(
                "the entry with the address {address} has the name {id}, as the backend at {} does; give each a name \
                 of its own",
                first.address
            ));
        }
        if let Some(first) = self.ids_by_address.get(&address).filter(|_| backend.owns_address()) {
            return Err(format!(
                "{id} has the address {address}, as {first} does; list each backend once, with `weight` for a larger \
                 share"
            ));
        }
        if let Some(name) = ring_points(self.ring, backend) {
            if let Some(first) = self.ids_by_ring_name.get(&name) {
                let repeated = RingNameError::Repeated { first: first.clone(), second: id, name };
                return Err(ListProblem::SameRingName(repeated).to_string());
            }
            self.ids_by_ring_name.insert(name, id.clone());
        }
        self.ids_by_address.extend(backend.owns_address().then(|| (address, id.clone())));
        self.by_id.insert(id, backend.clone());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use ringway_topology::Weight;

    use super::super::{RING_NAME_LABEL, check_ring_names};
    use super::*;

    /// `ID:PORT`, then optionally `:RING_NAME`. A final `-` drains the backend.
    fn backend(text: &str) -> Backend {
        let parts: Vec<&str> = text.trim_end_matches('-').split(':').collect();
        Backend {
            id: parts[0].parse().unwrap(),
            address: SocketAddr::from(([10, 0, 0, 1], parts[1].parse().unwrap())),
            host: None,
            weight: Weight::ONE,
            zone: None,
            drain: text.ends_with('-'),
            metadata: parts.get(2).map(|name| (RING_NAME_LABEL.into(), (*name).into())).into_iter().collect(),
            facts: Default::default(),
        }
    }

    fn list(text: &str) -> Vec<Backend> {
        text.split_whitespace().map(backend).collect()
    }

    fn invalid(id: &str) -> UnusableEntry {
        UnusableEntry::new(id.parse().ok(), "invalid")
    }

    #[test]
    fn conflicting_entry_is_left_out_or_keeps_its_previous_form() {
        let haproxy = Some(ProxyRing::HaProxy);
        // Ring, previous list, listed entries, invalid entries; backends in use, named entries (`+`: kept).
        let cases = [
            (None, "", "a:1- a:1 b:2", "", "a:1 b:2", ""),
            (None, "a:2", "a:1 a:2", "", "a:2", "a"),
            (None, "b:1", "a:1 b:1 c:3", "", "b:1 c:3", "a"),
            (None, "", "a:1- b:1", "", "b:1", "a"),
            (None, "a:1 b:2", "a:2 b:2", "", "a:1 b:2", "a+"),
            (None, "a:1 b:2", "a:2 b:1", "", "a:2 b:1", ""),
            (None, "a:1 b:2", "b:2 c:3", "a d", "a:1 b:2 c:3", "a+ d"),
            (None, "a:1 b:2", "b:2 c:1", "a", "b:2 c:1", "a"),
            (haproxy, "b:2:7", "a:1:7 b:2:7 c:3:x", "", "b:2:7", "a c"),
            (haproxy, "a:1:6 b:2:7", "a:1:7 b:2:7", "", "a:1:6 b:2:7", "a+"),
            (haproxy, "a:1:7", "a:1:7- b:2:7", "", "a:1:7- b:2:7", ""),
        ];
        for (ring, previous, listed, bad, used, named) in cases {
            let bad = bad.split_whitespace().map(invalid).collect();
            let usable = resolve_conflicts(ring, &list(previous), list(listed), bad).unwrap();
            let name = |it: &UnusableEntry| {
                format!("{}{}", it.id.as_ref().unwrap(), if it.keeps_previous { "+" } else { "" })
            };
            let names = usable.unusable.iter().map(name).collect::<Vec<_>>().join(" ");
            assert_eq!((usable.backends, names.as_str()), (list(used), named), "{previous} -> {listed}");
        }
    }

    #[test]
    fn list_without_a_usable_entry_or_with_too_many_is_refused() {
        let none = resolve_conflicts(Some(ProxyRing::HaProxy), &list("a:1:1"), list("a:1:x"), Vec::new());
        assert!(none.unwrap_err().contains("a has the ring name `x`"));
        let many = resolve_conflicts(None, &[], list("a:1"), vec![invalid("b"); BACKENDS_MAX]);
        assert!(many.unwrap_err().contains("at most 4096"));
    }

    #[test]
    fn problem_of_an_unusable_entry_is_printable_and_short() {
        assert_eq!(UnusableEntry::new(None, "\"ä\"\n\u{1b}\u{202e}").problem, r#""ä"\n\u{1b}\u{202e}"#);
        assert_eq!(
            UnusableEntry::new(None, &"ä\n".repeat(999)).problem.chars().count(),
            PROBLEM_CHARS_MAX + 1
        );
    }

    proptest! {
        #[test]
        fn usable_list_is_valid_stable_and_independent_of_the_order(
            ring in prop::sample::select(vec![None, Some(ProxyRing::HaProxy), Some(ProxyRing::Nginx)]),
            readings in vec((vec("[a-e]:[1-5](:[123x])?-?", 0..8), vec("[a-e_]", 0..3)), 1..6),
        ) {
            let mut previous = Vec::new();
            for (listed, bad) in readings {
                let listed = list(&listed.join(" "));
                let bad: Vec<_> = bad.iter().map(|id| invalid(id)).collect();
                let result = resolve_conflicts(ring, &previous, listed.clone(), bad.clone());
                let reversed = (listed.iter().rev().cloned().collect(), bad.iter().rev().cloned().collect());
                prop_assert_eq!(&result, &resolve_conflicts(ring, &previous, reversed.0, reversed.1));
                let Ok(UsableList { backends, unusable }) = result else {
                    prop_assert!(listed.iter().all(|backend| check_ring_name(ring, backend).is_err()));
                    continue;
                };
                prop_assert_eq!(ListProblem::check(&backends), Ok(()));
                prop_assert_eq!(ring.map_or(Ok(()), |ring| check_ring_names(ring, &backends)), Ok(()));
                for entry in &listed {
                    let is_same_server = |it: &&Backend| it.id == entry.id && it.address == entry.address;
                    let is_named = unusable.iter().any(|it| it.id.as_ref() == Some(&entry.id));
                    prop_assert!(is_named || backends.iter().any(|it| is_same_server(&it)), "{entry:?} is lost");
                    if previous.contains(entry) && listed.iter().filter(is_same_server).count() == 1 {
                        prop_assert!(backends.contains(entry), "unchanged {entry:?} is displaced");
                    }
                }
                let again = resolve_conflicts(ring, &backends, listed, bad).unwrap();
                prop_assert_eq!(&again.backends, &backends, "the same reading changes nothing");
                previous = backends;
            }
        }
    }
}
