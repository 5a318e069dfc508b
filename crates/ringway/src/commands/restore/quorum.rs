//! Decides whether the dumps of single nodes have every acknowledged write of a partition.
//!
//! The argument is that of a failover (docs/internals/replication.md). A quorum of a claim's owners has stored each write
//! that was acknowledged under the claim, and a quorum has voted for any later claim. Two quorums share an owner. So the
//! dumps of a quorum show each such write, or they show the later claim.

use std::collections::BTreeSet;

use ringway_kv::dump_format::DumpClaim;

/// What the dumped nodes know of one partition.
#[derive(Debug, Default)]
pub(super) struct PartitionWitnesses<'d> {
    stores: BTreeSet<&'d str>,
    claims: Vec<&'d DumpClaim>,
    /// Epoch and number of the last entry of the longest log.
    log_end: (u64, u64),
}

impl<'d> PartitionWitnesses<'d> {
    /// Adds the dump of a store, whose log ends at `log_end`.
    pub(super) fn add(&mut self, store: &'d str, claim: &'d DumpClaim, log_end: (u64, u64)) {
        self.stores.insert(store);
        self.claims.push(claim);
        self.log_end = self.log_end.max(log_end);
    }

    /// Whether the longest log has every write that was acknowledged before the first dump began.
    pub(super) fn have_every_write(&self) -> bool {
        let Some(newest) = self.claims.iter().max_by_key(|claim| claim.epoch) else { return false };
        let of_newest_epoch = self.claims.iter().filter(|claim| claim.epoch == newest.epoch);
        let mut voted_owners = of_newest_epoch.filter_map(|claim| claim.next_owners.as_deref());
        // Nodes are dumped at different moments, so a new owner's dump may be from before the move.
        let has_earlier_epochs = self.log_end >= newest.end;
        has_earlier_epochs
            && self.are_quorum_of(&newest.owners)
            && voted_owners.all(|it| self.are_quorum_of(it))
    }

    fn are_quorum_of(&self, owners: &[String]) -> bool {
        let dumped = owners.iter().filter(|owner| self.stores.contains(owner.as_str()));
        dumped.count() > owners.len() / 2
    }
}

#[cfg(test)]
mod tests {
    use ringway_base::Rng;

    use super::*;

    const STORES: usize = 6;

    /// What a dump of a store shows: its claim, and the end of its log.
    type StoreView = Option<(DumpClaim, (u64, u64))>;

    /// One partition. Writes and votes reach a quorum, and the other owners only by chance.
    struct History {
        rng: Rng,
        claim: DumpClaim,
        acknowledged: (u64, u64),
        stores: [StoreView; STORES],
    }

    impl History {
        fn new(seed: u64) -> Self {
            let owners = ["0", "1", "2"].map(str::to_owned).into();
            let claim = DumpClaim { epoch: 1, end: (0, 0), owners, next_owners: None };
            let stores = std::array::from_fn(|store| (store < 3).then(|| (claim.clone(), (0, 0))));
            Self { rng: Rng::new(seed), claim, acknowledged: (0, 0), stores }
        }

        fn draw_quorum(&mut self, owners: &[String]) -> Vec<usize> {
            let mut quorum: Vec<usize> = owners.iter().map(|owner| owner.parse().unwrap()).collect();
            if self.rng.below(3) > 0 {
                quorum.remove(self.rng.index(quorum.len()));
            }
            quorum
        }

        fn write(&mut self) {
            self.acknowledged = (self.claim.epoch, self.acknowledged.1 + 1);
            for store in self.draw_quorum(&self.claim.owners.clone()) {
                self.stores[store] = Some((self.claim.clone(), self.acknowledged));
            }
        }

        fn change_owners(&mut self) {
            let mut owners: Vec<String> = (0..STORES).map(|store| store.to_string()).collect();
            while owners.len() > 3 {
                owners.remove(self.rng.index(owners.len()));
            }
            for store in self.draw_quorum(&owners) {
                self.stores[store] = Some((self.claim.clone(), self.acknowledged));
            }
            for store in self.draw_quorum(&self.claim.owners.clone()) {
                let log_end = self.stores[store].as_ref().map_or((0, 0), |(_, log_end)| *log_end);
                let voted = DumpClaim { next_owners: Some(owners.clone()), ..self.claim.clone() };
                self.stores[store] = Some((voted, log_end));
            }
            self.claim =
                DumpClaim { epoch: self.claim.epoch + 1, end: self.acknowledged, owners, next_owners: None };
            // A former owner may learn the claim, and drop its copy.
            let store = self.rng.index(STORES);
            if !self.claim.owners.contains(&store.to_string()) {
                self.stores[store] = Some((self.claim.clone(), (0, 0)));
            }
        }

        fn step(&mut self) {
            if self.rng.below(3) == 0 { self.change_owners() } else { self.write() }
        }
    }

    #[test]
    fn accepted_dumps_have_every_write_that_was_acknowledged_before_the_first_of_them() {
        let names: Vec<String> = (0..STORES).map(|store| store.to_string()).collect();
        let mut accepted_sets = 0;
        for seed in 0..20_000 {
            let mut history = History::new(seed);
            (0..seed % 8).for_each(|_| history.step());
            let acknowledged = history.acknowledged;
            let mut dumps = Vec::new();
            for _ in 0..STORES {
                let store = history.rng.index(STORES);
                dumps.extend(history.stores[store].clone().map(|view| (&names[store], view)));
                // The cluster of half of the seeds keeps running.
                if seed % 16 >= 8 {
                    history.step();
                }
            }
            let mut witnesses = PartitionWitnesses::default();
            dumps.iter().for_each(|(store, (claim, log_end))| witnesses.add(store, claim, *log_end));
            if witnesses.have_every_write() {
                accepted_sets += 1;
                assert!(
                    witnesses.log_end >= acknowledged,
                    "seed {seed}: {acknowledged:?} is lost: {dumps:?}"
                );
            }
        }
        assert!((5_000..15_000).contains(&accepted_sets), "both verdicts must be common: {accepted_sets}");
    }

    #[test]
    fn dumps_of_all_stopped_nodes_are_accepted() {
        let names: Vec<String> = (0..STORES).map(|store| store.to_string()).collect();
        for seed in 0..2_000 {
            let mut history = History::new(seed);
            (0..seed % 8).for_each(|_| history.step());
            let mut witnesses = PartitionWitnesses::default();
            for (name, view) in names.iter().zip(&history.stores) {
                let Some((claim, log_end)) = view else { continue };
                witnesses.add(name, claim, *log_end);
            }
            assert!(witnesses.have_every_write(), "seed {seed}: {witnesses:?}");
        }
    }
}
