//! Turns the arguments of a companion into the options of its member: addresses, keys and the directory.

use std::fs::{self, File, TryLockError};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use ringway_admin::text::parse_duration;
use ringway_backends::BackendAddress;
use ringway_control::{Announcement, servers};
use ringway_gossip::KeyringFile;
use ringway_member::clock::wall_generation;
use ringway_member::lookup::lookup;
use ringway_member::{Member, MemberOptions, advertise_ip};
use ringway_topology::{ClusterName, NodeId, Weight};

use super::{AnnounceArgs, store};
use crate::commands::addresses;
use crate::exit::Failure;
use crate::process::VERSION;

const GOSSIP_PORT: u16 = 7946;
const DEFAULT_POOL: &str = "default";
const DEFAULT_KEYRING: &str = "group.key";
const GUEST_FILE: &str = "announced-group-seen";
/// Largest file with a name or with keys, in bytes.
const FILE_BYTES_MAX: u64 = 1 << 16;
/// Longest wait for the addresses of all seeds at the start, and the pause before the first seed is looked up again.
const LOOKUP_TIME: Duration = Duration::from_secs(2);
/// Records have `--evict-after` in seconds.
const EVICTION_TIME_MIN: Duration = Duration::from_secs(1);
const TIME_MAX: Duration = Duration::from_secs(365 * 86_400);

/// The directory of a companion, which is locked while this value lives.
pub(super) struct StateDir {
    path: PathBuf,
    /// Has the server's name and the turn of that name, from the time when the group has accepted them.
    name_file: File,
    /// `None` if no server was announced from this directory.
    name_turn: Option<u32>,
    /// Exists if this directory has asked for the name of a running server.
    refusal_file: PathBuf,
}

impl StateDir {
    pub(super) fn claim(path: &Path, name: &NodeId) -> Result<Self, String> {
        let open = || {
            fs::create_dir_all(path)?;
            let file =
                File::options().read(true).append(true).create(true).open(path.join("announced-name"))?;
            let mut stored = String::new();
            (&file).take(FILE_BYTES_MAX).read_to_string(&mut stored)?;
            Ok((file, stored))
        };
        let (shown, advice) = (path.display(), "give each companion a --dir of its own");
        let (name_file, stored) = open().map_err(|error: std::io::Error| {
            format!("--dir {shown} cannot be used: {error}; name a directory that this user may write")
        })?;
        name_file.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => format!("another companion uses --dir {shown}; {advice}"),
            TryLockError::Error(error) => {
                format!("--dir {shown} cannot be locked: {error}; choose a local disk")
            }
        })?;
        let mut words = stored.split_whitespace();
        let name_turn = match words.next() {
            None => None,
            Some(other) if other != name.as_str() => {
                return Err(format!(
                    "--dir {shown} belongs to the backend {other:?}; keep its keys with that --name, or {advice}"
                ));
            }
            Some(_) => Some(words.next().and_then(|turn| turn.parse().ok()).ok_or_else(|| {
                format!("the file announced-name in --dir {shown} is damaged; empty the directory")
            })?),
        };
        Ok(Self {
            path: path.to_owned(),
            name_file,
            name_turn,
            refusal_file: path.join(format!("refused-{name}")),
        })
    }

    pub(super) fn is_new(&self) -> bool {
        self.name_turn.is_none()
    }

    /// Whether this directory has seen servers of a group, and has announced none itself. It then neither founds a group nor
    /// trusts its records, in which the server that it was to replace may still be down.
    pub(super) fn is_guest(&self) -> bool {
        self.is_new() && self.path.join(GUEST_FILE).exists()
    }

    pub(super) fn note_group(&self) -> anyhow::Result<()> {
        fs::write(self.path.join(GUEST_FILE), "").with_context(|| format!("--dir {}", self.path.display()))
    }

    /// A new directory remembers that its name is taken. Otherwise a service manager would restart the companion until it
    /// gets the name during a restart of the right server.
    pub(super) fn refuse_name(&self, message: String) -> Failure {
        if self.name_file.metadata().is_ok_and(|file| file.len() == 0)
            && let Err(error) = File::create(&self.refusal_file)
        {
            tracing::warn!(%error, "--dir cannot store this refusal; do not start this companion again");
        }
        Failure::refused(message)
    }

    pub(super) fn check_refusal(&self) -> Result<(), Failure> {
        if !self.refusal_file.exists() {
            return Ok(());
        }
        Err(Failure::refused(format!(
            "another backend had this name at an earlier start; choose another --name, or delete {} to replace that backend",
            self.refusal_file.display()
        )))
    }

    pub(super) fn keep_name(&self, server: &Announcement) -> anyhow::Result<()> {
        let line =
            if self.is_new() { format!("{} {}\n", server.id, server.name_turn) } else { String::new() };
        let written = (&self.name_file).write_all(line.as_bytes()).and_then(|()| self.name_file.sync_all());
        written.with_context(|| format!("--dir {}", self.path.display()))
    }
}

