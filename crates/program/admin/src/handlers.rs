//! The handlers of the admin pages. `answer` is the entry point: it checks path, method and origin of a request.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::header::{ALLOW, CONTENT_TYPE, HeaderValue, LOCATION};
use hyper::{Method, Request, StatusCode};
use prometheus::{Registry, TextEncoder};
use ringway_member::clock::{Clock, wall_generation};
use ringway_node::PartitionReport;
use ringway_topology::{Map, Ownership, Partition, Placement};
use serde::Serialize;

use super::access::{self, AdminPeer};
use super::answer::{
    AdminRefusal, AdminResponse, html_page, json, json_or_refusal, json_with_etag, problem, text,
};
use super::api::{HereView, ReloadView};
use super::dump::Leftovers;
use super::routes::AdminPage;
use super::views::PartitionContext;
use super::{
    AdminSources, AdminState, BODY_BYTES_MAX, CommitView, announced, backup, browser, compaction, desired,
    dump, explain, explain_keys, force, hot, keys, moves, orders, overview, plans, pools, protocols, ready,
    restart, stores, tables, views,
};
use crate::query::{only_parameter, parameters};
use crate::ui;

/// The header that a request for a change must have, unless its body is JSON. Another site's web page cannot make a
/// browser send this header or a JSON body without a CORS preflight, which this listener does not allow.
pub(crate) const OPERATOR_HEADER: &str = "ringway-admin";

/// Handles a request from `peer`.
pub(super) async fn answer(
    state: &Arc<AdminState>,
    peer: &AdminPeer,
    request: Request<Incoming>,
) -> AdminResponse {
    let whole_path = request.uri().path().to_owned();
    // The page of a pool asks for paths relative to its own.
    if let Some(name) = whole_path.strip_prefix("/pools/").filter(|name| !name.contains('/'))
        && let Ok(location) = HeaderValue::from_str(&format!("/pools/{name}/"))
    {
        let mut response = text(StatusCode::PERMANENT_REDIRECT, "");
        response.headers_mut().insert(LOCATION, location);
        return response;
    }
    let (pool, path) = pools::split_path(&whole_path);
    let Some(page) = AdminPage::of(path) else {
        return problem(StatusCode::NOT_FOUND, "not_found", format!("no such page: {path}"));
    };
    if !page.methods().contains(request.method()) {
        return method_not_allowed(path, page.methods());
    }
    if let Err(refusal) = browser::refuse_foreign_page(&request, &state.sources.hosts) {
        return refusal.into_response();
    }
    let tokens = state.sources.tokens.as_ref();
    if let Err(refusal) =
        access::check(tokens, state.sources.has_tls, &state.sources.hosts, peer, &page, request.headers())
    {
        return refusal.into_response();
    }
    if page.changes() && !is_from_an_operator(&request) {
        return not_from_an_operator().into_response();
    }
    match pools::state_for(state, pool, &page).await {
        Ok(state)
            if state.sources.protocol.traits().supervises_backends()
                && (matches!(page, AdminPage::Plans | AdminPage::Commit(_))
                    || matches!(page, AdminPage::Order(..)) && state.sources.view().servers.is_none()) =>
        {
            protocols::no_moves(&*state.sources.protocol).into_response()
        }
        Ok(state) if page.changes() => change(&state, &page, peer, request).await,
        Ok(of_page) if page == AdminPage::Explain => {
            explain_keys::one_place(state, of_page, pool, request).await
        }
        Ok(_) if page == AdminPage::ExplainAll => explain_keys::all_places(state, pool, request).await,
        Ok(state) => show(&state, &page, request).await,
        Err(refusal) => refusal.into_response(),
    }
}

/// The response while the process starts.
pub(super) fn answer_while_starting<B>(request: &Request<B>) -> AdminResponse {
    match AdminPage::of(request.uri().path()) {
        Some(AdminPage::Livez) => return text(StatusCode::OK, "ok\n"),
        // The page says that the process starts, and shows the cluster as soon as it can.
        Some(AdminPage::Operators) => return html_page(ui::document()),
        _ => {}
    }
    AdminRefusal {
        status: StatusCode::SERVICE_UNAVAILABLE,
        reason: "starting",
        detail: "this process is still starting; after a crash, it checks its store first".to_owned(),
        next: "ask again; the log shows the progress".to_owned(),
    }
    .into_response()
}

