//! Decides whether a set of dumps has every acknowledged write, and which copy of each partition counts. No files are read here.
//!
//! The dumps of each cluster are judged by themselves. A dump that does not name its cluster is taken for a dump of the
//! only cluster that others name, as in the middle of an upgrade.

use std::collections::{BTreeMap, BTreeSet};

use ringway_admin::text::first_ranges;
use ringway_kv::dump_format::{DumpClaim, DumpCluster};

use super::quorum::PartitionWitnesses;

/// What one dump contains. A file has several dumps if it was made with `cat`.
#[derive(Debug, Clone, Default)]
pub(super) struct DumpSummary {
    /// The file, with the first line unless the dump begins the file.
    pub(super) name: String,
    /// `None` if the dump does not say what it covers.
    pub(super) coverage: Option<Coverage>,
    /// Whether the dump lacks its beginning or its end.
    pub(super) is_cut: bool,
    /// The partitions of claimed ownership. Dumps of derived ownership have only values.
    pub(super) copies: Vec<PartitionCopy>,
    /// The partitions of derived ownership that have values.
    pub(super) derived_partitions: BTreeSet<u32>,
    /// Whether values have the field `check`, which 0.4.0 and earlier do not write.
    pub(super) has_checks: bool,
    /// The first line of a partition that does not match its checksum.
    pub(super) damaged_line: Option<String>,
}

/// The partitions that a dump has whole, and from one of their owners.
#[derive(Debug, Clone)]
pub(super) struct Coverage {
    pub(super) cluster: DumpCluster,
    pub(super) origin: DumpOrigin,
    /// The first and the last partition of each range.
    pub(super) ranges: Vec<[u32; 2]>,
}

/// The command or the node that has written a dump.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum DumpOrigin {
    Backup,
    Node {
        store: String,
    },
    /// Backups and dumps of 0.4.0 look alike.
    Unknown,
}

/// The lines of one partition in one dump.
#[derive(Debug, Clone)]
pub(super) struct PartitionCopy {
    pub(super) place: CopyPlace,
    pub(super) partition: u32,
    /// Epoch and number of the last log entry that the values include.
    pub(super) position: (u64, u64),
    /// Whether the copy has as many values as it announces, and all are intact.
    pub(super) is_whole: bool,
    /// The newest claim of the partition that the dumped node knows.
    pub(super) claim: Option<DumpClaim>,
}

/// Where a copy begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CopyPlace {
    /// The index of the file.
    pub(super) file: usize,
    pub(super) line: u64,
}

/// Ascending partitions. Clusters without any are left out.
pub(super) type PartitionsByCluster = BTreeMap<DumpCluster, Vec<u32>>;

/// The verdict about a set of dumps.
#[derive(Debug, Default)]
pub(super) struct SetVerdict {
    /// The names of the dumps that were cut.
    pub(super) cut: Vec<String>,
    /// The partitions that no dump has.
    pub(super) missing: PartitionsByCluster,
    /// The other partitions whose dumps may lack acknowledged writes.
    pub(super) without_quorum: PartitionsByCluster,
    /// The partitions of derived ownership that have values in several dumps. Such values have no age.
    pub(super) ambiguous: BTreeSet<u32>,
    /// The first damaged line of each dump.
    damaged_lines: Vec<String>,
    /// The names of the dumps of claimed ownership that may be backups, or may be of a node that lags.
    of_unknown_origin: Vec<String>,
    /// The names of the whole dumps whose directories do not record what their nodes own.
    unprovable: Vec<String>,
    /// The names of the whole dumps of earlier versions that do not say what they cover.
    pub(super) unchecked: Vec<String>,
    pub(super) clusters: BTreeSet<DumpCluster>,
    /// The copies that are not restored, because another copy of their partition is at least as new.
    pub(super) superseded: BTreeSet<CopyPlace>,
    /// The partitions whose copies are of different log positions.
    differing: BTreeSet<u32>,
    /// The input was a stream, so the superseded copies were restored, too.
    pub(super) has_read_all_copies: bool,
}

