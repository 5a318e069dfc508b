//! `listen:`, `gossip:`, `edge:` and `tls:`: the listeners, with their keys and certificates.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ringway_gossip::{Keyring, KeyringFile};
use ringway_proxy::edge::{ADDRESSES_MAX, CertificateFiles, EdgeOptions, TlsOptions};
use ringway_proxy::tls::{self, TlsError};
use ringway_proxy::{HostPattern, RouteOptions};

use crate::problem::echo;
use crate::section::{Field, Section};
use crate::settings::{GossipSettings, ListenAddresses};

/// Largest number of seeds. A single seed that answers is enough.
const SEEDS_MAX: usize = 256;
/// Largest number of host names of the admin listener.
const ADMIN_HOSTS_MAX: usize = 64;
/// Largest number of address ranges of load balancers that send a PROXY header.
const RANGES_MAX: usize = 256;
/// Longest path for health checks.
const HEALTH_PATH_BYTES_MAX: usize = 256;
/// Largest number of certificates of one listener.
const CERTIFICATES_MAX: usize = 256;
/// Largest keyring, certificate or key file, in bytes.
const SECRET_FILE_BYTES_MAX: u64 = 1 << 20;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3_600);

/// `IP:PORT` as a pattern for the JSON Schema.
const ADDRESS_PATTERN: &str = r"^([0-9]{1,3}(\.[0-9]{1,3}){3}|\[[0-9A-Fa-f:.]+(%.+)?\]):[0-9]{1,5}$";
/// `HOST:PORT` as a pattern for the JSON Schema.
pub(super) const HOST_AND_PORT_PATTERN: &str = r"^(\[[0-9A-Fa-f:.]+(%.+)?\]|[A-Za-z0-9._-]+):[0-9]{1,5}$";
/// A range of addresses as a pattern for the JSON Schema.
pub(super) const RANGE_PATTERN: &str = "^[0-9A-Fa-f:.]+/[0-9]{1,3}$";

const HEALTH_PATH_DEFAULT: &str = "/readyz";

const DATA_DEFAULT: u16 = 8080;
const ADMIN_DEFAULT: u16 = 8081;
const GOSSIP_DEFAULT: u16 = 7946;
/// A number below this at the end of an IPv6 address counts as part of the address, and not as a port.
const USUAL_PORT_MIN: u16 = 80;

/// The settings in `listen:` and `gossip:`.
pub(super) struct Network {
    pub(super) listen: ListenAddresses,
    /// The addresses in `listen.data` after the first one.
    pub(super) more_data: Vec<SocketAddr>,
    /// The addresses whose requests are redirected to TLS.
    pub(super) plain: Vec<SocketAddr>,
    /// The port that the redirect names, if clients reach `listen.data` under another.
    pub(super) public_port: Option<NonZeroU16>,
    /// The Unix socket for requests.
    pub(super) socket: Option<std::path::PathBuf>,
    /// The addresses of pools of Redis servers, each with its pool.
    pub(super) of_pools: Vec<(String, SocketAddr)>,
    pub(super) admin_hosts: Vec<HostPattern>,
    pub(super) advertise: Option<String>,
    pub(super) gossip: GossipSettings,
}

impl Network {
    /// The listeners for requests of clients: each with its setting in `listen`, and an address.
    pub(super) fn for_clients(&self) -> impl Iterator<Item = (&'static str, SocketAddr)> {
        std::iter::once(&self.listen.data).chain(&self.more_data).map(|address| ("data", *address))
    }
}

