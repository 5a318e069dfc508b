//! The last gossip address of a node: an entry of the record file that is never gossiped.
//!
//! A restarted member whose seeds are gone searches for the other nodes at these addresses.

use std::net::SocketAddr;

use ringway_topology::NodeId;

use super::codec::{RecordReader, put_address};
use super::{FORMAT, RecordProblem};

/// The prefix of the keys of address entries.
pub const ADDRESS_KEY_PREFIX: &str = "address/";

/// The key of a node's entry: `address/<id>`.
#[must_use]
pub fn key(id: &NodeId) -> String {
    format!("{ADDRESS_KEY_PREFIX}{id}")
}

/// The bytes of the entry: at most 20.
#[must_use]
pub fn encode(address: SocketAddr) -> Vec<u8> {
    let mut out = vec![FORMAT];
    put_address(&mut out, Some(address));
    out
}

/// Reads what [`key`] and [`encode`] wrote.
///
/// # Errors
/// [`RecordProblem`], if the input is invalid. No input causes a panic.
pub fn decode(key: &str, bytes: &[u8]) -> Result<(NodeId, SocketAddr), RecordProblem> {
    let id = key.strip_prefix(ADDRESS_KEY_PREFIX).and_then(|id| NodeId::new(id).ok());
    let mut reader = RecordReader::open(bytes)?;
    let address = reader.address("address")?.ok_or(RecordProblem::Field("address"))?;
    reader.close((id.ok_or(RecordProblem::WrongKey)?, address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_record_survives_an_encoding_round_trip() {
        let id: NodeId = "n1".parse().unwrap();
        let address: SocketAddr = "10.0.0.7:7946".parse().unwrap();
        let bytes = encode(address);
        assert_eq!(bytes, [1, 4, 10, 0, 0, 7, 0x1f, 0x0a], "other versions read these bytes");
        assert_eq!(decode(&key(&id), &bytes), Ok((id, address)));
        assert_eq!(decode("address/N 1", &bytes), Err(RecordProblem::WrongKey));
        assert_eq!(decode("address/n1", &bytes[..4]), Err(RecordProblem::Truncated));
        assert_eq!(decode("address/n1", &[FORMAT, 0]), Err(RecordProblem::Field("address")));
    }
}
