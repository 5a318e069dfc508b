//! Sends and receives a body at a steady pace, in both versions of HTTP.

use std::future::poll_fn;
use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use h2::{RecvStream, SendStream};
use ringway_net::sim::Socket;
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, BufReader, ReadBuf, ReadHalf,
    WriteHalf,
};
use tokio::time::{Instant, Sleep, sleep_until};

use super::pair::Transfer;
use crate::wire::Result;
use crate::world::sleep;

/// Number of pieces in which a slow side reads or writes the bytes of a second.
const PIECES_PER_SECOND: usize = 2;
const FAST_PIECE_BYTES: usize = 256 << 10;

/// Each body is a prefix of this text. No buffer's size is a multiple of its period, so swapped pieces show.
static TEXT: LazyLock<Bytes> = LazyLock::new(|| Vec::from_iter(0..251).repeat(100_000).into());

/// What a side has made of a body.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) enum Received {
    /// The body has not ended, or has visibly broken off.
    #[default]
    Incomplete,
    Whole,
    /// The body has ended in order, but is not the one that was sent.
    Corrupt,
}

pub(super) type Http1Input = BufReader<ReadHalf<Socket>>;

/// The sending side of a body.
pub(super) enum Output<'a> {
    Http1 { socket: &'a mut WriteHalf<Socket>, is_chunked: bool },
    Http2(SendStream<Bytes>),
}

impl Output<'_> {
    /// Sends these bytes of the body.
    pub(super) async fn send(&mut self, transfer: Transfer, range: Range<usize>) -> Result<()> {
        let piece_bytes = transfer.write_rate.map_or(FAST_PIECE_BYTES, piece_bytes);
        let mut rest = TEXT.slice(range);
        while !rest.is_empty() {
            let piece = rest.split_to(rest.len().min(piece_bytes));
            take_time(piece.len(), transfer.write_rate).await;
            self.send_piece(piece).await?;
        }
        Ok(())
    }

    pub(super) async fn end(&mut self) -> Result<()> {
        match self {
            Self::Http1 { socket, is_chunked: true } => socket.write_all(b"0\r\n\r\n").await?,
            Self::Http1 { is_chunked: false, .. } => {}
            Self::Http2(stream) => stream.send_data(Bytes::new(), true)?,
        }
        Ok(())
    }

    async fn send_piece(&mut self, mut piece: Bytes) -> Result<()> {
        match self {
            Self::Http1 { socket, is_chunked: false } => socket.write_all(&piece).await?,
            Self::Http1 { socket, is_chunked: true } => {
                let size = format!("{:x}\r\n", piece.len());
                socket.write_all(&[size.as_bytes(), &piece, b"\r\n"].concat()).await?;
            }
            Self::Http2(stream) => {
                while !piece.is_empty() {
                    stream.reserve_capacity(piece.len());
                    let room =
                        poll_fn(|cx| stream.poll_capacity(cx)).await.ok_or("the stream has ended")??;
                    stream.send_data(piece.split_to(room.min(piece.len())), false)?;
                }
            }
        }
        Ok(())
    }
}

/// The receiving side of a body.
pub(super) struct Input<'a> {
    source: Source<'a>,
    /// Bytes per second.
    rate: Option<usize>,
    count: usize,
    is_intact: bool,
    has_ended: bool,
}

pub(super) enum Source<'a> {
    /// `trusts_close`: the reader takes an orderly end of the connection for the end of the body, as Flask does.
    Length {
        input: &'a mut Http1Input,
        left: usize,
        trusts_close: bool,
    },
    Chunks {
        input: &'a mut Http1Input,
        left_of_chunk: usize,
    },
    Http2(RecvStream),
}

impl<'a> Input<'a> {
    pub(super) fn new(source: Source<'a>, rate: Option<usize>) -> Self {
        Self { source, rate, count: 0, is_intact: true, has_ended: false }
    }

    /// Reads until the body has ended, or at least `bytes` of it have arrived.
    pub(super) async fn read_until(&mut self, bytes: usize) -> Result<()> {
        while !self.has_ended && self.count < bytes {
            let piece = self.source.next_piece(self.rate).await?;
            self.has_ended = piece.is_none();
            let piece = piece.unwrap_or_default();
            self.is_intact &= TEXT[self.count..].starts_with(&piece);
            self.count += piece.len();
        }
        Ok(())
    }

    /// Reads the rest of the body.
    pub(super) async fn finish(&mut self, transfer: Transfer) -> Result<Received> {
        self.read_until(usize::MAX).await?;
        Ok(if self.is_intact && self.count == transfer.bytes { Received::Whole } else { Received::Corrupt })
    }
}

