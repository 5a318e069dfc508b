//! `/v1/explain` and `/v1/explain/all`: finds the route and the pool that a question about keys is about.

use std::sync::Arc;

use hyper::body::Incoming;
use hyper::{Method, Request};
use ringway_proxy::{KeySource, RouteOptions, RoutingOptions};

use crate::answer::{AdminRefusal, AdminResponse, json, json_or_refusal};
use crate::api::{BriefExplanation, Explanation, PoolExplanationView};
use crate::explain::{self, ExplainQuery, KeyQuestion};
use crate::handlers::body_of;
use crate::{AdminState, pools, protocols, tables};

/// The keys of a request.
struct Question {
    keys: Vec<Vec<u8>>,
    response: ResponseForm,
    route: Option<String>,
}

enum ResponseForm {
    One,
    List,
    BriefList,
}

/// Explains keys on one route, or in one pool. `process` knows the tables. `of_page` is the state of `pool`, or of the only
/// pool.
pub(super) async fn one_place(
    process: &Arc<AdminState>,
    of_page: Arc<AdminState>,
    pool: Option<&str>,
    request: Request<Incoming>,
) -> AdminResponse {
    let explained = async {
        let Question { keys, response, route } = Question::read(request).await?;
        let mut options = (process.sources.routing)();
        if let Some(pool) = pool {
            let RoutingOptions { routes, .. } = Arc::make_mut(&mut options);
            // A table may name any pool, but no pool with a listener of its own.
            let has_routes = of_page.sources.protocol.traits().has_routes;
            routes.retain(|route| has_routes && route.policy.reaches(pool));
        }
        let route = match route {
            Some(name) => {
                Some(explain::find_route(&name, &options.routes).map_err(|it| bad("bad_route", it))?)
            }
            None => pools::default_route(process, &options, pool)?,
        };
        let mut explained = match route {
            Some(route) if pool.is_none() || route.policy.pool_by_key.is_some() => {
                on_route(process, &options, route, keys).await?
            }
            route => in_pool(&of_page, route, &keys),
        };
        pool.inspect(|pool| tables::note_other_pools(&mut explained, pool));
        Ok::<_, AdminRefusal>(match response {
            ResponseForm::One => json(&explained.pop()),
            ResponseForm::List => json(&explained),
            ResponseForm::BriefList => {
                json(&Vec::from_iter(explained.into_iter().map(BriefExplanation::from)))
            }
        })
    };
    explained.await.unwrap_or_else(AdminRefusal::into_response)
}

/// Explains a key on each route that reads one, and in each pool with a listener of its own. `only` restricts the list to one pool.
pub(super) async fn all_places(
    process: &Arc<AdminState>,
    only: Option<&str>,
    request: Request<Incoming>,
) -> AdminResponse {
    let explained = async {
        let Question { mut keys, .. } = Question::read(request).await?;
        keys.truncate(1);
        let (options, mut all) = ((process.sources.routing)(), Vec::new());
        for route in &options.routes {
            if route.policy.has_answer() || matches!(route.key, KeySource::Unkeyed) {
                continue;
            }
            // A pool whose list is not read yet has no place for the key.
            for explanation in on_route(process, &options, route, keys.clone()).await.unwrap_or_default() {
                let of_table = explanation.place.as_ref().and_then(|place| place.pool.clone());
                let pool = of_table.or_else(|| route.policy.pool.clone());
                all.push(PoolExplanationView { route: Some(route.name.clone()), pool, explanation });
            }
        }
        for (name, pool) in pools::awake(process) {
            if !pool.sources.protocol.traits().has_routes {
                let entry =
                    |explanation| PoolExplanationView { route: None, pool: Some(name.clone()), explanation };
                all.extend(in_pool(&pool, None, &keys).into_iter().map(entry));
            }
        }
        all.retain(|entry| only.is_none() || entry.pool.as_deref() == only);
        Ok(all)
    };
    json_or_refusal(explained.await)
}

async fn on_route(
    process: &Arc<AdminState>,
    options: &RoutingOptions,
    route: &RouteOptions,
    keys: Vec<Vec<u8>>,
) -> Result<Vec<Explanation>, AdminRefusal> {
    match &route.policy.pool_by_key {
        Some(by_key) => tables::explain_keys(process, options, route, by_key, keys).await,
        None => Ok(in_pool(&*pools::of_route(process, Some(route)).await?, Some(route), &keys)),
    }
}

fn in_pool(state: &AdminState, route: Option<&RouteOptions>, keys: &[Vec<u8>]) -> Vec<Explanation> {
    let map = state.sources.snapshot.load();
    let routing_state = state.routing_state(&map);
    let explain_key = |key: &Vec<u8>| match state.sources.protocol.locate(&map, key) {
        Some(location) => {
            let mut explanation = protocols::explain(&location, &map, &routing_state, key);
            for owner in &mut explanation.owners {
                crate::views::correct_zone(&*state.sources.protocol, &owner.id, &mut owner.zone);
            }
            explanation
        }
        None => explain::explain(&map, &routing_state, route, key),
    };
    keys.iter().map(explain_key).collect()
}

impl Question {
    /// Reads the keys from a JSON body, from a body with one key in each line, or else from the query.
    async fn read(request: Request<Incoming>) -> Result<Self, AdminRefusal> {
        let (query, headers) = (request.uri().query().map(str::to_owned), request.headers().clone());
        let query = ExplainQuery::parse(query.as_deref());
        let body =
            if request.method() == Method::POST { body_of(request).await? } else { Default::default() };
        let bad_key = |detail| bad("bad_key", detail);
        if let Some(question) = KeyQuestion::parse(&headers, &body) {
            let question = question.map_err(bad_key)?;
            let keys = vec![question.key().map_err(bad_key)?.to_vec()];
            return Ok(Self { keys, response: ResponseForm::One, route: question.route.or(query.route) });
        }
        let keys = explain::keys_of_lines(&body).map_err(bad_key)?;
        if keys.is_empty() {
            let keys = vec![query.key().map_err(bad_key)?];
            return Ok(Self { keys, response: ResponseForm::One, route: query.route });
        }
        let response = if query.is_brief { ResponseForm::BriefList } else { ResponseForm::List };
        Ok(Self { keys, response, route: query.route })
    }
}

fn bad(reason: &'static str, detail: String) -> AdminRefusal {
    AdminRefusal::bad_request(reason, detail, "")
}
