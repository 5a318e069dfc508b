//! The record by which a companion announces an ordinary server.

use std::net::SocketAddr;
use std::time::Duration;

use ringway_topology::{ClusterName, NodeId, Weight, ZoneName};

use super::codec::{RecordReader, put_address, put_text};
use super::{Record, RecordProblem};

/// The prefix of the keys of these records.
pub const SERVER_KEY_PREFIX: &str = "server/";
/// The prefix of the keys of [orders](super::Order) of which only the weight counts. A server's weight has a record of its
/// own, so that an order from one side of a split network undoes no drain of the other.
pub const WEIGHT_KEY_PREFIX: &str = "weight/";

/// What an operator says about a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Announcement {
    /// The name of the server and of its companion. Keys belong to it.
    pub id: NodeId,
    /// The pool that the server belongs to.
    pub pool: ClusterName,
    /// The address that gets requests.
    pub address: SocketAddr,
    /// The failure zone.
    pub zone: Option<ZoneName>,
    /// The share of the keys.
    pub weight: Weight,
    /// The others evict the server after its companion has been absent for this long, in whole seconds.
    pub evict_after: Option<Duration>,
    /// Orders the directories that have had this name. The latest one keeps it.
    pub name_turn: u32,
}

impl Announcement {
    /// Whether another directory has taken this server's name later. Its values are then the valid ones.
    #[must_use]
    pub(crate) fn is_replaced_by(&self, other: &Self) -> bool {
        other.id == self.id && other.name_turn > self.name_turn
    }
}

/// An announced server. The record never expires.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerRecord {
    /// The server.
    pub server: Announcement,
    /// Of several servers with one address, the one with the greatest number has it.
    pub address_turn: u64,
    /// The server is stopping or has stopped. It keeps its keys, and gets no requests.
    pub is_stopped: bool,
}

impl ServerRecord {
    /// The record's key: `server/<id>`.
    #[must_use]
    pub fn key(&self) -> String {
        format!("{SERVER_KEY_PREFIX}{}", self.server.id)
    }
}

impl Record for ServerRecord {
    fn put(&self, out: &mut Vec<u8>) {
        let Announcement { id, pool, address, zone, weight, evict_after, name_turn } = &self.server;
        put_text(out, id.as_str());
        put_text(out, pool.as_str());
        put_address(out, Some(*address));
        put_text(out, zone.as_ref().map_or("", ZoneName::as_str));
        out.extend(weight.get().to_be_bytes());
        // 0 stands for never.
        out.extend(
            evict_after.map_or(0, |time| u32::try_from(time.as_secs()).unwrap_or(u32::MAX)).to_be_bytes(),
        );
        out.extend(name_turn.to_be_bytes());
        out.extend(self.address_turn.to_be_bytes());
        out.push(u8::from(self.is_stopped));
    }

    fn read(reader: &mut RecordReader<'_>) -> Result<Self, RecordProblem> {
        let server = Announcement {
            id: reader.node()?,
            pool: reader.text()?.parse().map_err(|_| RecordProblem::Field("pool"))?,
            address: reader.address("address")?.ok_or(RecordProblem::Field("address"))?,
            zone: match reader.text()? {
                "" => None,
                name => Some(ZoneName::new(name).map_err(|_| RecordProblem::Field("zone"))?),
            },
            weight: reader.weight()?,
            evict_after: match u32::from_be_bytes(reader.array()?) {
                0 => None,
                seconds => Some(Duration::from_secs(seconds.into())),
            },
            name_turn: u32::from_be_bytes(reader.array()?),
        };
        Ok(Self {
            server,
            address_turn: u64::from_be_bytes(reader.array()?),
            is_stopped: reader.flag("state")?,
        })
    }
}
