//! Only Linux has `splice(2)`. Other systems never get a pipe, and so copy all bytes.

use std::io::{self, IoSlice};

use tokio::net::TcpStream;

#[derive(Debug)]
pub(super) enum Pipe {}

impl Pipe {
    pub(super) fn take() -> Option<Self> {
        None
    }

    pub(super) fn fill(&self, _: &TcpStream, _: u64) -> io::Result<usize> {
        match *self {}
    }

    pub(super) fn drain(&self, _: &TcpStream, _: usize) -> io::Result<usize> {
        match *self {}
    }

    pub(super) fn recycle(self) {}
}

pub(super) fn send_before(target: &TcpStream, slices: &[IoSlice<'_>]) -> io::Result<usize> {
    target.try_write_vectored(slices)
}
