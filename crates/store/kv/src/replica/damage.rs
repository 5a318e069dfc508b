//! Values that were found damaged, until the node replaces them by copies of other owners.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use ringway_topology::Partition;

/// The maximum number of values that are remembered. Others are found again after these have been replaced.
const VALUES_MAX: usize = 1_024;

/// The damaged values that the node does not know yet.
#[derive(Debug, Default)]
pub(crate) struct DamagedValues(Mutex<BTreeSet<(Partition, Bytes)>>);

impl DamagedValues {
    pub(crate) fn add(&self, partition: Partition, key: &[u8]) {
        let mut values = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if values.len() < VALUES_MAX {
            values.insert((partition, Bytes::copy_from_slice(key)));
        }
    }

    pub(super) fn take(&self) -> Vec<(Partition, Bytes)> {
        let mut values = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::take(&mut *values).into_iter().collect()
    }
}
