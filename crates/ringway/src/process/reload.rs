//! `ringway reload`: a proxy reads its configuration file again and applies it to new requests.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ringway_admin::api::ReloadView;
use ringway_admin::{ConfigReloader, ListProtocol};
use ringway_backends::{BackendSettings, BackendsReloader};
use ringway_config::{
    Config, FileSettings, GroupSettings, LoadedConfig, PoolSettings, Problem, Problems, ProxyConfig, Severity,
};
use ringway_proxy::metrics::{Metrics, RegisterError};
use ringway_proxy::{ProxyReloader, RouteOptions, RoutingOptions};
use ringway_reason::finding::{Code, Finding, Subject};
use ringway_topology::Algorithm;
use tokio::runtime::Handle;

use super::certificates::Certificates;
use super::key_routing::DesiredKeyRouting;
use super::pools::{PoolReply, Pools, names_for_http};
use super::reload_counts::ReloadCounts;
use super::span_exporter::SpanExporter;
use super::tables::Tables;

/// The sections whose changes a reload applies (*live* sections). Changes in all other sections need a restart.
const RELOADABLE_SECTIONS: [&str; 14] = [
    "routes",
    "front_door",
    "upstream",
    "retry_budget",
    "hold",
    "outlier",
    "headers",
    "trusted",
    "tls",
    "backends",
    "pools",
    "tables",
    "tracing",
    "confirm",
];
/// Settings in [`RELOADABLE_SECTIONS`] sections whose changes need a restart nevertheless.
const RESTART_SETTINGS: [&str; 1] = ["headers.pseudonym"];

const RELOADS: [&str; 2] = [
    "config_reloads_total",
    "Reloads of the configuration file, by outcome. A failed reload changes nothing.",
];

/// The configuration file of a process, and its settings at the start.
pub(crate) struct ConfigFile {
    pub(crate) path: PathBuf,
    pub(crate) settings: FileSettings,
}

/// The parts of a proxy that a reload changes.
pub(super) struct ReloadableParts {
    pub(super) proxy: ProxyReloader,
    /// Changes the settings of listed backends. `None` in a gossip group.
    pub(super) backends: Option<BackendsReloader>,
    pub(super) pools: Arc<Pools>,
    pub(super) tables: Arc<Tables>,
    pub(super) spans: Arc<SpanExporter>,
    /// Whether all servers are in pools, which cannot change before a restart.
    pub(super) has_pools_only: bool,
    pub(super) certificates: Arc<Certificates>,
    /// The placement algorithm, which cannot change before a restart.
    pub(super) placement: Algorithm,
    /// The group of companions, which cannot change before a restart.
    pub(super) group: Option<GroupSettings>,
}

/// Reloads the configuration file of a proxy.
pub(crate) struct Reloader {
    path: PathBuf,
    /// The settings at the start. A difference in a section that is not live needs a restart.
    initial: FileSettings,
    /// The settings in use. Locked during a reload, so that reloads run one after the other.
    current: Mutex<FileSettings>,
    parts: ReloadableParts,
    counts: Arc<ReloadCounts>,
    last: Mutex<LastReload>,
}

/// What the last reload found, which the next start would find as well.
#[derive(Default)]
struct LastReload {
    /// Why the file was refused.
    refused: Option<Refusal>,
    /// The settings whose changes need a restart.
    needs_restart: Vec<String>,
}

/// Why a reload changed nothing.
#[derive(Clone)]
struct Refusal {
    /// All problems, as `ringway check` prints them.
    problems: String,
    /// The first error, in one line.
    first_error: String,
    /// Only tables have problems, so a proxy would start.
    is_of_tables: bool,
}

impl From<String> for Refusal {
    fn from(error: String) -> Self {
        Self { problems: error.clone(), first_error: error, is_of_tables: false }
    }
}

impl From<Problems> for Refusal {
    fn from(problems: Problems) -> Self {
        let first = problems.list.iter().find(|problem| problem.severity == Severity::Error);
        let first_error = first.map(Problem::summary).unwrap_or_default();
        Self { problems: problems.to_string(), first_error, is_of_tables: false }
    }
}

impl Reloader {
    /// Creates the reloader of a proxy that was started with `file`. Registers the metric that counts reloads.
    ///
    /// # Errors
    /// The metric is already registered.
    pub(super) fn new(
        file: ConfigFile,
        parts: ReloadableParts,
        metrics: &Metrics,
    ) -> Result<Self, RegisterError> {
        let [name, help] = RELOADS;
        let counts = ReloadCounts::register(name, help, metrics)?;
        let ConfigFile { path, settings: initial } = file;
        let current = Mutex::new(initial.clone());
        Ok(Self { path, initial, current, parts, counts, last: Mutex::default() })
    }

