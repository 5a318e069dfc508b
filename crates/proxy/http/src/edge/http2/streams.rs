//! The open streams of a connection and their flow control (RFC 9113 §5).

use std::collections::{BTreeMap, VecDeque};
use std::task::Waker;

use bytes::{Bytes, BytesMut};
use http::HeaderMap;
use tokio::time::Instant;

use crate::http2::window::ReceiveWindow;

/// Maximum number of stream ids that are remembered after this side has reset the streams. The client may send more
/// frames before it learns of a reset. Twice as many ids are remembered as streams may be open, but at most this many.
const RESET_IDS_MAX: usize = 1_024;
/// Pieces of a body up to this size are joined, because each piece takes some 32 bytes besides its data.
const JOINED_PIECE_BYTES_MAX: usize = 256;
/// The reader of a long body gets up to this much at once. More than a quarter of a stream's first window would make a slow
/// reader look like one that keeps up, and the window would grow.
const LONG_PIECE_BYTES_MAX: usize = 64 << 10;

/// A stream's id: odd, and higher than all earlier ones.
pub(super) type StreamId = u32;

/// The open streams of a connection.
pub(super) struct StreamTable {
    open: BTreeMap<StreamId, Http2Stream>,
    reset_ids: VecDeque<StreamId>,
    reset_ids_max: usize,
    /// Streams that wait to send DATA, because the client accepts none at the moment or it is the turn of other
    /// streams. Streams in `waiting_first` have sent nothing since the last wakeup, streams in `waiting_next` have
    /// sent a frame.
    waiting_first: Vec<StreamId>,
    waiting_next: Vec<StreamId>,
}

/// One request and its response.
pub(super) struct Http2Stream {
    /// Send window: bytes of DATA that the client accepts. Negative after the client has shrunk its initial window.
    pub(super) send_window: i64,
    /// Wakes the stream's task. `None` until that task was polled for the first time.
    pub(super) task: Option<Waker>,
    /// The stream is in [`StreamTable::waiting_first`] or [`StreamTable::waiting_next`].
    is_waiting: bool,
    /// The request's body. `None` if the request ended with its head.
    pub(super) upload: Option<Box<Http2Upload>>,
    /// The head of the final response has been sent.
    pub(super) has_response_head: bool,
    /// The whole response has been sent.
    pub(super) is_response_sent: bool,
    /// The stream's task has ended, so a further request body is unwanted.
    pub(super) is_task_done: bool,
}

/// A request's body between the connection and its reader.
pub(super) struct Http2Upload {
    pub(super) pieces: VecDeque<Bytes>,
    /// Total size of `pieces`.
    pub(super) buffered_bytes: usize,
    /// Boxed, because few requests have trailers.
    pub(super) trailers: Option<Box<HeaderMap>>,
    /// The whole body has arrived.
    pub(super) is_complete: bool,
    /// Bytes still to arrive, when the request has a `Content-Length`.
    pub(super) remaining: Option<u64>,
    pub(super) window: ReceiveWindow,
    pub(super) reader_waker: Option<Waker>,
    /// The client waits for `100 Continue`.
    pub(super) awaits_continue: bool,
    /// The reader was dropped.
    pub(super) is_abandoned: bool,
    /// When this body or its response last moved.
    pub(super) moved_at: Option<Instant>,
}

impl Http2Upload {
    pub(super) fn new(remaining: Option<u64>, awaits_continue: bool, window: ReceiveWindow) -> Box<Self> {
        Box::new(Self {
            // Most readers take each piece before the next one arrives.
            pieces: VecDeque::with_capacity(1),
            buffered_bytes: 0,
            trailers: None,
            is_complete: false,
            remaining,
            window,
            reader_waker: None,
            awaits_continue,
            is_abandoned: false,
            moved_at: None,
        })
    }

    /// Appends a received piece.
    pub(super) fn push(&mut self, piece: Bytes) {
        self.buffered_bytes += piece.len();
        match self.pieces.back_mut() {
            Some(last) if last.len().max(piece.len()) <= JOINED_PIECE_BYTES_MAX => {
                *last = [&last[..], &piece[..]].concat().into();
            }
            _ => self.pieces.push_back(piece),
        }
    }

    /// Copies the first pieces into one. Each piece costs a write, which is much more than its copy.
    pub(super) fn join_pieces(&mut self) {
        let mut count = 0;
        let mut length = 0;
        while let Some(piece) = self.pieces.get(count)
            && length + piece.len() <= LONG_PIECE_BYTES_MAX
        {
            count += 1;
            length += piece.len();
        }
        if count < 2 {
            return;
        }
        let mut joined = BytesMut::with_capacity(length);
        for piece in self.pieces.drain(..count) {
            joined.extend_from_slice(&piece);
        }
        self.pieces.push_front(joined.freeze());
    }

