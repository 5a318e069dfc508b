//! `ringway plan --keys`: which share of real requests a change gives another backend.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use ringway_admin::api::{BriefExplanation, KeyDecoding, KeyReadingView, PoolsView};
use ringway_admin::client::{AdminClient, pool_in_use};
use ringway_admin::percent_encode;
use ringway_admin::plan::PlanView;
use ringway_admin::text::table;
use ringway_load::{KeyLines, KeysFile};
use serde::Serialize;

use crate::cli::PlanArgs;
use crate::commands::explain::batches;
use crate::exit::Failure;

/// The requests of a file that a change moves.
#[derive(Debug, Default, Serialize)]
pub(super) struct RequestMoves {
    /// Number of requests that the change is about.
    total: u64,
    /// Number of those whose key gets another backend, or with `--table` another pool.
    moved: u64,
    /// Number of further requests, which a table gives another pool or none.
    #[serde(skip_serializing_if = "is_zero")]
    elsewhere: u64,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    backends: BTreeMap<String, BackendRequests>,
}

/// The requests whose keys a backend owns. `None`: the backend owns no key at that time.
#[derive(Debug, Default, Serialize)]
struct BackendRequests {
    before: Option<u64>,
    after: Option<u64>,
}

/// The file of `--keys`.
pub(super) struct RequestLog<'a> {
    path: &'a Path,
    pub(super) bytes: Vec<u8>,
    is_literal: bool,
}

impl<'a> RequestLog<'a> {
    pub(super) fn read(args: &'a PlanArgs) -> Result<Option<Self>, Failure> {
        let Some(path) = args.keys.as_deref() else { return Ok(None) };
        let bytes = KeysFile::read_bytes(path).map_err(|problem| bad_file(path, &problem))?;
        Ok(Some(Self { path, bytes, is_literal: args.literal_keys }))
    }

    /// Each key as these routes read it, with the number of its lines. Also warns of what is doubtful in the file.
    ///
    /// # Errors
    /// Exit code 2 if the file is no list of keys, or if the routes would read different keys in it.
    pub(super) fn counts<'r>(
        &self,
        routes: impl Iterator<Item = &'r KeyReadingView>,
    ) -> Result<Vec<(String, u64)>, Failure> {
        let mut forms = BTreeSet::from_iter(routes.map(|route| match route.decoding {
            KeyDecoding::None => KeyLines::Plain,
            KeyDecoding::Percent => KeyLines::OfPath,
            KeyDecoding::Form => KeyLines::OfQuery,
        }));
        if self.is_literal {
            forms = BTreeSet::from([KeyLines::Literal]);
        }
        let parse = |form| KeysFile::parse(self.bytes.clone(), form).map_err(|it| bad_file(self.path, &it));
        let file = parse(forms.pop_last().unwrap_or(KeyLines::Plain))?;
        let counts = file.counts();
        for form in forms {
            if parse(form)?.counts() != counts {
                let problem = "the keys are percent-encoded, and the routes decode them in different ways; name one with \
                               --route, or decode the file and add --literal-keys";
                return Err(bad_file(self.path, problem));
            }
        }
        for note in &file.notes {
            tracing::warn!("--keys {}: {note}", self.path.display());
        }
        Ok(counts)
    }
}

fn bad_file(path: &Path, problem: &str) -> Failure {
    Failure::bad_input(format!("--keys {}: {problem}", path.display()))
}

impl RequestMoves {
    /// Asks the admin listener for the partition of each key, because only the process knows its hash and its routes.
    ///
    /// # Errors
    /// Exit code 2 for a route to another pool or a new key hash, 4 when the admin listener does not answer.
    pub(super) async fn of_plan(
        admin: &mut AdminClient,
        plan: &PlanView,
        route: Option<&str>,
        log: &RequestLog<'_>,
    ) -> Result<Self, Failure> {
        let view: PoolsView = admin.get("/v1/pools").await?;
        let pool = planned_pool(&view, route)?;
        let is_meant = |it: &&KeyReadingView| match route {
            Some(name) => it.route == name,
            None => it.pool.is_none() || it.pool == pool,
        };
        let counts = log.counts(view.key_readings.iter().filter(is_meant))?;
        let query = route.map(|name| format!("&route={}", percent_encode(name.as_bytes())));
        let path = format!("/v1/explain?brief=true{}", query.unwrap_or_default());
        let keys = Vec::from_iter(counts.iter().map(|(key, _)| percent_encode(key.as_bytes())));
        let mut counts = counts.iter().map(|(_, count)| *count);
        let mut counter = RequestCounter::new(plan, pool).map_err(Failure::bad_input)?;
        for batch in batches(&keys) {
            let explanations: Vec<BriefExplanation> = admin.post(&path, batch.join("\n")).await?;
            for (explanation, count) in explanations.iter().zip(&mut counts) {
                counter.add(explanation, count).map_err(Failure::bad_input)?;
            }
        }
        Ok(counter.moves)
    }

