//! What a companion keeps in its directory for its store. All calls block.
//!
//! | file | content |
//! |---|---|
//! | `store-ledger` | format 1: the store's id, the founding, the key, the claims, the transits, and a checksum |
//! | `store-stopped` | exists while no process runs, if the last one has left no write open |
//! | `store-evicted` | exists once the store has set values of an evicted store aside |
//! | `store-journals/MOVE` | each path that a move has copied, percent-encoded, on a line |
//!
//! The file of the ledger has two slots of a fixed size, each with a length and the ledger. They are overwritten in turn, so
//! a save needs no free space. A store that has filled the disk could not be drained otherwise.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use ringway_codec::{put_bytes, put_varint};
use ringway_control::Founding;
use ringway_durable::{Readers, sync_directory};
use ringway_store_moves::{Ledger, MoveId, Ticket, Transit};
use ringway_stores::{Listing, PathFile, StorePath};
use ringway_topology::StoreId;
use xxhash_rust::xxh3::xxh3_64;

use crate::wire::{self, Reader};

const LEDGER_FILE: &str = "store-ledger";
const STOPPED_FILE: &str = "store-stopped";
/// The longest ledger has half of this size.
const SLOT_BYTES: usize = 2 << 20;
const EVICTED_FILE: &str = "store-evicted";
const JOURNALS: &str = "store-journals";
const LEDGER_START: &[u8] = b"ringway store ledger 1\n";

#[derive(Debug)]
pub(crate) struct Directory {
    path: PathBuf,
    /// Every journal, also those of earlier processes.
    journals: Mutex<BTreeMap<MoveId, PathFile>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LedgerFile {
    pub(crate) store: StoreId,
    pub(crate) founding: Founding,
    pub(crate) terms: String,
    pub(crate) ledger: Ledger,
}

impl Directory {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        fs::create_dir_all(path.join(JOURNALS))?;
        let mut journals = BTreeMap::new();
        for entry in fs::read_dir(path.join(JOURNALS))? {
            let entry = entry?;
            if let Ok(id) = u64::from_str_radix(&entry.file_name().to_string_lossy(), 16) {
                journals.insert(MoveId(id), PathFile::open(entry.path())?);
            }
        }
        Ok(Self { path: path.to_owned(), journals: Mutex::new(journals) })
    }

    pub(crate) fn read_ledger(&self) -> io::Result<Option<LedgerFile>> {
        let Some(bytes) = unless_missing(fs::read(self.path.join(LEDGER_FILE)))? else { return Ok(None) };
        let damaged = |cause| {
            io::Error::other(format!(
                "{LEDGER_FILE} is damaged ({cause}); delete that file, and the other companions restore it"
            ))
        };
        let (first, second) = bytes.split_at(bytes.len() / 2);
        read_slot(first).or_else(|_| read_slot(second)).map(Some).map_err(damaged)
    }

    /// Syncs the journals, and then replaces the ledger. After a crash, the old or the new one is there.
    pub(crate) fn save(&self, ledger: &LedgerFile) -> io::Result<()> {
        let journals = Vec::from_iter(self.journals().values().cloned());
        if !journals.is_empty() {
            journals.iter().try_for_each(PathFile::sync)?;
            sync_directory(&self.path.join(JOURNALS))?;
        }
        let encoded = ledger.encode();
        let mut slot = [&(encoded.len() as u32).to_be_bytes(), &encoded[..]].concat();
        assert!(
            slot.len() <= SLOT_BYTES,
            "a ledger has at most one claim and one transit for each partition"
        );
        let path = self.path.join(LEDGER_FILE);
        if let Some(file) = unless_missing(File::options().write(true).open(&path))? {
            for offset in [0, SLOT_BYTES as u64] {
                file.write_all_at(&slot, offset)?;
                file.sync_data()?;
            }
            return Ok(());
        }
        slot.resize(SLOT_BYTES, 0);
        ringway_durable::replace(&path, &path.with_extension("new"), &slot.repeat(2), Readers::ByUmask)
    }

    pub(crate) fn remove_ledger(&self) -> io::Result<()> {
        unless_missing(fs::remove_file(self.path.join(LEDGER_FILE)))?;
        self.sync()
    }

    /// Whether the last process has stopped without open writes. The next call says no, also after a crash.
    pub(crate) fn take_clean_stop(&self) -> io::Result<bool> {
        let was_clean = unless_missing(fs::remove_file(self.path.join(STOPPED_FILE)))?.is_some();
        self.sync()?;
        Ok(was_clean)
    }

