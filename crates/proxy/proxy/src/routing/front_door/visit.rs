//! One request at the front door: the checks before it is forwarded, and the changes of its response.

use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};
use http_body::Body as _;
use http_body_util::Limited;
use ringway_choice::Reason;
use ringway_http::body::Body;
use ringway_http::client::Client;
use ringway_http::clock;
use ringway_http::edge::ConnectionInfo;
use ringway_http::http1::unparsed_head::FieldLines;
use ringway_http::tls::ClientCertificate;

use super::access::{AccessControl, Applicant, Refusal};
use super::client_address::ClientAddress;
use super::cors::{CorsRequest, is_preflight};
use super::header_values::disputed_header;
use super::headers::{self, HeaderChange};
use super::judge::{self, AppliedRule, HeaderPrecedence};
use super::rate_limit::{self, Quota};
use super::rules::RuleSource;
use super::variables::Variables;
use super::{FixedAnswer, FrontDoor, parent_segments, paths};
use crate::exchange::RequestFacts;
use crate::router_core::RouterCore;
use crate::routing::head;
use crate::routing::head::RoutingHead;
use crate::routing::key::Sender;
use crate::routing::percent::leniently_decoded;

const HTTPS_PORT: u16 = 443;

/// A response that the front door makes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnResponse {
    /// The status.
    pub status: u16,
    /// The rule or guard that decides, as a sentence.
    pub cause: String,
    /// That rule as it is compiled, in YAML.
    pub rule: Option<String>,
}

/// What the front door keeps of a request until its response.
#[derive(Default)]
pub(crate) struct Visit {
    variables: Variables,
    cors: CorsRequest,
    /// The client is known to use no TLS. A proxy in front that is not trusted may have ended TLS.
    is_plain: bool,
    is_redirected: bool,
    quotas: Vec<Quota>,
    /// The request headers that rules guard. Only the rule of the same request as `GET` gives them values.
    guarded_headers: Vec<(HeaderName, Vec<HeaderValue>)>,
    /// Those of them that the changes of the request's own route must leave alone.
    overruled_headers: Vec<HeaderName>,
    pub(crate) body_bytes_max: Option<u64>,
    /// The response is the `answer` of a route.
    pub(crate) has_fixed_response: bool,
    /// A key is in the body, which has not been read. The request returns with it.
    awaits_body: bool,
}

/// What happens to a request that no guard refuses.
#[must_use]
pub(crate) enum Passage {
    Open,
    /// A guard needs a key that is in the body. The request must return with that body.
    AfterBody,
    /// The proxy responds by itself.
    Respond(Box<Response<Body>>),
}

/// A door whose guards apply to a request, with the key that the request has there.
struct Guards<'a> {
    door: &'a FrontDoor,
    key: &'a [u8],
    /// `None` for the request's own route.
    applied: Option<&'a AppliedRule<'a>>,
}

/// What the guards make of a request that they do not refuse. Rate limits have not counted it yet.
enum Decision<'a> {
    Redirect { port: u16 },
    Preflight,
    Answer(&'a FixedAnswer, Option<&'a AppliedRule<'a>>),
    Forward,
}

/// Decides whether a request goes on. `facts` has its route, if it has one. `key` is `None` if it is in the unread body,
/// and empty if the request has none.
///
/// *Errors*: why a guard refuses the request.
#[cold]
pub(crate) fn admit(
    core: &RouterCore,
    head: RoutingHead<'_>,
    key: Option<&[u8]>,
    (connection, client): (&ConnectionInfo, &Client),
    sender: &Sender<'_>,
    facts: &mut RequestFacts,
) -> Result<Passage, Reason> {
    let access = &*core.access;
    let certificate = sender.extensions.get::<ClientCertificate>();
    let address = ClientAddress::Of(client);
    let applicant =
        &Applicant { head, sender, address, has_certificate: certificate.is_some(), route: facts.route, key };
    let applied = applying_rules(access, applicant);
    let guards = guards_of(access, applicant, applied.as_deref().unwrap_or_default());
    if guards.is_empty() {
        return applied.as_ref().map(|_| Passage::Open).map_err(|refusal| note(refusal, facts));
    }
    let mut visit = Box::new(Visit::new(core, head, (connection, client)));
    let counts_by_body =
        |it: &Guards<'_>| it.door.counts_by_key() && it.applied.is_some_and(|it| it.awaits_body);
    visit.awaits_body = key.is_none() || guards.iter().any(counts_by_body);
    visit.variables.certificate = certificate.cloned();
    visit.variables.request_id =
        facts.request_id.as_ref().map(|id| id.as_bytes().to_vec()).unwrap_or_default();
    let decision = match &applied {
        Ok(_) => visit.decide(access, applicant, &guards).map_err(|refusal| note(&refusal, facts)),
        Err(refusal) => Err(note(refusal, facts)),
    };
    let result =
        decision.and_then(|decision| visit.carry_out(&decision, core, (head, client), &guards, facts));
    facts.visit = Some(visit);
    result
}