    fn last(&self) -> MutexGuard<'_, LastReload> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn apply(&self, current: &mut FileSettings) -> Result<ReloadView, Refusal> {
        let (loaded, settings) = ringway_config::load_with_settings(&self.path)?;
        let LoadedConfig { config: Config::Proxy(mut config), warnings } = loaded else {
            return Err(format!(
                "{} has a `node:` section, which a proxy's file must not have",
                self.path.display()
            )
            .into());
        };
        let state = self.parts.pools.state_file();
        super::state::keep_committed_lists(state, &mut config)?;
        let key_routing = DesiredKeyRouting::of(&config, state).follow(state.key_routing())?;
        let ProxyConfig {
            cluster, mut proxy, backends, group, pools, tables, has_pools_only, tracing, ..
        } = *config;
        let mut warnings: Vec<String> = warnings.iter().map(ToString::to_string).collect();
        let differing = current.changed(&settings);
        let is_of_clients = |name: &String| name.starts_with("edge.client_tls");
        let deferred = match has_pools_only == self.parts.has_pools_only {
            // The file's routes may rely on the new setting to keep clients out.
            _ if self.initial.changed(&settings).iter().any(is_of_clients) => DeferredSections::all(
                "`edge.client_tls` has changed: nothing of the file is active before a restart",
            ),
            true if group.is_some() && self.parts.group.is_none() => DeferredSections::all(
                "the proxy joins a group of companions only at its start: nothing of the file is active before a restart",
            ),
            true if self.parts.pools.redis().need_restart(&pools) => DeferredSections::all(
                "a pool of Redis servers is new or gone, or has another placement, `listen`, `tls` or `cache`: \
                 nothing of the file is active before a restart",
            ),
            true if self.may_expose_former_backends(&proxy.routing, backends.as_ref(), &pools) => {
                DeferredSections::all(
                    "`upstream.tls` is removed for backends that are no list of IP addresses, so former backends could \
                     get clear text: nothing of the file is active before a restart",
                )
            }
            true => self.deferred_sections(cluster.algorithm, backends.as_ref(), proxy.edge.tls.is_some()),
            false => DeferredSections::all(
                "backends outside `pools` were added or taken out: nothing of it is active before a restart",
            ),
        };
        let is_deferred = |name: &str| deferred.sections.contains(&FileSettings::section(name));
        let (held_back, mut changed): (Vec<_>, Vec<_>) =
            differing.into_iter().filter(|name| is_reloadable(name)).partition(|name| is_deferred(name));
        if !held_back.is_empty() {
            warnings.extend(deferred.why.map(str::to_owned));
        }
        let mut needs_restart = self.initial.changed(&settings);
        needs_restart.retain(|name| !is_reloadable(name));
        needs_restart.extend(held_back);
        let joins_by = |it: &GroupSettings| (it.gossip.seeds.clone(), it.gossip.keyring_file.clone());
        if group
            .as_ref()
            .zip(self.parts.group.as_ref())
            .is_some_and(|(new, old)| joins_by(new) != joins_by(old))
        {
            let is_of_group =
                |name: &String| name.ends_with(".gossip.seeds") || name.ends_with(".gossip.keyring_file");
            changed.retain(|name| !is_of_group(name));
            needs_restart.extend(self.initial.changed(&settings).into_iter().filter(is_of_group));
        }
        let (mut holds, mut replies) = (BTreeMap::new(), Vec::new());
        if !is_deferred("routes") {
            let before = self.parts.proxy.routing();
            proxy.routing.pools = self.parts.pools.options(&pools);
            let prepared = self.parts.spans.prepare(tracing.as_ref());
            proxy.routing.tracing = prepared.map_err(|error| format!("the exporter of spans: {error}"))?;
            let switched = (before.tracing.is_some() != tracing.is_some()).then(|| "tracing".to_owned());
            for section in upstream_tls_changed(&before, &proxy.routing).into_iter().chain(switched) {
                // If no setting in the section differs, either the certificate files have new content, or an empty section
                // (`{}`) was added or removed.
                if !changed.iter().any(|name| name.starts_with(&section)) {
                    changed.push(section);
                }
            }
            if let Some(at) = changed.iter().position(|name| name == "routes") {
                changed.splice(at..=at, routes_changed(&before, &proxy.routing));
            }
            let mut tables = self.parts.tables.prepare(tables, names_for_http(&pools));
            if let Some(first) = tables.problems.first() {
                let (problems, first_error) = (tables.problems.join("\n"), first.clone());
                return Err(Refusal { problems, first_error, is_of_tables: true });
            }
            tables.add_to(&mut proxy.routing);
            // TLS and the list change in one step: requests wait until the servers of the former list are gone.
            holds = self.parts.proxy.hold_for_new_tls(&proxy.routing);
            self.parts
                .proxy
                .reload(proxy.routing, proxy.edge.tls.as_ref())
                .map_err(|error| error.to_string())?;
            state.set_key_routing(key_routing);
            self.parts.tables.set(tables);
            self.parts.spans.set(tracing);
            self.parts.pools.redis().describe_reload(&pools, &mut changed, &mut warnings);
            let mut at_once = pools.clone();
            for (_, pool) in at_once.iter_mut().filter(|(name, _)| holds.contains_key(&Some((*name).clone())))
            {
                pool.backends.hold_removed = Duration::ZERO;
            }
            let is_held = |(name, _): &(String, PoolReply)| holds.contains_key(&Some(name.clone()));
            let (held, others): (Vec<_>, Vec<_>) =
                self.parts.pools.set(at_once).into_iter().partition(is_held);
            warnings.extend(held.into_iter().filter_map(pool_warning));
            holds.retain(|name, _| name.is_none());
            replies = others;
            replies.extend(self.parts.pools.set(pools));
        }
        if let Some(backends) = backends.filter(|_| !is_deferred("backends")) {
            if !holds.is_empty() {
                self.reload_backends(BackendSettings { hold_removed: Duration::ZERO, ..backends.clone() });
            }
            holds.clear();
            warnings.extend(self.reload_backends(backends));
        }
        drop(holds);
        let of_pools: Vec<_> =
            replies.into_iter().filter_map(pool_warning).filter(|it| !warnings.contains(it)).collect();
        warnings.extend(of_pools);
        let pending = self.pending_changes();
        let needs_commit = !pending.is_empty();
        warnings.extend(pending);
        *current = settings.with_sections_of(current, is_deferred);
        Ok(ReloadView { changed, needs_restart, warnings, needs_commit })
    }

    /// A warning for each list of HTTP backends and each new table that is not in use before a commit.
    fn pending_changes(&self) -> Vec<String> {
        let of_backends = self.parts.backends.as_ref().and_then(BackendsReloader::pending_change);
        let of_backends = of_backends.map(|change| ("backends".to_owned(), change));
        let of_pools = self.parts.pools.pending_changes().into_iter();
        let of_pools = of_pools.map(|(name, change)| (format!("pools.{name}"), change));
        let warning = |(section, change)| format!("{section}: {}", ListProtocol::finding(&change));
        of_backends.into_iter().chain(of_pools).map(warning).chain(self.parts.tables.without_rows()).collect()
    }

    /// Whether the file turns TLS off for a source that may give no list. The former backends would then stay in use.
    fn may_expose_former_backends(
        &self,
        routing: &RoutingOptions,
        backends: Option<&BackendSettings>,
        pools: &BTreeMap<String, PoolSettings>,
    ) -> bool {
        let before = self.parts.proxy.routing();
        let loses_tls = before.upstream.tls.is_some() && routing.upstream.tls.is_none();
        if loses_tls && backends.is_some_and(|backends| !backends.source.is_fixed()) {
            return true;
        }
        pools.iter().any(|(name, pool)| {
            let had_tls = before.pools.get(name).is_some_and(|former| former.tls.is_some());
            had_tls && pool.tls.is_none() && !pool.backends.source.is_fixed()
        })
    }

    /// The live sections whose changes in this file need a restart.
    fn deferred_sections(
        &self,
        placement: Algorithm,
        backends: Option<&BackendSettings>,
        has_tls: bool,
    ) -> DeferredSections {
        if backends.is_some() != self.parts.backends.is_some() {
            // The file's routes are written for its servers, but the old servers stay in use until the restart.
            return DeferredSections::all(
                "the file changes from `backends` to `gossip` or back: none of it is active before a restart",
            );
        }
        let mut deferred = DeferredSections { sections: Vec::new(), why: None };
        if has_tls != self.parts.certificates.has_listener() {
            // A running listener cannot switch between TLS and plain text.
            deferred.sections.push("tls");
        }
        if placement != self.parts.placement && backends.is_some() {
            deferred.sections.push("backends");
            deferred.why = Some(
                "changes of `backends` wait for the restart that changes `cluster.placement`, because ring names depend on it",
            );
        }
        deferred
    }

    /// Applies new settings of the backends. Returns a warning if the new source gives no valid list.
    fn reload_backends(&self, settings: BackendSettings) -> Option<String> {
        let reloader = self.parts.backends.as_ref()?;
        let source = settings.source.to_string();
        let problem = Handle::current().block_on(reloader.reload(settings)).err()?;
        Some(format!(
            "{source} cannot be used yet: {problem}; the last list stays in use while {source} is retried; see `ringway status`"
        ))
    }
}

