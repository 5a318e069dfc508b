//! The new process's side of a restart.

use std::io;

use anyhow::Context as _;
use ringway_admin::{RestartView, VERSION};
use ringway_proxy::edge::handover::{self, Role};
use tokio::io::AsyncReadExt as _;

use super::channel::{self, Inheritance, Report, Takeover};
use crate::exit::Failure;
use crate::process::proxy::RunningProxy;

/// Makes this process replaceable, and fetches the sockets of its predecessor. `None` at an ordinary start.
///
/// # Errors
/// The predecessor has ended, or its sockets do not arrive.
pub(crate) fn inherit() -> anyhow::Result<Option<Inheritance>> {
    let received = std::env::var_os(channel::VARIABLE).map(|_| {
        Report::Hello.send()?;
        Inheritance::receive(&channel::of_stdin()?)
    });
    let (inheritance, sockets) =
        received.transpose().context("cannot get the sockets of the old process")?.unzip();
    handover::begin(sockets);
    Ok(inheritance)
}

/// Tells a waiting predecessor why this process does not start.
pub(crate) fn report_failure(failure: &Failure) {
    if handover::role() == Role::Successor {
        // The log gets the failure in any case.
        let _ = Report::Failed(failure.to_string()).send();
    }
}

/// Tells a predecessor that this process accepts connections, and waits until the predecessor has stepped back.
pub(crate) async fn take_over(proxy: &RunningProxy) {
    if handover::role() != Role::Successor {
        return;
    }
    let process = RestartView { pid: std::process::id(), version: VERSION.to_owned() };
    let released = async {
        let client_files = proxy.certificates.client_files();
        Report::Accepting(Takeover { process, member: proxy.member_id(), client_files }).send()?;
        let channel = channel::of_stdin()?;
        channel.set_nonblocking(true)?;
        tokio::net::UnixStream::from_std(channel)?.read_u8().await
    };
    // The channel also ends or fails if the predecessor has crashed.
    let _: io::Result<u8> = released.await;
    handover::set_role(Role::Owner);
    proxy.take_over().await;
}