/// The response of the front door to such a request, if it responds itself. No rate limit counts the request.
pub(crate) fn own_response(access: &AccessControl, applicant: &Applicant<'_>) -> Option<OwnResponse> {
    let in_yaml = |source: RuleSource| Some(access.rules.in_yaml(access.rules.of_source(source)?));
    let of_refusal = |Refusal { reason, cause, source, .. }| OwnResponse {
        status: reason.status(),
        cause: cause.into_owned(),
        rule: source.and_then(in_yaml),
    };
    let applied = match applying_rules(access, applicant) {
        Ok(applied) => applied,
        Err(refusal) => return Some(of_refusal(refusal)),
    };
    let guards = guards_of(access, applicant, &applied);
    match Visit::of_head(applicant.head).decide(access, applicant, &guards) {
        Ok(Decision::Forward | Decision::Redirect { .. }) => None,
        Ok(Decision::Preflight) => {
            Some(OwnResponse { status: 204, cause: "`cors` responds to a preflight".to_owned(), rule: None })
        }
        Ok(Decision::Answer(answer, applied)) => {
            let (route, path) = place_of(access, applicant, applied);
            Some(OwnResponse {
                status: answer.status.as_u16(),
                cause: format!("{route} has an `answer` for the path {path}"),
                rule: applied.map(|applied| access.rules.in_yaml(applied.rule)),
            })
        }
        Err(refusal) => Some(of_refusal(refusal)),
    }
}

fn applying_rules<'a>(
    access: &'a AccessControl,
    applicant: &Applicant<'_>,
) -> Result<Vec<AppliedRule<'a>>, Refusal> {
    let applied = judge::applying_rules(access, applicant)?;
    if let Some(own) = access.forwarding_route(applicant)
        && parent_segments::leave_route(access, applicant, own)?
    {
        return Err(Refusal::public(
            Reason::NoRoute,
            "`..` leads to a path that no route opens at the same pool",
        ));
    }
    Ok(applied)
}

/// The door of the request's own route, and those of the rules that apply.
fn guards_of<'a>(
    access: &'a AccessControl,
    applicant: &Applicant<'a>,
    applied: &'a [AppliedRule<'a>],
) -> Vec<Guards<'a>> {
    let key = applicant.key.unwrap_or_default();
    let own = access.door(applicant.route).map(|door| Guards { door, key, applied: None });
    let others = applied.iter().map(|it| Guards { door: &it.door, key: &it.key, applied: Some(it) });
    own.into_iter().chain(others).collect()
}

/// Refuses a client for its address, or else for its certificate. So the order of the rules changes no response.
fn check_client(
    access: &AccessControl,
    applicant: &Applicant<'_>,
    guards: &[Guards<'_>],
) -> Result<(), Refusal> {
    let denies = |door: &FrontDoor| !applicant.address.passes(&door.allow, &door.deny);
    // The lists of `front_door` are no part of a route's rule.
    let refusing_rule = |applied: Option<&AppliedRule<'_>>| {
        let source = applied.map(|it| it.rule.source).or(applicant.route.map(RuleSource::Route))?;
        access.rules.of_source(source).filter(|rule| denies(&rule.door))
    };
    let denying =
        guards.iter().filter(|it| denies(it.door)).min_by_key(|it| refusing_rule(it.applied).is_none());
    if let Some(Guards { applied, .. }) = denying {
        let source = refusing_rule(*applied).map(|rule| rule.source);
        let (place, path) = place_of(access, applicant, *applied);
        let is_for_all = source.is_none() && access.options.front_door.as_ref().is_some_and(denies);
        let place = if is_for_all { "`front_door`" } else { &place };
        return Err(Refusal::of_client(Reason::AddressDenied, place, path, source));
    }
    let Some(applied) = guards.iter().filter_map(|it| it.applied).find(|it| it.lacks_certificate) else {
        return Ok(());
    };
    let (place, path) = place_of(access, applicant, Some(applied));
    Err(Refusal::of_client(Reason::CertificateRequired, &place, path, Some(applied.rule.source)))
}

