//! One worker's connections to one server.

pub(crate) mod abandoned;
pub(crate) mod greeting;
pub(crate) mod link;
pub(crate) mod long_replies;
mod queue;

use std::cell::{OnceCell, RefCell};
use std::ops::Deref;
use std::rc::{Rc, Weak};
use std::time::Duration;

use ringway_dispatch::Node;
use ringway_resp::keys::DATABASES;
use ringway_resp::{Version, write};
use ringway_route::Reason;
use tokio::time::Instant;

use self::link::{Dialect, Link, Purpose};
pub(crate) use self::queue::Sending;
use crate::client::gather::Recipient;
use crate::worker::Worker;

/// A longer command gets a link of its own, so that other clients' commands do not wait behind it. So does a read whose
/// last reply was longer.
pub(crate) const SHARED_BYTES_MAX: usize = 64 << 10;
/// Largest number of connections that wait for the next client to borrow them.
const SPARE_LINKS_MAX: usize = 64;
/// A spare connection is closed after this time, except one for the next subscriber.
const SPARE_TIME_MAX: Duration = Duration::from_secs(30);

/// A listed server. Its address changes with its leader.
pub(crate) struct Server {
    node: Rc<RefCell<Rc<Node>>>,
    /// The connections that all clients share, for each database and each version of the protocol.
    shared: [[OnceCell<Rc<Link>>; 2]; DATABASES as usize],
    /// Connections that clients have borrowed and returned, with the time of the return.
    spare: RefCell<Vec<(Rc<Link>, Instant)>>,
    all: RefCell<Vec<Weak<Link>>>,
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
    pub(crate) fn new(node: Rc<Node>) -> Self {
        let (shared, spare, all) = Default::default();
        Self { node: Rc::new(RefCell::new(node)), shared, spare, all }
    }

    pub(crate) fn node(&self) -> Rc<Node> {
        Rc::clone(&self.node.borrow())
    }

    /// Follows a new map. All connections to another address end at once: a former leader may go on to acknowledge writes,
    /// and all of these would be lost. In a Redis Cluster they end after their open commands.
    pub(crate) fn set_node(&self, node: Rc<Node>, is_cluster: bool) {
        let address = node.addr;
        if self.node.replace(node).addr != address {
            let end =
                |link: &Rc<Link>| if is_cluster { link.finish() } else { link.interrupt(Reason::Superseded) };
            self.links().iter().for_each(end);
        }
    }

    /// The connection that all clients with this dialect share.
    #[inline]
    pub(crate) fn shared_link(&self, worker: &Rc<Worker>, dialect: Dialect) -> &Rc<Link> {
        let link =
            &self.shared[usize::from(dialect.database)][usize::from(dialect.version == Version::Resp3)];
        if link.get().is_none() {
            let _ = link.set(self.start_link(worker, dialect, Purpose::Commands));
        }
        link.get().expect("it is set")
    }

    /// A connection for one client: a spare one, or a new one.
    pub(crate) fn borrow_link(
        self: &Rc<Self>,
        worker: &Rc<Worker>,
        dialect: Dialect,
        purpose: Purpose,
    ) -> OwnLink {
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
            next.send(&write::command(["PING"]), Sending::own(true), Recipient::Nobody);
            spare.push((next, Instant::now()));
        }
        OwnLink { server: Rc::clone(self), link, is_returned: false, is_unblocked: false }
    }

    #[cold]
    fn start_link(&self, worker: &Rc<Worker>, dialect: Dialect, purpose: Purpose) -> Rc<Link> {
        let link = Link::start(worker, Rc::clone(&self.node), dialect, purpose);
        self.all.borrow_mut().push(Rc::downgrade(&link));
        link
    }

    /// Ends spare connections that are old, and connections on which the server has been silent for `reply_time_max`.
    pub(crate) fn sweep(&self, now: Instant, reply_time_max: Duration) {
        self.all.borrow_mut().retain(|link| link.strong_count() > 0);
        let mut spare = self.spare.borrow_mut();
        spare.retain(|(link, _)| !link.is_closed());
        if let Some((_, since)) = spare.iter_mut().rfind(|(link, _)| link.purpose == Purpose::Messages) {
            *since = now;
        }
        spare.extract_if(.., |(_, since)| now > *since + SPARE_TIME_MAX).for_each(|(link, _)| link.close());
        self.links().iter().for_each(|link| link.check_silence(now, reply_time_max));
    }

    /// Ends the connections to a server that has left the map, as soon as their ordinary commands are answered.
    pub(crate) fn retire(&self) {
        self.links().iter().filter(|link| link.silent_since().is_none()).for_each(|link| link.retire());
    }

    /// Whether a connection is still open, or has commands.
    pub(crate) fn has_links(&self) -> bool {
        self.links().iter().any(|link| link.is_in_use())
    }

    fn links(&self) -> Vec<Rc<Link>> {
        self.all.borrow().iter().filter_map(Weak::upgrade).collect()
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
            self.link.has_state.set(self.link.purpose == Purpose::Messages);
            self.link.subscriber.take();
            spare.push((Rc::clone(&self.link), Instant::now()));
        }
    }

    /// Tells the server to end the wait of this connection, with `TIMEOUT` or `ERROR`.
    pub(crate) fn unblock(&mut self, worker: &Rc<Worker>, kind: &str) {
        if let Some(id) = self.link.id_at_server.get() {
            self.is_unblocked = true;
            let command = write::command(["CLIENT", "UNBLOCK", &id.to_string(), kind]);
            self.server.shared_link(worker, self.link.dialect).send(
                &command,
                Sending::own(false),
                Recipient::Nobody,
            );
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
