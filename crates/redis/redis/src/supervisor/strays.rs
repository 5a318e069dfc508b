//! Finds the *strays*: stored keys that are on another server than their place. A sample would miss most of them, because
//! another proxy's ring differs from the partitions for only a few keys in 100,000.

use std::collections::{BTreeMap, BTreeSet};

use ringway_redis_core::homecoming::{Arrival, Homecoming, Place};
use ringway_redis_core::{KeyCheck, KeyCounts, Settings};
use ringway_resp::write;
use ringway_topology::NodeId;
use tokio::task::spawn_blocking;

use super::connection::Dialer;
use super::first_placement::{Candidate, Places, SampledKey, describe_sample};
use super::sample::{SAMPLE_KEYS, Scanner};

/// Without a record, the scan ends early at this many strays plus one in a hundred examined keys. The placement is then
/// a wrong one.
const STRAYS_OF_ANY_SHARE: usize = 1_000;
/// Any scan ends at this many.
const STRAYS_MAX: usize = 100_000;
/// Largest number of questions about one key. A key that keeps changing needs more.
const QUESTIONS_MAX: usize = 20;

/// The result of a comparison of the stored keys with a placement.
pub(super) struct Examination {
    /// A sentence about the strays, if there are any.
    pub(super) misplaced: Option<String>,
    pub(super) strays: BTreeSet<Stray>,
    /// The scan has ended early.
    pub(super) has_skipped_keys: bool,
}

/// A key, and the server that hides it.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Stray {
    pub(super) server: NodeId,
    database: u8,
    key: Vec<u8>,
    home: Option<NodeId>,
    /// The ring of another proxy explains where the key is. Otherwise a script may have built the key there.
    pub(super) is_of_ring: bool,
}

#[derive(Default)]
struct Tally {
    has_record: bool,
    examined: usize,
    strays: BTreeSet<Stray>,
    /// The first keys of each database.
    sample: Vec<SampledKey>,
    has_skipped_keys: bool,
}

/// Scans every key of every server.
pub(super) async fn examine(
    check: KeyCheck,
    has_record: bool,
    settings: &Settings,
    dialer: &Dialer,
) -> Result<Examination, String> {
    let KeyCheck { placement, rules, members, servers } = check;
    let is_only_server = |server: &KeyCounts| matches!(&members[..], [only] if only.id == server.id);
    let candidate = Candidate { settings: placement, rules, servers: members.clone() };
    let configured = candidate.clone();
    let places = spawn_blocking(|| Places::new(candidate)).await.map_err(|error| error.to_string())?;
    let mut tally = Tally { has_record, ..Tally::default() };
    for server in servers.iter().filter(|server| !is_only_server(server)) {
        let mut scanner = Scanner::new(server, settings, dialer);
        for &database in server.keys.keys() {
            tally.scan(&mut scanner, server, database, &places).await?;
        }
    }
    let Tally { examined, strays, sample, has_skipped_keys, .. } = tally;
    let hints = spawn_blocking(move || describe_sample(&configured, &sample, has_skipped_keys));
    let hints = hints.await.map_err(|error| error.to_string())?;
    let misplaced = strays.first().map(|stray| {
        format!(
            "{} of {examined} examined keys are on another server than their place, such as {stray}{hints}",
            strays.len()
        )
    });
    Ok(Examination { misplaced, strays, has_skipped_keys })
}

impl Tally {
    async fn scan(
        &mut self,
        scanner: &mut Scanner<'_>,
        server: &KeyCounts,
        database: u8,
        places: &Places,
    ) -> Result<(), String> {
        let mut cursor = "0".to_owned();
        let mut sample = Vec::new();
        loop {
            let page = scanner.page(database, &cursor).await?;
            self.examined += page.keys.len();
            for key in &page.keys {
                let home = places.server_of(database, key);
                if home != Some(&server.id) {
                    let is_of_ring = places.is_at_edge_of(&server.id, database, key);
                    let server = server.id.clone();
                    self.strays.insert(Stray {
                        server,
                        database,
                        key: key.clone(),
                        home: home.cloned(),
                        is_of_ring,
                    });
                }
            }
            if sample.len() < SAMPLE_KEYS {
                sample.extend(page.keys);
            }
            let Some(next) = page.next_cursor else { break };
            let is_placement_wrong =
                !self.has_record && self.strays.len() > STRAYS_OF_ANY_SHARE + self.examined / 100;
            if is_placement_wrong || self.strays.len() > STRAYS_MAX {
                self.has_skipped_keys = true;
                break;
            }
            cursor = next;
        }
        let weight = server.keys[&database] as f64 / sample.len() as f64;
        let sampled = |key| SampledKey { server: server.id.clone(), database, key, weight };
        self.sample.extend(sample.into_iter().map(sampled));
        Ok(())
    }
}

/// Moves strays to their places. Returns those whose place has another value. `version` is that of the record.
pub(super) async fn bring_home<'s>(
    strays: impl Iterator<Item = &'s Stray>,
    servers: &[KeyCounts],
    version: Option<u64>,
    settings: &Settings,
    dialer: &Dialer,
) -> Result<Vec<&'s Stray>, String> {
    let mut scanners = BTreeMap::new();
    for server in servers {
        let mut scanner = Scanner::new(server, settings, dialer);
        scanner.log_in().await.map_err(|problem| format!("{}: {problem}", server.id))?;
        scanners.insert(&server.id, scanner);
    }
    let mut conflicts = Vec::new();
    for stray in strays {
        let arrival = stray.bring_home(&mut scanners, version).await;
        if arrival.map_err(|problem| format!("{stray} cannot be moved: {problem}"))? == Arrival::Conflict {
            conflicts.push(stray);
        }
    }
    Ok(conflicts)
}

impl Stray {
    async fn bring_home(
        &self,
        scanners: &mut BTreeMap<&NodeId, Scanner<'_>>,
        version: Option<u64>,
    ) -> Result<Arrival, String> {
        let home = self.home.as_ref().ok_or("no server owns it")?;
        let mut homecoming = Homecoming::new(self.database, &self.key, version);
        for _ in 0..QUESTIONS_MAX {
            let (place, commands) = homecoming.commands();
            let server = if place == Place::Home { home } else { &self.server };
            let scanner = scanners.get_mut(server).ok_or_else(|| format!("{server} cannot be used"))?;
            let arrival = scanner.transfer(commands).await.and_then(|replies| homecoming.take(&replies));
            if let Some(arrival) = arrival.map_err(|problem| format!("{server}: {problem}"))? {
                return Ok(arrival);
            }
        }
        Err("it keeps changing".to_owned())
    }
}

impl std::fmt::Display for Stray {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "`{}` in database {} of {}",
            write::echo(&self.key).escape_debug(),
            self.database,
            self.server
        )
    }
}