/// What is left to move may need a placement, which would block gossip on this runtime.
async fn scrape(state: Arc<AdminState>) -> AdminResponse {
    let encode = move || state.metrics.as_ref().map_or_else(no_such_page, |all| metrics(all.registry()));
    let encoded = tokio::task::spawn_blocking(encode).await;
    encoded.unwrap_or_else(|error| problem(StatusCode::INTERNAL_SERVER_ERROR, "metrics", error.to_string()))
}

async fn show(state: &Arc<AdminState>, page: &AdminPage<'_>, request: Request<Incoming>) -> AdminResponse {
    let sources = &state.sources;
    let map = sources.snapshot.load();
    match page {
        AdminPage::Operators => html_page(ui::document()),
        AdminPage::Livez => text(StatusCode::OK, "ok\n"),
        AdminPage::Readyz => ready::readyz(state).await,
        AdminPage::Metrics => {
            overview::ask_nodes_after_scrape(state);
            scrape(Arc::clone(state)).await
        }
        AdminPage::Map => shown_map(state, &map, &request).await,
        AdminPage::Members => blocking(state, overview::members).await,
        AdminPage::Overview => overview::overview(state).await,
        AdminPage::Owners => overview::owners(state, request.uri().query()).await,
        AdminPage::Report => json_or_refusal(own_report(sources, &map).await),
        AdminPage::CpuWait => json(&sources.store.as_ref().and_then(|_| (sources.cpu_wait)())),
        AdminPage::Partitions => partitions(sources, &map, &request).await,
        AdminPage::Partition(number) => json_or_refusal(partition(sources, &map, number).await),
        AdminPage::Events => events(sources, request.uri().query()),
        AdminPage::Hot => json(&hot::view(&(sources.key_rates)(), &map)),
        AdminPage::Stores(_) => stores::view(&sources.view()).map_or_else(no_such_page, |view| json(&view)),
        AdminPage::Dump => dump::respond(sources, &map, Leftovers::Included).await,
        AdminPage::OwnedDump => dump::respond(sources, &map, Leftovers::LeftOut).await,
        AdminPage::Backup => {
            backup::respond(sources, request).await.unwrap_or_else(AdminRefusal::into_response)
        }
        AdminPage::Keys => json_or_refusal(keys::show(sources)),
        AdminPage::Pools => blocking(state, overview::pools).await,
        AdminPage::TableRows(name) => match after(request.uri().query()) {
            Ok(after) => json_or_refusal(tables::rows(sources, name, after).await),
            Err(detail) => problem(StatusCode::BAD_REQUEST, "bad_query", detail),
        },
        AdminPage::Plans => {
            let lists_moves = !parameters(request.uri().query()).any(|pair| pair == ("moves", "0"));
            match body_of(request).await {
                Ok(body) => json_or_refusal(plans::preview(sources, &map, &body, lists_moves).await),
                Err(refusal) => refusal.into_response(),
            }
        }
        AdminPage::ExplainRequest => match body_of(request).await {
            Ok(body) => json_or_refusal(explain::request(state, &body).await),
            Err(refusal) => refusal.into_response(),
        },
        // `answer` passes these to `explain_keys` and `change`. They are named so that a new page cannot be forgotten here.
        AdminPage::Explain
        | AdminPage::ExplainAll
        | AdminPage::Commit(_)
        | AdminPage::CommitAndMove(_)
        | AdminPage::Order(..)
        | AdminPage::EvictVanished
        | AdminPage::Force
        | AdminPage::ForceOne(_)
        | AdminPage::Compact
        | AdminPage::Reload
        | AdminPage::Restart
        | AdminPage::Pause(_)
        | AdminPage::InstallKey
        | AdminPage::Key(..)
        | AdminPage::RowOrder(..)
        | AdminPage::Demo(..) => no_such_page(),
    }
}

