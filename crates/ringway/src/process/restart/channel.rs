//! The Unix stream between the two processes, which is the standard input of the new one. The processes may be of
//! different releases, so messages may only gain optional fields.
//!
//! The new process sends [`Report`]s as lines of JSON. After its `Hello`, the old process sends a zero byte with each
//! socket (`SCM_RIGHTS`), and then the [`Inheritance`] as a line of JSON.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, IoSlice, IoSliceMut, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;

use anyhow::ensure;
use ringway_admin::RestartView;
use ringway_admin::api::OldProcessView;
use ringway_proxy::edge::handover::NamedSockets;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncWriteExt as _, Interest};

use super::baseline::Baseline;
use crate::process::certificates::ClientFiles;
use crate::process::tables::InheritedRows;

/// This environment variable says that the standard input is the channel.
pub(super) const VARIABLE: &str = "RINGWAY_SUCCESSOR";

/// A message to the old process.
#[derive(Serialize, Deserialize)]
pub(super) enum Report {
    /// From the launcher: the id of the new process.
    Started(i32),
    /// The new process asks for the sockets.
    Hello,
    /// The new process accepts connections.
    Accepting(Takeover),
    /// Why the new process does not start.
    Failed(String),
    /// From the launcher: the exit status of the new process.
    Ended(String),
}

/// What the old process learns from a new one that serves.
#[derive(Serialize, Deserialize)]
pub(crate) struct Takeover {
    pub(crate) process: RestartView,
    /// Its id, if it gossips.
    pub(crate) member: Option<String>,
    /// The files by which it judges the certificates of clients.
    #[serde(default)]
    pub(crate) client_files: Option<ClientFiles>,
}

/// What a new process learns from the old one.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Inheritance {
    /// The proxy's id, which stays unless the file sets another one.
    pub(crate) id: String,
    pub(crate) baseline: Baseline,
    /// The rows of each table with a directory.
    #[serde(default)]
    pub(crate) directories: BTreeMap<String, InheritedRows>,
    /// The processes that have been replaced and still run, the oldest first. The last one is the sender.
    #[serde(default)]
    pub(crate) old_processes: Vec<OldProcessView>,
    /// The text of the state file, which the old process may have been unable to write.
    #[serde(default)]
    pub(crate) state: Option<String>,
}

/// The new process's end.
pub(super) fn of_stdin() -> io::Result<UnixStream> {
    io::stdin().as_fd().try_clone_to_owned().map(UnixStream::from)
}

impl Report {
    pub(super) fn send(&self) -> io::Result<()> {
        of_stdin()?.write_all(format!("{}\n", serde_json::to_string(self)?).as_bytes())
    }
}

impl Inheritance {
    pub(super) async fn send(
        &self,
        channel: &mut tokio::net::UnixStream,
        sockets: Vec<(String, OwnedFd)>,
    ) -> io::Result<()> {
        for (_, socket) in &sockets {
            let send = || {
                let (rights, mut space) = ([socket.as_fd()], CONTROL_SPACE);
                let mut control = SendAncillaryBuffer::new(&mut space);
                control.push(SendAncillaryMessage::ScmRights(&rights));
                Ok(sendmsg(&*channel, &[IoSlice::new(&[0])], &mut control, SendFlags::NOSIGNAL)?)
            };
            channel.async_io(Interest::WRITABLE, send).await?;
        }
        let names = Vec::from_iter(sockets.into_iter().map(|(name, _)| name));
        channel.write_all(format!("{}\n", serde_json::to_string(&(self, names))?).as_bytes()).await
    }

    pub(super) fn receive(channel: &UnixStream) -> anyhow::Result<(Self, NamedSockets)> {
        let (mut sockets, mut line) = (Vec::new(), vec![0]);
        while line == [0] {
            let mut space = CONTROL_SPACE;
            let mut control = RecvAncillaryBuffer::new(&mut space);
            let read =
                recvmsg(channel, &mut [IoSliceMut::new(&mut line)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
            ensure!(read.bytes > 0, "the old process has ended");
            if let Some(RecvAncillaryMessage::ScmRights(rights)) = control.drain().next() {
                sockets.extend(rights);
            }
        }
        BufReader::new(channel).read_until(b'\n', &mut line)?;
        let (inheritance, names): (Self, Vec<String>) = serde_json::from_slice(&line)?;
        ensure!(names.len() == sockets.len(), "sockets were lost; raise the limit of open files");
        let mut named = NamedSockets::new();
        names.into_iter().zip(sockets).for_each(|(name, socket)| named.entry(name).or_default().push(socket));
        Ok((inheritance, named))
    }
}

const CONTROL_SPACE: [MaybeUninit<u8>; rustix::cmsg_space!(ScmRights(1))] = [MaybeUninit::uninit(); _];

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    /// One message takes at most 253 sockets, and the channel's buffer about 280 messages.
    #[tokio::test]
    async fn any_number_of_sockets_arrives_under_the_right_names() {
        let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let name = |listener: &TcpListener| listener.local_addr().unwrap().to_string();
        for count in [0, 1, 2, 300] {
            let (old, new) = UnixStream::pair().unwrap();
            old.set_nonblocking(true).unwrap();
            let receiver = std::thread::spawn(move || Inheritance::receive(&new).unwrap().1);
            let sockets =
                listeners.iter().cycle().take(count).map(|it| (name(it), it.try_clone().unwrap().into()));
            Inheritance::default().send(&mut old.try_into().unwrap(), sockets.collect()).await.unwrap();
            let received = receiver.join().unwrap();
            assert_eq!(received.values().flatten().count(), count);
            for (expected, sockets) in received {
                assert!(sockets.into_iter().all(|socket| name(&socket.into()) == expected));
            }
        }
    }
}