/// The options of the companion's member, and its server.
pub(super) async fn member_options(
    args: &AnnounceArgs,
    pool: Option<ClusterName>,
    dir: &StateDir,
) -> anyhow::Result<(MemberOptions, Announcement)> {
    let default_ip = ringway_config::listen_ip(&args.join);
    let listen = args.listen.unwrap_or(SocketAddr::new(default_ip, GOSSIP_PORT));
    let lookups = futures_util::future::join_all(args.join.iter().map(lookup));
    let found = tokio::time::timeout(LOOKUP_TIME, lookups).await.unwrap_or_default();
    let seeds: Vec<SocketAddr> = found.into_iter().flatten().flatten().collect();
    let own_ip = args.advertise.unwrap_or_else(|| advertise_ip(listen.ip(), &seeds));
    if let Some(seed) =
        seeds.iter().find(|seed| !seed.ip().is_loopback()).filter(|_| listen.ip().is_loopback())
    {
        bail!(
            "--listen {listen} is on loopback, so the companion at {seed} cannot reach it; name this machine's address"
        );
    }
    ensure!(!own_ip.is_unspecified(), "--advertise {own_ip} is no address of one machine");
    // The own host name often resolves to a loopback address.
    if own_ip.is_loopback() && !listen.ip().is_loopback() && !default_ip.is_loopback() {
        bail!(
            "other machines cannot reach this one at {own_ip}; name its address in --listen or --advertise"
        );
    }
    let mut address = args.serve;
    if args.store.store.is_some() {
        address = SocketAddr::new(own_ip, store::port(&args.store, listen)?);
    }
    if address.ip().is_unspecified() {
        address.set_ip(own_ip);
    }
    if address.ip().is_loopback() && !own_ip.is_loopback() {
        let port = address.port();
        bail!(
            "--serve {address} is on loopback, so proxies on other machines cannot reach it; write `--serve {port}`, and \
             let the backend listen at {own_ip}"
        );
    }
    ensure!(
        address != SocketAddr::new(own_ip, listen.port()),
        "--serve {address} is the address for gossip; name the port of the backend"
    );
    let server = Announcement {
        id: args.name.clone(),
        pool: pool.map_or_else(|| DEFAULT_POOL.parse(), Ok)?,
        address,
        zone: args.zone.clone(),
        weight: args.weight,
        evict_after: args.evict_after,
        name_turn: dir.name_turn.unwrap_or_default(),
    };
    let mut options =
        MemberOptions::node(servers::group_settings(), servers::node_record(&server), wall_generation());
    let usual = [dir.path.join(DEFAULT_KEYRING), DEFAULT_KEYRING.into()];
    options.keyring_file = args.keyring_file.clone().or_else(|| usual.into_iter().find(|path| path.exists()));
    match &options.keyring_file {
        Some(path) => {
            let file = read_keyring(path).map_err(|error| {
                anyhow::anyhow!("the keyring {}: {error}; copy the group's keyring there", path.display())
            })?;
            (options.keyring, options.keyring_version) = (file.keyring, file.version);
        }
        None if listen.ip().is_loopback() => {}
        None => bail!(
            "a group beyond loopback needs --keyring-file, or any host could announce a backend; `ringway init announce` \
             writes one, and all members need a copy"
        ),
    }
    options.seeds.clone_from(&args.join);
    (options.gossip_listen, options.advertise) = (listen, Some(own_ip.to_string()));
    let record_file = options.record_file.insert(dir.path.join("announced-records"));
    if dir.is_guest() && !args.join.is_empty() && record_file.exists() {
        fs::remove_file(record_file).with_context(|| format!("--dir {}", dir.path.display()))?;
    }
    VERSION.clone_into(&mut options.version);
    Ok((options, server))
}

