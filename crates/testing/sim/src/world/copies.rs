//! Copies of partitions on their way from a source to a joining owner.

use std::time::Duration;

use ringway_ownership::{CopyProgress, ImportOrder};

use super::{Happening, World};
use crate::network::ProcessIndex;
use crate::node::{Input, place_of};

impl World {
    pub(super) fn import(&mut self, joiner: ProcessIndex, order: ImportOrder) {
        self.tally.count("import");
        let node = &mut self.nodes[joiner];
        node.imports.insert((order.partition, order.tag.clone()));
        let generation = node.generation;
        let delay = self.rng.time(Duration::ZERO, self.options.import_delay_max);
        self.after(delay, Happening::Pull(joiner, generation, order));
    }

    /// Reads the copy at the source. The joining node later receives a progress report, and then the copy or an
    /// error. If the copy stalls, the node receives nothing.
    pub(super) fn pull(&mut self, joiner: ProcessIndex, generation: u64, order: ImportOrder) {
        let delay = self.rng.time(Duration::ZERO, self.options.import_delay_max);
        if self.rng.chance(self.options.import_failure_ppm / 2) {
            return self.tally.count("import stalls");
        }
        let source = place_of(&order.tag.source.node).filter(|index| *index < self.nodes.len());
        let reachable = source.filter(|source| {
            let node = &self.nodes[*source];
            let is_linked = !self.network.is_cut(*source, joiner) && !self.network.is_cut(joiner, *source);
            let is_awake = node.is_awake() && !node.slow && !self.nodes[joiner].slow;
            is_linked && is_awake && node.owner == order.tag.source
        });
        let broken = self.rng.chance(self.options.import_failure_ppm / 2);
        let aside = reachable.filter(|_| !broken);
        let aside = aside.and_then(|source| self.nodes[source].disk.store().export(order.partition));
        let running = CopyProgress::Running { bytes: 1 };
        let half = Input::Copy { order: order.clone(), progress: running, aside: None };
        self.after(delay / 2, Happening::Node(joiner, Some(generation), half));
        let progress = match &aside {
            Some(aside) => CopyProgress::Done { base: aside.base, bytes: aside.state.bytes() },
            None => CopyProgress::Failed { why: "the stream broke".to_owned() },
        };
        self.tally.count(if aside.is_some() { "import done" } else { "import fails" });
        self.after(delay, Happening::Node(joiner, Some(generation), Input::Copy { order, progress, aside }));
    }
}
