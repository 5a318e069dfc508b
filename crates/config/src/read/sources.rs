//! `file`, `dns`, `etcd`, `consul` and `zookeeper` of `backends:`: sources of the list that are outside the configuration file.

use std::net::SocketAddr;
use std::str::FromStr;
use std::sync::Arc;

use ringway_backends::{
    ConsulOptions, DnsOptions, DnsRecords, Endpoint, Ensemble, EtcdOptions, FileOptions, ListedBackend,
    ResolverOptions, Source, ZooKeeperOptions, zookeeper::check_path,
};

use super::backends::read_list;
use super::client_tls;
use crate::problem::{Report, echo};
use crate::section::Field;
use crate::suggest;
use crate::tree::{self, Entry, Kind, Node};

/// Largest number of DNS servers, and of members of an etcd cluster. A single one that answers is enough.
const SERVERS_MAX: usize = 16;
/// Largest number of tags of a Consul service.
const TAGS_MAX: usize = 16;

const URL: &str = "`http://HOST:PORT` or `https://HOST:PORT`";
const SOURCE_BECAUSE: &str = "the list of servers is read from there";

/// Reads the path of a list file. The file contains the same mapping as `list`.
pub(super) fn file(field: &Field<'_>) -> Option<Source> {
    let path = field.path()?;
    let parse = Arc::new(parse_list);
    let options = FileOptions { path: path.into(), parse, resolver: ResolverOptions::default() };
    // Only a warning, because another program may write the file later.
    if let Err(problem) = options.read() {
        field
            .warn(format!("the list in `{}` cannot be used: {problem}", echo(&path.to_string_lossy())))
            .accepted("a file with `NAME: ADDRESS` lines")
            .because("a proxy that starts without a list responds to every request with 503 until the file has one")
            .remedy("check the name and the permissions; `ringway check` also takes the list itself");
    }
    Some(Source::File(options))
}

/// Whether the file is a list of servers and not a configuration, whose `routes` or `node` is never a single value.
pub(super) fn is_server_list(node: &Node) -> bool {
    const ADDRESS: [&str; 1] = ["address"];
    let Kind::Mapping(entries) = &node.kind else { return false };
    let is_server = |entry: &Entry| match &entry.value.kind {
        Kind::Text(text) => text.contains(['.', ':']),
        Kind::Mapping(settings) => {
            settings.iter().any(|setting| suggest::nearest(&setting.key, &ADDRESS).is_some())
        }
        // The colon after the name may be missing.
        Kind::Null => entry.key.contains(':'),
        Kind::Sequence(_) => false,
    };
    !entries.is_empty() && entries.iter().all(is_server)
}

/// Checks the text of a list of servers. Problems are added to `report`. `None`: the text is no such list.
pub(crate) fn check_server_list(text: &str, report: &Report) -> Option<()> {
    let tree = tree::parse(text, report).filter(is_server_list)?;
    read_list(&Field::root(report, &tree));
    Some(())
}

/// Parses the text of a list file.
fn parse_list(text: &str) -> Result<Vec<ListedBackend>, String> {
    let report = Report::default();
    let list = tree::parse(text, &report).map(|node| read_list(&Field::root(&report, &node)));
    match (list, report.errors()) {
        (Some(list), 0) => Ok(list),
        _ => {
            let problems = report.finish("");
            let Some(first) = problems.list.first() else { return Err("is no list".to_owned()) };
            let more = match problems.list.len() + problems.dropped - 1 {
                0 => String::new(),
                more => format!(" (and {more} more problems)"),
            };
            let remedy = first.remedy.as_deref().map_or_else(String::new, |remedy| format!("; {remedy}"));
            Err(format!("line {}: {}{remedy}{more}", first.at.line, first.message))
        }
    }
}

/// Reads `dns:`.
pub(super) fn dns(field: &Field<'_>) -> Option<Source> {
    let section = field.section(&["srv", "host", "port", "servers", "tcp"])?;
    let mut resolver = ResolverOptions::default();
    for server in section.field("servers").map(|field| field.items(SERVERS_MAX)).unwrap_or_default() {
        resolver
            .servers
            .extend(server.parsed::<SocketAddr>("an address like `127.0.0.1:53`", SOURCE_BECAUSE));
    }
    section.flag("tcp", &mut resolver.tcp, "some servers shorten responses by UDP without saying so");
    let mut port = 0_u16;
    section.count("port", &mut port, 1..=u16::MAX.into(), "address records name no port");
    let text = |key: &str| section.text(key).map(|(text, _)| text.to_owned());
    let records = match (text("srv"), text("host")) {
        (Some(name), None) if port == 0 => DnsRecords::Srv { name },
        (None, Some(host)) if port != 0 => DnsRecords::Addresses { host, port },
        _ => {
            field
                .refuse("names no records")
                .accepted("`srv` alone, or `host` with `port`")
                .because("SRV records name hosts and ports, address records only addresses")
                .remedy("write for example `dns: { srv: _http._tcp.cache.prod.svc.cluster.local. }`");
            return None;
        }
    };
    Some(Source::Dns(DnsOptions { records, resolver }))
}

/// Reads `etcd:`.
pub(super) fn etcd(field: &Field<'_>) -> Option<Source> {
    etcd_options(field, SOURCE_BECAUSE, "every key below it is a server").map(Source::Etcd)
}