/// `HEAD` also gets the values of the route that it has as `GET`.
fn refuse_disputed_values(
    access: &AccessControl,
    applicant: &Applicant<'_>,
    own: usize,
    guards: &[Guards<'_>],
) -> Result<(), Refusal> {
    let as_get = RoutingHead { method: &http::Method::GET, ..applicant.head };
    let of_get =
        guards.iter().filter_map(|it| it.applied).filter(|it| it.precedence == HeaderPrecedence::Rule);
    let writers = of_get.filter_map(|applied| Some((applied.rule.route()?, as_get)));
    for writer in writers.chain([(own, applicant.head)]) {
        if let Some(name) = disputed_header(access, applicant, writer)? {
            return Err(disagreement(name));
        }
    }
    Ok(())
}

fn disagreement(name: &HeaderName) -> Refusal {
    let cause = format!(
        "servers read this path in two ways, whose routes set `{name}` differently; send the plain path"
    );
    Refusal::public(Reason::MalformedRequest, cause)
}

/// Where a rule is written and the path that it applies to, or the route and the path of the request itself.
fn place_of<'a>(
    access: &AccessControl,
    applicant: &Applicant<'a>,
    applied: Option<&'a AppliedRule<'_>>,
) -> (String, &'a str) {
    let place = match applied.map(|it| it.rule.source).or(applicant.route.map(RuleSource::Route)) {
        Some(RuleSource::File(position)) => format!("front_door.rules[{position}]"),
        Some(RuleSource::Route(route)) => format!("the route `{}`", access.options.routes[route].name),
        None => "`front_door`".to_owned(),
    };
    (place, applied.map_or(applicant.head.uri.path(), |it| &it.path))
}

fn note(refusal: &Refusal, facts: &mut RequestFacts) -> Reason {
    tracing::debug!(reason = refusal.reason.label(), cause = &*refusal.cause, "a guard refused a request");
    if refusal.is_public {
        facts.detail = Some(refusal.cause.as_ref().into());
    }
    refusal.reason
}

impl Visit {
    /// The visit of a request that no guard has seen yet.
    pub(crate) fn new(
        core: &RouterCore,
        head: RoutingHead<'_>,
        (connection, client): (&ConnectionInfo, &Client),
    ) -> Self {
        // A Unix socket has no port, and the program in front has ended TLS.
        let is_at_plain_port =
            core.options.https_port.is_some() && !connection.tls && connection.local.port() != 0;
        let mut visit = Self::of_head(head);
        visit.variables.client = client.is_known.then_some(client.address);
        visit.variables.is_tls = client.reported_tls.unwrap_or(connection.tls);
        visit.is_plain = client.reported_tls.map_or(is_at_plain_port, |is_tls| !is_tls);
        visit.is_redirected = is_at_plain_port && visit.is_plain;
        visit
    }

    fn of_head(head: RoutingHead<'_>) -> Self {
        let variables = Variables {
            host: head::host(head).unwrap_or_default().to_owned(),
            target: head.uri.path_and_query().filter(|target| target.path().starts_with('/')).cloned(),
            ..Variables::default()
        };
        Self { variables, cors: CorsRequest::of(head), ..Self::default() }
    }

    /// The host that the client has named, without its port.
    pub(crate) fn host(&self) -> &str {
        &self.variables.host
    }

