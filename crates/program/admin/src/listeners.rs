//! The sockets of the admin listener: TCP, and a Unix socket for operators on the same machine.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use hyper_util::rt::TokioIo;
use ringway_proxy::edge::handover;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener};

use super::access::{AdminPeer, Entrance};
use super::tls::ListenerTls;

/// The rights of the Unix socket: its owner and its group may connect.
const SOCKET_MODE: u32 = 0o660;

/// A TCP, TLS or Unix connection.
pub(super) type AdminStream = TokioIo<Box<dyn Connection>>;

/// The bytes of a connection.
pub(super) trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Connection for S {}

/// Hides the kind of a connection.
pub(super) fn admin_stream(stream: impl Connection + 'static) -> AdminStream {
    let stream: Box<dyn Connection> = Box::new(stream);
    TokioIo::new(stream)
}

/// A bound socket.
pub(super) enum AdminSocket {
    /// `admin.probes`, or `listen.admin` without certificates.
    Tcp(TcpListener, Entrance),
    /// `listen.admin` with certificates.
    Tls(TcpListener, Arc<ListenerTls>),
    /// `admin.socket`.
    Unix(UnixListener),
}

impl AdminSocket {
    /// Binds a TCP socket.
    ///
    /// # Errors
    /// The address is in use, or does not belong to this machine. The message names the address.
    pub(super) async fn tcp(listen: SocketAddr, entrance: Entrance) -> anyhow::Result<(Self, SocketAddr)> {
        let name =
            handover::name(if matches!(entrance, Entrance::Probes) { "probes" } else { "admin" }, listen);
        let listener = match handover::take(&name).pop() {
            Some(socket) => TcpListener::from_std(socket.into()),
            None => TcpListener::bind(listen).await,
        };
        let listener = listener.with_context(|| format!("cannot listen on {listen} for admin requests"))?;
        handover::offer(&name, &listener)?;
        let address = listener.local_addr()?;
        Ok((Self::Tcp(listener, entrance), address))
    }

    /// Speaks TLS on this socket.
    pub(super) fn with_tls(self, tls: ListenerTls) -> Self {
        match self {
            Self::Tcp(listener, _) => Self::Tls(listener, Arc::new(tls)),
            other => other,
        }
    }

    /// Accepts a connection.
    pub(super) async fn accept(&self) -> io::Result<AcceptedConnection> {
        match self {
            Self::Tcp(listener, entrance) => {
                let (stream, from) = listener.accept().await?;
                Ok(AcceptedConnection::Plain(admin_stream(stream), AdminPeer::at(from, *entrance)))
            }
            Self::Tls(listener, tls) => {
                let (stream, from) = listener.accept().await?;
                Ok(AcceptedConnection::Tls(stream, from, Arc::clone(tls)))
            }
            Self::Unix(listener) => {
                let (stream, _) = listener.accept().await?;
                let user = stream.peer_cred().ok().map(|credentials| credentials.uid());
                Ok(AcceptedConnection::Plain(admin_stream(stream), AdminPeer::of_user(user)))
            }
        }
    }
}

/// An accepted connection, before a TLS handshake.
pub(super) enum AcceptedConnection {
    Plain(AdminStream, AdminPeer),
    Tls(TcpStream, SocketAddr, Arc<ListenerTls>),
}

impl AcceptedConnection {
    /// Carries out the TLS handshake, if there is one.
    ///
    /// # Errors
    /// The handshake fails.
    pub(super) async fn open(self) -> io::Result<(AdminStream, AdminPeer)> {
        match self {
            Self::Plain(stream, peer) => Ok((stream, peer)),
            Self::Tls(stream, from, tls) => {
                let (stream, has_certificate) = tls.accept(stream).await?;
                let entrance = if has_certificate { Entrance::Certificate } else { Entrance::Network };
                Ok((admin_stream(stream), AdminPeer::at(from, entrance)))
            }
        }
    }
}

/// The file of a Unix socket. Dropping this value removes the file.
pub(super) struct SocketFile {
    path: PathBuf,
    inode: u64,
}

impl SocketFile {
    /// Binds a Unix socket. A file that a crashed process has left is replaced.
    ///
    /// # Errors
    /// The directory cannot be written, another process uses the socket, or another file has its name.
    pub(super) fn bind(path: &Path) -> anyhow::Result<(AdminSocket, Self)> {
        let listener = UnixListener::from_std(handover::unix_listener(path, Self::create)?)?;
        let inode = fs::symlink_metadata(path)?.ino();
        Ok((AdminSocket::Unix(listener), Self { path: path.to_owned(), inode }))
    }

    fn create(path: &Path) -> anyhow::Result<std::os::unix::net::UnixListener> {
        let message = || format!("cannot listen on {} for admin requests", path.display());
        if let Ok(metadata) = fs::symlink_metadata(path) {
            anyhow::ensure!(
                metadata.file_type().is_socket(),
                "{}: the file exists and is no socket",
                message()
            );
            anyhow::ensure!(UnixStream::connect(path).is_err(), "{}: another process uses it", message());
        }
        // A new socket has the rights that the umask leaves. So it is bound in a directory that only this user can
        // enter, and moved to its place after its rights are set.
        let private = path.with_file_name(format!(".{}", std::process::id()));
        let unnamed = private.join("s");
        let _ = fs::remove_dir_all(&private);
        DirBuilder::new().mode(0o700).create(&private).with_context(message)?;
        let listener = UnixListener::bind(&unnamed).with_context(message)?;
        fs::set_permissions(&unnamed, Permissions::from_mode(SOCKET_MODE)).with_context(message)?;
        fs::rename(&unnamed, path).with_context(message)?;
        fs::remove_dir(&private).with_context(message)?;
        Ok(listener.into_std()?)
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        // The next process may already have replaced the file.
        if !handover::has_other_owner()
            && fs::symlink_metadata(&self.path).is_ok_and(|metadata| metadata.ino() == self.inode)
        {
            let _ = fs::remove_file(&self.path);
        }
    }
}
