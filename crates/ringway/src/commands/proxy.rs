//! `ringway proxy`: from a configuration file, or from the servers in `--to`.

use std::net::SocketAddr;
use std::process::ExitCode;
use std::str::FromStr;

use ringway_backends::BackendAddress;
use ringway_config::{Config, ProxyConfig};
use ringway_proxy::layer::LayerFactory;

use crate::cli::{ProxyArgs, admin_option};
use crate::commands::addresses::Protocol;
use crate::commands::init::quoted;
use crate::commands::{load_with_settings, print, runtime};
use crate::exit::Failure;
use crate::process::reload::ConfigFile;
use crate::process::restart::channel::Inheritance;
use crate::process::restart::predecessor;
use crate::process::state::{self, ProxyIdentity};
use crate::process::{self, Addresses};

/// Runs a proxy until a signal ends it.
///
/// # Errors
/// Exit code 2 for an invalid file or command line, 1 for other failures.
pub(crate) fn run(args: &ProxyArgs, layer: Option<LayerFactory>) -> Result<ExitCode, Failure> {
    serve(args, layer, predecessor::inherit()?).inspect_err(predecessor::report_failure)
}

fn serve(
    args: &ProxyArgs,
    layer: Option<LayerFactory>,
    inheritance: Option<Inheritance>,
) -> Result<ExitCode, Failure> {
    let (config, file) = match (args.file.as_ref().or(args.config.as_ref()), args.to.as_slice()) {
        (None, []) => {
            return Err(Failure::bad_input(
                "name a YAML file, or your backends; for example `ringway proxy --to 127.0.0.1:3000`",
            ));
        }
        (None, _) => (config_for_command_line(args)?, None),
        (Some(path), []) => match load_with_settings(path)? {
            (Config::Proxy(config), settings) => (*config, Some(ConfigFile { path: path.clone(), settings })),
            (Config::Kv(_), _) => {
                return Err(Failure::bad_input(format!(
                    "{} has a `node:` section, so it is a storage node's; run it with `ringway kv {}`",
                    path.display(),
                    path.display()
                )));
            }
        },
        (Some(path), _) => {
            return Err(Failure::bad_input(format!(
                "both {} and --to say which backends there are: list the backends in the file, under `backends:`, or leave the \
                 file out",
                path.display()
            )));
        }
    };
    let is_from_file = file.is_some();
    let identity = match &file {
        Some(file) => ProxyIdentity::File(&file.path),
        None => ProxyIdentity::Listener(listen_address(args)),
    };
    let state = state::open(identity).map_err(Failure::bad_input)?;
    let has_failover = config.proxy.routing.has_failover();
    let start = async {
        let started = process::proxy::start(config, file, state, None, layer, inheritance).await;
        started.map_err(|error| if is_from_file { error } else { name_listen_option(error, args) })
    };
    let greet = |addresses: &Addresses| {
        // The proxy serves also if nobody can read the greeting.
        let greeting = match addresses.redis.values().flatten().next() {
            Some(url) => redis_greeting(url, &addresses.admin, args.to.len()),
            None => greeting(addresses, args.to.len(), &args.key, has_failover),
        };
        if !is_from_file && let Err(error) = print(&greeting) {
            tracing::warn!(%error, "standard output cannot be written");
        }
    };
    runtime()?.block_on(process::run(start, args.ready_file.as_deref(), greet))
}

/// The first lines that a proxy without a file prints: its addresses, and commands to try.
fn greeting(addresses: &Addresses, servers: usize, key: &KeyPlace, has_failover: bool) -> String {
    let [url, admin] = [&addresses.url, &addresses.admin].map(|url| reached(url));
    let (kept, request) = match key {
        KeyPlace::Path => {
            ("Requests with the same path go to the same backend.".to_owned(), format!("{url}/"))
        }
        KeyPlace::Named("sticky_cookie", _) => {
            ("Each browser stays at one backend.".to_owned(), format!("{url}/"))
        }
        KeyPlace::Named(place, name) => (
            format!("Requests with the same {place} `{name}` go to the same backend."),
            match *place {
                "header" => format!("-H {} {url}/", quoted(&format!("{name}: 7"))),
                "cookie" => format!("-b {} {url}/", quoted(&format!("{name}=7"))),
                _ => quoted(&format!("{url}/?{name}=7")),
            },
        ),
    };
    let (servers, admin_option) = (counted(servers, "backend"), admin_option(&admin));
    // Other keys are not in a URL.
    let explain = match key {
        KeyPlace::Path => format!("  ringway explain --request {url}/users/7{admin_option}\n"),
        KeyPlace::Named(..) => String::new(),
    };
    let choice = match has_failover {
        true => "",
        false => "While that backend is down, they wait, and then get 503. For caches, add --failover.\n",
    };
    format!(
        "The proxy is ready, in front of {servers}.\n{kept}\n{choice}\n  clients  {url}\n  web UI   {admin}\n\n\
         Open the web UI in a browser to watch the backends. Send a request:\n\n  \
         curl {request}\n{explain}  ringway status{admin_option}\n\n\
         Ctrl-C ends the proxy. `ringway init services` writes a file for all other settings.\n"
    )
}

