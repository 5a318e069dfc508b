//! What a move would do, estimated from a sample of the stored keys.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use ringway_resp::write;

use super::large_keys::{LARGE_KEY_BYTES, copy_time};
use super::plan::Plan;
use crate::supervisor::KeyCounts;

/// The number of keys that a preview names.
const NAMED_KEYS: usize = 3;
/// A sampled key of this size is rare, so it stands only for itself.
const RARE_KEY_BYTES: u64 = 1 << 20;
/// A hold takes about this long, plus the time to copy a key that has changed.
const HOLD_MS: u64 = 20;

/// The order to examine the servers of a move, and its result.
#[derive(Debug)]
pub struct Preview {
    pub(crate) plan: Arc<Plan>,
    /// The servers whose keys [`Self::add`] needs.
    pub servers: Vec<KeyCounts>,
    /// Why the keys cannot move.
    pub obstacle: Option<String>,
    examined: usize,
    /// The keys and the bytes that each target would get.
    incoming: BTreeMap<String, [u64; 2]>,
    /// The hidden keys that would be deleted, because they would become visible.
    leftovers: u64,
    /// The sample has a key on another server than its place.
    pub(crate) has_hidden_keys: bool,
    largest: Vec<(Reverse<u64>, Vec<u8>)>,
    /// The bytes that must switch at once: those of a partition, or all of an only server.
    together: BTreeMap<u32, u64>,
}

impl Preview {
    pub(crate) fn new(plan: &Arc<Plan>, servers: Vec<KeyCounts>) -> Self {
        let (obstacle, examined, incoming, leftovers, largest, together) = Default::default();
        Self {
            plan: Arc::clone(plan),
            servers,
            obstacle,
            examined,
            incoming,
            leftovers,
            has_hidden_keys: false,
            largest,
            together,
        }
    }

    /// Each source with each of its targets. A target must take the dumps of its source.
    pub fn pairs(&self) -> impl Iterator<Item = [&str; 2]> {
        self.plan.pairs()
    }

    /// Takes some keys of a database that has `count`, with the memory of each.
    pub fn add(&mut self, server: &str, (database, count): (u8, u64), sample: &[(Vec<u8>, u64)]) {
        let scale = |amount: u64| amount.saturating_mul(count).checked_div(sample.len() as u64).unwrap_or(0);
        let (mut leaving, mut leftovers) = (BTreeMap::<&str, [u64; 3]>::new(), 0);
        for (key, bytes) in sample {
            match self.plan.route_of(server, database, key) {
                [former, next] if former == server && next != server => {
                    let sums = leaving.entry(next).or_default();
                    sums[0] += 1;
                    sums[1 + usize::from(*bytes >= RARE_KEY_BYTES)] += bytes;
                    let unit = if self.plan.replaces_only_server() {
                        0
                    } else {
                        self.plan.partitions_of(database, key)[1]
                    };
                    *self.together.entry(unit).or_default() +=
                        if *bytes < RARE_KEY_BYTES { scale(*bytes) } else { *bytes };
                    self.largest.push((Reverse(*bytes), key.clone()));
                }
                [former, next] => {
                    self.has_hidden_keys |= former != server;
                    leftovers += u64::from(former != server && next == server);
                }
            }
        }
        for (target, [keys, common_bytes, rare_bytes]) in leaving {
            let sums = self.incoming.entry(target.to_owned()).or_default();
            *sums = [sums[0] + scale(keys), sums[1] + scale(common_bytes) + rare_bytes];
        }
        self.largest.sort_unstable();
        self.largest.truncate(NAMED_KEYS);
        (self.examined, self.leftovers) = (self.examined + sample.len(), self.leftovers + scale(leftovers));
    }

    /// The estimated number of hidden keys that the targets would delete.
    pub(crate) fn deleted_keys(&self) -> u64 {
        rounded(self.leftovers)
    }

    /// Why a server with this much free memory cannot take its keys.
    pub(crate) fn lack_of_room(&self, server: &str, free_bytes: u64) -> Option<String> {
        let [_, bytes] = self.incoming.get(server).filter(|[_, bytes]| *bytes > free_bytes)?;
        Some(format!("{server} would get about {}, which exceeds its `maxmemory`", size(rounded(*bytes))))
    }

    /// The largest of the large keys, and the time for which it would make commands wait.
    pub(crate) fn longest_wait(&self) -> Option<(String, Duration)> {
        let (Reverse(bytes), key) = self.largest.first().filter(|(bytes, _)| bytes.0 >= LARGE_KEY_BYTES)?;
        Some((write::echo(key).escape_debug().to_string(), copy_time(*bytes)))
    }

    /// The amount that would move, as in `about 8000 keys (1 MB)`.
    pub(crate) fn amount(&self) -> String {
        let [keys, bytes] = [0, 1].map(|at| rounded(self.incoming.values().map(|sums| sums[at]).sum()));
        if bytes == 0 { format!("about {keys} keys") } else { format!("about {keys} keys ({})", size(bytes)) }
    }

    /// Further clauses, each after a semicolon.
    pub(crate) fn details(&self) -> String {
        let mut text = String::new();
        if let Some((Reverse(most @ 1..), _)) = self.largest.first() {
            let name = |(Reverse(bytes), key): &(Reverse<u64>, Vec<u8>)| {
                format!("`{}` ({})", write::echo(key).escape_debug(), size(rounded(*bytes)))
            };
            let _ = write!(
                text,
                "; of about {} examined keys, the largest that move are {}; the longest hold would be about {} ms",
                rounded(self.examined as u64),
                self.largest.iter().map(name).collect::<Vec<_>>().join(", "),
                rounded(HOLD_MS + copy_time(*most).as_millis() as u64)
            );
            if let Some((key, _)) = self.longest_wait() {
                let _ = write!(text, ", for `{key}`; `--hold-max` limits it");
            }
            if let Some(bytes) =
                self.together.values().max().filter(|it| **it > 2 * LARGE_KEY_BYTES.max(*most))
            {
                let (amount, time) = (size(rounded(*bytes)), rounded(copy_time(*bytes).as_millis() as u64));
                let _ = write!(
                    text,
                    "; {amount} switch at once, which takes {time} ms if all are streams or keep changing"
                );
            }
        }
        if self.leftovers > 0 {
            let _ = write!(
                text,
                "; the move deletes about {} hidden keys at its targets, and `ringway check --servers` shows how to keep them",
                rounded(self.leftovers)
            );
        }
        text
    }
}

/// One digit keeps a sentence, and so the log, quiet.
fn rounded(count: u64) -> u64 {
    let unit = 10_u64.pow(count.checked_ilog10().unwrap_or(0));
    count.saturating_add(unit / 2) / unit * unit
}

fn size(bytes: u64) -> String {
    let power = (bytes.checked_ilog10().unwrap_or(0) / 3).min(4);
    format!("{} {}", bytes / 1_000_u64.pow(power), ["B", "kB", "MB", "GB", "TB"][power as usize])
}