impl ConfigReloader for Reloader {
    fn reload(&self, by: &str) -> Result<ReloadView, String> {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        let outcome = self.apply(&mut current).map_err(|refusal| {
            self.last().refused = Some(refusal.clone());
            refusal.problems
        });
        match &outcome {
            Ok(ReloadView { changed, needs_restart, warnings, .. }) => {
                for warning in warnings {
                    tracing::warn!("{warning}");
                }
                self.counts.add(true);
                *self.last() = LastReload { refused: None, needs_restart: needs_restart.clone() };
                self.parts.certificates.forget_failures();
                let (changed, needs_restart) = (changed.join(", "), needs_restart.join(", "));
                tracing::info!(by, changed, needs_restart, "the configuration file was read again");
            }
            Err(problems) => {
                self.counts.add(false);
                tracing::error!(
                    by,
                    "the configuration file is invalid, and nothing has changed:\n{problems}"
                );
            }
        }
        outcome
    }

    fn findings(&self) -> Vec<Finding> {
        let (last, path) = (self.last(), self.path.display());
        let warning = |code, fault, remedy: &str| Finding::warning(code, Subject::Process, fault, remedy);
        let of_file = match &last.refused {
            Some(Refusal { first_error, is_of_tables: true, .. }) => Some(warning(
                Code::ReloadRefused,
                format!("the last reload was refused: {first_error}"),
                "correct it, then run `ringway reload`; after a restart, requests that need the table would get 503",
            )),
            Some(Refusal { first_error, .. }) => Some(warning(
                Code::ReloadRefused,
                format!("the last reload was refused, and a restart would fail: {first_error}"),
                &format!(
                    "correct the file until `ringway check {path}` accepts it, then run `ringway reload`"
                ),
            )),
            None if last.needs_restart.is_empty() => None,
            None => Some(warning(
                Code::RestartNeeded,
                format!("{path} has changes that need a restart: {}", last.needs_restart.join(", ")),
                "run `ringway restart`, or undo them and run `ringway reload`",
            )),
        };
        of_file.into_iter().collect()
    }
}

