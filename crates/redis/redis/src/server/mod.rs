//! One worker's connections to one server.

mod greeting;
pub(crate) mod link;
pub(crate) mod long_replies;
mod replicas;

use std::cell::{OnceCell, Ref, RefCell};
use std::ops::Deref;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use ringway_dispatch::Node;
use ringway_redis_core::{Facts, ServerFacts};
use ringway_resp::keys::DATABASES_MAX;
use ringway_resp::{Version, write};
use tokio::time::Instant;

use self::link::{Dialect, Link, Purpose};
use crate::reads::Avoidance;
use crate::view::View;
use crate::worker::Worker;

/// A command that every server answers to every user, also when it refuses writes and `PING`. It keeps RESP3.
pub(crate) const HARMLESS_COMMAND: &[u8] = b"*1\r\n$5\r\nHELLO\r\n";
/// A longer command gets a link of its own, so that other clients' commands do not wait behind it. So does a read whose
/// last reply was longer.
pub(crate) const SHARED_BYTES_MAX: usize = 64 << 10;
/// Largest number of connections that wait for the next client to borrow them.
const SPARE_LINKS_MAX: usize = 64;
/// A spare connection is closed after this time, except one for the next subscriber.
const SPARE_TIME_MAX: Duration = Duration::from_secs(30);

/// A listed server, whose address changes with its primary, or one of its replicas.
pub(crate) struct Server {
    target: Rc<RefCell<Target>>,
    /// The connections that all clients share, for each database: RESP2, RESP3, and RESP3 with tracking.
    shared: [[OnceCell<Rc<Link>>; 3]; DATABASES_MAX as usize],
    /// What its links for ordinary commands are for.
    pub(crate) purpose: Purpose,
    replicas: RefCell<Vec<Rc<Server>>>,
    /// Connections that clients have borrowed and returned, with the time of the return.
    spare: RefCell<Vec<(Rc<Link>, Instant)>>,
    /// The connection that ends blocking commands. No hold stops it.
    unblocker: OnceCell<Rc<Link>>,
    all: RefCell<Vec<Weak<Link>>>,
}

/// Where the links to a server lead, in the newest view.
struct Target {
    node: Rc<Node>,
    /// `None` if the server has left the map, or if the pool cannot be served.
    facts: Option<ServerFacts>,
    /// The ids of the connections whose blocking commands must end for a hold.
    blocked: RefCell<Vec<i64>>,
    avoidance: Arc<Avoidance>,
}

/// A connection that one client has for itself. Dropping it closes the connection, which ends what the server does for it.
pub(crate) struct OwnLink {
    server: Rc<Server>,
    link: Rc<Link>,
    is_returned: bool,
    /// An order to unblock this connection may still be on its way.
    is_unblocked: bool,
}

impl Server {
    pub(crate) fn new(node: Rc<Node>, purpose: Purpose) -> Self {
        let (target, shared) = (
            Target { node, facts: None, blocked: RefCell::default(), avoidance: Arc::default() },
            std::array::from_fn(|_| Default::default()),
        );
        Self {
            target: Rc::new(RefCell::new(target)),
            shared,
            purpose,
            replicas: RefCell::default(),
            spare: RefCell::default(),
            unblocker: OnceCell::new(),
            all: RefCell::default(),
        }
    }

    pub(crate) fn node(&self) -> Rc<Node> {
        Rc::clone(&self.target.borrow().node)
    }

