//! The bytes of the messages between companions, and of the claims in a ledger.

use std::collections::{BTreeMap, BTreeSet};

use http::{HeaderMap, HeaderName, HeaderValue};
use ringway_codec::{BigEndianReader, put_bytes, put_varint};
use ringway_store_moves::{Claim, CopyHeader, MoveId, Path, Problem, Request, Response, Ticket};
use ringway_stores::Fingerprint;
use ringway_topology::settings::PARTITIONS_DEFAULT;
use ringway_topology::{Epoch, Partition, StoreId};

/// The first byte of each message.
const FORMAT: u8 = 1;
/// Longest path, header or text.
const FIELD_BYTES_MAX: usize = 32 << 10;
/// Longest list. A response about claims may name each partition twice.
const ITEMS_MAX: usize = 2 * PARTITIONS_DEFAULT as usize;

pub(crate) type Reader<'a> = BigEndianReader<'a, &'static str>;
pub(crate) type Claims = Vec<(Partition, Claim)>;

/// What a companion asks of another one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Message {
    /// A request of the sender's mover.
    Call(StoreId, Request),
    /// Send the published claims.
    FetchClaims,
    /// Write the value that follows, or delete the path if there is no metadata.
    Copy { header: CopyHeader, path: Path, metadata: Option<HeaderMap> },
    /// Write the stray value that follows, unless the path has one. Both founders must survey this placement.
    Adopt { placement: u64, path: Path, metadata: HeaderMap },
    /// Say whether the store has this collection.
    FindCollection(Path),
}

/// The result of a [`Message`] that is not refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Reply {
    Response(Response),
    /// The store has these bytes at the path.
    Stored(Fingerprint),
    HasCollection(bool),
}

impl Message {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = vec![FORMAT];
        match self {
            Self::Call(sender, request) => {
                out.push(0);
                out.extend(sender.0.to_be_bytes());
                put_request(&mut out, request);
            }
            Self::FetchClaims => out.push(1),
            Self::Copy { header, path, metadata } => {
                out.push(2 + u8::from(metadata.is_some()));
                for number in [header.ticket.0, header.partition.0.into(), header.fence] {
                    put_varint(&mut out, number);
                }
                put_bytes(&mut out, path);
                if let Some(metadata) = metadata {
                    put_metadata(&mut out, metadata);
                }
            }
            Self::Adopt { placement, path, metadata } => {
                out.push(4);
                put_varint(&mut out, *placement);
                put_bytes(&mut out, path);
                put_metadata(&mut out, metadata);
            }
            Self::FindCollection(path) => {
                out.push(5);
                put_bytes(&mut out, path);
            }
        }
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, &'static str> {
        let reader = &mut open(bytes)?;
        let message = match reader.u8()? {
            0 => Self::Call(StoreId(reader.u128()?), read_request(reader)?),
            1 => Self::FetchClaims,
            kind @ (2 | 3) => Self::Copy {
                header: CopyHeader {
                    ticket: Ticket(reader.varint()?),
                    partition: read_partition(reader)?,
                    fence: reader.varint()?,
                },
                path: reader.bytes(FIELD_BYTES_MAX)?.into(),
                metadata: if kind == 3 { Some(read_metadata(reader)?) } else { None },
            },
            4 => Self::Adopt {
                placement: reader.varint()?,
                path: reader.bytes(FIELD_BYTES_MAX)?.into(),
                metadata: read_metadata(reader)?,
            },
            5 => Self::FindCollection(reader.bytes(FIELD_BYTES_MAX)?.into()),
            _ => return Err("an unknown kind of message"),
        };
        reader.end().map(|()| message)
    }
}