pub(super) fn read(root: &Section<'_>, is_node: bool) -> Network {
    let loopback = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let listen = ListenAddresses {
        data: loopback(DATA_DEFAULT),
        admin: loopback(ADMIN_DEFAULT),
        peer: None,
        gossip: loopback(GOSSIP_DEFAULT),
    };
    let gossip = gossip(root);
    let mut network = Network {
        listen,
        more_data: Vec::new(),
        plain: Vec::new(),
        public_port: None,
        socket: None,
        of_pools: Vec::new(),
        admin_hosts: Vec::new(),
        advertise: None,
        gossip,
    };
    let keys: &[&str] = match is_node {
        true => &["data", "admin", "admin_hosts", "peer", "gossip", "advertise"],
        false => &["data", "plain", "public_port", "socket", "admin", "admin_hosts", "gossip", "advertise"],
    };
    let Some(section) = root.section("listen", keys) else { return network };
    if !is_node {
        network.plain = section.field("plain").map(|field| data_addresses(&field)).unwrap_or_default();
        let because = "`plain` redirects to this port in place of that of `data`, as a container needs";
        let mut public_port = 0;
        section.count("public_port", &mut public_port, 1..=u16::MAX.into(), because);
        network.public_port = NonZeroU16::new(public_port);
        if network.public_port.is_some() && network.plain.is_empty() {
            section
                .warn("public_port", "has no effect without `plain`")
                .accepted("`public_port` beside `plain`")
                .because(because)
                .remedy("take it out");
        }
        network.socket = section.field("socket").and_then(|field| field.path()).map(Path::to_owned);
    }
    let listen = &mut network.listen;
    let mut data = section.field("data").map(|field| data_addresses(&field)).unwrap_or_default().into_iter();
    if let Some(first) = data.next() {
        listen.data = first;
    }
    network.more_data = data.collect();
    for (key, target) in [("admin", &mut listen.admin), ("gossip", &mut listen.gossip)] {
        if let Some(address) = section.field(key).and_then(|field| address(&field)) {
            *target = address;
        }
    }
    if is_node {
        listen.peer = section.field("peer").and_then(|field| address(&field));
    }
    let because = "browsers may use the listener under these names only, because any other site could let its own name resolve to this address";
    let hosts = section.field("admin_hosts").map(|field| field.items(ADMIN_HOSTS_MAX)).unwrap_or_default();
    let hosts = hosts.iter().filter_map(|host| {
        host.parsed("a host like `ops.example` or `*.ops.example`, without a port", because)
    });
    network.admin_hosts = hosts.collect();
    for address in [&mut listen.admin, &mut listen.gossip].into_iter().chain(&mut listen.peer) {
        *address = for_kernel(*address, has_ipv6);
    }
    network.advertise = section.field("advertise").and_then(|field| advertise(&field));
    let advertised_ip = network.advertise.as_deref().and_then(|text| text.parse::<IpAddr>().ok());
    if let Some(ip @ IpAddr::V6(_)) = advertised_ip {
        warn_of_ipv4_listeners(&section, &network, ip);
    }
    network
}

/// Reads `listen.data`: an address, or a list of addresses.
pub(super) fn data_addresses(field: &Field<'_>) -> Vec<SocketAddr> {
    let because = "without an address, no client can connect";
    let written: Vec<SocketAddr> = match field.is_list() {
        true => field.non_empty_items(ADDRESSES_MAX, because).iter().filter_map(address).collect(),
        false => address(field).into_iter().collect(),
    };
    for_kernel_without_twins(&written, has_ipv6)
}

/// The addresses to listen on ([`for_kernel`]). `[::]` is left out if `0.0.0.0` stands beside it and the kernel has no
/// IPv6.
fn for_kernel_without_twins(written: &[SocketAddr], has_ipv6: impl Fn() -> bool) -> Vec<SocketAddr> {
    let usable = written.iter().map(|address| (address, for_kernel(*address, &has_ipv6)));
    let is_new =
        |(written_as, usable): &(&SocketAddr, SocketAddr)| *written_as == usable || !written.contains(usable);
    usable.filter(is_new).map(|(_, usable)| usable).collect()
}

/// The address to listen on for `[::]`, which stands for all IPv4 and IPv6 addresses. A kernel without IPv6 has only the
/// former.
fn for_kernel(address: SocketAddr, has_ipv6: impl Fn() -> bool) -> SocketAddr {
    let is_any = address.ip() == IpAddr::V6(Ipv6Addr::UNSPECIFIED);
    if is_any && !has_ipv6() { (Ipv4Addr::UNSPECIFIED, address.port()).into() } else { address }
}

/// Whether the kernel has IPv6. Opens a socket, and sends nothing.
fn has_ipv6() -> bool {
    std::net::UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok()
}

