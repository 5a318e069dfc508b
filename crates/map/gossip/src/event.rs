//! Inputs and outputs of [`Gossip`](crate::Gossip) other than bytes: identity, views, events and messages to
//! send.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// The identity with which a member starts. Its generation and address may change later.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The member's name in the cluster, 1 to [`ID_BYTES_MAX`](crate::ID_BYTES_MAX) bytes.
    pub id: Arc<str>,
    /// The member's restart count. It must be greater at each start than at every start before: store it, or derive it
    /// from a clock.
    pub generation: u64,
    /// The address at which other members reach this member, by datagram and by stream.
    pub addr: SocketAddr,
}

/// The believed state of a member. If generation and incarnation are equal, the later variant of this enum wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum State {
    /// The member answers probes.
    Alive,
    /// The member did not answer a probe. It may refute the suspicion.
    Suspect,
    /// The suspicion ran out without a refutation. The member may still refute its death.
    Dead,
    /// The member has left the group in an orderly way.
    Left,
}

/// A member, as this member knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberView<'a> {
    /// The member's name.
    pub id: &'a str,
    /// The member's advertised address.
    pub addr: SocketAddr,
    /// The member's restart count.
    pub generation: u64,
    /// The member's refutation count within the generation.
    pub incarnation: u64,
    /// The member's believed state.
    pub state: State,
    /// The time, on this member's clock, at which the member entered the believed state.
    pub since: Duration,
}

/// A record, as this member knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordView<'a> {
    /// The record's key.
    pub key: &'a str,
    /// The record's version; the highest version wins.
    pub version: u64,
    /// The record's bytes, which are opaque to gossip.
    pub value: &'a Arc<[u8]>,
}

/// The reason why a member is believed dead.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeadCause {
    /// A suspicion of this member's own ran out.
    Expired,
    /// Another member declared the member dead.
    Told {
        /// The member that declared the death, even if other members passed the update on.
        by: Arc<str>,
    },
}

/// A fault of the network path between two members that both live.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PathFault {
    /// The member answers only by stream or through other members: datagrams between the two members are lost.
    Datagrams,
    /// This member receives the other member's messages, but the other member never refutes the belief that it is dead.
    /// So this member's messages do not reach the other member.
    OneWay,
}

/// A change that the program may want to act on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A member is alive: it is new, has restarted or changed its address, or was suspect, dead or departed before.
    Up {
        /// The member's name.
        id: Arc<str>,
        /// The member's address.
        addr: SocketAddr,
        /// The member's restart count.
        generation: u64,
    },
    /// A member did not answer a probe, which came from this member or from another one.
    Suspect {
        /// The member's name.
        id: Arc<str>,
    },
    /// A member is believed dead.
    Dead {
        /// The member's name.
        id: Arc<str>,
        /// Why the member is believed dead.
        cause: DeadCause,
    },
    /// A member has left the group in an orderly way.
    Left {
        /// The member's name.
        id: Arc<str>,
    },
    /// A member is no longer listed, because it has been dead or departed for
    /// [`Config::forget_after`](crate::Config::forget_after). Its records stay.
    Forgotten {
        /// The member's name.
        id: Arc<str>,
    },
    /// A record is new, or has a new version or, after a conflict, a new value. Not emitted for this member's own
    /// `set_record`.
    Record {
        /// The record's key.
        key: Arc<str>,
        /// The record's version.
        version: u64,
        /// The record's bytes.
        value: Arc<[u8]>,
    },
    /// Two different values of one record carry the same version. The cause is a bug in the program or a forged record.
    /// The value that is larger in byte order wins. Emitted once per key and version.
    RecordConflict {
        /// The record's key.
        key: Arc<str>,
        /// The version that both values carry.
        version: u64,
    },
    /// Another living process uses this member's id and has answered this member.
    Conflict {
        /// The id.
        id: Arc<str>,
        /// This member's address.
        here: SocketAddr,
        /// The other process's address.
        there: SocketAddr,
        /// Whether this process is the younger of the two, and so must not serve.
        newcomer: bool,
    },
    /// A join failed because the terms or the cluster names differ: another member refused the join, or this member
    /// refused the terms in the answer.
    Refused {
        /// The address of the other member.
        by: SocketAddr,
        /// The other member's terms.
        terms: Vec<u8>,
    },
    /// A message carried another value of the pinned record
    /// ([`Gossip::pin_record`](crate::Gossip::pin_record)), so its sender belongs to another group. Nothing
    /// of the message was merged.
    Stranger {
        /// The other group's value.
        value: Arc<[u8]>,
        /// Whether the message answers a join of this member. If so, this member has tried to join the other group.
        asked: bool,
    },
    /// A member accepted this member's join, and this member has merged that member's whole state.
    Synced {
        /// The member that answered.
        with: Arc<str>,
    },
    /// The path to a living member is partly broken. Emitted once, and again only after [`Event::PathMended`].
    PathFault {
        /// The member's name.
        id: Arc<str>,
        /// The member's address.
        addr: SocketAddr,
        /// The kind of fault.
        fault: PathFault,
    },
    /// The path of an earlier [`Event::PathFault`] works again, or its member restarted, moved, died, left or was
    /// forgotten.
    PathMended {
        /// The member's name.
        id: Arc<str>,
    },
    /// The local health score changed. 0 is healthy; a larger score means that this member itself seems slow.
    Health(u32),
    /// `true`: no message has arrived for [`Config::isolation_after`](crate::Config::isolation_after). `false`: a
    /// message has arrived again.
    Isolated(bool),
}

/// The transport of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Via {
    /// One UDP datagram, at most [`DATAGRAM_BYTES_MAX`](crate::DATAGRAM_BYTES_MAX).
    Datagram,
    /// One request over TCP. The driver frames it as a big-endian `u32` length and the bytes, at most
    /// [`STREAM_BYTES_MAX`](crate::STREAM_BYTES_MAX). The driver passes a reply, framed in the same way, to
    /// [`Gossip::handle_stream_response`](crate::Gossip::handle_stream_response).
    Stream,
}

/// A message to send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transmit {
    /// The receiver's address.
    pub to: SocketAddr,
    /// The transport.
    pub via: Via,
    /// The message in its envelope, encrypted or plain.
    pub bytes: Vec<u8>,
}