    /// What the supervisor knows of the server.
    pub(crate) fn facts(&self) -> Option<Ref<'_, ServerFacts>> {
        Ref::filter_map(self.target.borrow(), |target| target.facts.as_ref()).ok()
    }

    /// Follows a new view.
    pub(crate) fn update(&self, node: Rc<Node>, pool: Option<&Facts>, is_stopped_in_map: bool) {
        let target = &mut *self.target.borrow_mut();
        // The map of a cache keeps a server for some time after the list has lost it. Nothing watches the server then.
        let unwatched = |pool: &Facts| ServerFacts {
            verdict: pool.verdict_of_unlisted(is_stopped_in_map),
            failure: None,
            held_since: None,
            is_switching_keys: false,
            excused_until: Duration::ZERO,
            stamp: None,
            address: node.addr,
            process: String::new(),
            term: target.facts.as_ref().map_or(0, |facts| facts.term),
            may_former_term_finish: true,
            has_eval: true,
            has_save_points: false,
            can_track: target.facts.as_ref().is_some_and(|facts| facts.can_track),
            record: None,
            lease_until: None,
            zone: None,
            slots_digest: 0,
            hides_moved_keys: true,
        };
        let facts = pool.and_then(|pool| {
            pool.servers.get(&node.id).cloned().or_else(|| pool.stamp.is_none().then(|| unwatched(pool)))
        });
        (target.node, target.facts) = (node, facts);
    }

    /// The connection that all clients with this dialect share.
    #[inline(always)]
    pub(crate) fn shared_link(&self, worker: &Rc<Worker>, dialect: Dialect) -> &Rc<Link> {
        let kind = usize::from(dialect.version == Version::Resp3) + usize::from(dialect.is_tracking);
        let link = &self.shared[usize::from(dialect.database)][kind];
        if link.get().is_none() {
            let _ = link.set(self.start_link(worker, dialect, self.purpose));
        }
        link.get().expect("it is set")
    }

    /// A connection for one client: a spare one, or a new one. It tracks no keys, or its end would empty all caches.
    pub(crate) fn borrow_link(
        self: &Rc<Self>,
        worker: &Rc<Worker>,
        dialect: Dialect,
        purpose: Purpose,
    ) -> OwnLink {
        let dialect = Dialect { is_tracking: false, ..dialect };
        let mut spare = self.spare.borrow_mut();
        let fits = |(link, _): &(Rc<Link>, Instant)| {
            (link.dialect, link.purpose) == (dialect, purpose) && !link.is_closed()
        };
        let link = match spare.iter().rposition(fits) {
            Some(position) => spare.remove(position).0,
            None => self.start_link(worker, dialect, purpose),
        };
        // Some libraries do not wait for the reply to `SUBSCRIBE`. So the next subscriber must find an open connection.
        if purpose == Purpose::Messages && !spare.iter().any(fits) {
            let next = self.start_link(worker, dialect, purpose);
            next.send_own(HARMLESS_COMMAND);
            spare.push((next, Instant::now()));
        }
        OwnLink { server: Rc::clone(self), link, is_returned: false, is_unblocked: false }
    }

    #[cold]
    fn start_link(&self, worker: &Rc<Worker>, dialect: Dialect, purpose: Purpose) -> Rc<Link> {
        let link = Link::start(worker, Rc::clone(&self.target), dialect, purpose);
        self.all.borrow_mut().push(Rc::downgrade(&link));
        link
    }

    /// Ends spare connections that are old, and lets all others obey the verdict and their timers.
    pub(crate) fn sweep(&self, worker: &Rc<Worker>, view: &View, now: Instant) {
        if self.purpose == Purpose::Commands {
            self.update_replicas(view);
            self.replicas.borrow().iter().for_each(|replica| replica.sweep(worker, view, now));
        }
        self.all.borrow_mut().retain(|link| link.strong_count() > 0);
        let mut spare = self.spare.borrow_mut();
        spare.retain(|(link, _)| !link.is_closed());
        if let Some((_, since)) = spare.iter_mut().rfind(|(link, _)| link.purpose == Purpose::Messages) {
            *since = now;
        }
        spare.extract_if(.., |(_, since)| now > *since + SPARE_TIME_MAX).for_each(|(link, _)| link.close());
        drop(spare);
        self.links().iter().for_each(|link| link.follow(view));
        let blocked = self.target.borrow().blocked.take();
        for id in blocked {
            let dialect = Dialect::of(Version::Resp2);
            let link = self.unblocker.get_or_init(|| self.start_link(worker, dialect, Purpose::Rescue));
            link.send_own(&write::command(["CLIENT", "UNBLOCK", &id.to_string(), "ERROR"]));
        }
    }

    /// The links whose commands are routed by their keys.
    pub(crate) fn routed_links(&self) -> Vec<Rc<Link>> {
        self.links().into_iter().filter(|link| link.purpose == Purpose::Commands).collect()
    }

    /// Whether a connection is still open, or has commands.
    pub(crate) fn has_links(&self) -> bool {
        self.links().iter().any(|link| link.is_in_use())
            || self.replicas.borrow().iter().any(|it| it.has_links())
    }

    fn links(&self) -> Vec<Rc<Link>> {
        self.all.borrow().iter().filter_map(Weak::upgrade).filter(|link| !link.is_closed()).collect()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.links().iter().for_each(|link| link.close());
    }
}

impl OwnLink {
    /// Lets another client use the connection. It must have no state, and no command that waits.
    pub(crate) fn give_back(mut self) {
        let mut spare = self.server.spare.borrow_mut();
        let is_ordinary = self.link.purpose != Purpose::Rescue && !self.is_unblocked;
        self.is_returned = spare.len() < SPARE_LINKS_MAX && is_ordinary;
        if self.is_returned {
            self.link.end_watch();
            self.link.subscriber.take();
            spare.push((Rc::clone(&self.link), Instant::now()));
        }
    }

    /// Tells the server to end the wait of this connection, with `TIMEOUT` or `ERROR`.
    pub(crate) fn unblock(&mut self, worker: &Rc<Worker>, kind: &str) {
        if let Some(id) = self.link.id_at_server() {
            self.is_unblocked = true;
            let command = write::command(["CLIENT", "UNBLOCK", &id.to_string(), kind]);
            self.server.shared_link(worker, self.link.dialect).send_own(&command);
        }
    }

    pub(crate) fn is_to(&self, server: &Rc<Server>) -> bool {
        Rc::ptr_eq(&self.server, server)
    }
}

impl Deref for OwnLink {
    type Target = Rc<Link>;

    fn deref(&self) -> &Rc<Link> {
        &self.link
    }
}

impl Drop for OwnLink {
    fn drop(&mut self) {
        if !self.is_returned {
            self.link.close();
        }
    }
}
