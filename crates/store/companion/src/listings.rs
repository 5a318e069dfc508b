//! The pages of the mover's listings. Each listing is complete in a file before its first page.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use ringway_store_moves::{self as moves, Page, Problem, Scope};
use ringway_stores::{Listing, Spool, StoreError, StorePath};
use ringway_topology::Partition;

use crate::shared::Shared;
use crate::tasks::failed;

const PAGE_PATHS_MAX: usize = 1_024;
/// Largest number of containers that a selection remembers to have. A repeated one does no harm.
const KNOWN_CONTAINERS_MAX: usize = 65_536;

/// The listings with pages left, by their cursors.
#[derive(Default)]
pub(crate) struct Listings(Mutex<OpenListings>);

#[derive(Default)]
struct OpenListings {
    by_cursor: BTreeMap<u64, OpenListing>,
    last_cursor: u64,
}

struct OpenListing {
    scope: WeakScope,
    selection: Selection,
}

/// The mover does not say when it gives a listing up, but it drops the scope then.
enum WeakScope {
    Partitions(Weak<BTreeSet<Partition>>),
    Key(Weak<[u8]>),
}

/// Some paths of a listing.
pub(crate) struct Selection {
    pub(crate) paths: Listing,
    /// The number of paths that are not read yet.
    pub(crate) count: u64,
    /// The number of selected paths that are no containers.
    pub(crate) value_count: u64,
}

impl Listings {
    pub(crate) async fn page(&self, shared: &Shared, listing: moves::Listing) -> Result<Page, Problem> {
        let mut selection = match &listing.cursor {
            None => begin(shared, &listing).await?,
            Some(cursor) => {
                let cursor =
                    u64::from_be_bytes(cursor[..].try_into().expect("the cursor is one of this module"));
                self.open().by_cursor.remove(&cursor).expect("a listing lasts as long as its scope").selection
            }
        };
        let mut paths = Vec::new();
        while paths.len() < PAGE_PATHS_MAX
            && let Some(path) = selection.paths.next().await.map_err(failed)?
        {
            selection.count -= 1;
            paths.extend(
                shared
                    .rules
                    .locate(path.as_bytes())
                    .map(|(partition, _)| (partition, path.as_bytes().into())),
            );
        }
        // The cleanup takes the paths of a page from its end.
        paths.reverse();
        if selection.count == 0 {
            return Ok(Page { paths, next: None });
        }
        let scope = match &listing.scope {
            Scope::Partitions(partitions) => WeakScope::Partitions(Arc::downgrade(partitions)),
            Scope::Key(_, key) => WeakScope::Key(Arc::downgrade(key)),
        };
        let mut open = self.open();
        open.last_cursor += 1;
        let cursor = open.last_cursor;
        open.by_cursor.insert(cursor, OpenListing { scope, selection });
        Ok(Page { paths, next: Some(cursor.to_be_bytes().into()) })
    }

    /// Closes the listings that were given up, and counts the paths left in the others.
    pub(crate) fn paths_left(&self) -> u64 {
        let mut open = self.open();
        open.by_cursor.retain(|_, listing| match &listing.scope {
            WeakScope::Partitions(scope) => scope.strong_count() > 0,
            WeakScope::Key(scope) => scope.strong_count() > 0,
        });
        open.by_cursor.values().map(|listing| listing.selection.count).sum()
    }

    fn open(&self) -> MutexGuard<'_, OpenListings> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn begin(shared: &Shared, listing: &moves::Listing) -> Result<Selection, Problem> {
    let all = match (listing.journal, &listing.scope) {
        (Some(journal), _) => Ok(shared.directory.read_journal(journal)),
        (None, Scope::Partitions(_)) => shared.store.list(&StorePath::root()).await,
        (None, Scope::Key(_, key)) => shared.store.list(&StorePath::new(key)).await,
    };
    let is_in_scope = |partition, path: &StorePath| match &listing.scope {
        Scope::Partitions(partitions) => partitions.contains(&partition),
        Scope::Key(_, root) => path.is_within(&StorePath::new(root)),
    };
    select(shared, all.map_err(failed)?, is_in_scope).await.map_err(failed)
}

/// The wanted paths, and after them the container of each of their keys. A store creates containers by itself, so a journal
/// may lack them. The collections above the keys belong to no partition, and are left out.
pub(crate) async fn select(
    shared: &Shared,
    mut all: Listing,
    is_wanted: impl Fn(Partition, &StorePath) -> bool,
) -> Result<Selection, StoreError> {
    let mut selected = Spool::new(&shared.options.directory);
    let mut containers = Spool::new(&shared.options.directory);
    let mut known_containers = HashSet::new();
    let mut count = 0;
    let mut value_count = 0;
    while let Some(path) = all.next().await? {
        let Some((partition, key)) = shared.rules.locate(path.as_bytes()) else { continue };
        if !is_wanted(partition, &path) {
            continue;
        }
        let container = shared.rules.container_of(key, path.as_bytes()).map(|bytes| StorePath::new(&bytes));
        if container.as_ref() != Some(&path) {
            selected.push(&path).await?;
            count += 1;
            value_count += u64::from(!shared.rules.is_container(path.as_bytes()));
        }
        if known_containers.len() == KNOWN_CONTAINERS_MAX {
            known_containers.clear();
        }
        if let Some(container) = container
            && known_containers.insert(key.root.to_vec())
        {
            containers.push(&container).await?;
        }
    }
    let mut containers = containers.finish();
    while let Some(container) = containers.next().await? {
        selected.push(&container).await?;
        count += 1;
    }
    Ok(Selection { paths: selected.finish(), count, value_count })
}