fn read_keyring(path: &Path) -> anyhow::Result<KeyringFile> {
    Ok(KeyringFile::parse(&read_secret(path)?)?)
}

pub(super) fn read_secret(path: &Path) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    ensure!(bytes.len() as u64 <= FILE_BYTES_MAX, "it is larger than {} KiB", FILE_BYTES_MAX >> 10);
    ringway_config::decode_secret(&bytes).map_err(anyhow::Error::msg)
}

/// Whether this member is the first seed, or has none. Waits until that seed's name resolves.
pub(super) async fn is_first_seed(seeds: &[String], member: &Member) -> bool {
    let Some(first) = seeds.first() else { return true };
    let listen = member.gossip_addr();
    let is_local =
        |seed: &SocketAddr| listen.ip().is_unspecified() && UdpSocket::bind((seed.ip(), 0)).is_ok();
    let is_own = |seed: &SocketAddr| {
        [listen, member.advertised_addr()].contains(seed) || (seed.port() == listen.port() && is_local(seed))
    };
    loop {
        match lookup(first).await {
            // A name of all companions must not make each one a founder.
            Ok(addresses) if !addresses.is_empty() => {
                let usable = addresses.iter().filter(|seed| listen.is_ipv6() || seed.is_ipv4());
                return usable.min().is_some_and(is_own);
            }
            _ => tokio::time::sleep(LOOKUP_TIME).await,
        }
    }
}

/// Parses `PORT` or `IP:PORT`. A port alone gets the unspecified address.
pub(super) fn serve_address(text: &str) -> Result<SocketAddr, String> {
    let address = text
        .parse()
        .map(|port: u16| (Ipv4Addr::UNSPECIFIED, port).into())
        .or_else(|_| addresses::listen(text));
    address
        .ok()
        .filter(|it| it.port() != 0)
        .ok_or_else(|| "write a port like `8000`, or `10.0.0.11:8000`".to_owned())
}

pub(super) fn seed(text: &str) -> Result<String, String> {
    let parsed = text.trim().parse::<BackendAddress>();
    parsed
        .map(|seed| seed.to_string())
        .map_err(|problem| format!("{problem}; write it like `10.0.0.11:{GOSSIP_PORT}`"))
}

pub(super) fn name(text: &str) -> Result<NodeId, String> {
    NodeId::new(text.trim()).map_err(|error| error.to_string())
}

pub(super) fn weight(text: &str) -> Result<Weight, String> {
    text.parse().ok().and_then(Weight::new).ok_or_else(|| format!("write a number from 1 to {}", Weight::MAX))
}

pub(super) fn check_path(text: &str) -> Result<String, String> {
    let is_path = text.starts_with('/') && text.parse::<http::uri::PathAndQuery>().is_ok();
    if is_path { Ok(text.to_owned()) } else { Err("write a path like `/healthz`".to_owned()) }
}

pub(super) fn time(text: &str) -> Result<Duration, String> {
    Some(parse_duration(text)?)
        .filter(|time| *time <= TIME_MAX)
        .ok_or_else(|| "write at most 365 days".to_owned())
}

pub(super) fn eviction_time(text: &str) -> Result<Duration, String> {
    let time = time(text)?;
    if time < EVICTION_TIME_MIN {
        Err("write at least 1s, and more than a restart takes".to_owned())
    } else {
        Ok(time)
    }
}
