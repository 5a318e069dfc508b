//! Finds the [rules](super::rules) that apply to a request. This module has no socket and no clock.
//!
//! A request is forwarded as it is sent, and servers read it in different ways. A rule applies if it fits any reading
//! that none of its exceptions fits.

use std::cell::OnceCell;
use std::sync::Arc;

use http::{Method, StatusCode};
use ringway_choice::Reason;
use ringway_http::tls::ClientCertificate;

use super::FrontDoor;
use super::access::{AccessControl, Applicant};
use super::cors::is_preflight;
use super::fit::{Fit, RequestMatch, decoded_host, upper_case_method};
use super::paths::{self, ReadPath};
use super::rules::{Exceptions, Rule, RuleList};
use crate::options::{RouteMatch, RouteOptions};
use crate::policy::RoutePolicy;
use crate::routing::head;
use crate::routing::head::RoutingHead;
use crate::routing::key::{self, KeySearch};
use crate::routing::match_index::{Candidates, MatchIndex, Positions};
use crate::routing::matching::{self, Routes};

/// This many rules may judge the client before the index is asked. The index needs the readings of the path, which cost
/// more than that, and which a client without an objection does not need.
const RULES_BEFORE_LOOKUP: usize = 16;

/// A rule that applies to one reading of a request.
#[derive(Debug)]
pub(super) struct AppliedRule<'a> {
    pub(super) rule: &'a Rule,
    /// The rule's door, or the part of it that holds behind a rewrite.
    pub(super) door: Arc<FrontDoor>,
    /// The path as that server reads it.
    pub(super) path: String,
    /// The hashed part of the key that the rule's route finds there. Empty if there is none.
    pub(super) key: Vec<u8>,
    /// The key is in the body, which has not been read.
    pub(super) awaits_body: bool,
    pub(super) lacks_certificate: bool,
    pub(super) precedence: HeaderPrecedence,
}

/// Whose value a header gets, if the request's own route and a rule both set it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HeaderPrecedence {
    /// The path stays within the request's own route.
    OwnRoute,
    /// Only the method differs, as when a server runs the handler of `GET` for `HEAD`.
    Rule,
    /// The right value depends on the server, so both must be the same.
    Neither,
}

/// One request, and the rules that are known to apply to it.
struct Trial<'a, 'r> {
    access: &'a AccessControl,
    applicant: &'r Applicant<'r>,
    applied: Vec<AppliedRule<'a>>,
}

/// The rules that do something to a request, besides the door of its own route.
///
/// *Errors*: a path cannot be rewritten, or is too long for a pattern.
pub(super) fn applying_rules<'a>(
    access: &'a AccessControl,
    applicant: &Applicant<'_>,
) -> Result<Vec<AppliedRule<'a>>, Reason> {
    let mut trial = Trial { access, applicant, applied: Vec::new() };
    let forwarding_route = access.forwarding_route(applicant);
    let rewritten = match forwarding_route {
        Some(own) => access.rewritten(own, applicant.head.uri)?,
        None => None,
    };
    let at_backend = || rewritten.iter().flat_map(|target| paths::readings(target.path()));
    trial
        .apply(&access.rules.of_file, || client_readings(access, applicant).chain(at_backend()).collect())?;
    let Some(own) = forwarding_route else { return Ok(trial.applied) };
    trial.apply(&access.rules.of_guards, || client_readings(access, applicant).collect())?;
    if !access.rules.of_routing.rules.is_empty() && trial.has_several_readings(own) {
        trial.apply(&access.rules.of_routing, || client_readings(access, applicant).collect())?;
    }
    if let Some(target) = &rewritten {
        trial.apply_behind_rewrite(own, target.path())?;
    }
    Ok(trial.applied)
}

/// The readings of the client's path.
pub(super) fn client_readings<'r>(
    access: &AccessControl,
    applicant: &Applicant<'r>,
) -> impl Iterator<Item = ReadPath> + 'r {
    let sent = applicant.head.uri.path();
    let all = applicant.route.map_or_else(|| vec![sent.into()], |own| access.client_paths(own, sent));
    all.into_iter().flat_map(|path| paths::readings(&path))
}

