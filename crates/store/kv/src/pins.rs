//! Chunks that are in use by an upload or a reader. Garbage collection keeps them.
//!
//! A value that is overwritten during a read keeps its chunks until the read ends. An engine snapshot per reader would
//! do the same, but then the engine could reuse no page that was freed while a slow client reads.

use std::collections::BTreeMap;
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, PoisonError};

use crate::writer::KvWriterCommand;

/// Use counts by chunk id.
#[derive(Debug)]
pub(crate) struct ChunkPins {
    counts: Mutex<BTreeMap<u64, u32>>,
    writer_commands: Sender<KvWriterCommand>,
}

/// Protects the chunks of a value from garbage collection until the pin is dropped.
#[derive(Debug)]
pub(crate) struct ChunkPin {
    id: u64,
    pins: Arc<ChunkPins>,
}

impl ChunkPins {
    pub(crate) fn new(writer_commands: Sender<KvWriterCommand>) -> Self {
        Self { counts: Mutex::default(), writer_commands }
    }

    pub(crate) fn pin(self: &Arc<Self>, id: u64) -> ChunkPin {
        *self.counts.lock().unwrap_or_else(PoisonError::into_inner).entry(id).or_default() += 1;
        ChunkPin { id, pins: Arc::clone(self) }
    }

    pub(crate) fn is_pinned(&self, id: u64) -> bool {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner).contains_key(&id)
    }
}

impl ChunkPin {
    pub(crate) fn id(&self) -> u64 {
        self.id
    }
}

impl Drop for ChunkPin {
    fn drop(&mut self) {
        let mut counts = self.pins.counts.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(count) = counts.get_mut(&self.id) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.id);
                // The writer may have ended already.
                drop(self.pins.writer_commands.send(KvWriterCommand::Wake));
            }
        }
    }
}
