//! Three reasons to send a request to another server than its key's owner: the owner is busy, it answers with a chosen
//! status, or no server of the pool can be reached.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::Response;
use http_body::{Body as _, Frame, SizeHint};
use ringway_dispatch::{OpenAtServer, Pool};
use ringway_http::body::{Body, BodyFollower, BoxError};
use ringway_http::upstream::UpstreamBody;
use ringway_route::Reason;
use ringway_topology::{Health, Phase};

use crate::exchange::Exchange;
use crate::limits::RouteLimits;
use crate::router_core::RouterCore;
use crate::{BusyOptions, RoutePolicy};

/// The settings of a route that has one of these reasons.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OtherServerRules {
    busy: Option<BusyOptions>,
    retry_statuses: Vec<http::StatusCode>,
    /// The route's limits in its backup pool.
    backup: Option<RouteLimits>,
}

/// The state of a request of such a route.
pub(crate) struct OtherServerState {
    /// Empty if the request has none.
    key: Box<[u8]>,
    open: Option<OpenAtServer>,
}

impl OtherServerRules {
    /// `None` if the policy has none of the reasons.
    pub(crate) fn of(policy: &RoutePolicy, backup: Option<RouteLimits>) -> Option<Box<Self>> {
        let (busy, retry_statuses) = (policy.busy, policy.retry_statuses.clone());
        let has_reason = busy.is_some() || !retry_statuses.is_empty() || backup.is_some();
        has_reason.then(|| Box::new(Self { busy, retry_statuses, backup }))
    }
}

impl OtherServerState {
    #[cold]
    pub(crate) fn new(key: &[u8]) -> Box<Self> {
        Box::new(Self { key: key.into(), open: None })
    }

    /// Whether `busy` has chosen the server.
    pub(crate) fn has_chosen(&self) -> bool {
        self.open.is_some()
    }

    #[cold]
    pub(crate) fn begin_attempt(&mut self, server: &ringway_topology::NodeId) {
        self.open.iter_mut().for_each(|open| open.move_to(server));
    }

    /// Lets the request count as open until the body of its response has ended.
    #[cold]
    pub(crate) fn follow(self, response: &mut Response<Body>) {
        if let Some(open) = self.open.filter(|_| !response.body().is_end_stream()) {
            let mut body = std::mem::take(response.body_mut());
            let unparsed_head = body.unparsed_head_mut().take();
            *response.body_mut() =
                Body::followed(Box::new(CountedBody { body, open: Some(open) }), unparsed_head);
        }
    }
}

/// Chooses the pool and the server before the first attempt.
#[cold]
pub(crate) fn begin<'r>(core: &'r RouterCore, exchange: &mut Exchange<'r>) {
    let Some(rules) = &exchange.limits.other_server else { return };
    if let Some(backup) = rules.backup.as_ref().filter(|_| is_down(exchange.routed.pool)) {
        return use_backup(core, exchange, backup);
    }
    let routed = &mut exchange.routed;
    let key = (!routed.progress.is_keyless).then_some((routed.progress.hash, routed.partition));
    let busy = rules.busy.filter(|_| routed.pool.is_plain);
    if let Some((server, open)) =
        busy.and_then(|busy| routed.pool.choose_unless_busy(&core.dispatcher, key, busy))
        && let Some(state) = &mut exchange.facts.other_server
    {
        routed.prefer(server);
        state.open = Some(open);
    }
}

/// Prepares a further round of attempts after this result. `false`: the client gets the result.
#[cold]
pub(crate) fn goes_on<'r>(
    core: &'r RouterCore,
    exchange: &mut Exchange<'r>,
    result: Result<(), Reason>,
    response: Option<&Response<UpstreamBody>>,
) -> bool {
    let Some(rules) = &exchange.limits.other_server else { return false };
    match (result, response, &rules.backup) {
        (Ok(()), Some(response), _) => {
            rules.retry_statuses.contains(&response.status())
                && exchange.may_be_repeated()
                && exchange.routed.withdraw_retry(&core.dispatcher, Reason::UpstreamStatus)
        }
        (Err(reason), _, Some(backup)) if was_not_sent(reason) && exchange.request_body.replayable() => {
            use_backup(core, exchange, backup);
            exchange.routed.progress.repeat_cause = Some(reason);
            exchange.routed.open(&core.dispatcher).is_ok()
        }
        _ => false,
    }
}

fn is_down(pool: &Pool) -> bool {
    let map = pool.map();
    !map.nodes().iter().any(|node| node.phase == Phase::Active && node.health != Health::Dead)
}

/// Whether the last attempt has reached no server. Earlier ones were repeated only if that does no harm.
fn was_not_sent(reason: Reason) -> bool {
    use Reason::{NoLiveOwner, UpstreamConnectTimeout, UpstreamRefused, UpstreamUnreachable};
    matches!(reason, NoLiveOwner | UpstreamConnectTimeout | UpstreamRefused | UpstreamUnreachable)
}

fn use_backup<'r>(core: &'r RouterCore, exchange: &mut Exchange<'r>, backup: &'r RouteLimits) {
    let key = exchange.facts.other_server.take().map(|state| state.key).unwrap_or_default();
    // The client's cookie goes on naming its own server.
    exchange.facts.sticky_session = None;
    exchange.change_pool(core, backup, &key);
    exchange.routed.progress.is_keyless = key.is_empty();
}

struct CountedBody {
    body: Body,
    /// `None` after the end of the body.
    open: Option<OpenAtServer>,
}

impl BodyFollower for CountedBody {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        self.open.take_if(|_| self.body.is_end_stream() || matches!(frame, Poll::Ready(None | Some(Err(_)))));
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }

    fn idle_max(&self) -> Option<Duration> {
        self.body.idle_max()
    }
}