    pub(crate) fn note_clean_stop(&self) -> io::Result<()> {
        fs::write(self.path.join(STOPPED_FILE), "")
    }

    pub(crate) fn note_evicted_values(&self) -> io::Result<()> {
        fs::write(self.path.join(EVICTED_FILE), "")
    }

    pub(crate) fn has_evicted_values(&self) -> bool {
        self.path.join(EVICTED_FILE).exists()
    }

    /// A crash loses the lines that a full disk has not taken. Their values then stay in the store as strays.
    pub(crate) fn append(&self, journal: MoveId, path: &StorePath) -> io::Result<()> {
        let mut journals = self.journals();
        let file = journals.entry(journal).or_insert_with(|| PathFile::named(self.path_of(journal)));
        if file.is_flush_due() {
            file.flush()?;
        }
        file.push(path);
        Ok(())
    }

    /// A move that has copied nothing has an empty journal.
    pub(crate) fn read_journal(&self, journal: MoveId) -> Listing {
        let file = self.journals().get(&journal).cloned();
        Listing::of_file(file.unwrap_or_else(|| PathFile::named(self.path_of(journal))))
    }

    pub(crate) fn journal_ids(&self) -> Vec<MoveId> {
        self.journals().keys().copied().collect()
    }

    pub(crate) fn remove_journal(&self, journal: MoveId) -> io::Result<()> {
        self.journals().remove(&journal);
        unless_missing(fs::remove_file(self.path_of(journal))).map(drop)
    }

    fn path_of(&self, journal: MoveId) -> PathBuf {
        self.path.join(JOURNALS).join(format!("{:016x}", journal.0))
    }

    fn journals(&self) -> MutexGuard<'_, BTreeMap<MoveId, PathFile>> {
        self.journals.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn sync(&self) -> io::Result<()> {
        sync_directory(&self.path)
    }
}

impl LedgerFile {
    fn encode(&self) -> Vec<u8> {
        let mut out = LEDGER_START.to_vec();
        out.extend(self.store.0.to_be_bytes());
        out.extend(self.founding.0.to_be_bytes());
        put_bytes(&mut out, self.terms.as_bytes());
        wire::put_claims(
            &mut out,
            &Vec::from_iter(self.ledger.claims.iter().map(|(at, claim)| (*at, *claim))),
        );
        put_varint(&mut out, self.ledger.transits.len() as u64);
        for (partition, transit) in &self.ledger.transits {
            put_varint(&mut out, partition.0.into());
            put_transit(&mut out, *transit);
        }
        out.extend(xxh3_64(&out).to_be_bytes());
        out
    }

    fn decode(bytes: &[u8]) -> Result<Self, &'static str> {
        let (content, checksum) = bytes.split_last_chunk().ok_or("it is cut short")?;
        if xxh3_64(content) != u64::from_be_bytes(*checksum) {
            return Err("its checksum is wrong");
        }
        let reader = &mut Reader::new(content.strip_prefix(LEDGER_START).ok_or("it has an unknown format")?);
        let store = StoreId(reader.u128()?);
        let founding = Founding(reader.u128()?);
        let terms = String::from_utf8_lossy(reader.bytes(usize::MAX)?).into_owned();
        let claims = wire::read_claims(reader)?.into_iter().collect();
        let transits = reader
            .list(1, usize::MAX, |reader| Ok((wire::read_partition(reader)?, read_transit(reader)?)))?;
        reader.end()?;
        Ok(Self {
            store,
            founding,
            terms,
            ledger: Ledger { claims, transits: transits.into_iter().collect() },
        })
    }
}

fn read_slot(slot: &[u8]) -> Result<LedgerFile, &'static str> {
    let (length, rest) = slot.split_first_chunk().ok_or("it is cut short")?;
    LedgerFile::decode(rest.get(..u32::from_be_bytes(*length) as usize).ok_or("it is cut short")?)
}

fn put_transit(out: &mut Vec<u8>, transit: Transit) {
    let (kind, peer, move_id, ticket) = match transit {
        Transit::Abandoned => return out.push(0),
        Transit::Arriving { source, move_id, ticket } => (1, source, move_id, Some(ticket)),
        Transit::Given { target, move_id, ticket } => (2, target, move_id, Some(ticket)),
        Transit::Taken { target, move_id } => (3, target, move_id, None),
    };
    out.push(kind);
    out.extend(peer.0.to_be_bytes());
    out.extend(move_id.0.to_be_bytes());
    if let Some(ticket) = ticket {
        out.extend(ticket.0.to_be_bytes());
    }
}