/// Warns of listeners that other members cannot reach at the IPv6 address `advertise`.
fn warn_of_ipv4_listeners(section: &Section<'_>, network: &Network, advertise: IpAddr) {
    let listen = &network.listen;
    let has_ipv6_data = network.more_data.iter().any(SocketAddr::is_ipv6);
    let listeners = [
        ("data", (!has_ipv6_data).then_some(listen.data)),
        ("peer", listen.peer),
        ("gossip", Some(listen.gossip)),
        ("admin", Some(listen.admin)),
    ];
    let unreachable = listeners.into_iter().find_map(|(key, address)| {
        let address = address.filter(|address| address.is_ipv4() && !address.ip().is_loopback())?;
        Some((key, address))
    });
    if let Some((key, address)) = unreachable {
        section
            .warn(key, format!("`{address}` does not listen on `advertise`, {advertise}"))
            .accepted(format!(
                "`[::]:{}`, which is all IPv4 and IPv6 addresses, or `[{advertise}]:{0}`",
                address.port()
            ))
            .because("other members, and the probes of Kubernetes, connect to the address in `advertise`")
            .remedy(format!("write `\"[::]:{}\"`", address.port()));
    }
}

/// Reads an IP address or a host name.
fn advertise(field: &Field<'_>) -> Option<String> {
    let text = field.text()?;
    let ip = text.parse::<IpAddr>();
    let refuse = |message: String| {
        let remedy = "write the address or the name that the other members use, or leave the line out";
        field
            .refuse(message)
            .accepted("an IP address of this machine, or a host name; without a port")
            .because("other members connect to this process at this address")
            .remedy(remedy);
        None
    };
    match ip {
        Ok(ip) if ip.is_unspecified() => refuse(format!("`{ip}` is no address that others could connect to")),
        Ok(_) => Some(text.to_owned()),
        Err(_) if is_host_name(text) => Some(text.to_owned()),
        Err(_) => refuse(format!("`{}` is neither an IP address nor a host name", echo(text))),
    }
}

/// Whether the text is a host name: letters, digits and `-._`. A text whose last part is a number counts as a misspelt
/// IP address.
fn is_host_name(text: &str) -> bool {
    let is_valid_byte = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_');
    let last_label = text.trim_end_matches('.').rsplit('.').next().unwrap_or_default();
    !last_label.is_empty()
        && text.bytes().all(is_valid_byte)
        && !last_label.bytes().all(|b| b.is_ascii_digit())
}

/// Reads `IP:PORT`. Host names are refused, because their address may change.
pub(super) fn address(field: &Field<'_>) -> Option<SocketAddr> {
    field.has_pattern(ADDRESS_PATTERN);
    let text = field.text()?;
    if let Ok(address) = text.parse() {
        return Some(address);
    }
    field
        .refuse(format!("`{}` is not an address to listen on", echo(text)))
        .accepted("IP:PORT; port 0 takes any free port")
        .because("a process listens on an address of its machine, not on a name")
        .remedy(address_remedy(text));
    None
}

/// The remedy for an invalid listen address. Every address that the remedy names is valid.
fn address_remedy(text: &str) -> String {
    let port_after =
        |prefixes: &[&str]| prefixes.iter().find_map(|prefix| text.strip_prefix(prefix)?.parse::<u16>().ok());
    if text.parse::<Ipv4Addr>().is_ok() {
        format!("add a port, like `{text}:{DATA_DEFAULT}`, or `{text}:0` for any free one")
    } else if let Some(address) = in_brackets(text, DATA_DEFAULT) {
        format!("write `{address}`: an IPv6 address is written in brackets, and its port after them")
    } else if let Some(port) = port_after(&[":", "*:"]) {
        format!("write `0.0.0.0:{port}` for every address of this machine")
    } else if let Some(port) = port_after(&["localhost:"]) {
        format!("write `127.0.0.1:{port}`")
    } else {
        format!(
            "write an address like `127.0.0.1:{DATA_DEFAULT}`, `0.0.0.0:{DATA_DEFAULT}` or `[::]:{DATA_DEFAULT}`"
        )
    }
}

/// Adds the missing brackets to an IPv6 address, and `port` if the text has none.
pub(super) fn in_brackets(text: &str, port: u16) -> Option<SocketAddr> {
    let ip = |text: &str| text.trim_start_matches('[').trim_end_matches(']').parse::<Ipv6Addr>().ok();
    let ip_and_port = text.rsplit_once(':').and_then(|(host, port)| Some((ip(host)?, port.parse().ok()?)));
    match ip_and_port {
        // `::1:8080` is also a valid address without a port, but a number of this size is more likely a port.
        Some((ip, port)) if port >= USUAL_PORT_MIN => Some((ip, port).into()),
        _ => ip(text).map(|ip| (ip, port).into()),
    }
}

