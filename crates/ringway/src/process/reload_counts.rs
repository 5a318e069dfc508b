//! Counts reloads by their outcome.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ringway_proxy::metrics::{Metric, Metrics, RegisterError, Series};

const OUTCOMES: [&str; 2] = ["failed", "succeeded"];

/// The number of reloads with each of the [`OUTCOMES`].
#[derive(Default)]
pub(super) struct ReloadCounts([AtomicU64; 2]);

impl ReloadCounts {
    /// # Errors
    /// There is a metric with this name.
    pub(super) fn register(
        name: &'static str,
        help: &'static str,
        metrics: &Metrics,
    ) -> Result<Arc<Self>, RegisterError> {
        let counts = Arc::new(Self::default());
        let read = Arc::clone(&counts);
        let metric = Metric::<[u64; 2]>::counter(name, help, |counts| {
            Series::by_label("outcome", OUTCOMES.into_iter().zip(*counts))
        });
        metrics.declare([metric], move || read.0.each_ref().map(|count| count.load(Ordering::Relaxed)))?;
        Ok(counts)
    }

    pub(super) fn add(&self, has_succeeded: bool) {
        self.0[usize::from(has_succeeded)].fetch_add(1, Ordering::Relaxed);
    }
}