impl<'a> Source<'a> {
    pub(super) fn of_http1(input: &'a mut Http1Input, head: &str, trusts_close: bool) -> Self {
        if head.contains("\ntransfer-encoding: chunked") {
            return Self::Chunks { input, left_of_chunk: 0 };
        }
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        Self::Length { input, left: length.map_or(0, |it| it.parse().unwrap()), trusts_close }
    }

    /// `None` at the end of the body.
    async fn next_piece(&mut self, rate: Option<usize>) -> Result<Option<Bytes>> {
        match self {
            Self::Length { left: 0, .. } => Ok(None),
            Self::Length { input, left, trusts_close } => match read_piece(input, left, rate).await? {
                None if !*trusts_close => Err("the connection has ended".into()),
                piece => Ok(piece),
            },
            Self::Chunks { input, left_of_chunk } => {
                if *left_of_chunk == 0 {
                    *left_of_chunk = usize::from_str_radix(&read_line(input).await?, 16).unwrap();
                }
                let mut piece = None;
                if *left_of_chunk > 0 {
                    piece = Some(
                        read_piece(input, left_of_chunk, rate).await?.ok_or("the connection has ended")?,
                    );
                }
                if *left_of_chunk == 0 {
                    assert_eq!(read_line(input).await?, "", "a line end follows each chunk");
                }
                Ok(piece)
            }
            Self::Http2(stream) => {
                let Some(piece) = stream.data().await.transpose()? else { return Ok(None) };
                take_time(piece.len(), rate).await;
                stream.flow_control().release_capacity(piece.len())?;
                Ok(Some(piece))
            }
        }
    }
}

/// A head in lower case.
pub(super) async fn read_head(input: &mut Http1Input) -> Result<String> {
    let mut head = String::new();
    loop {
        match read_line(input).await?.as_str() {
            "" => return Ok(head),
            line => head += &format!("{}\n", line.to_lowercase()),
        }
    }
}

/// The header that frames a body of HTTP/1.1.
pub(super) fn framing(transfer: Transfer) -> String {
    match transfer.has_length {
        true => format!("content-length: {}\r\n", transfer.bytes),
        false => "transfer-encoding: chunked\r\n".into(),
    }
}

async fn read_line(input: &mut Http1Input) -> Result<String> {
    let mut line = String::new();
    input.read_line(&mut line).await?;
    Ok(line.strip_suffix("\r\n").ok_or("the connection has ended")?.to_owned())
}

/// Reads at most `left` bytes, and subtracts them. `None` at the end of the connection.
async fn read_piece(input: &mut Http1Input, left: &mut usize, rate: Option<usize>) -> Result<Option<Bytes>> {
    let mut piece = Vec::with_capacity(rate.map_or(FAST_PIECE_BYTES, piece_bytes).min(*left));
    if input.read_buf(&mut piece).await? == 0 {
        return Ok(None);
    }
    *left -= piece.len();
    take_time(piece.len(), rate).await;
    Ok(Some(piece.into()))
}

fn piece_bytes(rate: usize) -> usize {
    rate.div_ceil(PIECES_PER_SECOND)
}

async fn take_time(bytes: usize, rate: Option<usize>) {
    sleep(rate.map_or(0, |rate| bytes * 1_000 / rate) as u64).await;
}

/// A socket that is read at a steady pace, so that all frames of HTTP/2 wait in the kernel.
pub(super) struct PacedSocket {
    socket: ReadHalf<Socket>,
    rate: Option<usize>,
    next_read: Pin<Box<Sleep>>,
    /// A pause that begins after the first DATA.
    pause: Duration,
}

impl PacedSocket {
    pub(super) fn new(socket: ReadHalf<Socket>, rate: Option<usize>, pause: Duration) -> Self {
        Self { socket, rate, next_read: Box::pin(sleep_until(Instant::now())), pause }
    }
}

impl AsyncRead for PacedSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        /// A read of this size has more than control frames.
        const DATA_BYTES_MIN: usize = 1_000;
        if self.next_read.deadline() > Instant::now() {
            ready!(self.next_read.as_mut().poll(cx));
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(cx, buffer))?;
        let count = buffer.filled().len() - before;
        let mut time = Duration::from_millis(self.rate.map_or(0, |rate| count * 1_000 / rate) as u64);
        if count >= DATA_BYTES_MIN {
            time += std::mem::take(&mut self.pause);
        }
        self.next_read.as_mut().reset(Instant::now() + time);
        Poll::Ready(Ok(()))
    }
}