impl SetVerdict {
    pub(super) fn of(dumps: &[DumpSummary]) -> Self {
        let mut verdict = Self::default();
        for dump in dumps {
            match &dump.coverage {
                _ if dump.is_cut => verdict.cut.push(dump.name.clone()),
                None if dump.has_checks => verdict.unprovable.push(dump.name.clone()),
                None => verdict.unchecked.push(dump.name.clone()),
                Some(Coverage { origin: DumpOrigin::Unknown, cluster, .. }) if cluster.id.is_some() => {
                    verdict.of_unknown_origin.push(dump.name.clone());
                }
                Some(_) => {}
            }
            verdict.damaged_lines.extend(dump.damaged_line.clone());
            verdict.clusters.extend(dump.coverage.iter().map(|coverage| coverage.cluster.clone()));
        }
        let mut by_cluster: BTreeMap<Option<DumpCluster>, Vec<&DumpSummary>> = BTreeMap::new();
        for dump in dumps {
            by_cluster.entry(verdict.cluster_of(dump).cloned()).or_default().push(dump);
        }
        for (cluster, dumps) in by_cluster {
            verdict.choose_copies(&dumps);
            verdict.ambiguous.extend(shared_derived_partitions(&dumps));
            let Some(cluster) = cluster else { continue };
            let missing = missing_partitions(&cluster, &dumps);
            let mut without_quorum = partitions_without_quorum(&cluster, &dumps);
            without_quorum.retain(|partition| missing.binary_search(partition).is_err());
            if !without_quorum.is_empty() {
                verdict.without_quorum.insert(cluster.clone(), without_quorum);
            }
            if !missing.is_empty() {
                verdict.missing.insert(cluster, missing);
            }
        }
        verdict
    }

    /// One sentence for each reason why the set is incomplete.
    pub(super) fn gaps(&self) -> Vec<String> {
        let mut gaps: Vec<String> =
            self.cut.iter().map(|name| format!("{name} was cut short: keys may be missing")).collect();
        for (cluster, missing) in &self.missing {
            gaps.push(format!(
                "no dump has {} of the {} partitions of cluster {}: {}",
                missing.len(),
                cluster.partitions,
                self.name_of(cluster),
                first_ranges(missing.iter().copied())
            ));
        }
        for (cluster, partitions) in &self.without_quorum {
            gaps.push(format!(
                "{} of the {} partitions of cluster {} have dumps of fewer than a quorum of their owners, so \
                 acknowledged writes may be missing: {}",
                partitions.len(),
                cluster.partitions,
                self.name_of(cluster),
                first_ranges(partitions.iter().copied())
            ));
        }
        if !self.ambiguous.is_empty() {
            gaps.push(format!(
                "several dumps have values of partitions {}, and derived ownership cannot tell which are current: \
                 give one dump of each running node, without --all",
                first_ranges(self.ambiguous.iter().copied())
            ));
        }
        if self.has_read_all_copies && !self.differing.is_empty() {
            gaps.push(format!(
                "the input has older and newer copies of partitions {}, and all were read, so old or deleted values \
                 may have returned. Restore from files, where only the newest copy counts",
                first_ranges(self.differing.iter().copied())
            ));
        }
        gaps.extend(self.unprovable.iter().map(|name| {
            format!(
                "{name} does not say which partitions its node owns, so values may be missing or old: start the \
                 nodes, and use `ringway kv backup`"
            )
        }));
        gaps.extend(self.damaged_lines.iter().map(|line| format!("{line} does not match its checksum")));
        gaps
    }