/// Handles pages that change something. Each change is logged with the operator's address.
async fn change(
    state: &Arc<AdminState>,
    page: &AdminPage<'_>,
    peer: &AdminPeer,
    request: Request<Incoming>,
) -> AdminResponse {
    let sources = &state.sources;
    let query = request.uri().query().unwrap_or_default().to_owned();
    // Read the body even though most changes have none: an unread body would end the connection.
    let body = match body_of(request).await {
        Ok(body) => body,
        Err(refusal) => return refusal.into_response(),
    };
    let map = sources.snapshot.load();
    let by = format!("{peer} at {}", sources.id);
    match page {
        AdminPage::Commit(digest) => json_or_refusal(commit(sources, &map, digest, &body, &by).await),
        AdminPage::CommitAndMove(digest) => {
            json_or_refusal(protocols::commit_and_move(sources, digest, &body, &by).await)
        }
        AdminPage::Order(id, verb) => json_or_refusal(orders::order(sources, &map, id, *verb, &by).await),
        AdminPage::EvictVanished => json_or_refusal(announced::evict_vanished(sources, &by).await),
        AdminPage::Force => match force::parse(&body) {
            Ok(request) => json_or_refusal(force::force_partitions(sources, &map, &request, &by).await),
            Err(refusal) => refusal.into_response(),
        },
        AdminPage::ForceOne(number) => match force::parse(&body) {
            Ok(request) => {
                json_or_refusal(force::force_partition(sources, &map, number, &request, &by).await)
            }
            Err(refusal) => refusal.into_response(),
        },
        AdminPage::Compact => json_or_refusal(compaction::compact(state, &body, &by).await),
        AdminPage::Reload => json_or_refusal(reload(sources, by).await),
        AdminPage::Restart => json_or_refusal(restart::restart(sources.restart.as_ref(), &by).await),
        AdminPage::Pause(paused) => json_or_refusal(match protocols::pause(sources, *paused, &by).await {
            Some(result) => result,
            None => orders::pause(sources, &map, *paused, &by).await,
        }),
        AdminPage::InstallKey => json_or_refusal(keys::install(sources, &body, &by).await),
        AdminPage::Key(id, verb) => json_or_refusal(keys::order(sources, id, *verb, &body, &by).await),
        AdminPage::Demo(id, verb) => json_or_refusal(orders::demo(sources, id, *verb, &by).await),
        AdminPage::RowOrder(table, verb) => {
            json_or_refusal(moves::order(sources, table, *verb, &query, &by).await)
        }
        AdminPage::Operators
        | AdminPage::Livez
        | AdminPage::Readyz
        | AdminPage::Metrics
        | AdminPage::Map
        | AdminPage::Members
        | AdminPage::Overview
        | AdminPage::Owners
        | AdminPage::Report
        | AdminPage::CpuWait
        | AdminPage::Partitions
        | AdminPage::Partition(_)
        | AdminPage::Explain
        | AdminPage::ExplainRequest
        | AdminPage::ExplainAll
        | AdminPage::Events
        | AdminPage::Hot
        | AdminPage::Stores(_)
        | AdminPage::Dump
        | AdminPage::OwnedDump
        | AdminPage::Backup
        | AdminPage::Plans
        | AdminPage::Pools
        | AdminPage::TableRows(_)
        | AdminPage::Keys => no_such_page(),
    }
}

/// Commits the change of a table or of a pool, or else a plan.
async fn commit(
    sources: &AdminSources,
    map: &Map,
    digest: &str,
    body: &[u8],
    by: &str,
) -> Result<CommitView, AdminRefusal> {
    // A table and a pool may have the same name.
    if !protocols::offers(sources, digest)
        && let Some(result) = tables::commit(sources, digest, by).await
    {
        return result;
    }
    match protocols::commit(sources, digest, body, by).await {
        Some(result) => result,
        None => plans::commit(sources, map, digest, by).await,
    }
}

fn no_such_page() -> AdminResponse {
    problem(StatusCode::NOT_FOUND, "not_found", "no such page".to_owned())
}

/// The response of a view that may block the thread.
async fn blocking<T: Serialize + Send + 'static>(
    state: &Arc<AdminState>,
    view: fn(&AdminState) -> T,
) -> AdminResponse {
    let state = Arc::clone(state);
    match tokio::task::spawn_blocking(move || view(&state)).await {
        Ok(view) => json(&view),
        Err(error) => problem(StatusCode::INTERNAL_SERVER_ERROR, "overview", error.to_string()),
    }
}

