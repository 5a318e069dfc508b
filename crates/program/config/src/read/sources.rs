//! `file`, `dns`, `etcd`, `consul` and `zookeeper` of `backends:`: sources of the list that are outside the configuration file.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::str::FromStr;
use std::sync::Arc;

use ringway_backends::{
    ConsulOptions, DnsOptions, DnsRecords, Endpoint, Ensemble, EtcdOptions, FileEntry, FileOptions,
    ListedBackend, ResolverOptions, Source, ZooKeeperOptions, zookeeper::check_path,
};
use ringway_control::backends::BACKENDS_MAX;
use saphyr_parser::{Event, Marker, Parser};

use super::backends::{backend, read_list};
use super::client_tls;
use crate::problem::{Report, echo};
use crate::section::Field;
use crate::suggest;
use crate::tree::{self, Entry, Kind, Node};

/// Largest number of DNS servers, and of members of an etcd cluster. A single one that answers is enough.
const SERVERS_MAX: usize = 16;
/// Largest number of tags of a Consul service.
const TAGS_MAX: usize = 16;

pub(super) const URL: &str = "`http://HOST:PORT` or `https://HOST:PORT`";
pub(super) const SOURCE_BECAUSE: &str = "the list of backends is read from there";

/// Reads the path of a list file. The file contains the same mapping as `list`.
pub(super) fn file(field: &Field<'_>) -> Option<Source> {
    let path = field.path()?;
    let parse = Arc::new(parse_entries);
    let options = FileOptions { path: path.into(), parse, resolver: ResolverOptions::default() };
    let shown_path = echo(&path.to_string_lossy());
    // Only warnings, because another program may write the file later.
    match options.read() {
        Err(problem) => field
            .warn(format!("the list in `{shown_path}` cannot be used: {problem}"))
            .accepted("a file with `NAME: ADDRESS` lines")
            .because("a proxy that starts without a list responds to every request with 503 until the file has one")
            .remedy("check the name and the permissions; `ringway check` also takes the list itself"),
        Ok(entries) => {
            let mut addresses = BTreeMap::new();
            let problem = entries.iter().find_map(|entry| match entry {
                FileEntry::Invalid { problem, .. } => Some(problem.clone()),
                FileEntry::Valid(backend) => addresses
                    .insert(&backend.id, &backend.address)
                    .filter(|first| **first != backend.address)
                    .map(|_| format!("`{}` stands there twice", backend.id)),
            });
            if let Some(problem) = problem {
                field
                    .warn(format!("an entry in `{shown_path}` cannot be used: {problem}"))
                    .accepted("a file with `NAME: ADDRESS` lines")
                    .because("a proxy that starts leaves the entry out, and other backends get its keys")
                    .remedy("correct the entry; `ringway check` also takes the list itself, and names all problems");
            }
        }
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

/// Parses the text of a list file, so that an invalid entry does not stop the others. It is an error if the text is no
/// YAML mapping, or if no valid entry can take keys.
fn parse_entries(text: &str) -> Result<Vec<FileEntry>, String> {
    let problem = match parse_list(text) {
        Ok(list) => return Ok(list.into_iter().map(FileEntry::Valid).collect()),
        Err(problem) => problem,
    };
    let entries = split_entries(text).unwrap_or_default();
    let entries: Vec<FileEntry> = entries.iter().map(parse_entry).collect();
    let takes_keys = |entry: &FileEntry| matches!(entry, FileEntry::Valid(backend) if !backend.drain);
    if entries.iter().any(takes_keys) { Ok(entries) } else { Err(problem) }
}

/// Parses the text of a list file, and refuses it for any problem.
fn parse_list(text: &str) -> Result<Vec<ListedBackend>, String> {
    let report = Report::default();
    let list = tree::parse(text, &report).map(|node| read_list(&Field::root(&report, &node)));
    list.filter(|_| report.errors() == 0).ok_or_else(|| first_problem(report, 1))
}

/// An entry of a list file as a YAML document of its own.
struct EntryText {
    name: String,
    line: usize,
    text: String,
}

/// Cuts a mapping into its entries. A tree of the whole text would not do: it lacks the second entry of a name, and
/// does not say to which entry a problem belongs. `None`: the text is not one mapping of at most [`BACKENDS_MAX`] entries.
fn split_entries(text: &str) -> Option<Vec<EntryText>> {
    // The tree bounds the size and the depth.
    let root = tree::parse(text, &Report::default()).filter(|root| matches!(root.kind, Kind::Mapping(_)))?;
    let keys = top_level_keys(text).filter(|keys| keys.len() <= BACKENDS_MAX)?;
    // The parser counts columns in characters.
    let chars: Vec<char> = text.chars().collect();
    let line_ends = chars.iter().enumerate().filter(|(_, c)| **c == '\n');
    let line_starts: Vec<usize> = std::iter::once(0).chain(line_ends.map(|(at, _)| at + 1)).collect();
    let offset = |line: usize, column: usize| Some(line_starts.get(line.checked_sub(1)?)? + column);
    let has_braces = chars.get(offset(root.at.line, root.at.column - 1)?) == Some(&'{');
    let start = |at: &Marker| offset(at.line(), if has_braces { at.col() } else { 0 });
    let entry = |(index, (name, at)): (usize, &(String, Marker))| {
        let next = keys.get(index + 1);
        let end = next.map_or(Some(chars.len()), |(_, next)| start(next))?;
        let own: String = chars.get(start(at)?..end)?.iter().collect();
        let text = match (has_braces, next) {
            (false, _) => own,
            (true, Some(_)) => format!("{{{own}}}"),
            (true, None) => format!("{{{own}"),
        };
        Some(EntryText { name: name.clone(), line: at.line(), text })
    };
    keys.iter().enumerate().map(entry).collect()
}

/// The keys of the outermost mapping with their places, repeated ones included. `None` if there is a second document.
fn top_level_keys(text: &str) -> Option<Vec<(String, Marker)>> {
    let (mut keys, mut depth, mut documents, mut is_key) = (Vec::new(), 0_usize, 0, true);
    for event in Parser::new_from_str(text) {
        let (event, span) = event.ok()?;
        let is_top_level = depth == 1;
        let name = match event {
            Event::Scalar(name, ..) => name.into_owned(),
            Event::Alias(_) => String::new(),
            Event::MappingStart(..) | Event::SequenceStart(..) => {
                depth += 1;
                String::new()
            }
            other => {
                depth -= usize::from(matches!(other, Event::MappingEnd | Event::SequenceEnd));
                documents += usize::from(matches!(other, Event::DocumentStart(_)));
                continue;
            }
        };
        if is_top_level {
            keys.extend(is_key.then_some((name, span.start)));
            is_key = !is_key;
        }
    }
    (documents == 1).then_some(keys)
}

fn parse_entry(EntryText { name, line, text }: &EntryText) -> FileEntry {
    let report = Report::default();
    let read = |node| backend(Field::root(&report, &node).entries(1, "`NAME: ADDRESS`").first()?);
    match tree::parse(text, &report).and_then(read).filter(|_| report.errors() == 0) {
        Some(backend) => FileEntry::Valid(backend),
        None => {
            // If the colon is missing, the key includes the address.
            let name = name.split([' ', ':']).next().unwrap_or_default().to_owned();
            let problem = format!("`{}` in {}", echo(&name), first_problem(report, *line));
            FileEntry::Invalid { name, problem }
        }
    }
}

/// The first problem of a text that begins on `first_line` of its file.
fn first_problem(report: Report, first_line: usize) -> String {
    let problems = report.finish("");
    let Some(first) = problems.list.first() else { return "is no list".to_owned() };
    let more = match problems.list.len() + problems.dropped - 1 {
        0 => String::new(),
        more => format!(" (and {more} more problems)"),
    };
    let remedy = first.remedy.as_deref().map_or_else(String::new, |remedy| format!("; {remedy}"));
    format!("line {}: {}{remedy}{more}", first.at.line + first_line - 1, first.message)
}

/// Reads `dns:`.
pub(super) fn dns(field: &Field<'_>) -> Option<Source> {
    let section = field.section(&["srv", "names", "host", "port", "servers", "tcp"])?;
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
    let because = "with `short`, a new SRV record can rename another backend, whose keys then move";
    let has_full_names = section.choice("names", &[("short", false), ("host_and_port", true)], because);
    if has_full_names.is_some() && section.field("srv").is_none() && section.field("host").is_some() {
        section
            .refuse("names", "has no effect with `host`")
            .accepted("only with `srv`")
            .because("backends from address records are named by their addresses")
            .remedy("take the line out");
    }
    let records = match (text("srv"), text("host")) {
        (Some(name), None) if port == 0 && has_full_names == Some(true) => {
            DnsRecords::SrvByHostAndPort { name }
        }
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
    etcd_options(field, SOURCE_BECAUSE, "every key below it is a backend").map(Source::Etcd)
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
    let because = "its instances are the backends";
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
    section.flag("passing", &mut options.passing, "a backend then loses its keys at every failed check");
    Some(Source::Consul(options))
}

/// Reads `zookeeper:`.
pub(super) fn zookeeper(field: &Field<'_>) -> Option<Source> {
    let section = field.section(&["connect", "path", "tls", "user", "password"])?;
    let because = "ZooKeeper's own clients take the same text";
    let servers = "a text like `zk-1:2181,zk-2:2181`, with `/NODE` at its end if all paths begin there";
    let ensemble = section.required("connect", servers, because)?.parsed::<Ensemble>(servers, because);
    let tls = section.field("tls").map(|_| client_tls::read(&section, true));
    let because = "every child of this node is a backend";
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
            [("", "names no backend"), ("a: b", "not an address"), ("- a", "no names"), ("a: {", "line 2:")]
        {
            let message = parse_entries(bad).unwrap_err();
            assert!(message.contains(word), "{bad}: {message}");
        }
    }

    /// The entries as `NAME=ADDRESS`, or as `!NAME` if they are invalid.
    fn entries(text: &str) -> Result<String, String> {
        let summary = |entry| match entry {
            FileEntry::Valid(backend) => format!("{}={}", backend.id, backend.address),
            FileEntry::Invalid { name, .. } => format!("!{name}"),
        };
        Ok(parse_entries(text)?.into_iter().map(summary).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn invalid_entry_of_a_list_file_does_not_stop_the_others() {
        let cases = [
            ("a: x:1\nb: { address: x:2, drain: True }\n", "a=x:1 b=x:2"),
            ("---\n# größe\na: x:1\nb:\n  adress: x:2\n\nc:\n  address: x:3\n...\n", "a=x:1 !b c=x:3"),
            ("  a: x\r\n  B: x:2\r\n  c:\r\n  d: x:4", "!a !B !c d=x:4"),
            ("a: x:1\na: x:2\nb: x:1\n", "a=x:1 a=x:2 b=x:1"),
            ("a: { address: x:1, address: x:2 }\nb: &x x:2\nc: *x\nd: x:4\n[e]: x:5\n", "!a !b !c d=x:4 !"),
            ("a: { address: x:1, weight: 0 }\nb: { address: x:2, drain: ja }\nc: x:3", "!a !b c=x:3"),
            (r#"{"ä": "x:1", "b": {"address": "x:2"}, c "x:3", "d": "x:4"}"#, "!ä b=x:2 !c d=x:4"),
            ("{\n  \"a\": \"x:1\",\n  \"b\": []\n}\n", "a=x:1 !b"),
        ];
        for (text, expected) in cases {
            assert_eq!(entries(text).as_deref(), Ok(expected), "{text}");
        }
        let text = "a: x:1\nb:\n  adress: x:2\n";
        let problem = "`b` in line 3: there is no setting `adress`; did you mean `address`?".to_owned();
        assert_eq!(parse_entries(text).unwrap()[1], FileEntry::Invalid { name: "b".to_owned(), problem });
    }

    #[test]
    fn list_file_with_a_fault_of_the_whole_text_is_refused() {
        let many: Vec<String> = (0..=BACKENDS_MAX).map(|n| format!("a{n}: x{n}:1\n")).collect();
        let cases = [
            ("a: x:1\nb \"x:2\"\n", "line 2: the colon after `b` is missing"),
            ("a: x:1\n---\nb: x:2\n", "second YAML document"),
            ("a: { address: x:1, drain: true }\n", "every backend has `drain: true`"),
            (&many.concat(), "4097 names"),
        ];
        for (text, cause) in cases {
            let problem = entries(text).unwrap_err();
            assert!(problem.contains(cause), "{cause}: {problem}");
        }
    }

    #[test]
    fn dns_names_setting_needs_srv_records() {
        let records = |text: &str| {
            let report = Report::default();
            let source = dns(&Field::root(&report, &tree::parse(text, &report).unwrap()));
            let Some(Source::Dns(options)) = source.filter(|_| report.errors() == 0) else { return None };
            Some(options.records)
        };
        let name = || "x".to_owned();
        assert_eq!(records("{ srv: x, names: short }"), Some(DnsRecords::Srv { name: name() }));
        assert_eq!(
            records("{ srv: x, names: host_and_port }"),
            Some(DnsRecords::SrvByHostAndPort { name: name() })
        );
        assert_eq!(records("{ host: x, port: 1, names: short }"), None);
    }
}
