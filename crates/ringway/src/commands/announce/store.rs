//! Turns `--store` and its flags into the options of a store's companion.

use std::ffi::OsString;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use clap::{Args, ValueEnum};
use ringway_companion::{CompanionOptions, KeyRule, S3Options, StartError, StoreKind, StrayAction};
use ringway_control::Announcement;
use ringway_topology::NodeId;
use tokio::net::TcpSocket;

use super::{AnnounceArgs, setup};
use crate::exit::Failure;

/// The companion's port is this far above that of gossip.
const PORT_OFFSET: u16 = 1_000;
/// A longer object is copied in parts of this size.
const S3_PART_BYTES: u64 = 64 << 20;

/// The arguments of `announce` for a store.
#[derive(Debug, Args)]
#[command(next_help_heading = "Stores")]
pub(super) struct StoreArgs {
    /// Take the store's requests, and move its values: `webdav`, `s3`, or a shell command that prints all paths.
    #[arg(long, value_name = "KIND", conflicts_with = "evict_after")]
    pub(super) store: Option<OsString>,
    /// The first stores of a new pool. It serves once they all run. Only they may have values at their first start.
    #[arg(long, value_name = "NAMES", value_delimiter = ',', requires = "store", value_parser = setup::name)]
    founders: Vec<NodeId>,
    /// Where paths have their key, like `/users/{id}/**`. Default: the whole path; with `s3`, always the bucket.
    #[arg(long, value_name = "PATH", requires = "store")]
    key: Option<KeyRule>,
    /// The port at which the companion takes requests. Default: that of --listen plus 1000.
    #[arg(long, value_name = "PORT", requires = "store")]
    port: Option<u16>,
    /// A file with `ACCESS_KEY:SECRET_KEY` or `USER:PASSWORD`, for the companion's own requests to the store.
    #[arg(long, value_name = "FILE", requires = "store")]
    credentials: Option<PathBuf>,
    /// The region in the signatures for S3.
    #[arg(long, value_name = "NAME", default_value = "us-east-1", requires = "store")]
    region: String,
    /// What a founder does with values whose keys belong to other founders. Default: the pool waits.
    #[arg(long, value_name = "ACTION", requires = "founders")]
    strays: Option<Strays>,
    /// How long the store keeps values that have moved. Their new store has this long to sync its disk.
    #[arg(long, value_name = "TIME", default_value = "1m", requires = "store", value_parser = setup::time)]
    delete_after: Duration,
    /// With --leave: the longest wait until the store is empty.
    #[arg(long, value_name = "TIME", default_value = "10m", requires_all = ["store", "leave"], value_parser = setup::time)]
    pub(super) leave_timeout: Duration,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Strays {
    /// Move each one to its owner, unless that has another value.
    Move,
    /// Delete them.
    Delete,
}

/// The port that is announced in place of the store's. `gossip` is the address of `--listen`.
pub(super) fn port(args: &StoreArgs, gossip: SocketAddr) -> anyhow::Result<u16> {
    match args.port.unwrap_or(if gossip.port() == 0 { 0 } else { gossip.port().wrapping_add(PORT_OFFSET) }) {
        0 => Ok(reserve_port(gossip.ip())?),
        port if port < PORT_OFFSET && args.port.is_none() => {
            bail!("--listen {gossip} leaves no port; name a --port")
        }
        port => Ok(port),
    }
}

/// The address is claimed before the store starts, and the companion listens only afterwards. A bound socket that does not
/// listen keeps the kernel from giving the port to another program.
fn reserve_port(ip: IpAddr) -> io::Result<u16> {
    let socket = if ip.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_reuseaddr(true)?;
    socket.bind(SocketAddr::new(ip, 0))?;
    let port = socket.local_addr()?.port();
    std::mem::forget(socket);
    Ok(port)
}

/// Where the store itself takes requests. A port alone is one on loopback.
pub(super) fn address(serve: SocketAddr) -> SocketAddr {
    if serve.ip().is_unspecified() { (Ipv4Addr::LOCALHOST, serve.port()).into() } else { serve }
}

/// `None` without `--store`.
pub(super) fn options(
    announce: &AnnounceArgs,
    server: &Announcement,
    gossip: SocketAddr,
) -> anyhow::Result<Option<CompanionOptions>> {
    let args = &announce.store;
    let Some(kind) = &args.store else { return Ok(None) };
    let credentials = args.credentials.as_deref().map(read_credentials).transpose()?;
    let basic = |(user, password): &(String, String)| {
        format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{password}"))).parse()
    };
    let mut authorization = credentials.as_ref().map(basic).transpose()?;
    let mut key = args.key.clone().unwrap_or_else(KeyRule::whole_path);
    let kind = match kind.to_string_lossy().trim().to_ascii_lowercase().as_str() {
        "" => bail!("--store is empty; write `webdav`, `s3`, or a command that prints all paths"),
        "webdav" => StoreKind::WebDav,
        "s3" => {
            key = KeyRule::first_segment();
            ensure!(
                args.key.as_ref().is_none_or(|own| *own == key),
                "the key of S3 is the bucket; leave out --key"
            );
            authorization = None;
            let (access_key, secret_key) =
                credentials.context("--store s3 needs --credentials, a file with `ACCESS_KEY:SECRET_KEY`")?;
            StoreKind::S3(S3Options {
                access_key,
                secret_key,
                region: args.region.clone(),
                part_bytes: S3_PART_BYTES,
            })
        }
        _ => StoreKind::Command(kind.clone()),
    };
    let store_address = address(announce.serve);
    ensure!(
        store_address.port() != server.address.port(),
        "--serve {store_address} has the companion's own port; choose another one, or another --port"
    );
    Ok(Some(CompanionOptions {
        name: server.id.clone(),
        pool: server.pool.clone(),
        listen: SocketAddr::new(gossip.ip(), server.address.port()),
        store_address,
        kind,
        authorization,
        key,
        founders: args.founders.iter().cloned().collect(),
        strays: args.strays.map(|strays| match strays {
            Strays::Move => StrayAction::Move,
            Strays::Delete => StrayAction::Delete,
        }),
        delete_after: args.delete_after,
        directory: announce.dir.clone(),
    }))
}

pub(super) fn failure(error: StartError) -> Failure {
    match error {
        StartError::Refused(cause) => Failure::refused(cause),
        error => anyhow::anyhow!("{error}").into(),
    }
}

fn read_credentials(path: &Path) -> anyhow::Result<(String, String)> {
    let text = setup::read_secret(path)
        .map_err(|error| anyhow::anyhow!("--credentials {}: {error}", path.display()))?;
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let pair = lines.next().and_then(|line| line.split_once(':'));
    match pair {
        Some((name, secret)) if !name.is_empty() && lines.next().is_none() => {
            Ok((name.to_owned(), secret.to_owned()))
        }
        _ => bail!(
            "--credentials {} must have one line: `ACCESS_KEY:SECRET_KEY` or `USER:PASSWORD`",
            path.display()
        ),
    }
}
