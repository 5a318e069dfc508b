//! Exports a partition from one snapshot, some rows at a time.

use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use redb::{ReadTransaction, ReadableTable};
use ringway_codec::put_long;
use ringway_node::StoreError;
use ringway_node::replica::{Export, ExportChecksum, ExportFrame, ExportedValue};
use ringway_topology::Partition;

use super::damage::DamagedValues;
use super::record::{DataGeneration, HEAD_PREFIX_BYTES, PartitionState, decode_router};
use super::tables::{REPLICA_HEADS, ROUTERS, open_if_exists, read_state, read_value};
use crate::engine::{Engine, EngineError};
use crate::read_ahead::{Block, ReadAhead, ReadBlock, SnapshotReader};
use crate::record::{RecordDecoder, ValueHead};

/// Least size of the rows read in one step, in bytes.
const READ_BYTES: usize = 256 << 10;

/// The export of a partition. It is one snapshot, which lasts for a bounded time: see `ReadAhead`.
#[derive(Debug)]
pub struct KvExport {
    rows: ReadAhead<ExportReader>,
    frames: VecDeque<ExportFrame>,
    checksum: ExportChecksum,
    keys: u64,
    bytes: u64,
    is_ended: bool,
}

/// Reads a partition from a snapshot.
struct ExportReader {
    partition: Partition,
    /// The generation of the rows; known after the first read.
    generation: Option<DataGeneration>,
    stage: ExportStage,
    damage: Damage,
}

/// The damaged values of the partition. The export fails after its last value, when all of them are known.
struct Damage {
    values: Arc<DamagedValues>,
    /// What is wrong with the first one.
    first: Option<String>,
}

/// What the export reads next.
#[derive(Debug, Clone)]
enum ExportStage {
    /// Values after this table key.
    Values(Vec<u8>),
    /// Routers with at least this id.
    Routers(u128),
    End,
}

/// Some rows, and the next stage.
type ExportStep = Result<(VecDeque<ExportFrame>, ExportStage), StoreError>;

impl KvExport {
    /// Takes a snapshot and reads the first rows. `guard` counts as an export in progress while the snapshot exists.
    pub(super) async fn start(
        engine: Arc<Engine>,
        partition: Partition,
        damaged: Arc<DamagedValues>,
        guard: Arc<()>,
    ) -> Result<Self, StoreError> {
        let damage = Damage { values: damaged, first: None };
        let reader = ExportReader { partition, generation: None, stage: ExportStage::End, damage };
        let rows = ReadAhead::start(engine, reader, guard).await?;
        let (frames, checksum) = (VecDeque::new(), ExportChecksum::new());
        Ok(Self { rows, frames, checksum, keys: 0, bytes: 0, is_ended: false })
    }

    fn count_frame(&mut self, frame: ExportFrame) -> ExportFrame {
        if let ExportFrame::Value(ExportedValue { key, value, .. }) = &frame {
            self.keys += 1;
            self.bytes += (key.len() + value.len()) as u64;
        }
        self.checksum.add(&frame);
        frame
    }
}

impl Export for KvExport {
    async fn next(&mut self) -> Result<Option<ExportFrame>, StoreError> {
        loop {
            if let Some(frame) = self.frames.pop_front() {
                return Ok(Some(self.count_frame(frame)));
            }
            if self.is_ended {
                return Ok(None);
            }
            match self.rows.next().await? {
                Some(frames) => self.frames = frames,
                None => {
                    self.is_ended = true;
                    let checksum = self.checksum.digest();
                    return Ok(Some(ExportFrame::End { keys: self.keys, bytes: self.bytes, checksum }));
                }
            }
        }
    }
}

impl SnapshotReader for ExportReader {
    type Block = VecDeque<ExportFrame>;

    fn read(&mut self, txn: &ReadTransaction, _is_old: bool) -> ReadBlock<Self::Block> {
        let step = match (self.generation, self.stage.clone()) {
            (None, _) => {
                read_start(txn, self.partition, &mut self.damage)?.map(|(generation, frames, stage)| {
                    self.generation = Some(generation);
                    (frames, stage)
                })
            }
            (Some(_), ExportStage::End) => return Ok(Ok(None)),
            (Some(generation), stage) => read_rows(txn, generation, stage, &mut self.damage)?,
        };
        Ok(step.map(|(frames, stage)| {
            self.stage = stage;
            Some(frames)
        }))
    }

    fn is_finished(&self) -> bool {
        self.generation.is_some() && matches!(self.stage, ExportStage::End)
    }
}

impl Block for VecDeque<ExportFrame> {
    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for frame in self {
            put_long(&mut out, &frame.encode());
        }
        out
    }

    fn decode(bytes: Vec<u8>) -> Option<Self> {
        let bytes = Bytes::from(bytes);
        let mut rest = RecordDecoder::new(&bytes);
        let mut frames = Self::new();
        while !rest.rest.is_empty() {
            let frame = bytes.slice_ref(rest.long(usize::MAX).ok()?);
            frames.push_back(ExportFrame::decode(&frame).ok()?);
        }
        Some(frames)
    }
}