/// The same for a proxy in front of Redis servers.
fn redis_greeting(url: &str, admin: &str, servers: usize) -> String {
    let [url, admin] = [url, admin].map(reached);
    let (servers, admin_option) = (counted(servers, "server"), admin_option(&admin));
    format!(
        "The proxy runs, in front of {servers}.\nDatabase 0 is spread over the servers. Each other database lives on one.\n\n  \
         clients  {url}\n  web UI   {admin}\n\nSend a command:\n\n  redis-cli -u {url} SET user:7 hello\n  \
         ringway explain user:7{admin_option}\n  ringway status{admin_option}\n\n\
         Ctrl-C ends the proxy. `ringway init redis` writes a file for all other settings.\n"
    )
}

/// A listener on all addresses is reached at loopback, too.
fn reached(url: &str) -> String {
    url.replace("//0.0.0.0:", "//127.0.0.1:").replace("//[::]:", "//[::1]:")
}

fn counted(count: usize, noun: &str) -> String {
    if count == 1 { format!("1 {noun}") } else { format!("{count} {noun}s") }
}

/// The address for clients of a proxy without a file.
fn listen_address(args: &ProxyArgs) -> SocketAddr {
    let port = if args.to.iter().any(|target| target.protocol == Protocol::Redis) { 6379 } else { 8080 };
    args.listen.unwrap_or(SocketAddr::from(([127, 0, 0, 1], port)))
}

/// Adds the option that changes the address on which the proxy cannot listen.
fn name_listen_option(error: anyhow::Error, args: &ProxyArgs) -> anyhow::Error {
    let message = format!("{error:#}");
    let options = [("--admin-listen", args.admin_listen), ("--listen", listen_address(args))];
    match options.into_iter().find(|(_, address)| message.contains(&address.to_string())) {
        Some((option, address)) => {
            anyhow::anyhow!("{message}; choose another address with `{option} {}:PORT`", address.ip())
        }
        None => error,
    }
}

/// The value of `--key`: the part of a request that is its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum KeyPlace {
    /// The whole path.
    Path,
    /// A header, query parameter, cookie or sticky cookie: the setting in `key:` of a route, and the name.
    Named(&'static str, String),
}

impl FromStr for KeyPlace {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let usage = "write path, header:NAME, query:NAME, cookie:NAME or sticky_cookie:NAME";
        if text == "path" {
            return Ok(Self::Path);
        }
        let (place, name) = text.split_once(':').ok_or(usage)?;
        let place = ["header", "query", "cookie", "sticky_cookie"]
            .into_iter()
            .find(|known| *known == place)
            .ok_or(usage)?;
        if name.is_empty() { Err(usage) } else { Ok(Self::Named(place, name.to_owned())) }
    }
}

/// The configuration for `--to`. It is written as YAML and loaded like a file, so that the same checks apply.
///
/// # Errors
/// A server is named twice, the servers speak different protocols, or the key's place has no valid name.
fn config_for_command_line(args: &ProxyArgs) -> Result<ProxyConfig, Failure> {
    let servers: Vec<BackendAddress> = args.to.iter().map(|target| target.address.clone()).collect();
    let (listen, admin) = (listen_address(args), args.admin_listen);
    let count = |protocol| args.to.iter().filter(|target| target.protocol == protocol).count();
    let grpc_count = count(Protocol::Grpc);
    match count(Protocol::Redis) {
        _ if (1..servers.len()).contains(&grpc_count) => Err(Failure::bad_input(
            "--to names gRPC backends and others; write grpc:// before all of them, or use a file with two pools",
        )),
        0 => {
            let routes = routes_text(&args.key, grpc_count > 0, args.failover);
            load_text(&config_text(&servers, &routes, (grpc_count > 0, args.failover), listen, admin))
        }
        count if count < servers.len() => Err(Failure::bad_input(
            "--to names servers of Redis and of HTTP; write redis:// before all of them, or use a file with two pools",
        )),
        _ if args.key != KeyPlace::Path => {
            Err(Failure::bad_input("--key is for HTTP; a command of Redis names its keys itself"))
        }
        _ if args.failover => {
            Err(Failure::bad_input("--failover is for HTTP; each key of Redis is on one server"))
        }
        _ => {
            let list: String =
                servers.iter().map(|server| format!("      {}: \"{server}\"\n", name_of(server))).collect();
            load_text(&format!(
                "pools:\n  redis:\n    redis: {{ listen: \"{listen}\" }}\n    list:\n{list}listen: {{ admin: \"{admin}\" }}\n"
            ))
        }
    }
}

