//! Commands that a node of a Redis Cluster has sent elsewhere, and blocking commands and `WATCH` whose keys have moved.
//!
//! They go on in the order in which they came back, and the client's further commands wait for all replies. So the commands
//! for one key keep their order.

use std::rc::Rc;
use std::time::Duration;

use ringway_choice::Reason;
use ringway_dispatch::Node;
use ringway_resp::cluster::{NodeAddress, Redirect};
use ringway_resp::write;
use ringway_topology::Partition;
use tokio::time::Instant;

use super::{Session, Wait};
use crate::server::Server;
use crate::server::link::{Purpose, Sending, Ticket, WatchStep};
use crate::view::View;

const ASKING: &[u8] = b"*1\r\n$6\r\nASKING\r\n";
const STREAM_HAS_MOVED: &str =
    "UNBLOCKED ringway: the stream has another server now, read on from the last ID";
/// Pause before a command is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// Redirects with less time between them count towards one `hold.time`.
const SERIES_PAUSE_MAX: Duration = Duration::from_secs(1);

/// A command that a node has not executed.
pub(crate) struct Redirected {
    pub(crate) redirect: Redirect,
    /// The node's error.
    pub(crate) reply: Vec<u8>,
    pub(crate) from: Rc<Node>,
    pub(crate) at: Instant,
    pub(crate) command: Vec<u8>,
    pub(crate) sending: Sending,
    pub(crate) ticket: Ticket,
}

impl Session {
    /// Sends the redirected commands on, until one has to wait.
    #[cold]
    pub(super) fn follow_redirects(&mut self) {
        let (view, now) = (self.view(), Instant::now());
        let since = self
            .redirect_series
            .filter(|(_, last)| now < *last + SERIES_PAUSE_MAX)
            .map_or(now, |(first, _)| first);
        self.redirect_series = Some((since, now));
        if self.wait == Wait::Nothing {
            self.wait = Wait::Replies;
        }
        let is_over = now > since + view.options.hold_time.max(SERIES_PAUSE_MAX);
        while let Some(redirected) = self.client.take_redirected() {
            let is_later = redirected.redirect == Redirect::Later;
            // Commands that the client has sent after this one would overtake it.
            let is_last = redirected.ticket.recipient.place() == self.client.next_place() - 1;
            if is_later && (is_over || !is_last) {
                redirected.ticket.deliver(&redirected.reply);
            } else if redirected.sending.reads_from_end
                && self.worker.is_cluster
                && !matches!(redirected.redirect, Redirect::Ask(_))
            {
                // The node may have let the command wait before this reply.
                redirected.ticket.deliver(&write::error(STREAM_HAS_MOVED));
            } else if is_over {
                let text =
                    format!("{} sends the command to a node that does not take it", redirected.from.id);
                let failure = view.failure(Reason::Misdirected, Some(redirected.from.pool.name()), &text);
                redirected.ticket.fail(&failure);
            } else if let Some(server) = target(&view, &redirected, now) {
                self.send_again(&view, server, redirected);
            } else {
                self.client.put_back(redirected);
                return self.wake_at(now + RETRY_PAUSE);
            }
        }
    }

    fn send_again(&mut self, view: &View, server: &Rc<Server>, redirected: Redirected) {
        let Redirected { redirect, command, mut sending, ticket, .. } = redirected;
        if sending.watch == WatchStep::Begins {
            return self.watch_at(view, server, &command, ticket);
        }
        // A command that went by a shared link may have later ones behind it, which must find it on theirs.
        let link = if !self.borrowed.is_empty() {
            let own = server.borrow_link(&self.worker, self.dialect, Purpose::Commands);
            let link = Rc::clone(&own);
            self.borrowed.push(own);
            link
        } else {
            Rc::clone(server.shared_link(&self.worker, self.dialect))
        };
        let bare = command.strip_prefix(ASKING).unwrap_or(&command);
        let was_asking = bare.len() < command.len();
        let is_asking = matches!(redirect, Redirect::Ask(_)) || (redirect == Redirect::Later && was_asking);
        sending.dropped_replies = sending.dropped_replies + u32::from(is_asking) - u32::from(was_asking);
        link.send_any(view, &[if is_asking { ASKING } else { &[] }, bare].concat(), sending, ticket);
    }
}

/// The server that gets a command next. `None`: not yet, or the map lacks the node.
fn target<'v>(view: &'v View, redirected: &Redirected, now: Instant) -> Option<&'v Rc<Server>> {
    let from = &redirected.from;
    let named = |NodeAddress { host, port }: &NodeAddress| {
        let ip = if host.is_empty() { Some(from.addr.ip()) } else { host.parse().ok() };
        let has_host = |node: &Node| Some(node.addr.ip()) == ip || view.host_name(node) == Some(host);
        view.servers.iter().find(|server| server.node().addr.port() == *port && has_host(&server.node()))
    };
    match &redirected.redirect {
        Redirect::Moved(slot, node) => named(node).or_else(|| {
            view.servers.get(view.owner(Partition(*slot))).filter(|owner| owner.node().addr != from.addr)
        }),
        Redirect::Ask(node) => named(node),
        Redirect::Later if now < redirected.at + RETRY_PAUSE => None,
        Redirect::Later => view.servers.iter().find(|server| server.node().id == from.id),
    }
}