    /// The guards in the order of docs/guide/headers-and-limits.md, up to the rate limits.
    fn decide<'g>(
        &mut self,
        access: &AccessControl,
        applicant: &Applicant<'_>,
        guards: &[Guards<'g>],
    ) -> Result<Decision<'g>, Refusal> {
        let doors = || guards.iter().map(|guards| guards.door);
        self.is_redirected &= !doors().all(|door| door.allows_plain);
        if self.is_redirected
            && let Some(port) = access.options.https_port
        {
            return Ok(Decision::Redirect { port });
        }
        check_client(access, applicant, guards)?;
        if self.cors.is_preflight() && access.door(applicant.route).is_some_and(|door| door.cors.is_some()) {
            return Ok(Decision::Preflight);
        }
        for Guards { door, applied, .. } in guards {
            if let Some(answer) = &door.answer {
                return Ok(Decision::Answer(answer, *applied));
            }
        }
        self.body_bytes_max = doors().filter_map(|door| door.body_bytes_max).min();
        let length = applicant.head.headers.get(header::CONTENT_LENGTH);
        let length = length.and_then(|text| text.to_str().ok()?.trim().parse::<u64>().ok());
        if let Some(max) = self.body_bytes_max
            && length > Some(max)
        {
            let limiting = guards.iter().find(|it| it.door.body_bytes_max == Some(max));
            let source = limiting.and_then(|it| it.applied).map(|it| it.rule.source);
            let refusal = Refusal::public(Reason::BodyTooLarge, format!("`body_max` allows {max} bytes"));
            return Err(Refusal { source, ..refusal });
        }
        if let Some(route) = applicant.route {
            self.guard_headers(access, route, guards)?;
            refuse_disputed_values(access, applicant, route, guards)?;
            self.withhold_from_preflight(access, applicant.head, route);
        }
        Ok(Decision::Forward)
    }

    /// Counts the request and makes the proxy's own response. A request that a guard refuses uses up no rate limit.
    fn carry_out(
        &mut self,
        decision: &Decision<'_>,
        core: &RouterCore,
        (head, client): (RoutingHead<'_>, &Client),
        guards: &[Guards<'_>],
        facts: &mut RequestFacts,
    ) -> Result<Passage, Reason> {
        let own = match *decision {
            Decision::Redirect { port } => self.redirect(port)?,
            Decision::Preflight => response(StatusCode::NO_CONTENT, Body::empty()),
            Decision::Answer(..) | Decision::Forward => {
                self.count(core, head, client, guards, facts)?;
                if self.awaits_body {
                    return Ok(Passage::AfterBody);
                }
                let Decision::Answer(answer, applied) = *decision else { return Ok(Passage::Open) };
                self.fixed_response(answer, applied, head, facts)?
            }
        };
        Ok(Passage::Respond(Box::new(own)))
    }

    fn fixed_response(
        &mut self,
        answer: &FixedAnswer,
        applied: Option<&AppliedRule<'_>>,
        head: RoutingHead<'_>,
        facts: &mut RequestFacts,
    ) -> Result<Response<Body>, Reason> {
        // A client of HTTP/2 would take a success for an open WebSocket.
        if answer.status.is_success()
            && facts.tunnel.as_ref().is_some_and(|tunnel| tunnel.handshake.is_some())
        {
            return Err(Reason::UpgradeUnsupported);
        }
        if let Some(applied) = applied {
            facts.route = applied.rule.route();
            self.variables.target = paths::with_path(head.uri, &applied.path)?.path_and_query().cloned();
        }
        let mut fixed = response(answer.status, Body::from(answer.body.clone()));
        let content_type =
            (!answer.body.is_empty()).then(|| (header::CONTENT_TYPE, answer.content_type.clone()));
        fixed.headers_mut().extend(content_type);
        self.has_fixed_response = true;
        if let Some(line) = facts.log_line.take() {
            line.discard();
        }
        Ok(fixed)
    }

    /// Finds the request headers that rules guard.
    ///
    /// *Errors*: two readings give a header different values, so no request would be right for every server.
    fn guard_headers(
        &mut self,
        access: &AccessControl,
        own: usize,
        guards: &[Guards<'_>],
    ) -> Result<(), Refusal> {
        let own_changes = access.door(Some(own)).map_or(&[][..], |door| &door.request);
        let decoded = |values: &[HeaderValue]| {
            values.iter().map(|it| leniently_decoded(it.as_bytes())).collect::<Vec<_>>()
        };
        // A rule that needs an agreement comes after those that it must agree with.
        let mut rules = Vec::from_iter(guards.iter().filter_map(|guards| guards.applied));
        rules.sort_by_key(|applied| applied.precedence == HeaderPrecedence::Neither);
        let mut agreed: Vec<(&HeaderName, Vec<HeaderValue>)> = Vec::new();
        for applied in rules {
            let door = &applied.door;
            let changes = door.request.iter().filter(|it| it.is_guard() && it.name() != header::HOST);
            // A value that is meant for other servers may be a secret.
            let is_same_pool = applied.rule.route().is_some_and(|route| access.have_same_pool(own, route));
            for name in changes.map(HeaderChange::name) {
                let values = self.values(&door.request, name, Some(&applied.path)).filter(|_| is_same_pool);
                let known = agreed.iter().find(|(known, _)| *known == name).map(|(_, values)| values.clone());
                match (self.values(own_changes, name, None).or(known), values) {
                    (_, Some(values)) if applied.precedence == HeaderPrecedence::Rule => {
                        if self.overruled_headers.contains(name) {
                            continue;
                        }
                        self.guarded_headers.retain(|(known, _)| known != name);
                        agreed.push((name, values.clone()));
                        self.guarded_headers.push((name.clone(), values));
                        self.overruled_headers.push(name.clone());
                    }
                    (Some(known), Some(values))
                        if applied.precedence == HeaderPrecedence::Neither
                            && decoded(&known) != decoded(&values) =>
                    {
                        return Err(disagreement(name));
                    }
                    // The client's values go, also if the own route only adds to the header.
                    (_, values) => {
                        agreed.push((name, values.unwrap_or_default()));
                        self.guarded_headers.push((name.clone(), Vec::new()));
                    }
                }
            }
        }
        Ok(())
    }

    /// A preflight can take a route by only naming its secret header. It gets none of that route's fixed values, which may
    /// be credentials.
    fn withhold_from_preflight(&mut self, access: &AccessControl, head: RoutingHead<'_>, own: usize) {
        if !is_preflight(head) || access.is_certain(own, head) {
            return;
        }
        let changes = access.policy(own).front_door.iter().flat_map(|door| &door.request);
        for name in
            changes.filter(|it| it.writes_fixed_text() && it.name() != header::HOST).map(HeaderChange::name)
        {
            self.guarded_headers.push((name.clone(), Vec::new()));
            self.overruled_headers.push(name.clone());
        }
    }

    /// The values that these changes give a header in a reading. `None` if they leave it alone.
    fn values(
        &mut self,
        changes: &[HeaderChange],
        name: &HeaderName,
        read_path: Option<&str>,
    ) -> Option<Vec<HeaderValue>> {
        let (mut changes, mut headers) =
            (changes.iter().filter(|it| it.name() == name).peekable(), HeaderMap::new());
        changes.peek()?;
        self.variables.read_path = read_path.map(str::to_owned);
        changes.for_each(|change| change.apply(&mut headers, &self.variables));
        self.variables.read_path = None;
        Some(headers.get_all(name).iter().cloned().collect())
    }

    /// Counts the request in all rate limits, or in none.
    fn count(
        &mut self,
        core: &RouterCore,
        head: RoutingHead<'_>,
        client: &Client,
        guards: &[Guards<'_>],
        facts: &RequestFacts,
    ) -> Result<(), Reason> {
        let mut counters = Vec::new();
        for Guards { door, key, applied } in guards.iter().filter(|it| !it.door.rate_limits.is_empty()) {
            let route = applied.and_then(|applied| applied.rule.route()).or(facts.route);
            let cookie = route.and_then(|route| core.limits[route].sticky_cookie.as_ref());
            let session = match cookie {
                Some(cookie) if key.is_empty() => cookie.session(head.headers),
                _ => None,
            };
            let session_key = session.map(|session| session.key());
            let key = session_key.as_ref().map_or(*key, String::as_bytes);
            for counter in door.rate_limits.iter().filter_map(|limit| limit.counter(client, key)) {
                counters.extend((!counters.contains(&counter)).then_some(counter));
            }
        }
        // While its body is read, a request counts only for its client. Then it is counted anew, with its key.
        counters.retain(|counter| !self.awaits_body || counter.is_of_client());
        let were_counted = counters.iter().filter(|counter| facts.visit.is_some() && counter.is_of_client());
        were_counted.for_each(|counter| _ = counter.add(-1, clock::now()));
        self.quotas = rate_limit::count(&counters, clock::now());
        if self.quotas.iter().any(Quota::is_spent) { Err(Reason::RateLimited) } else { Ok(()) }
    }

    /// The redirect to `https`, if the request came to a plain port.
    pub(crate) fn redirect_if_plain(&self, core: &RouterCore) -> Option<Response<Body>> {
        self.redirect(core.options.https_port.filter(|_| self.is_redirected)?).ok()
    }

    /// The same URL with `https`. 308 keeps the method and the body.
    fn redirect(&self, port: u16) -> Result<Response<Body>, Reason> {
        let host =
            Some(&self.variables.host).filter(|host| !host.is_empty()).ok_or(Reason::MalformedRequest)?;
        let port = if port == HTTPS_PORT { String::new() } else { format!(":{port}") };
        let location = HeaderValue::try_from(format!("https://{host}{port}{}", self.variables.target()));
        let mut redirect = response(StatusCode::PERMANENT_REDIRECT, Body::empty());
        redirect.headers_mut().insert(header::LOCATION, location.map_err(|_| Reason::MalformedRequest)?);
        Ok(redirect)
    }

    /// Changes a request of this route that is admitted. Returns whether its `Host` is set anew.
    #[cold]
    pub(crate) fn change_request(
        &self,
        (core, route): (&RouterCore, usize),
        (headers, lines): (&mut HeaderMap, &mut Option<FieldLines>),
        body: &mut Body,
    ) -> bool {
        let changes = core.front_door(Some(route)).map_or(&[][..], |door| &door.request);
        let of_others = || self.guarded_headers.iter().map(|(name, _)| name);
        let of_own = changes.iter().filter(|it| it.is_guard()).map(HeaderChange::name);
        let guarded: Vec<_> = of_own.chain(of_others()).chain(&core.access.headers_of_rules).collect();
        headers::remove_lookalikes(headers, lines, &guarded);
        of_others().for_each(|name| _ = headers.remove(name));
        for (name, values) in &self.guarded_headers {
            // A map that is full takes no more fields.
            values.iter().for_each(|value| _ = headers.try_append(name, value.clone()));
        }
        for change in changes.iter().filter(|it| !self.overruled_headers.contains(it.name())) {
            change.apply(headers, &self.variables);
        }
        let may_exceed = |max: &u64| body.size_hint().exact().is_none_or(|length| length > *max);
        if let Some(max) = self.body_bytes_max.filter(may_exceed) {
            *body =
                Body::boxed(Limited::new(std::mem::take(body), usize::try_from(max).unwrap_or(usize::MAX)));
        }
        changes.iter().any(|change| change.name() == header::HOST)
    }
}

/// Changes a response. `door` is that of its route. `visit` is `None` if the request was refused before it had a route.
#[cold]
pub(crate) fn finish(door: Option<&FrontDoor>, visit: Option<&Visit>, response: &mut Response<Body>) {
    let unknown = Visit::default();
    let visit = visit.unwrap_or(&unknown);
    rate_limit::put_fields(&visit.quotas, response.headers_mut(), clock::now());
    let Some(door) = door else { return };
    if let Some(cors) = &door.cors {
        cors.apply(response, &visit.cors);
    }
    // An error of the proxy must stay out of caches, and the redirect to https must keep its target.
    let is_own_error = response.status().as_u16() >= 400
        && response.headers().get(header::CACHE_CONTROL).is_some_and(|value| value == "no-store");
    let kept = [
        (visit.is_redirected && response.status() == StatusCode::PERMANENT_REDIRECT)
            .then_some(header::LOCATION),
        is_own_error.then_some(header::CACHE_CONTROL),
        // RFC 6797 §7.2.
        visit.is_plain.then_some(header::STRICT_TRANSPORT_SECURITY),
    ];
    let changes =
        door.response.iter().filter(|change| !kept.iter().flatten().any(|name| name == change.name()));
    headers::change_response(response, changes, &visit.variables);
    if let Some(cors) = &door.cors {
        cors.put_vary(response.headers_mut(), &visit.cors);
    }
}

fn response(status: StatusCode, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response
}