    /// What the operator should know about a set, although it may be complete.
    pub(super) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if let [first, others @ ..] = self.unchecked.as_slice() {
            let others =
                if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
            warnings.push(format!(
                "{first}{others} cannot be checked for missing partitions: a dump of an earlier version may \
                 not say what it covers. Make sure that you have a dump of every node"
            ));
        }
        if let Some(name) = self.of_unknown_origin.first() {
            warnings.push(format!(
                "{name} is of an earlier version, and cannot be checked for a quorum. If it is the dump of a node and \
                 no backup, it may lack the last writes; `ringway kv dump --dir` of this version has them"
            ));
        }
        if self.clusters.len() > 1 {
            let names: Vec<String> = self.clusters.iter().map(|cluster| self.name_of(cluster)).collect();
            warnings.push(format!(
                "the dumps are of several clusters, whose keys are merged: {}",
                names.join(", ")
            ));
        }
        warnings
    }

    /// The name of a cluster, with what tells it from the others.
    fn name_of(&self, cluster: &DumpCluster) -> String {
        let name = cluster.name.escape_debug();
        match &cluster.id {
            _ if self.clusters.len() == 1 => name.to_string(),
            Some(id) => format!("{name} ({})", id.escape_debug()),
            None => format!("{name} (derived, {} partitions)", cluster.partitions),
        }
    }

    fn cluster_of<'c>(&'c self, dump: &'c DumpSummary) -> Option<&'c DumpCluster> {
        if let Some(coverage) = &dump.coverage {
            return Some(&coverage.cluster);
        }
        let only = self.clusters.first()?;
        let is_claimed = only.id.is_some();
        let fits = dump.copies.iter().all(|copy| is_claimed && copy.partition < only.partitions);
        if self.clusters.len() == 1 && fits { Some(only) } else { None }
    }

    /// Takes the newest copy of each partition. A copy at which its dump breaks off is the last choice.
    fn choose_copies(&mut self, dumps: &[&DumpSummary]) {
        let mut chosen: BTreeMap<u32, (CopyRank, CopyPlace)> = BTreeMap::new();
        for dump in dumps {
            for copy in &dump.copies {
                let is_uncut = copy.is_whole || !dump.is_cut;
                let rank = CopyRank { is_uncut, position: copy.position, is_whole: copy.is_whole };
                let Some((best_rank, best_place)) = chosen.get(&copy.partition).copied() else {
                    chosen.insert(copy.partition, (rank, copy.place));
                    continue;
                };
                if rank.position != best_rank.position {
                    self.differing.insert(copy.partition);
                }
                if rank > best_rank {
                    chosen.insert(copy.partition, (rank, copy.place));
                    self.superseded.insert(best_place);
                } else {
                    self.superseded.insert(copy.place);
                }
            }
        }
    }
}

/// Orders the copies of a partition. The greatest one is restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct CopyRank {
    is_uncut: bool,
    position: (u64, u64),
    is_whole: bool,
}

/// The partitions of `cluster` that none of its dumps has, ascending.
fn missing_partitions(cluster: &DumpCluster, dumps: &[&DumpSummary]) -> Vec<u32> {
    let mut is_present = vec![false; cluster.partitions as usize];
    for dump in dumps.iter().filter(|dump| !dump.is_cut) {
        match &dump.coverage {
            Some(coverage) => {
                for [first, last] in &coverage.ranges {
                    is_present[*first as usize..=*last as usize].fill(true);
                }
            }
            // A dump of derived ownership does not list its empty partitions, so it may have any partition.
            None if cluster.id.is_none() => return Vec::new(),
            None => {
                for copy in dump.copies.iter().filter(|copy| copy.is_whole) {
                    is_present[copy.partition as usize] = true;
                }
            }
        }
    }
    (0..cluster.partitions).filter(|partition| !is_present[*partition as usize]).collect()
}

/// The partitions of a cluster in claimed ownership that neither a backup nor the dumps of a quorum have, ascending.
fn partitions_without_quorum(cluster: &DumpCluster, dumps: &[&DumpSummary]) -> Vec<u32> {
    if cluster.id.is_none() {
        return Vec::new();
    }
    let mut witnesses: BTreeMap<u32, PartitionWitnesses<'_>> = BTreeMap::new();
    let mut trusted_dumps = Vec::new();
    for dump in dumps.iter().filter(|dump| !dump.is_cut) {
        let Some(Coverage { origin: DumpOrigin::Node { store }, .. }) = &dump.coverage else {
            trusted_dumps.push(*dump);
            continue;
        };
        for copy in &dump.copies {
            let Some(claim) = &copy.claim else { continue };
            witnesses.entry(copy.partition).or_default().add(store, claim, copy.position);
        }
    }
    let mut partitions = missing_partitions(cluster, &trusted_dumps);
    partitions
        .retain(|partition| !witnesses.get(partition).is_some_and(PartitionWitnesses::have_every_write));
    partitions
}

/// The partitions of derived ownership that have values in more than one of the dumps.
fn shared_derived_partitions(dumps: &[&DumpSummary]) -> Vec<u32> {
    let mut seen = BTreeSet::new();
    let partitions = dumps.iter().flat_map(|dump| &dump.derived_partitions).copied();
    partitions.filter(|partition| !seen.insert(*partition)).collect()
}