/// Loads a configuration that the program has written itself.
pub(crate) fn load_text(text: &str) -> Result<ProxyConfig, Failure> {
    let loaded = ringway_config::load_str("the command line", text)
        .map_err(|problems| Failure::bad_input(format!("the command line cannot be used:\n{problems}")))?;
    match loaded.config {
        Config::Proxy(config) => Ok(*config),
        Config::Kv(_) => Err(Failure::bad_input("the command line describes no proxy".to_owned())),
    }
}

/// Checks whether a server answers at all, because one that hangs still accepts connections. `OPTIONS` opens no session
/// there, and any status is an answer.
const CHECK: &str = "{ path: /, method: OPTIONS, statuses: [100-599], timeout: 2s }";

/// The services that probes and tools call without a key.
const GRPC_TOOL_PATHS: &str = "[/grpc.health.v1.Health/**, /grpc.reflection.v1.ServerReflection/**, /grpc.reflection.v1alpha.ServerReflection/**]";

/// The lines of `routes:`.
fn routes_text(key: &KeyPlace, is_grpc: bool, has_failover: bool) -> String {
    // Every JSON string is a valid YAML string.
    let quoted = |text: &str| serde_json::Value::from(text).to_string();
    let without_key = if has_failover { "any" } else { "reads" };
    let mut routes = String::new();
    let route = match key {
        // The path is the method, whose calls would all go to one server. The operator has named no key, so no call needs one.
        KeyPlace::Path if is_grpc => "key: { header: x-key }, without_key: any".to_owned(),
        KeyPlace::Path => {
            format!("match: {{ path: \"/{{path...}}\" }}, key: {{ path: path }}, without_key: {without_key}")
        }
        KeyPlace::Named("sticky_cookie", name) => format!("key: {{ sticky_cookie: {} }}", quoted(name)),
        KeyPlace::Named(place, name) => {
            let key = format!("key: {{ {place}: {} }}", quoted(name));
            if is_grpc && !has_failover {
                routes = format!(
                    "  - {{ name: tools, match: {{ path: {GRPC_TOOL_PATHS} }}, {key}, without_key: any }}\n"
                );
            }
            format!("{key}, without_key: {without_key}")
        }
    };
    routes + &format!("  - {{ name: all, {route} }}\n")
}

fn config_text(
    servers: &[BackendAddress],
    routes: &str,
    (is_grpc, has_failover): (bool, bool),
    listen: SocketAddr,
    admin: SocketAddr,
) -> String {
    let list = servers.iter().map(|server| format!("    {}: \"{server}\"\n", name_of(server)));
    // A sticky cookie implies failover, so `false` is never written.
    let failover = if has_failover { "  failover: true\n" } else { "" };
    let (protocol, check) = if is_grpc { ("http2", "{ check: tcp }") } else { ("http1", CHECK) };
    format!(
        "upstream: {{ protocol: {protocol} }}\nbackends:\n{failover}  health: {check}\n  list:\n{}routes:\n{routes}listen: {{ data: \"{listen}\", admin: \"{admin}\" }}\n",
        list.collect::<String>()
    )
}

/// A server's name: its address, with `-` for characters that names may not have. The placement depends on these names,
/// so a server keeps its keys as long as its address on the command line stays the same.
fn name_of(server: &BackendAddress) -> String {
    let to_name_char =
        |c: char| if c.is_ascii_alphanumeric() || c == '.' { c.to_ascii_lowercase() } else { '-' };
    let name: String = server.to_string().chars().map(to_name_char).collect();
    name.trim_matches('-').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_command_line(servers: &[&str], key: &str) -> Result<ProxyConfig, Failure> {
        let servers: Vec<BackendAddress> = servers.iter().map(|server| server.parse().unwrap()).collect();
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let routes = routes_text(&key.parse().unwrap(), false, false);
        load_text(&config_text(&servers, &routes, (false, false), any, any))
    }

    #[test]
    fn greeting_has_whole_lines() {
        let text = redis_greeting("redis://0.0.0.0:6379", "http://127.0.0.1:8081", 2);
        assert!(
            text.contains("  ringway status\n\nCtrl-C ends the proxy.") && !text.contains('\\'),
            "{text}"
        );
    }

    #[test]
    fn servers_on_the_command_line_make_a_valid_configuration() {
        for key in ["path", "header:X-Tenant", "query:a: \"b\" # c", "cookie:session", "sticky_cookie:visit"]
        {
            let config =
                parse_command_line(&["127.0.0.1:3001", "[::1]:3002", "Web_3.example:80"], key).unwrap();
            assert!(config.backends.is_some() && config.proxy.routing.check().is_ok(), "{key}");
        }
        assert!(
            parse_command_line(&["127.0.0.1:3001", "127.0.0.1:3001"], "path").is_err(),
            "one server twice"
        );
        for bad in ["", "paths", "header", "header:", "body:x"] {
            assert!(bad.parse::<KeyPlace>().is_err(), "{bad}");
        }
    }
}