    /// Counts the requests of one key.
    pub(super) fn add(&mut self, count: u64, is_moved: bool) {
        self.total += count;
        if is_moved {
            self.moved += count;
        }
    }

    /// The sentence about the share. `effect` is what the moved requests do.
    pub(super) fn share_text(&self, effect: &str) -> String {
        format!("{} of {} requests ({}) {effect}\n", self.moved, self.total, self.percent(self.moved))
    }

    pub(super) fn render(&self) -> String {
        let mut out = format!("\n{}", self.share_text("get another backend"));
        if self.elsewhere > 0 {
            out.push_str(&format!("{} further requests do not go to this pool\n", self.elsewhere));
        }
        let cell = |count: Option<u64>| count.map_or_else(|| "-".to_owned(), |count| self.percent(count));
        let mut rows = Vec::from_iter(
            self.backends.iter().map(|(id, it)| [id.clone(), cell(it.before), cell(it.after)]),
        );
        rows.push([
            "busiest ÷ mean".to_owned(),
            self.busiest_to_mean(|backend| backend.before),
            self.busiest_to_mean(|backend| backend.after),
        ]);
        out + "\n" + &table(["backend", "requests", "after"], &rows)
    }

    fn percent(&self, count: u64) -> String {
        format!("{:.1} %", 100.0 * count as f64 / self.total.max(1) as f64)
    }

    fn busiest_to_mean(&self, count: fn(&BackendRequests) -> Option<u64>) -> String {
        let counts = Vec::from_iter(self.backends.values().filter_map(count));
        match counts.iter().max() {
            None | Some(0) => "-".to_owned(),
            Some(busiest) => format!("{:.2}", *busiest as f64 * counts.len() as f64 / self.total as f64),
        }
    }
}

/// The pool that the plan is about; `None` for the backends outside pools. Refuses a route to another pool.
fn planned_pool(view: &PoolsView, route: Option<&str>) -> Result<Option<String>, Failure> {
    let planned = match view.pools.as_slice() {
        [pool] if view.only => Some(pool.name.clone()),
        _ => pool_in_use(),
    };
    let route = view.routes.iter().find(|it| Some(it.name.as_str()) == route);
    match route.and_then(|route| route.pool.as_ref()) {
        Some(pool) if Some(pool) != planned.as_ref() => Err(Failure::bad_input(format!(
            "--route leads to the pool {pool}; to plan for that pool, write --pool {pool}"
        ))),
        _ => Ok(planned),
    }
}

/// Adds up the requests of explained keys. A key's backend is the primary of its partition.
struct RequestCounter<'p> {
    /// The former and the new primary of each partition whose owners change.
    primaries: BTreeMap<u32, [Option<&'p String>; 2]>,
    /// The name of the key hash, if the plan names a placement.
    new_hash: Option<&'static str>,
    /// The pool of the plan.
    pool: Option<String>,
    moves: RequestMoves,
}

impl<'p> RequestCounter<'p> {
    fn new(plan: &'p PlanView, pool: Option<String>) -> Result<Self, String> {
        let none_yet = |primaries: Option<u32>| (primaries > Some(0)).then_some(0);
        let backends = plan.nodes.iter().map(|node| {
            let before = none_yet(node.primaries_before);
            (node.id.clone(), BackendRequests { before, after: none_yet(node.primaries_after) })
        });
        Ok(Self {
            primaries: plan.moves.iter().map(|it| (it.partition, [it.from.first(), it.to.first()])).collect(),
            new_hash: plan.changes.algorithm()?.map(|algorithm| algorithm.key_hash_name()),
            pool,
            moves: RequestMoves { backends: backends.collect(), ..RequestMoves::default() },
        })
    }

    fn add(&mut self, key: &BriefExplanation, count: u64) -> Result<(), String> {
        let moves = &mut self.moves;
        let is_of_other_pool = |pool: &String| Some(pool) != self.pool.as_ref();
        if key.place.as_ref().is_some_and(|place| place.pool.as_ref().is_none_or(is_of_other_pool)) {
            moves.elsewhere += count;
            return Ok(());
        }
        if let Some(hash) = self.new_hash.filter(|hash| *hash != key.hashed_by) {
            return Err(format!(
                "the new placement hashes keys by {hash}, so nearly all requests move; take --keys out"
            ));
        }
        let primary = key.owners.first().map(|owner| &owner.id);
        let [before, after] = self.primaries.get(&key.partition).copied().unwrap_or([primary; 2]);
        moves.add(count, before != after);
        if let Some(id) = before {
            *moves.backends.entry(id.clone()).or_default().before.get_or_insert(0) += count;
        }
        if let Some(id) = after {
            *moves.backends.entry(id.clone()).or_default().after.get_or_insert(0) += count;
        }
        Ok(())
    }
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}
