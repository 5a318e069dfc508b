//! The replies to a pipeline leave in one write, as they do at a single server.
//!
//! A pipeline over several servers gets its replies in parts. A write for each part would cost more than all other work
//! on these commands. So the first replies wait for the last one, unless they are long or that one is late.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::sleep;

use super::{Client, Replies};

/// Replies are held for at least this long and at most twice as long, if the rest of their pipeline is late.
const HOLD_TIME: Duration = Duration::from_millis(5);
/// This many bytes are worth a write of their own.
const HELD_BYTES_MAX: usize = 16 << 10;

/// Commands that have arrived together, while their client had no other open command.
#[derive(Default)]
pub(super) struct Pipeline {
    /// The place after that of its last command.
    end: u64,
    /// [`HeldPipelines`] knows of it.
    is_held: bool,
}

/// The pipelines of one worker whose first replies were held.
#[derive(Default)]
pub(crate) struct HeldPipelines {
    /// Each pipeline's client and end.
    pipelines: RefCell<Vec<(Rc<Client>, u64)>>,
    added: Notify,
}

impl HeldPipelines {
    fn add(&self, client: &Rc<Client>, end: u64) {
        let mut pipelines = self.pipelines.borrow_mut();
        if pipelines.is_empty() {
            self.added.notify_one();
        }
        pipelines.push((Rc::clone(client), end));
    }

    /// Ends the holds that have lasted too long. One timer serves all clients.
    pub(crate) async fn release_late(self: Rc<Self>) {
        let mut pipelines = Vec::new();
        loop {
            self.added.notified().await;
            pipelines = self.pipelines.replace(pipelines);
            sleep(HOLD_TIME).await;
            pipelines.drain(..).for_each(|(client, end)| client.release_pipeline(end));
        }
    }
}

impl Client {
    /// Declares the open commands a pipeline.
    #[inline]
    pub(super) fn begin_pipeline(&self) {
        let end = self.next_place();
        self.replies.borrow_mut().pipeline = Pipeline { end, is_held: false };
    }

    /// Whether the output waits for further replies.
    #[inline(always)]
    pub(super) fn holds_output(self: &Rc<Self>, replies: &mut Replies) -> bool {
        let holds = replies.first < replies.pipeline.end && replies.output.len() < HELD_BYTES_MAX;
        if holds && !std::mem::replace(&mut replies.pipeline.is_held, true) {
            self.held_pipelines.add(self, replies.pipeline.end);
        }
        holds
    }

    fn release_pipeline(&self, end: u64) {
        let mut replies = self.replies.borrow_mut();
        if replies.first < end {
            replies.pipeline = Pipeline::default();
            self.wake_for(&mut replies);
        }
    }
}