pub(crate) fn encode_result(result: &Result<Reply, Problem>) -> Vec<u8> {
    let mut out = vec![FORMAT];
    match result {
        Ok(Reply::Response(Response::Done)) => out.push(0),
        Ok(Reply::Response(Response::Prepared(ticket))) => {
            out.push(1);
            put_varint(&mut out, ticket.0);
        }
        Ok(Reply::Response(Response::Claims(claims))) => {
            out.push(2);
            put_claims(&mut out, claims);
        }
        Ok(Reply::Stored(fingerprint)) => {
            out.push(3);
            out.extend(fingerprint.0.to_be_bytes());
        }
        Ok(Reply::HasCollection(has_collection)) => out.extend([7, u8::from(*has_collection)]),
        Err(Problem::Busy) => out.push(4),
        Err(Problem::MoveInterrupted) => out.push(5),
        // A mover acts on no other problem of its peer, and only shows it.
        Err(problem) => {
            out.push(6);
            let text = problem.to_string();
            put_bytes(&mut out, &text.as_bytes()[..text.len().min(FIELD_BYTES_MAX)]);
        }
    }
    out
}

pub(crate) fn decode_result(bytes: &[u8]) -> Result<Result<Reply, Problem>, &'static str> {
    let reader = &mut open(bytes)?;
    let result = match reader.u8()? {
        0 => Ok(Reply::Response(Response::Done)),
        1 => Ok(Reply::Response(Response::Prepared(Ticket(reader.varint()?)))),
        2 => Ok(Reply::Response(Response::Claims(read_claims(reader)?))),
        3 => Ok(Reply::Stored(Fingerprint(reader.u128()?))),
        4 => Err(Problem::Busy),
        5 => Err(Problem::MoveInterrupted),
        6 => Err(Problem::Failed(String::from_utf8_lossy(reader.bytes(FIELD_BYTES_MAX)?).into_owned())),
        7 => Ok(Reply::HasCollection(reader.u8()? != 0)),
        _ => return Err("an unknown kind of reply"),
    };
    reader.end().map(|()| result)
}

/// The owners, and then each claim with the position of its owner. The ledger's file has this format, too.
pub(crate) fn put_claims(out: &mut Vec<u8>, claims: &[(Partition, Claim)]) {
    let owners = BTreeSet::from_iter(claims.iter().map(|(_, claim)| claim.owner));
    put_varint(out, owners.len() as u64);
    for owner in &owners {
        out.extend(owner.0.to_be_bytes());
    }
    let positions = BTreeMap::from_iter(owners.into_iter().zip(0..));
    put_varint(out, claims.len() as u64);
    for (partition, claim) in claims {
        for number in [partition.0.into(), claim.epoch.0, positions[&claim.owner]] {
            put_varint(out, number);
        }
    }
}

