//! Which store a starting companion has before it. This module opens no socket.

use std::collections::BTreeSet;
use std::fmt;

use ringway_control::stores::StorePool;
use ringway_topology::StoreId;

use crate::directory::LedgerFile;
use crate::options::CompanionOptions;

/// The content of a store's marker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Marker {
    pub(crate) store: StoreId,
    pub(crate) pool: String,
    pub(crate) name: String,
}

/// What the store, the directory and the group say.
pub(crate) struct Evidence<'e> {
    pub(crate) marker: Option<&'e str>,
    pub(crate) ledger: Option<&'e LedgerFile>,
    pub(crate) pool: &'e StorePool<'e>,
    pub(crate) gone: &'e BTreeSet<StoreId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Identity {
    /// The store has no marker.
    New,
    /// The store is gone. It is a new one if it is empty.
    Gone,
    /// The store has this id, and perhaps a ledger.
    Known(StoreId),
}

impl Marker {
    pub(crate) fn new(store: StoreId, options: &CompanionOptions) -> Self {
        Self { store, pool: options.pool.to_string(), name: options.name.to_string() }
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let ["ringway-store", store, pool, name] = Vec::from_iter(text.split_whitespace())[..] else {
            return None;
        };
        Some(Self { store: store.parse().ok()?, pool: pool.to_owned(), name: name.to_owned() })
    }
}

impl fmt::Display for Marker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "ringway-store {} {} {}", self.store, self.pool, self.name)
    }
}

/// *Errors*: the store is not the one that the pool expects under this name. The text has the next step.
pub(crate) fn identify(options: &CompanionOptions, evidence: &Evidence<'_>) -> Result<Identity, String> {
    let CompanionOptions { name, pool, store_address, .. } = options;
    let is_gone = |store: &StoreId| evidence.gone.contains(store);
    let damaged =
        || format!("the marker of the store at {store_address} is damaged; restore it, or evict the store");
    let marker = evidence.marker.map(|text| Marker::parse(text).ok_or_else(damaged)).transpose()?;
    if let Some(other) = &marker
        && *other != Marker::new(other.store, options)
        && !is_gone(&other.store)
    {
        return Err(format!(
            "the store at {store_address} is {} of the pool `{}`, by its marker; correct --serve, --name or --pool, and give \
             each store a disk of its own",
            other.name, other.pool
        ));
    }
    let found = marker.map(|marker| marker.store);
    let ledger = evidence.ledger.filter(|ledger| !is_gone(&ledger.store));
    let is_founded = evidence.pool.founding().is_some();
    let announced = evidence.pool.member(name).map(|member| member.record.store);
    let expected = [ledger.map(|ledger| ledger.store), if is_founded { announced } else { None }];
    if expected.into_iter().flatten().any(|store| Some(store) != found) {
        return Err(format!(
            "the store at {store_address} is not the one that has the values of {name}, by its marker; bring that one \
             back, or give its values up with `ringway evict {name} --pool {pool}`"
        ));
    }
    Ok(match found {
        None => Identity::New,
        Some(store) if is_gone(&store) => Identity::Gone,
        Some(store) => Identity::Known(store),
    })
}

/// `stored`: the terms in the ledger. *Errors*: the pool was founded with other terms than `own`.
pub(crate) fn check_terms(own: &str, stored: Option<&str>, pool: &StorePool<'_>) -> Result<(), String> {
    let founded = pool.members.iter().filter(|member| member.record.founding.is_some());
    let mut known = founded.map(|member| member.record.terms.as_str()).chain(stored);
    match known.find(|terms| *terms != own) {
        None => Ok(()),
        Some(terms) => Err(format!(
            "the pool has the key {terms}, which never changes, and this store has {own}; correct --key or --store"
        )),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use ringway_control::Founding;
    use ringway_store_moves::Ledger;
    use ringway_stores::StoreKind;

    use super::*;
    use crate::KeyRule;

    /// The result for a marker of `(id, name)`, the id in a ledger, and the gone store 9.
    fn identity(marker: Option<(u128, &str)>, ledger: Option<u128>) -> Result<Identity, String> {
        let options = CompanionOptions {
            name: "a".parse().unwrap(),
            pool: "blobs".parse().unwrap(),
            listen: ([127, 0, 0, 1], 1).into(),
            store_address: ([127, 0, 0, 1], 2).into(),
            kind: StoreKind::WebDav,
            authorization: None,
            key: KeyRule::whole_path(),
            founders: BTreeSet::new(),
            strays: None,
            delete_after: Duration::ZERO,
            directory: "state".into(),
        };
        let marker = marker.map(|(id, name)| format!("ringway-store {} blobs {name}\n", StoreId(id)));
        let ledger = ledger.map(|id| LedgerFile {
            store: StoreId(id),
            founding: Founding(1),
            terms: String::new(),
            ledger: Ledger::default(),
        });
        let evidence = Evidence {
            marker: marker.as_deref(),
            ledger: ledger.as_ref(),
            pool: &StorePool::of([]),
            gone: &[StoreId(9)].into(),
        };
        identify(&options, &evidence)
    }

    #[test]
    fn store_is_accepted_only_with_the_marker_of_its_ledger() {
        assert_eq!(identity(None, None), Ok(Identity::New));
        assert_eq!(identity(None, Some(9)), Ok(Identity::New));
        assert_eq!(identity(Some((9, "b")), Some(9)), Ok(Identity::Gone));
        assert_eq!(identity(Some((1, "a")), Some(1)), Ok(Identity::Known(StoreId(1))));
        assert_eq!(identity(Some((1, "a")), None), Ok(Identity::Known(StoreId(1))));
        for (marker, ledger, cause) in [
            (None, Some(1), "is not the one"),
            (Some((2, "a")), Some(1), "is not the one"),
            (Some((9, "a")), Some(1), "is not the one"),
            (Some((1, "b")), None, "is b of the pool"),
            (Some((1, "a b")), None, "is damaged"),
        ] {
            let result = identity(marker, ledger);
            assert!(
                result.as_ref().is_err_and(|error| error.contains(cause)),
                "{marker:?} {ledger:?}: {result:?}"
            );
        }
    }
}
