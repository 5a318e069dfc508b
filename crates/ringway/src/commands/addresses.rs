//! Addresses on the command line. People type them as other programs take them: `3000`, `:8080`, `http://host:3000/`.

use std::net::{Ipv4Addr, SocketAddr};

use ringway_backends::BackendAddress;

/// A server in `--to`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) address: BackendAddress,
    pub(crate) protocol: Protocol,
}

/// What a server in `--to` speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Http,
    Grpc,
    Redis,
}

/// Parses a [`server`], `grpc://HOST:PORT` or `redis://HOST:PORT`.
pub(crate) fn target(text: &str) -> Result<Target, String> {
    if let Some(rest) = text.strip_prefix("grpc://") {
        return Ok(Target { address: server(rest.trim_end_matches('/'))?, protocol: Protocol::Grpc });
    }
    let Some((scheme @ ("redis" | "valkey" | "rediss" | "valkeys"), rest)) = text.split_once("://") else {
        return Ok(Target { address: server(text)?, protocol: Protocol::Http });
    };
    if scheme.ends_with("ss") || scheme == "valkeys" || rest.contains('@') {
        return Err("servers with TLS or a password need a file; `ringway init redis` writes one".to_owned());
    }
    let (authority, database) = rest.split_once('/').unwrap_or((rest, ""));
    if !matches!(database, "" | "0") {
        return Err(format!("each client chooses its database itself; write `redis://{authority}`"));
    }
    let with_port = |problem: &str| format!("{authority}:6379").parse().map_err(|_| problem.to_owned());
    Ok(Target { address: authority.parse().or_else(with_port)?, protocol: Protocol::Redis })
}

/// An argument with `…` in place of a URL's login, if that may have a password.
pub(crate) fn without_password(argument: &str) -> String {
    let Some((before, host)) = argument.rsplit_once('@') else { return argument.to_owned() };
    let option = before.find('=').filter(|_| before.starts_with("--")).map_or(0, |at| at + 1);
    let start = before.find("://").map_or(option, |at| at + 3);
    let is_secret = before[start..].contains(':') || before[..start].contains("redis");
    if is_secret { format!("{}:…@{host}", &before[..start]) } else { argument.to_owned() }
}

/// Parses a server to send requests to. A port alone is a port of this machine.
pub(crate) fn server(text: &str) -> Result<BackendAddress, String> {
    if let Ok(port) = text.strip_prefix(':').unwrap_or(text).parse::<u16>() {
        return format!("127.0.0.1:{port}").parse().map_err(str::to_owned);
    }
    if text.starts_with("https://") || text.starts_with("grpcs://") {
        return Err(
            "backends with TLS need a file with `upstream: { tls: {} }`; docs/guide/tls.md has an example"
                .to_owned(),
        );
    }
    let Some(rest) = text.strip_prefix("http://") else { return text.parse().map_err(str::to_owned) };
    let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
    if !path.is_empty() {
        return Err(format!("a backend gets the path of each request unchanged; write `{authority}`"));
    }
    authority
        .parse()
        .or_else(|problem: &str| format!("{authority}:80").parse().map_err(|_| problem.to_owned()))
}

/// Parses an address to listen on. `:8080` is that port of every address of this machine.
pub(crate) fn listen(text: &str) -> Result<SocketAddr, String> {
    if let Some(port) = text.strip_prefix(':').and_then(|port| port.parse::<u16>().ok()) {
        return Ok((Ipv4Addr::UNSPECIFIED, port).into());
    }
    if let Some(port) = text.strip_prefix("localhost:").and_then(|port| port.parse::<u16>().ok()) {
        return Ok((Ipv4Addr::LOCALHOST, port).into());
    }
    text.parse().map_err(|_| match text.parse::<u16>() {
        Ok(port) => {
            format!("write `127.0.0.1:{port}` for this machine alone, or `:{port}` for all its addresses")
        }
        Err(_) => {
            "write IP:PORT, like `127.0.0.1:8080`, or `:8080` for all addresses of this machine".to_owned()
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_argument_is_an_address_a_local_port_or_an_http_url() {
        for (text, address) in [
            ("10.0.0.11:8080", "10.0.0.11:8080"),
            ("3000", "127.0.0.1:3000"),
            (":3000", "127.0.0.1:3000"),
            ("http://host:3000/", "host:3000"),
            ("http://host", "host:80"),
            ("[::1]:3000", "[::1]:3000"),
        ] {
            assert_eq!(server(text).map(|server| server.to_string()).as_deref(), Ok(address), "{text}");
        }
        for (text, problem) in [
            ("host", "the port is missing"),
            ("0", "port 0"),
            ("http://host:1/api", "write `host:1`"),
            ("https://host", "upstream: { tls: {} }"),
        ] {
            assert!(server(text).unwrap_err().contains(problem), "{text}");
        }
    }

    #[test]
    fn listen_address_without_a_host_means_all_interfaces() {
        for (text, address) in
            [(":8080", "0.0.0.0:8080"), ("127.0.0.1:0", "127.0.0.1:0"), ("localhost:8080", "127.0.0.1:8080")]
        {
            assert_eq!(listen(text).map(|address| address.to_string()).as_deref(), Ok(address), "{text}");
        }
        assert!(listen("8080").unwrap_err().contains("`127.0.0.1:8080`"));
        assert!(listen("host:8080").unwrap_err().contains("write IP:PORT"));
    }
}
