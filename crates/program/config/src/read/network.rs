//! `listen:`: the addresses of the listeners.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::num::NonZeroU16;
use std::path::Path;

use ringway_proxy::HostPattern;
use ringway_proxy::edge::{ADDRESSES_MAX, EdgeOptions};

use super::gossip;
use crate::problem::echo;
use crate::row::{Role, Row};
use crate::section::{Field, Section};
use crate::settings::{GossipSettings, ListenAddresses};

/// Largest number of host names of the admin listener.
const ADMIN_HOSTS_MAX: usize = 64;

/// `IP:PORT` as a pattern for the JSON Schema.
const ADDRESS_PATTERN: &str = r"^([0-9]{1,3}(\.[0-9]{1,3}){3}|\[[0-9A-Fa-f:.]+(%.+)?\]):[0-9]{1,5}$";
/// `HOST:PORT` as a pattern for the JSON Schema.
pub(super) const HOST_AND_PORT_PATTERN: &str = r"^(\[[0-9A-Fa-f:.]+(%.+)?\]|[A-Za-z0-9._-]+):[0-9]{1,5}$";
/// A range of addresses as a pattern for the JSON Schema.
pub(super) const RANGE_PATTERN: &str = "^[0-9A-Fa-f:.]+/[0-9]{1,3}$";

const DATA_DEFAULT: u16 = 8080;
const ADMIN_DEFAULT: u16 = 8081;
pub(super) const GOSSIP_DEFAULT: u16 = 7946;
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

impl Default for Network {
    fn default() -> Self {
        let loopback = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let [data, admin, gossip] = [DATA_DEFAULT, ADMIN_DEFAULT, GOSSIP_DEFAULT].map(loopback);
        Self {
            listen: ListenAddresses { data, admin, peer: None, gossip },
            more_data: Vec::new(),
            plain: Vec::new(),
            public_port: None,
            socket: None,
            of_pools: Vec::new(),
            admin_hosts: Vec::new(),
            advertise: None,
            gossip: gossip::defaults(),
        }
    }
}

pub(super) fn rows() -> Row<Network> {
    type R = Row<Network>;
    let rows = [
        R::value("data", data)
            .doc("Requests. One address, or a list of at most 16, such as [\"0.0.0.0:8080\", \"[::]:8080\"] for IPv4 \
                  and IPv6. Default 127.0.0.1:8080.")
            .node_doc("Requests, from clients and routers. One address, or a list of at most 16. Routers use the \
                       first one. Default 127.0.0.1:8080.")
            .example("127.0.0.1:8080")
            .node_example("127.0.0.1:8101"),
        R::value("plain", |field, o| o.plain = data_addresses(field))
            .doc("Addresses without TLS, beside `tls`. Their requests are redirected to the port of `data`, with \
                  `https`. Default none.")
            .example("0.0.0.0:80")
            .commented_out()
            .only(Role::Proxy),
        R::custom("public_port", public_port)
            .doc("The port in that redirect, if clients reach `data` under another one, as in front of a container. \
                  Default: the port of `data`.")
            .example("443")
            .commented_out()
            .only(Role::Proxy),
        R::value("socket", |field, o| o.socket = field.path().map(Path::to_owned))
            .doc("A Unix socket for requests without TLS, from a proxy on this machine. Its client has the address \
                  127.0.0.1. Default none.")
            .example("/run/ringway/data.sock")
            .commented_out()
            .only(Role::Proxy),
        R::value("admin", |field, o| o.listen.admin = address(field).unwrap_or(o.listen.admin))
            .doc("Operators: health, metrics, the map. Keep others out, or set admin.token_file. Default \
                  127.0.0.1:8081.")
            .example("127.0.0.1:8081")
            .node_example("127.0.0.1:8201"),
        R::value("admin_hosts", admin_hosts)
            .doc("Hosts, or `*.` and a suffix, under which a browser may open the admin listener; IP addresses and \
                  `localhost` need no entry. Pages of other sites are refused; programs may use any name. Default \
                  none.")
            .example("[ops.example]")
            .commented_out(),
        R::value("peer", |field, o| o.listen.peer = address(field))
            .doc("Traffic between nodes: replication and copies. Required in `claimed` ownership. Outside loopback \
                  it needs gossip.keyring_file, whose keys encrypt this traffic. Default none.")
            .example("127.0.0.1:8401")
            .only(Role::Node),
        R::value("gossip", |field, o| o.listen.gossip = address(field).unwrap_or(o.listen.gossip))
            .doc("Membership, UDP and TCP. Default 127.0.0.1:7946.")
            .example("127.0.0.1:7946")
            .node_example("127.0.0.1:8301"),
        R::value("advertise", |field, o| o.advertise = advertise(field))
            .doc("IP address or host name that this process announces to the other members. Behind NAT, write the \
                  outer address. It replaces the address of each listener that listens on all addresses or on the \
                  address of `gossip`. A host name is resolved again and again. Default: the address of `gossip`; if \
                  that is 0.0.0.0, the address that the kernel uses towards the first seed.")
            .example("127.0.0.1"),
    ];
    R::section("listen", rows)
}

/// Reads `listen:` and `gossip:`.
pub(super) fn read(root: &Section<'_>) -> Network {
    let mut network = Network::default();
    gossip::read(root, &mut network.gossip);
    let Some(section) = rows().read(root, &mut network) else { return network };
    let advertised_ip = network.advertise.as_deref().and_then(|text| text.parse::<IpAddr>().ok());
    if let Some(ip @ IpAddr::V6(_)) = advertised_ip {
        warn_of_ipv4_listeners(&section, &network, ip);
    }
    network
}

fn data(field: &Field<'_>, network: &mut Network) {
    let mut addresses = data_addresses(field).into_iter();
    network.listen.data = addresses.next().unwrap_or(network.listen.data);
    network.more_data = addresses.collect();
}

fn public_port(section: &Section<'_>, network: &mut Network) {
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
}

fn admin_hosts(field: &Field<'_>, network: &mut Network) {
    let because = "browsers may use the listener under these names only, because any other site could let its own name resolve to this address";
    let hosts = field.items(ADMIN_HOSTS_MAX);
    let hosts = hosts.iter().filter_map(|host| {
        host.parsed("a host like `ops.example` or `*.ops.example`, without a port", because)
    });
    network.admin_hosts = hosts.collect();
}

/// Reads the address of a listener ([`for_kernel`]).
pub(super) fn address(field: &Field<'_>) -> Option<SocketAddr> {
    written_address(field).map(|address| for_kernel(address, has_ipv6))
}

/// Reads `listen.data`: an address, or a list of addresses.
pub(super) fn data_addresses(field: &Field<'_>) -> Vec<SocketAddr> {
    let because = "without an address, no client can connect";
    let written: Vec<SocketAddr> = match field.is_list() {
        true => field.non_empty_items(ADDRESSES_MAX, because).iter().filter_map(written_address).collect(),
        false => written_address(field).into_iter().collect(),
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
fn written_address(field: &Field<'_>) -> Option<SocketAddr> {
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

#[cfg(test)]
mod tests {
    use super::*;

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
