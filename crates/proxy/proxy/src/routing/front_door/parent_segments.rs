//! Keeps `..` from leading a request to a path that no route opens at its pool, as in `/public/../secret`.

use http::Method;
use ringway_choice::Reason;

use super::access::{AccessControl, Applicant};
use super::fit::{decoded_host, upper_case_method};
use super::paths::{self, ReadPath};
use crate::routing::head::RoutingHead;
use crate::routing::key::{self, KeySearch};

/// Whether `..` leads out of the route `own`, to a path or a key that is not open at the same pool.
pub(super) fn leave_route(
    access: &AccessControl,
    applicant: &Applicant<'_>,
    own: usize,
) -> Result<bool, Reason> {
    let head = applicant.head;
    if !access.has_plain_servers(own) || !paths::has_parent_segment(head.uri.path()) {
        return Ok(false);
    }
    let mut methods = vec![head.method.clone()];
    methods.extend(upper_case_method(head.method));
    // Servers run the handler of `GET` for `HEAD`.
    if methods.contains(&Method::HEAD) && access.options.routes[own].matching.method != Some(Method::HEAD) {
        methods.push(Method::GET);
    }
    let has_unknown_route = decoded_host(head).is_some() || access.has_ambiguous_query(head);
    let readings = access.client_paths(own, head.uri.path()).into_iter().flat_map(|path| paths::paths(&path));
    for read in readings.filter(|read| read.has_parent && !read.is_loose) {
        for method in &methods {
            if has_unknown_route || is_closed(access, applicant, own, &read, method)? {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

fn is_closed(
    access: &AccessControl,
    applicant: &Applicant<'_>,
    own: usize,
    read: &ReadPath,
    method: &Method,
) -> Result<bool, Reason> {
    let Applicant { head, sender, .. } = *applicant;
    let uri = &paths::with_path(head.uri, &read.path)?;
    let (route, key) = match key::search(access.routes(), RoutingHead { method, uri, ..head }, sender) {
        Ok(KeySearch::Found(found)) => (Some(found.route), found.hashed().to_vec()),
        Ok(KeySearch::InBody { route }) => (Some(route), Vec::new()),
        Err((Reason::ValueTooLong, _)) => return Err(Reason::ValueTooLong),
        Err((_, route)) => (route, Vec::new()),
    };
    let is_within = access.options.routes[own].matching.path.as_ref().is_none_or(|it| it.matches(&read.path));
    // An earlier route takes its paths away from the own one.
    let has_left = !is_within || (method == head.method && route.is_some_and(|route| route < own));
    let is_open = route.is_some_and(|route| access.has_answer(route) || access.have_same_pool(own, route));
    let has_other_key = key != applicant.key.unwrap_or_default();
    Ok((has_left && !is_open) || (access.policy(own).pool_by_key.is_some() && has_other_key))
}