/// The first rows of a partition: their generation, the rows, and where the next ones begin.
type FirstRows = (DataGeneration, VecDeque<ExportFrame>, ExportStage);

/// Reads the state of a partition and the first rows. The inner `Err` says why there is nothing to export.
fn read_start(
    txn: &ReadTransaction,
    partition: Partition,
    damage: &mut Damage,
) -> Result<Result<FirstRows, StoreError>, EngineError> {
    let state = match read_state(txn, partition)? {
        Ok(Some(state)) => state,
        Ok(None) => {
            return Ok(Err(StoreError::Failed(format!("this store has no data of partition {partition}"))));
        }
        Err(why) => return Ok(Err(StoreError::Corrupt(why.to_owned()))),
    };
    let PartitionState { generation, applied, clock, .. } = state;
    let generation = DataGeneration { partition, number: generation };
    let rows = read_rows(txn, generation, ExportStage::Values(generation.head_key(&[])), damage)?;
    Ok(rows.map(|(mut frames, stage)| {
        frames.push_front(ExportFrame::Start { base: applied, clock });
        (generation, frames, stage)
    }))
}

/// Reads the next rows of `stage`. If these include the last value, also reads the first routers.
fn read_rows(
    txn: &ReadTransaction,
    generation: DataGeneration,
    stage: ExportStage,
    damage: &mut Damage,
) -> Result<ExportStep, EngineError> {
    match stage {
        ExportStage::Values(after) => match read_values(txn, generation, &after, damage)? {
            Ok((mut frames, ExportStage::Routers(from))) => {
                if let Some(why) = damage.first.take() {
                    let partition = generation.partition;
                    return Ok(Err(StoreError::Corrupt(format!("a value of partition {partition}: {why}"))));
                }
                Ok(read_routers(txn, generation, from)?.map(|(routers, stage)| {
                    frames.extend(routers);
                    (frames, stage)
                }))
            }
            step => Ok(step),
        },
        ExportStage::Routers(from) => read_routers(txn, generation, from),
        ExportStage::End => Ok(Ok((VecDeque::new(), stage))),
    }
}

fn read_values(
    txn: &ReadTransaction,
    generation: DataGeneration,
    after: &[u8],
    damage: &mut Damage,
) -> Result<ExportStep, EngineError> {
    let mut frames = VecDeque::new();
    let Some(heads) = open_if_exists(txn, REPLICA_HEADS)? else {
        return Ok(Ok((frames, ExportStage::Routers(0))));
    };
    let end = generation.head_end();
    let mut bytes = 0;
    for row in heads.range((Bound::Excluded(after), Bound::Excluded(end.as_slice())))? {
        let (head_key, record) = row?;
        let head_key = head_key.value();
        let value = match ValueHead::decode(head_key, record.value()) {
            Ok(head) => read_value(txn, &head)?.map(|value| (head.meta(), value)),
            Err(why) => Err(why.to_owned()),
        };
        let (meta, value) = match value {
            Ok(value) => value,
            Err(why) => {
                damage.values.add(generation.partition, &head_key[HEAD_PREFIX_BYTES..]);
                damage.first.get_or_insert(why);
                continue;
            }
        };
        bytes += head_key.len() + value.len();
        let key = Bytes::copy_from_slice(&head_key[HEAD_PREFIX_BYTES..]);
        let (etag, content_type) = (meta.etag, meta.content_type);
        frames.push_back(ExportFrame::Value(ExportedValue { key, etag, content_type, value }));
        if bytes >= READ_BYTES {
            return Ok(Ok((frames, ExportStage::Values(head_key.to_vec()))));
        }
    }
    Ok(Ok((frames, ExportStage::Routers(0))))
}

fn read_routers(
    txn: &ReadTransaction,
    generation: DataGeneration,
    from: u128,
) -> Result<ExportStep, EngineError> {
    let mut frames = VecDeque::new();
    let Some(routers) = open_if_exists(txn, ROUTERS)? else { return Ok(Ok((frames, ExportStage::End))) };
    let DataGeneration { partition, number } = generation;
    let mut bytes = 0;
    for row in routers.range((partition.0, number, from)..=(partition.0, number, u128::MAX))? {
        let (key, record) = row?;
        let (id, record) = (key.value().2, record.value());
        if bytes >= READ_BYTES {
            return Ok(Ok((frames, ExportStage::Routers(id))));
        }
        match decode_router(generation, id, record) {
            Ok(router) => frames.push_back(ExportFrame::Router(router.export(id))),
            Err(why) => {
                let why = format!("the requests of a router in partition {partition}: {why}");
                return Ok(Err(StoreError::Corrupt(why)));
            }
        }
        bytes += record.len();
    }
    Ok(Ok((frames, ExportStage::End)))
}
