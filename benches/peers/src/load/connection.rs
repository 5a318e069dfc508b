//! A connection of the load: sends requests, and receives and checks the answers.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use rustls::client::Resumption;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore};

use crate::http::{self, Chunks};
use crate::poll;
use crate::websocket;

/// Without an answer for this long, the run fails.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);
/// The name in the certificates.
const SERVER: &str = "localhost";

/// Settings for TLS 1.3 without resumption. Only this certificate is trusted. Fails if the file holds no certificate.
pub(crate) fn tls(certificate: &Path) -> Result<Arc<ClientConfig>> {
    let certificate = CertificateDer::from_pem_file(certificate)
        .with_context(|| format!("reading {}", certificate.display()))?;
    let mut roots = RootCertStore::empty();
    roots.add(certificate)?;
    let versions = [&rustls::version::TLS13];
    let builder = ClientConfig::builder_with_protocol_versions(&versions).with_root_certificates(roots);
    let mut config = builder.with_no_client_auth();
    config.resumption = Resumption::disabled();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// A connection, and how much of the current answer has arrived.
pub(crate) struct Connection {
    pub(crate) stream: TcpStream,
    tls: Option<Box<ClientConnection>>,
    /// The beginning of a head that is not complete yet.
    head: Vec<u8>,
    /// Missing bytes of the current body, once its head is complete.
    left: Option<usize>,
    /// The current body, if it is chunked.
    chunks: Option<Chunks>,
    /// The expected length of each body.
    body: usize,
    /// The length of each answer, if the answers are not HTTP.
    message: Option<usize>,
}

impl Connection {
    /// Connects, and completes the handshake. The socket blocks until [`Self::unblock`]. Fails if no server listens, or
    /// the handshake fails.
    pub(crate) fn open(target: SocketAddr, tls: Option<&Arc<ClientConfig>>, body: usize) -> Result<Self> {
        let mut stream = TcpStream::connect(target).with_context(|| format!("connecting to {target}"))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        let mut session = None;
        if let Some(config) = tls {
            let mut client = ClientConnection::new(Arc::clone(config), ServerName::try_from(SERVER)?)?;
            while client.is_handshaking() {
                client.complete_io(&mut stream).context("the TLS handshake")?;
            }
            session = Some(Box::new(client));
        }
        Ok(Self { stream, tls: session, head: Vec::new(), left: None, chunks: None, body, message: None })
    }

    /// Turns the connection into a WebSocket, whose messages have this many bytes. Only for a socket that blocks. Fails if
    /// the server does not accept the handshake.
    pub(crate) fn upgrade(&mut self, path: &str, message_bytes: usize) -> Result<()> {
        self.send(websocket::handshake(path).as_bytes())?;
        let (mut head, mut chunk) = (Vec::new(), [0; 1_024]);
        while http::head_length(&head).is_none() {
            match self.stream.read(&mut chunk)? {
                0 => bail!("the connection ended before the answer"),
                length => head.extend_from_slice(&chunk[..length]),
            }
        }
        if !head.starts_with(b"HTTP/1.1 101 ") {
            bail!("not a WebSocket:\n{}", String::from_utf8_lossy(&head).trim_end());
        }
        self.expect_bytes(message_bytes);
        Ok(())
    }

    /// Says that each answer has this many bytes, and is not HTTP.
    pub(crate) fn expect_bytes(&mut self, bytes: usize) {
        self.message = Some(bytes);
    }

    /// Makes the socket non-blocking.
    pub(crate) fn unblock(&self) -> io::Result<()> {
        self.stream.set_nonblocking(true)
    }

    /// Sends a request. A long one needs a socket that blocks. Fails if the connection broke.
    pub(crate) fn send(&mut self, request: &[u8]) -> Result<()> {
        match &mut self.tls {
            None => {
                if poll::write(&self.stream, request)? < request.len() {
                    bail!("no room for a request on an idle connection");
                }
            }
            Some(tls) => {
                let mut rest = request;
                while !rest.is_empty() {
                    rest = &rest[tls.writer().write(rest)?..];
                    while tls.wants_write() {
                        tls.write_tls(&mut self.stream)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Reads what has arrived. True when the answer is complete. Fails if the connection ended, or the answer is not
    /// what it should be.
    pub(crate) fn receive(&mut self, chunk: &mut [u8]) -> Result<bool> {
        if self.tls.is_some() {
            return self.receive_tls(chunk);
        }
        match poll::read(&self.stream, chunk) {
            None => Ok(false),
            Some(0) => bail!("the connection ended before the answer"),
            Some(length) => self.take(&chunk[..length]),
        }
    }

    fn receive_tls(&mut self, chunk: &mut [u8]) -> Result<bool> {
        loop {
            let Some(tls) = &mut self.tls else { return Ok(false) };
            match tls.read_tls(&mut self.stream) {
                Ok(0) => bail!("the connection ended before the answer"),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) => return Err(error.into()),
            }
            tls.process_new_packets()?;
            let mut is_whole = false;
            while let Some(tls) = &mut self.tls {
                match tls.reader().read(chunk) {
                    Ok(0) => bail!("the connection ended before the answer"),
                    Ok(length) => is_whole = self.take(&chunk[..length])?,
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                    Err(error) => return Err(error.into()),
                }
            }
            // Nothing follows a complete answer, so another read would be wasted.
            if is_whole {
                return Ok(true);
            }
        }
    }

    /// Waits for the whole answer. Only for a socket that blocks.
    ///
    /// # Errors
    /// As [`Self::receive`]; or nothing comes.
    pub(crate) fn wait(&mut self, chunk: &mut [u8]) -> Result<()> {
        let started = Instant::now();
        while !self.receive(chunk)? {
            if started.elapsed() >= PATIENCE {
                bail!("no answer for {PATIENCE:?}");
            }
        }
        Ok(())
    }

    /// Waits until the server has closed a connection without TLS. Only for a socket that blocks.
    pub(crate) fn wait_for_close(&mut self) -> Result<()> {
        match self.stream.read(&mut [0]).context("waiting for the end of the connection")? {
            0 => Ok(()),
            _ => bail!("more bytes than the answer has"),
        }
    }

    /// Closes the connection. Over TLS it first sends `close_notify`, so that the peer does not suspect a truncation
    /// attack.
    pub(crate) fn close(mut self) {
        if let Some(tls) = &mut self.tls {
            tls.send_close_notify();
            // The connection ends in any case, so a failure does not matter.
            let _ = tls.write_tls(&mut self.stream);
        }
    }

    fn take(&mut self, bytes: &[u8]) -> Result<bool> {
        if self.chunks.is_some() {
            return self.chunked_body(bytes);
        }
        if let Some(left) = self.left.or(self.message) {
            return self.body(left, bytes);
        }
        if self.head.is_empty()
            && let Some(head) = http::head_length(bytes)
        {
            return self.response(&bytes[..head], &bytes[head..]);
        }
        self.head.extend_from_slice(bytes);
        let Some(head) = http::head_length(&self.head) else { return Ok(false) };
        let whole = std::mem::take(&mut self.head);
        self.response(&whole[..head], &whole[head..])
    }

    /// Checks a head, and takes the first bytes of its body.
    fn response(&mut self, head: &[u8], bytes: &[u8]) -> Result<bool> {
        if http::is_ok(head) && http::content_length(head) == Some(self.body) {
            return self.body(self.body, bytes);
        }
        if http::is_ok(head) && http::is_chunked(head) {
            return self.chunked_body(bytes);
        }
        bail!("not a response of 200 with {} bytes:\n{}", self.body, String::from_utf8_lossy(head).trim_end())
    }

    fn chunked_body(&mut self, bytes: &[u8]) -> Result<bool> {
        let Some(length) = self.chunks.get_or_insert_default().take(bytes)? else { return Ok(false) };
        self.chunks = None;
        if length != self.body {
            bail!("a chunked body has {length} bytes, and not {}", self.body);
        }
        Ok(true)
    }

    fn body(&mut self, left: usize, bytes: &[u8]) -> Result<bool> {
        let Some(left) = left.checked_sub(bytes.len()) else { bail!("more bytes than the answer has") };
        self.left = (left > 0).then_some(left);
        Ok(left == 0)
    }
}