/// Live sections whose changes are deferred until a restart.
struct DeferredSections {
    sections: Vec<&'static str>,
    /// The reason for the restart, if the names of the settings do not explain it.
    why: Option<&'static str>,
}

impl DeferredSections {
    fn all(why: &'static str) -> Self {
        Self { sections: RELOADABLE_SECTIONS.to_vec(), why: Some(why) }
    }
}

/// Waits until a pool has applied its new settings. Returns a warning if its new list cannot be used yet.
fn pool_warning((name, reply): (String, PoolReply)) -> Option<String> {
    let problem = reply.blocking_recv().ok()?.err()?;
    Some(format!("the list of the pool `{name}` cannot be used yet: {problem}"))
}

fn is_reloadable(name: &str) -> bool {
    RELOADABLE_SECTIONS.contains(&FileSettings::section(name)) && !RESTART_SETTINGS.contains(&name)
}

/// The sections about TLS to the servers whose settings or files have changed.
fn upstream_tls_changed(before: &RoutingOptions, after: &RoutingOptions) -> Vec<String> {
    let own = (before.upstream.tls != after.upstream.tls).then(|| "upstream.tls".to_owned());
    let pools = after.pools.iter().filter_map(|(name, pool)| {
        let has_changed = before.pools.get(name).is_some_and(|before| before.tls != pool.tls);
        has_changed.then(|| format!("pools.{name}.upstream.tls"))
    });
    own.into_iter().chain(pools).collect()
}

/// One line per route that is new, changed or gone. Routes are matched by name.
fn routes_changed(before: &RoutingOptions, after: &RoutingOptions) -> Vec<String> {
    let find = |options: &RoutingOptions, name: &str| -> Option<RouteOptions> {
        options.routes.iter().find(|route| route.name == name).cloned()
    };
    let mut changed = Vec::new();
    for route in &after.routes {
        match find(before, &route.name) {
            None => changed.push(format!("routes: `{}` is new", route.name)),
            Some(old) if old != *route => changed.push(format!("routes: `{}` has changed", route.name)),
            Some(_) => {}
        }
    }
    let removed = before.routes.iter().filter(|route| find(after, &route.name).is_none());
    changed.extend(removed.map(|route| format!("routes: `{}` is gone", route.name)));
    if changed.is_empty() {
        changed.push("routes".to_owned());
    }
    changed
}

#[cfg(test)]
mod tests;