pub(crate) fn read_claims(reader: &mut Reader<'_>) -> Result<Claims, &'static str> {
    let owners = reader.list(1, ITEMS_MAX, |reader| reader.u128().map(StoreId))?;
    reader.list(1, ITEMS_MAX, |reader| {
        let partition = read_partition(reader)?;
        let epoch = Epoch(reader.varint()?);
        let owner = *owners.get(reader.varint()? as usize).ok_or("an unknown owner")?;
        Ok((partition, Claim { epoch, owner }))
    })
}

pub(crate) fn read_partition(reader: &mut Reader<'_>) -> Result<Partition, &'static str> {
    match u32::try_from(reader.varint()?) {
        Ok(number) if number < PARTITIONS_DEFAULT => Ok(Partition(number)),
        _ => Err("an unknown partition"),
    }
}

fn open(bytes: &[u8]) -> Result<Reader<'_>, &'static str> {
    let mut reader = Reader::new(bytes);
    if reader.u8()? == FORMAT { Ok(reader) } else { Err("the format of another version") }
}

fn put_request(out: &mut Vec<u8>, request: &Request) {
    match request {
        Request::Prepare(id, partitions) => {
            out.push(0);
            put_varint(out, id.0);
            put_varint(out, partitions.len() as u64);
            partitions.iter().for_each(|partition| put_varint(out, partition.0.into()));
        }
        Request::Verify(None) => out.push(1),
        Request::Verify(Some(ticket)) => {
            out.push(2);
            put_varint(out, ticket.0);
        }
        Request::Take(ticket, claims) => {
            out.push(3);
            put_varint(out, ticket.0);
            put_claims(out, claims);
        }
        Request::HasEnded(id) => {
            out.push(4);
            put_varint(out, id.0);
        }
        Request::Claims(stores) => {
            out.push(5);
            put_varint(out, stores.len() as u64);
            stores.iter().for_each(|store| out.extend(store.0.to_be_bytes()));
        }
    }
}

fn read_request(reader: &mut Reader<'_>) -> Result<Request, &'static str> {
    Ok(match reader.u8()? {
        0 => {
            let id = MoveId(reader.varint()?);
            Request::Prepare(id, reader.list(1, ITEMS_MAX, read_partition)?.into_iter().collect())
        }
        1 => Request::Verify(None),
        2 => Request::Verify(Some(Ticket(reader.varint()?))),
        3 => Request::Take(Ticket(reader.varint()?), read_claims(reader)?),
        4 => Request::HasEnded(MoveId(reader.varint()?)),
        5 => {
            let stores = reader.list(1, usize::MAX, |reader| reader.u128().map(StoreId))?;
            Request::Claims(stores.into_iter().collect())
        }
        _ => return Err("an unknown kind of request"),
    })
}

fn put_metadata(out: &mut Vec<u8>, metadata: &HeaderMap) {
    put_varint(out, metadata.len() as u64);
    for (name, value) in metadata {
        put_bytes(out, name.as_ref());
        put_bytes(out, value.as_bytes());
    }
}

fn read_metadata(reader: &mut Reader<'_>) -> Result<HeaderMap, &'static str> {
    const FIELDS_MAX: usize = 1_024;
    let fields = reader.list(1, FIELDS_MAX, |reader| {
        let name = HeaderName::from_bytes(reader.bytes(FIELD_BYTES_MAX)?).map_err(|_| "an invalid header")?;
        let value =
            HeaderValue::from_bytes(reader.bytes(FIELD_BYTES_MAX)?).map_err(|_| "an invalid header")?;
        Ok((name, value))
    })?;
    Ok(fields.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claims() -> Claims {
        let claim = |epoch, owner| Claim { epoch: Epoch(epoch), owner: StoreId(owner) };
        vec![
            (Partition(16_383), claim(300, u128::MAX)),
            (Partition(0), claim(1, 2)),
            (Partition(0), claim(2, 3)),
        ]
    }

    #[test]
    fn messages_are_read_as_written_and_no_truncated_one_is() {
        let header = CopyHeader { ticket: Ticket(u64::MAX), partition: Partition(9), fence: 3 };
        let path = Path::from(&b"/a \xff"[..]);
        let field =
            |value| (HeaderName::from_static("x-amz-meta-a"), HeaderValue::from_bytes(value).unwrap());
        let metadata = HeaderMap::from_iter([field(b"\xfc"), field(b"")]);
        let requests = [
            Request::Prepare(MoveId(1), [Partition(2), Partition(300)].into()),
            Request::Verify(None),
            Request::Verify(Some(Ticket(0))),
            Request::Take(Ticket(4), claims()),
            Request::HasEnded(MoveId(5)),
            Request::Claims([StoreId(6)].into()),
        ];
        let others = [
            Message::FetchClaims,
            Message::Copy { header, path: path.clone(), metadata: None },
            Message::Copy { header, path: path.clone(), metadata: Some(HeaderMap::new()) },
            Message::FindCollection(path.clone()),
            Message::Adopt { placement: 8, path, metadata },
        ];
        for message in requests.map(|request| Message::Call(StoreId(7), request)).into_iter().chain(others) {
            let bytes = message.encode();
            assert!((0..bytes.len()).all(|end| Message::decode(&bytes[..end]).is_err()), "{message:?}");
            assert_eq!(Message::decode(&bytes), Ok(message));
        }
    }

    #[test]
    fn results_keep_what_a_mover_acts_on() {
        for result in [
            Ok(Reply::Response(Response::Done)),
            Ok(Reply::Response(Response::Prepared(Ticket(1)))),
            Ok(Reply::Response(Response::Claims(claims()))),
            Ok(Reply::Stored(Fingerprint(2))),
            Err(Problem::Busy),
            Err(Problem::MoveInterrupted),
            Err(Problem::Failed("full".to_owned())),
        ] {
            assert_eq!(decode_result(&encode_result(&result)), Ok(result));
        }
    }
}
