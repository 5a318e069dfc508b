//! The bytes of every record on disk. Later versions read them, so they must not change.

use super::*;
use crate::record::{Totals, ValueContent, ValueHead, encode_chunk, head_key};
use crate::replica::ops::WalPayload;
use crate::replica::record::{
    DataGeneration, PartitionState, WalCheckpoint, encode_acceptor, encode_entry, encode_round,
    encode_router, pieces,
};
use crate::replica::requests::{RememberedResult, RouterHistory};
use crate::replica::wal::{FIRST_RECORD_OFFSET, Wal};

/// The name of each record, then its bytes in hex.
const RECORDS: &str = "\
head key
  000000076b
head, inline
  0003000000000000000900000000000000050000000000000000000000000000000a00746578742f706c61696e68656c
  6c6f36feb9186d263382
head, chunked
  010300000000000000090000000000000000001000000000000c000000000000000a00746578742f706c61696ee8e5bf
  29b53e6674
chunk
  68656c6c6fccde7e6b776e296b
totals
  010000000000000002000000000000000300000000000000
head key, claimed
  00000007000000000000000c6b
state
  0c0000000000000008000000000000002d0100000000000007000000000000002c010000000000002e01000000000000
  0068e5cf8b01000001000000000000000200000000000000030000000000000004000000000000008a3293361cb551f2
checkpoint
  030000000000000004000000000000003a2ede889041542a
round
  020000000000000072b5536ed44de294
acceptor, new
  00000000afde415c0f4b52fd
acceptor, joining
  0109000000000000000202006e319c3f000000000000000000000000000002006e349c3f000000000000000000000000
  000008000000000000002d0100000000000001020000000000000002006e349c3f000000000000000000000000000001
  020000000000000002006e349c3f000000000000000000000000000009000000000000000202006e319c3f0000000000
  00000000000000000002006e349c3f000000000000000000000000000008000000000000002d01000000000000020900
  00000000000002006e319c3f000000000000000000000000000005000000000000002a03d73141d2f5cb
entry, empty
  08000000000000002e0100000000000000
entry
  08000000000000002d0100000000000001050000007772697465
entry, with a request
  08000000000000002d0100000000000002ab00000000000000000000000000000011000000000000000f000000000000
  00050000007772697465
piece
  656e7472796f551999b8e82061
router
  0f000000000000000068e5cf8b010000010011000000000000000068e5cf8b010000020001014a5e7f5e397bdef7
changes
  0101070000000c000000000000014bd869bae0056f8202020000000000000003070000002c0100000000000002000000
  1a00000008000000000000002d01000000000000010500000077726974651100000008000000000000002e0100000000
  00000004070000002d01000000000000050700000007000000000000002c010000000000000607000000600000000c00
  00000000000008000000000000002d0100000000000007000000000000002c010000000000002e010000000000000068
  e5cf8b01000001000000000000000200000000000000030000000000000004000000000000008a3293361cb551f20707
  000000
log, header
  72696e6777616c319c3f0000000000000000000000000000010000000000000000000800000000004b7ff972fe013aab
log, record
  e9bed302a0683292010000000000000001000000000000000000000000000000050000000000000067726f7570000000
";

#[test]
fn stored_records_keep_their_byte_format() {
    let made: String = records()
        .iter()
        .map(|(name, bytes)| {
            let hex = |line: &[u8]| line.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
            let lines: Vec<_> = bytes.chunks(48).map(hex).collect();
            format!("{name}\n  {}\n", lines.join("\n  "))
        })
        .collect();
    assert!(made == RECORDS, "the records are\n{made}and should be\n{RECORDS}");
}

fn records() -> Vec<(&'static str, Vec<u8>)> {
    let at = |epoch, seq| Position { epoch: Epoch(epoch), seq };
    let generation = DataGeneration { partition: P, number: 12 };
    let key = head_key(P, b"k");
    let head = |content, bytes| {
        let etag = Etag { version: 3, checksum: 9 };
        ValueHead { etag, bytes, content_type: b"text/plain", content }.encode(&key)
    };
    let state = PartitionState {
        generation: 12,
        applied: at(8, 301),
        trimmed: at(7, 300),
        last: 302,
        clock: 1_700_000_000_000,
        routers: 1,
        stats: PartitionStats { keys: 2, key_bytes: 3, value_bytes: 4 },
    };
    let owners = [owner("n1"), owner("n4")].into();
    let claim = Arc::new(Claim { partition: P, epoch: Epoch(9), owners, end: at(8, 301) });
    let ballot = Ballot { round: 2, proposer: owner("n4") };
    let joining = Acceptor {
        claim: Some(Arc::clone(&claim)),
        promised: Some(ballot.clone()),
        accepted: Some((ballot, claim)),
        copy: Copy::Joining(CopyTag { epoch: Epoch(9), source: owner("n1"), import: 5 }),
    };
    let entry = |request| {
        Arc::new(Entry { position: at(8, 301), op: Op::Write { request, payload: Arc::from(*b"write") } })
    };
    let empty = Arc::new(Entry { position: at(8, 302), op: Op::Empty });
    let result = RememberedResult { counter: 17, stamp: 1_700_000_000_000, result: Arc::from([1, 1]) };
    let router = RouterHistory { floor: 15, seen: 1_700_000_000_000, results: vec![result] };
    let mut changes = WalPayload::default();
    changes.acceptor(P, &Acceptor { copy: Copy::Owned, ..Acceptor::default() });
    changes.round(2);
    changes.log(P, 300, &[entry(None), Arc::clone(&empty)]);
    changes.apply(P, 301);
    changes.trim(P, at(7, 300));
    changes.adopt(P, &state);
    changes.drop_data(P);
    let log = log_file(b"group");
    vec![
        ("head key", key.clone()),
        ("head, inline", head(ValueContent::Inline(b"hello"), 5)),
        ("head, chunked", head(ValueContent::Chunks(12), 1 << 20)),
        ("chunk", encode_chunk(12, 1, b"hello")),
        ("totals", Totals { keys: 1, value_bytes: 2, next_id: 3 }.encode().to_vec()),
        ("head key, claimed", generation.head_key(b"k")),
        ("state", state.encode(P)),
        ("checkpoint", WalCheckpoint { generation: 3, base: 4 }.encode()),
        ("round", encode_round(2)),
        ("acceptor, new", encode_acceptor(P, &Acceptor::default())),
        ("acceptor, joining", encode_acceptor(P, &joining)),
        ("entry, empty", encode_entry(&empty)),
        ("entry", encode_entry(&entry(None))),
        ("entry, with a request", encode_entry(&entry(request(0xab, 17, 15)))),
        ("piece", pieces(generation, 301, b"entry").map(|(_, piece)| piece).collect::<Vec<_>>().concat()),
        ("router", encode_router(generation, 0xab, &router)),
        ("changes", changes.bytes().to_vec()),
        ("log, header", log[..48].to_vec()),
        ("log, record", log[FIRST_RECORD_OFFSET as usize..][..48].to_vec()),
    ]
}

/// The file of the write-ahead log to which `group` was appended.
fn log_file(group: &[u8]) -> Vec<u8> {
    let dir = TempDir::new().unwrap();
    let disk = Arc::new(Disk::new(dir.path(), 0, 0, Arc::new(|_| {})));
    let mut log = Wal::create(dir.path(), STORE, disk, WalCheckpoint { generation: 1, base: 0 }).unwrap();
    log.append(group).unwrap();
    std::fs::read(dir.path().join(WAL_FILES[1])).unwrap()
}