    /// Wakes the reader: a piece has arrived, or the body has ended.
    pub(super) fn wake_reader(&mut self) {
        if let Some(reader_waker) = self.reader_waker.take() {
            reader_waker.wake();
        }
    }
}

impl Http2Stream {
    pub(super) fn new(send_window: i64, upload: Option<Box<Http2Upload>>) -> Self {
        Self {
            send_window,
            task: None,
            is_waiting: false,
            upload,
            has_response_head: false,
            is_response_sent: false,
            is_task_done: false,
        }
    }

    /// Whether the whole response has been sent, and the request's body still has its reader.
    pub(super) fn awaits_upload(&self) -> bool {
        self.is_response_sent && self.upload.as_ref().is_some_and(|upload| !upload.is_abandoned)
    }

    /// Whether the client has ended its side of the stream.
    pub(super) fn is_client_done(&self) -> bool {
        self.upload.as_ref().is_none_or(|upload| upload.is_complete)
    }
}

impl StreamTable {
    /// An empty table for at most `open_max` concurrent streams.
    pub(super) fn new(open_max: u32) -> Self {
        let reset_ids_max = (open_max as usize).saturating_mul(2).min(RESET_IDS_MAX);
        let (open, reset_ids, waiting_first, waiting_next) = Default::default();
        Self { open, reset_ids, reset_ids_max, waiting_first, waiting_next }
    }

    pub(super) fn len(&self) -> usize {
        self.open.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    pub(super) fn insert(&mut self, id: StreamId, stream: Http2Stream) {
        self.open.insert(id, stream);
    }

    pub(super) fn get(&self, id: StreamId) -> Option<&Http2Stream> {
        self.open.get(&id)
    }

    pub(super) fn get_mut(&mut self, id: StreamId) -> Option<&mut Http2Stream> {
        self.open.get_mut(&id)
    }

    pub(super) fn all_mut(&mut self) -> impl Iterator<Item = &mut Http2Stream> {
        self.open.values_mut()
    }

    /// Registers a stream whose task [`StreamTable::wake_waiting`] wakes. `has_sent`: the stream has sent a frame
    /// since the last wakeup.
    pub(super) fn wait(&mut self, id: StreamId, has_sent: bool) {
        if let Some(stream) = self.open.get_mut(&id)
            && !std::mem::replace(&mut stream.is_waiting, true)
        {
            if has_sent { self.waiting_next.push(id) } else { self.waiting_first.push(id) }
        }
    }

    /// Wakes the waiting streams. Streams that have sent nothing since the last wakeup come first. Otherwise the other
    /// streams would use up every turn.
    pub(super) fn wake_waiting(&mut self) {
        for id in self.waiting_first.drain(..).chain(self.waiting_next.drain(..)) {
            if let Some(stream) = self.open.get_mut(&id) {
                stream.is_waiting = false;
                if let Some(task) = &stream.task {
                    task.wake_by_ref();
                }
            }
        }
    }

    /// Wakes the task of every stream.
    pub(super) fn wake_all(&self) {
        self.open.values().filter_map(|stream| stream.task.as_ref()).for_each(Waker::wake_by_ref);
    }

    /// Ends a stream. Its task and the reader of its body are woken to notice that.
    pub(super) fn remove(&mut self, id: StreamId) -> Option<Http2Stream> {
        let mut stream = self.open.remove(&id)?;
        if let Some(upload) = &mut stream.upload {
            upload.wake_reader();
        }
        if let Some(task) = &stream.task {
            task.wake_by_ref();
        }
        Some(stream)
    }

    /// Ends all streams.
    pub(super) fn clear(&mut self) {
        while let Some((id, _)) = self.open.first_key_value() {
            let id = *id;
            self.remove(id);
        }
    }

    /// Ends the streams that need the client. An exchange that the client has completed may still have a body to deliver.
    pub(super) fn clear_incomplete(&mut self) {
        let is_complete = |stream: &Http2Stream| stream.is_response_sent && stream.is_client_done();
        let incomplete = self.open.iter().filter(|(_, stream)| !is_complete(stream));
        for id in incomplete.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.remove(id);
        }
    }

    /// Remembers that this side has reset the stream.
    pub(super) fn note_reset(&mut self, id: StreamId) {
        if self.reset_ids.len() >= self.reset_ids_max {
            self.reset_ids.pop_front();
        }
        self.reset_ids.push_back(id);
    }

    /// Whether this side has reset the stream recently.
    pub(super) fn was_reset(&self, id: StreamId) -> bool {
        self.reset_ids.contains(&id)
    }
}
