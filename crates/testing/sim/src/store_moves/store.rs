//! A store that knows nothing of ringway. It may be slow or down, and may apply a request long after its timeout.

use std::collections::BTreeMap;
use std::time::Duration;

use super::decisions::{Listing, Outcome, Page, Path, Scope};
use super::world::{LATE_WRITE_TIME, World, partition_of};

/// Longest time of a slow request, such as an upload. It outlasts a hold.
const SLOW_REQUEST_MAX: Duration = Duration::from_millis(1_500);
const USUAL_REQUEST_MAX: Duration = Duration::from_millis(20);
/// Longest time until a request without a response is given up.
const TIMEOUT_MAX: Duration = Duration::from_millis(300);

#[derive(Default)]
pub(super) struct Store {
    pub(super) values: BTreeMap<Path, u32>,
    pub(super) is_down: bool,
    /// The store has lost its values and its marker.
    pub(super) is_emptied: bool,
}

impl Store {
    /// Writes or deletes a value.
    pub(super) fn set(&mut self, path: &Path, value: Option<u32>) {
        match value {
            Some(value) => self.values.insert(path.clone(), value),
            None => self.values.remove(path),
        };
    }
}

impl World {
    /// Sends a request to a machine's store. `respond` gets what `apply` has returned, or how the request has failed.
    pub(super) fn ask_store<T: 'static>(
        &mut self,
        machine: usize,
        apply: impl FnOnce(&mut Self) -> T + 'static,
        respond: impl FnOnce(&mut Self, Result<T, Outcome>) + 'static,
    ) {
        if self.machines[machine].store.is_down {
            return self.within(USUAL_REQUEST_MAX, move |world| respond(world, Err(Outcome::Settled)));
        }
        if self.happens(self.fault_rate) {
            if self.happens(0.8) {
                self.within(LATE_WRITE_TIME, move |world| drop(apply(world)));
            }
            return self.within(TIMEOUT_MAX, move |world| respond(world, Err(Outcome::Unknown)));
        }
        let time_max = if self.happens(self.slow_rate) { SLOW_REQUEST_MAX } else { USUAL_REQUEST_MAX };
        self.within(time_max, move |world| {
            let result =
                if world.machines[machine].store.is_down { Err(Outcome::Unknown) } else { Ok(apply(world)) };
            world.within(USUAL_REQUEST_MAX, move |world| respond(world, result));
        });
    }
}

/// The next page of a listing of these paths, which are in order. It looks at `size` paths, so it may be empty.
pub(super) fn page<'p>(paths: impl Iterator<Item = &'p Path>, listing: &Listing, size: usize) -> Page {
    let is_ahead = |path: &&Path| listing.cursor.as_ref().is_none_or(|cursor| path[..] > cursor[..]);
    let seen = Vec::from_iter(paths.filter(is_ahead).take(size));
    let is_in_scope = |path: &&&Path| match &listing.scope {
        Scope::Partitions(partitions) => partitions.contains(&partition_of(path)),
        Scope::Key(_, key) => path.starts_with(key),
    };
    Page {
        paths: seen.iter().filter(is_in_scope).map(|path| (partition_of(path), Path::clone(path))).collect(),
        next: seen.get(size - 1).map(|last| last.to_vec()),
    }
}