fn read_transit(reader: &mut Reader<'_>) -> Result<Transit, &'static str> {
    let kind = reader.u8()?;
    if kind == 0 {
        return Ok(Transit::Abandoned);
    }
    let peer = StoreId(reader.u128()?);
    let move_id = MoveId(reader.u64()?);
    match kind {
        1 => Ok(Transit::Arriving { source: peer, move_id, ticket: Ticket(reader.u64()?) }),
        2 => Ok(Transit::Given { target: peer, move_id, ticket: Ticket(reader.u64()?) }),
        3 => Ok(Transit::Taken { target: peer, move_id }),
        _ => Err("it has an unknown transit"),
    }
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use ringway_topology::Partition;

    use super::*;

    fn ledger_file() -> LedgerFile {
        let (peer, move_id, ticket) = (StoreId(2), MoveId(3), Ticket(4));
        let transits = [
            Transit::Abandoned,
            Transit::Arriving { source: peer, move_id, ticket },
            Transit::Given { target: peer, move_id, ticket },
            Transit::Taken { target: peer, move_id },
        ];
        let mut ledger = Ledger::founded(&[peer, peer, StoreId(1), peer]);
        ledger.transits = (0..).map(Partition).zip(transits).collect();
        LedgerFile { store: StoreId(1), founding: Founding(5), terms: "/{key...}".to_owned(), ledger }
    }

    #[test]
    fn ledger_of_format_1_opens() {
        let bytes = include_bytes!("../tests/ledger-1");
        assert_eq!(LedgerFile::decode(bytes), Ok(ledger_file()));
        assert_eq!(ledger_file().encode(), bytes);
    }

    #[test]
    fn ledger_with_any_changed_or_missing_byte_is_refused() {
        let bytes = ledger_file().encode();
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert!(
                LedgerFile::decode(&changed).is_err() && LedgerFile::decode(&bytes[..at]).is_err(),
                "byte {at}"
            );
        }
    }

    #[test]
    fn save_keeps_the_size_of_the_file_and_either_slot_suffices() {
        let path = tempfile::tempdir().unwrap();
        let directory = Directory::open(path.path()).unwrap();
        directory.save(&ledger_file()).unwrap();
        let mut longest = ledger_file();
        let transit = longest.ledger.transits[&Partition(1)];
        longest.ledger = Ledger::founded(&Vec::from_iter((0..16_384).map(StoreId)));
        longest.ledger.transits = (0..16_384).map(|at| (Partition(at), transit)).collect();
        directory.save(&longest).unwrap();
        let file = path.path().join(LEDGER_FILE);
        let bytes = fs::read(&file).unwrap();
        assert_eq!(bytes.len(), 2 * SLOT_BYTES);
        for (damaged, is_read) in
            [(&[50][..], true), (&[SLOT_BYTES + 50], true), (&[50, SLOT_BYTES + 50], false)]
        {
            let mut changed = bytes.clone();
            damaged.iter().for_each(|at| changed[*at] ^= 1);
            fs::write(&file, changed).unwrap();
            assert_eq!(directory.read_ledger().is_ok_and(|read| read.as_ref() == Some(&longest)), is_read);
        }
    }

    #[tokio::test]
    async fn saved_journal_outlasts_a_crash_and_a_clean_stop_counts_once() {
        let path = tempfile::tempdir().unwrap();
        let directory = Directory::open(path.path()).unwrap();
        directory.append(MoveId(3), &StorePath::new(b"/a\nb")).unwrap();
        directory.save(&ledger_file()).unwrap();
        directory.note_clean_stop().unwrap();
        std::mem::forget(directory);

        let directory = Directory::open(path.path()).unwrap();
        assert_eq!(directory.read_ledger().unwrap(), Some(ledger_file()));
        assert_eq!(directory.journal_ids(), [MoveId(3)]);
        assert_eq!(fs::read_to_string(directory.path_of(MoveId(3))).unwrap(), "/a%0Ab\n");
        assert_eq!(directory.read_journal(MoveId(3)).next().await.unwrap(), Some(StorePath::new(b"/a\nb")));
        assert!(directory.take_clean_stop().unwrap());
        assert!(!directory.take_clean_stop().unwrap());
    }
}