fn gossip(root: &Section<'_>) -> GossipSettings {
    let mut settings = GossipSettings {
        seeds: Vec::new(),
        keyring: Keyring::none(),
        keyring_file: None,
        keyring_version: 0,
        config: ringway_gossip::Config::default(),
    };
    let keys = [
        "seeds",
        "keyring_file",
        "accept_plain",
        "probe_interval",
        "probe_timeout",
        "indirect_probes",
        "gossip_interval",
        "gossip_fanout",
        "retransmit",
        "suspicion_alpha",
        "suspicion_beta",
        "suspicion_confirmations",
        "health_max",
        "anti_entropy_interval",
        "forget_after",
        "isolation_after",
    ];
    let Some(section) = root.section("gossip", &keys) else { return settings };
    for item in section.field("seeds").map(|field| field.items(SEEDS_MAX)).unwrap_or_default() {
        settings.seeds.extend(seed(&item));
    }
    if let Some((path, file)) = section.field("keyring_file").and_then(|field| keyring(&field)) {
        let KeyringFile { keyring, version } = file;
        settings.keyring = keyring;
        settings.keyring_file = Some(path);
        settings.keyring_version = version;
    }
    accept_plain(&section, &mut settings);
    timers(&section, &mut settings.config);
    settings
}

/// Reads `accept_plain`, which accepts members without a keyring while encryption is being switched on.
fn accept_plain(section: &Section<'_>, settings: &mut GossipSettings) {
    let mut accepts_plain = false;
    let because = "while encryption is being switched on, some members have no keyring yet";
    section.flag("accept_plain", &mut accepts_plain, because);
    if !accepts_plain {
        return;
    }
    if settings.keyring.is_empty() {
        section
            .refuse("accept_plain", "has no use without `keyring_file`")
            .accepted("`true` beside a `keyring_file`")
            .because("a member without a keyring sends and accepts everything unencrypted")
            .remedy("name the file with the cluster's key in `keyring_file`");
        return;
    }
    if settings.keyring_version > 0 {
        section
            .refuse("accept_plain", "is set, and the cluster already uses this keyring")
            .accepted("`true` only until every member has a keyring")
            .because("the file was written by `ringway keys`, so encryption is on")
            .remedy("take the line out");
        return;
    }
    settings.keyring = std::mem::take(&mut settings.keyring).accept_plain();
    section
        .warn("accept_plain", "messages in the clear are accepted")
        .accepted("`true` only until every member has a keyring")
        .because("whoever reaches the gossip port can join the cluster")
        .remedy(
            "when every member runs with this file's keys, take the line out and restart one after the other",
        );
}

/// Reads `HOST:PORT`. The host is a name or an IP address.
fn seed(field: &Field<'_>) -> Option<String> {
    field.has_pattern(HOST_AND_PORT_PATTERN);
    let text = field.text()?;
    let is_valid = text.parse::<SocketAddr>().is_ok_and(|address| address.port() != 0)
        || text.rsplit_once(':').is_some_and(|(host, port)| {
            let is_valid_byte = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_');
            !host.is_empty()
                && host.bytes().all(is_valid_byte)
                && port.parse::<u16>().is_ok_and(|port| port != 0)
        });
    if !is_valid {
        field
            .refuse(format!("`{}` is not a host and a port", echo(text)))
            .accepted("HOST:PORT, with a name or an IP address, and a port from 1 to 65535")
            .because("the process joins the gossip group through this member")
            .remedy(match in_brackets(text, GOSSIP_DEFAULT) {
                Some(address) => format!("write `{address}`"),
                None => {
                    format!("write it like `10.0.0.7:{GOSSIP_DEFAULT}` or `node-1.example:{GOSSIP_DEFAULT}`")
                }
            });
    }
    is_valid.then(|| text.to_owned())
}