/// Reads `etcd:` of a list or of a table. The texts say what the endpoints and the prefix are for.
pub(super) fn etcd_options(field: &Field<'_>, of_endpoints: &str, of_prefix: &str) -> Option<EtcdOptions> {
    let section = field.section(&["endpoints", "tls", "prefix", "user", "password"])?;
    let list = section
        .required("endpoints", "a list of URLs", of_endpoints)?
        .non_empty_items(SERVERS_MAX, of_endpoints);
    let endpoints: Vec<Endpoint> = list.iter().filter_map(|field| field.parsed(URL, of_endpoints)).collect();
    let tls = client_tls::read(&section, endpoints.iter().any(Endpoint::has_tls));
    let prefix = section.required("prefix", "a text like `/web/`", of_prefix)?.text()?.to_owned();
    let text = |key: &str| section.text(key).map(|(text, _)| text.to_owned());
    let login = text("user").map(|user| (user, text("password").unwrap_or_default()));
    let resolver = ResolverOptions::default();
    let is_complete = !prefix.is_empty() && !endpoints.is_empty();
    is_complete.then_some(EtcdOptions { endpoints, tls, prefix, login, resolver })
}

/// Reads `consul:`.
pub(super) fn consul(field: &Field<'_>) -> Option<Source> {
    let section = field.section(&["service", "endpoint", "tls", "tags", "datacenter", "token", "passing"])?;
    let because = "its instances are the servers";
    let service = section.required("service", "the name of a service", because)?.text()?.to_owned();
    let endpoint = match section.field("endpoint") {
        Some(field) => field.parsed(URL, SOURCE_BECAUSE)?,
        None => Endpoint::from_str("http://127.0.0.1:8500").ok()?,
    };
    let tls = client_tls::read(&section, endpoint.has_tls());
    let mut options = ConsulOptions { tls, ..ConsulOptions::new(endpoint, service) };
    let tags = section.field("tags").map(|field| field.items(TAGS_MAX)).unwrap_or_default();
    options.tags = tags.iter().filter_map(|tag| tag.text().map(str::to_owned)).collect();
    options.datacenter = section.text("datacenter").map(|(text, _)| text.to_owned());
    options.token = section.text("token").map(|(text, _)| text.to_owned());
    section.flag("passing", &mut options.passing, "a server then loses its keys at every failed check");
    Some(Source::Consul(options))
}

/// Reads `zookeeper:`.
pub(super) fn zookeeper(field: &Field<'_>) -> Option<Source> {
    let section = field.section(&["connect", "path", "tls", "user", "password"])?;
    let because = "ZooKeeper's own clients take the same text";
    let servers = "a text like `zk-1:2181,zk-2:2181`, with `/NODE` at its end if all paths begin there";
    let ensemble = section.required("connect", servers, because)?.parsed::<Ensemble>(servers, because);
    let tls = section.field("tls").map(|_| client_tls::read(&section, true));
    let because = "every child of this node is a server";
    let accepted = "a path like `/services/web`";
    let field = section.required("path", accepted, because)?;
    let path = field.text()?.to_owned();
    if let Err(problem) = check_path(&path) {
        field
            .refuse(format!("`{}` is no path in ZooKeeper: {problem}", echo(&path)))
            .accepted(accepted)
            .because(because)
            .remedy("write the path as `ls` in zkCli.sh takes it");
        return None;
    }
    let text = |key: &str| section.text(key).map(|(text, _)| text.to_owned());
    let login = text("user").map(|user| (user, text("password").unwrap_or_default()));
    let resolver = ResolverOptions::default();
    Some(Source::ZooKeeper(ZooKeeperOptions { ensemble: ensemble?, tls, path, login, resolver }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelt_setting_name_in_a_server_list_is_reported_once() {
        let report = Report::default();
        let text = "web-1: \"10.0.0.11:8080\"\nweb-2: { adress: \"10.0.0.12:8080\" }\n";
        assert_eq!(check_server_list(text, &report), Some(()));
        let problems = report.finish("servers.yaml").list;
        assert_eq!(problems.len(), 1, "{problems:?}");
        assert_eq!((problems[0].at.line, problems[0].path.as_str()), (2, "web-2.adress"));
        assert_eq!(problems[0].remedy.as_deref(), Some("did you mean `address`?"));
        for configuration in ["backend: { list: {} }\nroutes: []\n", "router: { zone: a }\n"] {
            assert_eq!(check_server_list(configuration, &Report::default()), None, "{configuration}");
        }
    }

    #[test]
    fn server_list_file_has_the_format_of_the_backends_list_setting() {
        let text = "blob-1: \"10.0.0.21:9000\"\nblob-2: { address: \"blob-2.internal:9000\", weight: 2 }\n";
        let list = parse_list(text).unwrap();
        assert_eq!((list.len(), list[1].weight.get()), (2, 2));
        for (bad, word) in
            [("", "names no server"), ("a: b", "not an address"), ("- a", "no names"), ("a: {", "line 2:")]
        {
            let message = parse_list(bad).unwrap_err();
            assert!(message.contains(word), "{bad}: {message}");
        }
    }
}