impl<'a> Trial<'a, '_> {
    fn apply(&mut self, list: &'a RuleList, read_paths: impl Fn() -> Vec<ReadPath>) -> Result<(), Reason> {
        let all_paths = OnceCell::new();
        let mut candidates = Candidates { range: 0..list.rules.len(), found: None };
        while let Some(position) = candidates.next() {
            let rule = &list.rules[position];
            let matters = self.matters(rule);
            if candidates.found.is_none()
                && (matters || position >= RULES_BEFORE_LOOKUP)
                && let Some(index) = &list.index
            {
                candidates.found =
                    Some(lookup(index, self.applicant.head, all_paths.get_or_init(&read_paths)));
            }
            if !matters {
                continue;
            }
            for read in all_paths.get_or_init(&read_paths) {
                if self.applies(rule, &read.path, |_| true)? && !self.stays_at_own_route(rule, read)? {
                    self.add(rule, read)?;
                }
            }
        }
        Ok(())
    }

    /// The rules of other routes also hold for the paths that these routes have at the backend.
    fn apply_behind_rewrite(&mut self, own: usize, target: &str) -> Result<(), Reason> {
        let access = self.access;
        let at_backend = OnceCell::new();
        for guard in access.rewrite_guards.behind(own, &access.options.routes) {
            let Some(rule) = access.rule_of_route(guard.route()) else { continue };
            let readings = at_backend.get_or_init(|| paths::readings(target));
            for path in readings.iter().flat_map(|read| guard.client_paths(&read.path)) {
                if self.applies(rule, &path, |route| guard.may_be_exception(route))? {
                    let mut applied = self.at_path(rule, path, HeaderPrecedence::OwnRoute)?;
                    applied.door = Arc::new(guard.door());
                    applied.lacks_certificate &= guard.demands_certificate();
                    self.applied.push(applied);
                }
            }
        }
        Ok(())
    }

    /// Whether a rule could change what happens to the request.
    fn matters(&self, rule: &Rule) -> bool {
        let Applicant { address, route, .. } = *self.applicant;
        if let Some(own) = route
            && rule.route() == Some(own)
            && !self.has_several_readings(own)
        {
            return false;
        }
        // A route's demand also needs a key in the certificate.
        let may_lack_certificate = !self.applicant.has_certificate || rule.route().is_some();
        !rule.judges_only_clients
            || !address.passes(&rule.door.allow, &rule.door.deny)
            || (rule.requires_certificate && may_lack_certificate)
    }

    /// Whether some server reads the request in another way than its route has.
    fn has_several_readings(&self, own: usize) -> bool {
        let head = self.applicant.head;
        !paths::is_plain(head.uri.path())
            || !paths::is_encoded(head.uri.path())
            || head.method == Method::HEAD
            || upper_case_method(head.method).is_some()
            || decoded_host(head).is_some()
            || self.access.has_ambiguous_query(head)
            || !self.access.is_certain(own, head)
    }

    /// Whether a rule fits a path, and none of its exceptions does. A route is an exception only if it `may_free`.
    fn applies(&self, rule: &Rule, path: &str, may_free: impl Fn(usize) -> bool) -> Result<bool, Reason> {
        let Self { access, applicant, .. } = *self;
        if !rule.requests.fits_path(path)? {
            return Ok(false);
        }
        let Some(guarded) = rule.route() else { return self.applies_as_written(rule, path) };
        let head = self.head_for(rule);
        if self.fit_of_route(guarded, &rule.requests, head)? == Fit::Never {
            return Ok(false);
        }
        let found = access.route_index.as_ref().map(|index| index.lookup(head::host(applicant.head), path));
        for route in (Candidates { range: 0..guarded, found }) {
            let freed = &access.rules.route_matches[route];
            if rule.exceptions.has_route(route)
                && may_free(route)
                && freed.fits_path(path) == Ok(true)
                && self.fit_of_route(route, freed, head) == Ok(Fit::Always)
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn applies_as_written(&self, rule: &Rule, path: &str) -> Result<bool, Reason> {
        let Applicant { head, sender, .. } = *self.applicant;
        let fit = |it: &RequestMatch| it.fit(head, sender.port, &self.access.removed_headers);
        if fit(&rule.requests)? == Fit::Never {
            return Ok(false);
        }
        let Exceptions::Written(exceptions) = &rule.exceptions else { return Ok(true) };
        for exception in exceptions {
            if exception.fits_path(path)? && fit(exception)? == Fit::Always {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The rule of a route for `GET` judges `HEAD` as `GET`, unless `HEAD` has a route of its own.
    fn head_for(&self, rule: &Rule) -> RoutingHead<'_> {
        static GET: Method = Method::GET;
        let Applicant { head, route, .. } = *self.applicant;
        let is_for_head = |own: usize| self.access.options.routes[own].matching.method == Some(Method::HEAD);
        let is_read_as_get = head.method == Method::HEAD
            && rule.requests.fit_of_method(head.method) == Fit::Sometimes
            && !route.is_some_and(is_for_head);
        if is_read_as_get { RoutingHead { method: &GET, ..head } } else { head }
    }

    /// Ports and CORS preflights count as they do in the choice of a route.
    fn fit_of_route(
        &self,
        route: usize,
        requests: &RequestMatch,
        head: RoutingHead<'_>,
    ) -> Result<Fit, Reason> {
        let port = self.applicant.sender.port;
        let ports = &requests.conditions.ports;
        if !ports.is_empty() && !ports.contains(&port) {
            return Ok(Fit::Never);
        }
        match self.access.conditions.get(route) {
            Some(conditions) if is_preflight(head) => {
                let if_met = if self.access.is_certain(route, head) { Fit::Always } else { Fit::Sometimes };
                let of_headers = if conditions.fit_headers(head)? { if_met } else { Fit::Never };
                Ok(requests.fit_without_headers(head, port)?.min(of_headers))
            }
            _ => requests.fit(head, port, &self.access.removed_headers),
        }
    }

    /// Whether a rule only says what becomes of all other requests, and this reading is none of them. Such a rule is a
    /// 404, a page or a redirect. It is no guard against a key like `a%2Fb`, and storage nodes split no key at all.
    fn stays_at_own_route(&self, rule: &Rule, read: &ReadPath) -> Result<bool, Reason> {
        let Self { access, applicant, .. } = *self;
        let (Some(own), Some(other)) = (applicant.route, rule.route()) else { return Ok(false) };
        // The client of such a preflight has shown no value that fits.
        if read.has_parent || (is_preflight(applicant.head) && !access.is_certain(own, applicant.head)) {
            return Ok(false);
        }
        let is_page = rule.door.has_page_or_redirect();
        // `new URL` reads `//webhook` as `/`, whose page or redirect must not swallow that request.
        if access.stands_for_no_route(other) || (is_page && read.has_host) {
            return Ok(true);
        }
        let is_not_found = rule.door.answer.as_ref().is_some_and(|it| it.status == StatusCode::NOT_FOUND);
        Ok((is_page || is_not_found || !access.has_plain_servers(own))
            && rule.exceptions.has_route(own)
            && (self.is_within(own, read) || (read.is_loose && !is_page))
            && rule.requests.fits_path(applicant.head.uri.path())?)
    }

    fn is_within(&self, own: usize, read: &ReadPath) -> bool {
        let template = &self.access.options.routes[own].matching.path;
        template.as_ref().is_none_or(|it| read.stays_within(it, self.applicant.head.uri.path()))
    }

    fn add(&mut self, rule: &'a Rule, read: &ReadPath) -> Result<(), Reason> {
        let applied = self.at_path(rule, read.path.clone(), self.precedence(rule, read))?;
        let is_own_door = rule.route().is_some()
            && rule.route() == self.applicant.route
            && !read.has_dots
            && applied.key == self.applicant.key.unwrap_or_default();
        if !is_own_door {
            self.applied.push(applied);
        }
        Ok(())
    }

    fn precedence(&self, rule: &Rule, read: &ReadPath) -> HeaderPrecedence {
        let Applicant { head, sender, route, .. } = *self.applicant;
        let (Some(own), Some(other)) = (route, rule.route()) else { return HeaderPrecedence::OwnRoute };
        let read_head = self.head_for(rule);
        let takes =
            |route| matching::first_match(self.access.routes().only(route), read_head, sender.port).is_ok();
        let stays = if other == own {
            !read.has_dots
        } else {
            // The rule is wider than its route, so a path can fit only the rule.
            let has_path = self.access.rules.route_matches[other].fits_path(&read.path) == Ok(true);
            let is_later = other > own && takes(own) && takes(other);
            !has_path || (is_later && (self.is_within(own, read) || read.is_loose))
        };
        if stays {
            HeaderPrecedence::OwnRoute
        } else if read_head.method != head.method && read.path == head.uri.path() {
            HeaderPrecedence::Rule
        } else {
            HeaderPrecedence::Neither
        }
    }

    fn at_path(
        &self,
        rule: &'a Rule,
        path: String,
        precedence: HeaderPrecedence,
    ) -> Result<AppliedRule<'a>, Reason> {
        let Applicant { head, sender, has_certificate, .. } = *self.applicant;
        let mut applied = AppliedRule {
            rule,
            door: Arc::clone(&rule.door),
            path,
            key: Vec::new(),
            awaits_body: false,
            lacks_certificate: rule.requires_certificate && !has_certificate,
            precedence,
        };
        let Some(route) = rule.route() else { return Ok(applied) };
        if !rule.requires_certificate && !rule.door.counts_by_key() {
            return Ok(applied);
        }
        let matching = RouteMatch { path: rule.requests.matching.path.clone(), ..RouteMatch::default() };
        let RouteOptions { key, part, reads, .. } = &self.access.options.routes[route];
        let policy = RoutePolicy::default();
        let keyed = [RouteOptions {
            name: String::new(),
            matching,
            key: key.clone(),
            part: part.clone(),
            reads: *reads,
            policy,
        }];
        let uri = &paths::with_path(head.uri, &applied.path)?;
        match key::search(Routes::without_conditions(&keyed), RoutingHead { uri, ..head }, sender) {
            Ok(KeySearch::Found(found)) => applied.key = found.hashed().to_vec(),
            Ok(KeySearch::InBody { .. }) => applied.awaits_body = true,
            Err((Reason::ValueTooLong, _)) => return Err(Reason::ValueTooLong),
            // A sample only says that it has a certificate.
            Err(_) if sender.extensions.get::<ClientCertificate>().is_none() => {}
            Err(_) => applied.lacks_certificate = rule.requires_certificate,
        }
        Ok(applied)
    }
}

/// The rules that some reading of the host and one of these paths may fit.
fn lookup(index: &MatchIndex, head: RoutingHead<'_>, paths: &[ReadPath]) -> Positions {
    let sent_host = head::host(head);
    let decoded_host = decoded_host(head);
    let mut found = Positions::default();
    for ReadPath { path, .. } in paths {
        found.unite(&index.lookup(sent_host, path));
        if let Some(host) = &decoded_host {
            found.unite(&index.lookup(Some(host), path));
        }
    }
    found
}