/// Reads the timers. The ranges are those of [`ringway_gossip::Config`], whose `validate` checks how the timers relate
/// to each other.
fn timers(section: &Section<'_>, config: &mut ringway_gossip::Config) {
    let because = "a crash is noticed within a few of these; shorter costs packets, longer costs time";
    section.time("probe_interval", &mut config.probe_interval, MS * 10..=SECOND * 60, because);
    let because = "a member that is slower to answer is probed through others";
    section.time("probe_timeout", &mut config.probe_timeout, MS..=SECOND * 60, because);
    let because = "other members check whether the member has failed, or only the path to it";
    section.count("indirect_probes", &mut config.indirect_probes, 0..=16, because);
    let because = "updates wait for the next round; shorter costs packets";
    section.time("gossip_interval", &mut config.gossip_interval, MS..=SECOND * 10, because);
    let because = "each round sends updates to this many members; more spreads faster and costs packets";
    section.count("gossip_fanout", &mut config.gossip_fanout, 1..=16, because);
    let because =
        "each update is sent this often, times log10 of the members; fewer may not reach all members";
    section.count("retransmit", &mut config.retransmit, 1..=16, because);
    let because = "the shortest time in which a suspect may refute; shorter declares slow members dead";
    section.count("suspicion_alpha", &mut config.suspicion_alpha, 1..=20, because);
    let because = "a suspicion lasts up to this many times longer while no other member confirms it";
    section.count("suspicion_beta", &mut config.suspicion_beta, 1..=50, because);
    let because = "this many confirmations by other members shorten a suspicion to its minimum";
    section.count("suspicion_confirmations", &mut config.suspicion_confirmations, 0..=8, because);
    let because = "timers of a slow member stretch up to this many times";
    section.count("health_max", &mut config.health_max, 0..=32, because);
    let because = "lost updates are repaired in the next round";
    section.time("anti_entropy_interval", &mut config.anti_entropy_interval, MS * 10..=HOUR, because);
    let because = "a dead member is listed this long; forgetting it moves no data";
    section.time("forget_after", &mut config.forget_after, MS * 10..=HOUR * 24 * 365, because);
    let because = "when no other member answers for this long, this process counts as cut off";
    section.time("isolation_after", &mut config.isolation_after, MS * 10..=HOUR, because);
    for error in config.validate().err().unwrap_or_default() {
        section
            .refuse(error.field, format!("is {}", error.value))
            .accepted(error.accepted)
            .because("the two timers depend on each other")
            .remedy("change one of them");
    }
}

/// Reads a keyring file. No message may contain a key.
fn keyring(field: &Field<'_>) -> Option<(PathBuf, KeyringFile)> {
    let path = field.path()?;
    let because = "whoever has the key can join the cluster";
    let text = secret_file(field, path, "one 32-byte key per line, in hex or base64", because)?;
    match KeyringFile::parse(&text) {
        Ok(file) => Some((path.to_owned(), file)),
        Err(error) => {
            field
                .refuse(format!("the keyring `{}` cannot be used: {error}", echo(field.text()?)))
                .accepted("one 32-byte key per line, in hex or base64; the first key encrypts, and every key decrypts; `#` starts a comment")
                .because("without the cluster's keys, no packet from other members can be decrypted")
                .remedy("make a key with `openssl rand -hex 32`");
            None
        }
    }
}

