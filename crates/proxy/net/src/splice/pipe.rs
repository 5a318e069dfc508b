//! The pipes for `splice(2)`, and a pool of empty ones for each thread.

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::net::{SendAncillaryBuffer, SendFlags, sendmsg};
use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice};
use tokio::net::TcpStream;

use crate::descriptors::DescriptorLimits;

/// The size of a pipe. Half of it costs a tenth more CPU time for a long message, and twice the size saves none.
const PIPE_BYTES: usize = 256 << 10;
/// Maximum number of pipes in the process. They take a quarter of what Linux allows to all processes of a user
/// (`fs.pipe-user-pages-soft`). Only a receiver that is slower than its sender keeps a pipe.
const PIPES_MAX: u64 = 64;
/// Maximum number of empty pipes that a thread keeps.
const POOLED_PIPES_MAX: usize = 2;

static OPEN_PIPES: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static POOL: RefCell<Vec<Pipe>> = const { RefCell::new(Vec::new()) };
}

/// Both ends of a pipe. Dropping it closes them.
#[derive(Debug)]
pub(super) struct Pipe {
    reader: OwnedFd,
    writer: OwnedFd,
}

impl Pipe {
    /// An empty pipe. `None`: the process has too many, or the system gives none.
    pub(super) fn take() -> Option<Self> {
        POOL.with_borrow_mut(Vec::pop).or_else(Self::open)
    }

    #[cold]
    fn open() -> Option<Self> {
        let limits = DescriptorLimits::of_process();
        let pipes_max = PIPES_MAX.min(limits.pipes_max());
        if OPEN_PIPES.load(Ordering::Relaxed) >= pipes_max {
            return None;
        }
        let (reader, writer) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK).ok()?;
        let (pipe, others) = (Self { reader, writer }, OPEN_PIPES.fetch_add(1, Ordering::Relaxed));
        let is_allowed = others < pipes_max && !limits.is_exhausted_for_client(&pipe.writer);
        // A user beyond the allowance gets pipes of two pages, which cost more than a copy.
        (is_allowed && fcntl_setpipe_size(&pipe.writer, PIPE_BYTES).is_ok()).then_some(pipe)
    }

    pub(super) fn fill(&self, source: &TcpStream, bytes_max: u64) -> io::Result<usize> {
        let bytes_max = bytes_max.min(PIPE_BYTES as u64) as usize;
        Ok(splice(source, None, &self.writer, None, bytes_max, SpliceFlags::NONBLOCK)?)
    }

    pub(super) fn drain(&self, target: &TcpStream, bytes_max: usize) -> io::Result<usize> {
        Ok(splice(&self.reader, None, target, None, bytes_max, SpliceFlags::NONBLOCK)?)
    }

    /// Keeps an empty pipe for [`Self::take`].
    pub(super) fn recycle(self) {
        POOL.with_borrow_mut(|pool| {
            if pool.len() < POOLED_PIPES_MAX {
                pool.push(self);
            }
        });
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        OPEN_PIPES.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Sends bytes that those of a pipe will follow.
pub(super) fn send_before(target: &TcpStream, slices: &[IoSlice<'_>]) -> io::Result<usize> {
    Ok(sendmsg(target, slices, &mut SendAncillaryBuffer::default(), SendFlags::MORE | SendFlags::NOSIGNAL)?)
}