/// Reloads the configuration file.
async fn reload(sources: &AdminSources, by: String) -> Result<ReloadView, AdminRefusal> {
    let Some(reloader) = sources.reloader.clone() else {
        return Err(AdminRefusal::conflict(
            "no_file_to_reload",
            "this process reads no configuration file again",
            "only a proxy that was started with a file can; restart a storage node to change its settings",
        ));
    };
    sources.restart.iter().try_for_each(restart::RestartHandle::admit_reload)?;
    // Reload on a blocking thread, because reading files and certificates may take long on a slow disk.
    let reloaded = tokio::task::spawn_blocking(move || reloader.reload(&by)).await;
    let refuse = |problems| {
        let next = "correct the file and reload again; the old configuration stays in use meanwhile";
        AdminRefusal::conflict("bad_configuration", problems, next)
    };
    reloaded.unwrap_or_else(|error| Err(error.to_string())).map_err(refuse)
}

fn method_not_allowed(path: &str, allowed: &[Method]) -> AdminResponse {
    let names = allowed.iter().map(Method::as_str).collect::<Vec<_>>().join(", ");
    let mut response =
        problem(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", format!("{path} takes {names}"));
    if let Ok(names) = HeaderValue::from_str(&names) {
        response.headers_mut().insert(ALLOW, names);
    }
    response
}

fn is_from_an_operator<B>(request: &Request<B>) -> bool {
    let headers = request.headers();
    headers.get(OPERATOR_HEADER).is_some_and(|value| value == "1") || browser::is_json(headers)
}

fn not_from_an_operator() -> AdminRefusal {
    AdminRefusal {
        status: StatusCode::FORBIDDEN,
        reason: "not_an_operator",
        detail: "a foreign web page could have made a browser send this change".to_owned(),
        next: "send the header `Ringway-Admin: 1`, or a body of `Content-Type: application/json`".to_owned(),
    }
}

pub(super) async fn body_of(request: Request<Incoming>) -> Result<Bytes, AdminRefusal> {
    match Limited::new(request.into_body(), BODY_BYTES_MAX).collect().await {
        Ok(body) => Ok(body.to_bytes()),
        Err(error) => Err(AdminRefusal {
            status: StatusCode::PAYLOAD_TOO_LARGE,
            ..AdminRefusal::bad_request(
                "bad_body",
                error.to_string(),
                format!("send at most {BODY_BYTES_MAX} bytes"),
            )
        }),
    }
}

/// The map. In `claimed` ownership, the response has no `ETag`, because it shows orders and moves, which the digest
/// does not cover.
async fn shown_map(state: &AdminState, map: &Map, request: &Request<Incoming>) -> AdminResponse {
    let sources = &state.sources;
    let view = sources.view();
    let Some(placement) = desired_placement(sources, map) else {
        return json_with_etag(request, map, || {
            let mut shown = views::map(map, &view, None, None);
            for node in &mut shown.nodes {
                views::correct_zone(&*sources.protocol, &node.id, &mut node.zone);
            }
            shown
        });
    };
    let mut shown = views::map(map, &view, Some(&placement), report(sources, map).await);
    if let Some(claims) = shown.claims.as_mut().filter(|claims| claims.to_move > 0) {
        claims.awaited = state.overview.awaited();
    }
    json(&shown)
}

/// This node's report about its own partitions and its disk; `None` in a router. In `derived` ownership it has only the
/// disk.
pub(super) async fn report(sources: &AdminSources, map: &Map) -> Option<HereView> {
    let store = sources.store.as_ref()?;
    let disk = compaction::disk_view(sources, store);
    if map.settings().ownership == Ownership::Derived {
        return Some(HereView { disk, ..HereView::default() });
    }
    let placement = desired_placement(sources, map)?;
    let unavailable_reasons = views::unavailable_reasons(map, &sources.view());
    let report = views::here_view(&reports(sources).await, &placement, &unavailable_reasons, Clock::now());
    Some(HereView {
        replace_after_seconds: Some(store.replace_after.as_secs_f64()),
        store: Some(store.id.to_string()),
        at_ms: Some(wall_generation()),
        cpu_wait: (sources.cpu_wait)(),
        disk,
        ..report
    })
}

/// The response of `/v1/report`.
async fn own_report(sources: &AdminSources, map: &Map) -> Result<HereView, AdminRefusal> {
    report(sources, map).await.ok_or_else(|| {
        AdminRefusal::not_found(
            "no_report",
            "only a storage node reports about its partitions and its disk",
            "ask the admin listener of a storage node; `ringway members` names them",
        )
    })
}

fn metrics(registry: &Registry) -> AdminResponse {
    match TextEncoder::new().encode_to_string(&registry.gather()) {
        Ok(body) => {
            let mut response = text(StatusCode::OK, body);
            let kind = HeaderValue::from_static(prometheus::TEXT_FORMAT);
            response.headers_mut().insert(CONTENT_TYPE, kind);
            response
        }
        Err(error) => problem(StatusCode::INTERNAL_SERVER_ERROR, "metrics", error.to_string()),
    }
}

/// One page of partitions. In `claimed` ownership, a node adds the state of its copies. That state changes with every
/// write, so the response then has no `ETag`.
async fn partitions(sources: &AdminSources, map: &Map, request: &Request<Incoming>) -> AdminResponse {
    let page = match views::PartitionsQuery::parse(request.uri().query()) {
        Ok(page) => page,
        Err(detail) => return problem(StatusCode::BAD_REQUEST, "bad_query", detail),
    };
    if map.settings().ownership == Ownership::Derived {
        return json_with_etag(request, map, || views::partitions(map, &page, &PartitionContext::default()));
    }
    let context = context(sources, map, reports(sources).await);
    json(&views::partitions(map, &page, &context))
}

/// One partition.
async fn partition(sources: &AdminSources, map: &Map, number: &str) -> Result<impl Serialize, AdminRefusal> {
    let last = map.settings().partitions.get() - 1;
    let partition = number.parse::<u32>().ok().filter(|number| *number <= last).map(Partition);
    let partition = partition.ok_or_else(|| force::no_such_partition(map, number))?;
    let report = match sources.store.as_ref().and_then(|store| store.owner.as_ref()) {
        Some(owner) => owner.partition(partition).await,
        None => None,
    };
    let context = context(sources, map, report.into_iter().collect());
    Ok(views::partition(map, partition, &context))
}

/// The reports of this node's ownership engine.
async fn reports(sources: &AdminSources) -> Vec<PartitionReport> {
    match sources.store.as_ref().and_then(|store| store.owner.as_ref()) {
        Some(owner) => owner.partitions().await,
        None => Vec::new(),
    }
}

fn context(sources: &AdminSources, map: &Map, reports: Vec<PartitionReport>) -> PartitionContext {
    let placement = desired_placement(sources, map);
    let reports: BTreeMap<Partition, PartitionReport> =
        reports.into_iter().map(|report| (report.status.partition, report)).collect();
    let import_bytes_per_second = sources.store.as_ref().and_then(|store| store.import_bytes_per_second);
    let spare_bytes = sources.store.as_ref().map(|store| store.store.spare_bytes());
    let unavailable_reasons = views::unavailable_reasons(map, &sources.view());
    PartitionContext {
        desired: placement,
        reports,
        unavailable_reasons,
        now: Clock::now(),
        import_bytes_per_second,
        spare_bytes,
    }
}

/// The desired placement; `None` in `derived` ownership, and while no node is known.
pub(super) fn desired_placement(sources: &AdminSources, map: &Map) -> Option<Arc<Placement>> {
    if map.settings().ownership == Ownership::Derived {
        return None;
    }
    let membership = desired::membership(map, &sources.view());
    (!membership.nodes().is_empty()).then(|| sources.desired.placement(desired::params(map), &membership))
}

fn events(sources: &AdminSources, query: Option<&str>) -> AdminResponse {
    match after(query) {
        Ok(after) => json(&sources.events.after(after)),
        Err(detail) => problem(StatusCode::BAD_REQUEST, "bad_query", detail),
    }
}

/// Reads `after=NUMBER`. Default: 0.
fn after(query: Option<&str>) -> Result<u64, String> {
    let Some(number) = only_parameter(query, "after", "NUMBER")? else { return Ok(0) };
    number.parse().map_err(|_| format!("after={number}: this path takes after=NUMBER, and nothing else"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn admin_request_needs_json_or_the_ringway_admin_header_to_change_state() {
        let with = |name: &str, value: &str| {
            let request = Request::post("/v1/pause").header(name, value).body(()).unwrap();
            is_from_an_operator(&request)
        };
        assert!(with("ringway-admin", "1") && with("content-type", "application/json; charset=utf-8"));
        for (name, value) in [
            ("content-type", "text/plain"),
            ("content-type", "application/x-www-form-urlencoded"),
            ("content-type", "multipart/form-data; boundary=application/json"),
            ("ringway-admin", "0"),
            ("accept", "application/json"),
        ] {
            assert!(!with(name, value), "{name}: {value}");
        }
    }
}