/// Reads a file with secrets. Warns if other users may read it; `because` is the consequence.
pub(super) fn secret_file(field: &Field<'_>, path: &Path, accepted: &str, because: &str) -> Option<String> {
    let bytes = read_limited(field, path, accepted)?;
    warn_of_readers(field, path, because);
    // Invalid UTF-8 is replaced here. The caller then refuses the key or token that contains it.
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Warns if users other than the owner may read a file with secrets.
fn warn_of_readers(field: &Field<'_>, path: &Path, because: &str) {
    #[cfg(unix)]
    if let Ok(metadata) = fs::metadata(path) {
        use std::os::unix::fs::{MetadataExt, PermissionsExt};

        let mode = metadata.permissions().mode() & 0o777;
        if is_readable_by_others(mode, metadata.uid(), metadata.gid()) {
            let path = echo(&path.to_string_lossy());
            field
                .warn(format!("`{path}` can be read by others than its owner (mode {mode:o})"))
                .accepted("mode 600 or 400")
                .because(because)
                .remedy(format!("chmod 600 {path}"));
        }
    }
}

/// Whether the file's mode lets more users read it than necessary. A file of root that only a group can read belongs to a
/// service that runs as another user: Kubernetes mounts Secrets so, and the service cannot change the mode.
#[cfg(unix)]
fn is_readable_by_others(mode: u32, owner: u32, group: u32) -> bool {
    const ROOT: u32 = 0;
    let is_for_service = owner == ROOT && group != ROOT && mode & 0o077 == 0o040;
    mode & 0o077 != 0 && !is_for_service
}

/// Reads a file of at most [`SECRET_FILE_BYTES_MAX`] bytes. Reports an error if the file cannot be read.
fn read_limited(field: &Field<'_>, path: &Path, accepted: &str) -> Option<Vec<u8>> {
    use std::io::Read;

    let mut bytes = Vec::new();
    // Read one byte more than allowed, to detect that the file is too large.
    let result =
        fs::File::open(path).and_then(|file| file.take(SECRET_FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    match result {
        Ok(_) if bytes.len() as u64 > SECRET_FILE_BYTES_MAX => {
            field
                .refuse(format!(
                    "`{}` is larger than {SECRET_FILE_BYTES_MAX} bytes",
                    echo(&path.to_string_lossy())
                ))
                .accepted(accepted)
                .because("a file of this size is probably another one")
                .remedy("name the right file");
            None
        }
        Ok(_) => Some(bytes),
        Err(error) => {
            // Show only the kind of the error, because the full message has an error number that differs between
            // systems.
            let quoted = echo(&path.to_string_lossy());
            field
                .refuse(format!("`{quoted}` cannot be read: {}", error.kind()))
                .accepted(accepted)
                .because("the file is needed before the first connection")
                .remedy(
                    "check the name, the permissions and the working directory, which paths are relative to",
                );
            None
        }
    }
}

/// The port to which the requests at `listen.plain` are redirected.
pub(super) fn https_port(root: &Section<'_>, network: &Network, edge: &EdgeOptions) -> Option<u16> {
    let plain = edge.listen_plain.first()?;
    let problem = match edge.listen.port() {
        _ if !root.has("", "tls") => "the file has no `tls`".to_owned(),
        0 => "`listen.data` has no fixed port".to_owned(),
        port if edge.listen_plain.iter().any(|plain| plain.port() == port) => {
            format!("{plain} has the port of `listen.data`")
        }
        port => return Some(network.public_port.map_or(port, NonZeroU16::get)),
    };
    root.refuse_in("listen", "plain", problem)
        .accepted("`plain` beside `tls`, and `data` with another port")
        .because("requests at `plain` are redirected to the port of `data`, with `https`")
        .remedy("for further addresses of the same kind, write a list in `data`");
    None
}

/// Reads `edge:` and `tls:`, the settings of the data listener.
pub(super) fn edge(root: &Section<'_>, network: &Network) -> EdgeOptions {
    let (listen, listen_also) = (network.listen.data, network.more_data.clone());
    let (listen_plain, listen_socket) = (network.plain.clone(), network.socket.clone());
    let mut edge = EdgeOptions { listen, listen_also, listen_plain, listen_socket, ..EdgeOptions::default() };
    edge.tls = tls(root);
    let mut keys = vec![
        "workers",
        "health_path",
        "abort_on_close",
        "http1",
        "header_timeout",
        "idle_timeout",
        "body_idle_timeout",
        "connections_max",
        "streams_max",
        "header_bytes_max",
        "headers_max",
        "concurrency_max",
        "drain_time",
    ];
    if !root.has("", "node") {
        // Nodes get their connections from routers, which send no PROXY header, and which learn from the node itself
        // that it stops.
        keys.extend(["proxy_protocol", "accept_grace"]);
    }
    let Some(section) = root.section("edge", &keys) else { return edge };
    let because = "one thread each, with its own listening socket; 0 means one per core";
    section.count("workers", &mut edge.workers, 0..=ringway_proxy::edge::WORKERS_MAX as u64, because);
    let because = "balancers ask there whether this process can serve";
    section.has_pattern("health_path", "^/[^?#]*$");
    if let Some((path, _)) = section.text("health_path") {
        if !path.starts_with('/') || path.contains(['?', '#']) || path.len() > HEALTH_PATH_BYTES_MAX {
            section
                .refuse("health_path", format!("`{}` is no path", echo(path)))
                .accepted(format!("a path that begins with `/`, of at most {HEALTH_PATH_BYTES_MAX} bytes"))
                .because(because)
                .remedy("write a path like `/readyz`");
        }
        edge.health_path = Some(path.to_owned());
    }
    let because = "nodes can stop work for clients that are gone; clients that only close their sending side get no response";
    section.flag("abort_on_close", &mut edge.abort_on_close, because);
    for item in section.field("proxy_protocol").map(|field| field.items(RANGES_MAX)).unwrap_or_default() {
        let because =
            "connections from these ranges must begin with a PROXY header, and all others are refused";
        item.has_pattern(RANGE_PATTERN);
        if let Some(range) = item.parsed("an address range like `10.0.0.0/8`", because) {
            edge.proxy_protocol.push(range);
        }
    }
    let because = "there is only one implementation of HTTP/1.1 to choose";
    if section.choice("http1", &[("own", ()), ("hyper", ())], because).is_some() {
        section
            .warn("http1", "has no effect")
            .accepted("a file without this setting")
            .because(because)
            .remedy("take the line out");
    }
    let because = "a client that sends its head more slowly is cut off, so that slow ones cannot use up the connections";
    section.time("header_timeout", &mut edge.header_timeout, MS..=HOUR, because);
    let because = "a connection without a request costs memory";
    section.time("idle_timeout", &mut edge.idle_timeout, MS..=HOUR * 24, because);
    let because = "a client that pauses for longer within a body is cut off; the limit also applies to nodes, which have 5m if it is not set";
    section.time("body_idle_timeout", &mut edge.body_idle_timeout, MS..=HOUR * 24, because);
    let because = "further connections are closed at once; each open one costs memory and a file descriptor";
    section.count("connections_max", &mut edge.connections_max, 1..=1 << 24, because);
    let because = "one HTTP/2 connection must not use up the capacity of its worker";
    section.count("streams_max", &mut edge.streams_max, 1..=65_536, because);
    let because = "a larger head is answered 431; a key of 4,096 bytes takes 12 KiB percent-encoded";
    section.size("header_bytes_max", &mut edge.header_bytes_max, 8 << 10..=1 << 20, because);
    let because = "more header fields are answered 431; more than 116 cost an allocation per request";
    section.count("headers_max", &mut edge.headers_max, 1..=24_576, because);
    let because = "further requests of a worker are answered 503 at once instead of making all of them slow";
    section.count("concurrency_max", &mut edge.concurrency_max, 1..=1 << 20, because);
    let because = "a stopping proxy still accepts connections for this long while its health checks fail, so that balancers can switch to another proxy";
    section.time("accept_grace", &mut edge.accept_grace, Duration::ZERO..=HOUR, because);
    let because = "requests under way get this long to finish at shutdown; 0s cuts them off";
    section.time("drain_time", &mut edge.drain_time, Duration::ZERO..=HOUR, because);
    if let Err(error) = edge.validate() {
        section
            .refuse(error.option, format!("is {}", error.found))
            .accepted(error.allowed)
            .because("the listener refuses it")
            .remedy("write a value in the range");
    }
    edge
}

/// Sets the default path for health checks, unless the file sets a path or a route matches the default path.
pub(super) fn default_health_path(edge: &mut EdgeOptions, routes: &[RouteOptions]) {
    let is_routed = routes
        .iter()
        .any(|route| route.matching.path.as_ref().is_none_or(|path| path.matches(HEALTH_PATH_DEFAULT)));
    if edge.health_path.is_none() && !is_routed {
        edge.health_path = Some(HEALTH_PATH_DEFAULT.to_owned());
    }
}

fn tls(root: &Section<'_>) -> Option<TlsOptions> {
    let field = root.field("tls")?;
    let items =
        field.non_empty_items(CERTIFICATES_MAX, "a listener that is to speak TLS needs a certificate");
    let files: Vec<CertificateFiles> = items.iter().filter_map(certificate).collect();
    let all_are_usable = files.len() == items.len();
    let options = (!files.is_empty()).then(|| TlsOptions::new(files))?;
    // A notice refers to a certificate by its index, which is correct only if all certificates could be used.
    let notices = if all_are_usable { tls::notices(&options).unwrap_or_default() } else { Vec::new() };
    for notice in notices {
        if let Some(item) = items.get(notice.index) {
            item.warn(notice.problem)
                .accepted("a certificate that is valid today, with names of its own")
                .because(notice.consequence)
                .remedy(notice.remedy);
        }
    }
    Some(options)
}

fn certificate(field: &Field<'_>) -> Option<CertificateFiles> {
    let section = field.section(&["certificate", "key"])?;
    certificate_pair(field, &section, "clients are shown this certificate when they ask for one of its names")
}

/// Reads `certificate` and `key` of a section, and checks that they belong together. `purpose` is the text with which
/// messages explain what the certificate is for.
pub(super) fn certificate_pair(
    field: &Field<'_>,
    section: &Section<'_>,
    purpose: &str,
) -> Option<CertificateFiles> {
    let accepted = "a PEM file with the certificate, then its intermediates";
    let certificate = section.required("certificate", accepted, purpose);
    let certificate = certificate.and_then(|field| pem_file(&field, accepted, tls::check_certificate));
    let accepted = "a PEM file with the certificate's private key, not encrypted";
    let because = "a certificate is worth nothing without its key";
    let key = section.required("key", accepted, because).and_then(|field| {
        let path = pem_file(&field, accepted, tls::check_private_key)?;
        warn_of_readers(&field, &path, "whoever has the key can pose as this server");
        Some(path)
    });
    let files = CertificateFiles { certificate: certificate?, key: key? };
    let check_result = tls::check(&TlsOptions::new(vec![files.clone()]));
    is_usable(field, "a certificate and the key that belongs to it", check_result).then_some(files)
}

/// Reads the path of a PEM file, and checks the file.
pub(super) fn pem_file(
    field: &Field<'_>,
    accepted: &str,
    check: impl FnOnce(&Path) -> Result<(), TlsError>,
) -> Option<PathBuf> {
    let path = PathBuf::from(field.path()?);
    read_limited(field, &path, accepted)?;
    is_usable(field, accepted, check(&path)).then_some(path)
}

fn is_usable(field: &Field<'_>, accepted: &str, result: Result<(), TlsError>) -> bool {
    let (problem, remedy) = match result {
        Ok(()) => return true,
        Err(TlsError::Unusable { file, problem, remedy }) => {
            (format!("`{}`: {problem}", echo(&file.to_string_lossy())), remedy)
        }
        Err(error) => (error.to_string(), "check that both files are whole, and of one pair".to_owned()),
    };
    field.refuse(problem).accepted(accepted).because("no TLS handshake could succeed").remedy(remedy);
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(unix)]
    #[test]
    fn secret_file_readable_only_by_a_service_group_gives_no_warning() {
        for (mode, owner, group, is_warned) in [
            (0o440, 0, 10_001, false),
            (0o640, 0, 999, false),
            (0o400, 0, 0, false),
            (0o440, 0, 0, true),
            (0o440, 1_000, 1_000, true),
            (0o444, 0, 10_001, true),
            (0o460, 0, 10_001, true),
        ] {
            assert_eq!(is_readable_by_others(mode, owner, group), is_warned, "{mode:o} {owner}:{group}");
        }
    }

    #[test]
    fn unspecified_ipv6_listen_address_becomes_ipv4_if_ipv6_is_unavailable() {
        let [any, any_ipv4, loopback] =
            ["[::]:80", "0.0.0.0:80", "[::1]:80"].map(|text| text.parse::<SocketAddr>().unwrap());
        assert_eq!(for_kernel(any, || true), any);
        assert_eq!(for_kernel(any, || false), any_ipv4);
        assert_eq!(for_kernel(loopback, || false), loopback, "the bind names this address in its error");
    }

    #[test]
    fn error_for_an_invalid_address_suggests_a_valid_one() {
        for (text, meant) in [
            ("::1:8080", "[::1]:8080"),
            ("::1:26080", "[::1]:26080"),
            ("::1", "[::1]:8080"),
            ("[::1]", "[::1]:8080"),
            (":::8080", "[::]:8080"),
            ("2001:db8::10", "[2001:db8::10]:8080"),
            ("2001:db8:0:0:0:0:0:1", "[2001:db8::1]:8080"),
            (":8080", "0.0.0.0:8080"),
            ("*:80", "0.0.0.0:80"),
            ("localhost:8081", "127.0.0.1:8081"),
            ("10.0.0.7", "10.0.0.7:8080"),
            (":http", "127.0.0.1:8080"),
            ("localhost:http", "127.0.0.1:8080"),
            ("node-1:8080", "127.0.0.1:8080"),
        ] {
            let remedy = address_remedy(text);
            let named: Vec<&str> = remedy.split('`').skip(1).step_by(2).collect();
            assert_eq!(named.first(), Some(&meant), "{text}: {remedy}");
            assert!(named.iter().all(|address| address.parse::<SocketAddr>().is_ok()), "{text}: {remedy}");
        }
    }
}
