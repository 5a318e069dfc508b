//! Who may use the admin listener: the tokens of operators, and what each listener serves.

use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use hyper::StatusCode;
use hyper::header::{AUTHORIZATION, HeaderMap};
use ringway_config::parse_admin_tokens;
use ringway_proxy::HostPattern;
use subtle::ConstantTimeEq;

use super::answer::AdminRefusal;
use super::browser;
use super::routes::AdminPage;

/// The client of a connection.
#[derive(Debug, Clone)]
pub(super) struct AdminPeer {
    /// The listener that accepted the connection.
    pub(super) entrance: Entrance,
    /// The client, for the log and for the events of its orders.
    pub(super) name: Arc<str>,
    /// The client has come by loopback or by the Unix socket.
    is_local: bool,
}

/// The listeners for admin requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Entrance {
    /// `listen.admin`: serves everything to a client with a token. With certificates but no token file, it serves only
    /// the probes and the page for people. With neither, only clients of this machine get data and make changes.
    Network,
    /// `listen.admin`, for a client with a certificate of the operators' authority: serves everything.
    Certificate,
    /// `admin.socket`: serves everything. The rights of the socket's file decide who may connect.
    Socket,
    /// `admin.probes`: serves the probes and the metrics, and asks for no token.
    Probes,
}

impl AdminPeer {
    /// A client that connected by TCP.
    pub(super) fn at(address: SocketAddr, entrance: Entrance) -> Self {
        // The port changes with each command, and says nothing about the operator.
        let name = address.ip().to_string().into();
        Self { entrance, name, is_local: address.ip().to_canonical().is_loopback() }
    }

    /// A client that connected to the Unix socket. `user` is its user id.
    pub(super) fn of_user(user: Option<u32>) -> Self {
        let name = user.map_or_else(|| "a local user".to_owned(), |user| format!("user {user}"));
        Self { entrance: Entrance::Socket, name: name.into(), is_local: true }
    }
}

impl fmt::Display for AdminPeer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

/// The tokens of operators. The file is read again for each request, so a new token is valid at once.
#[derive(Debug)]
pub struct TokenFile {
    path: PathBuf,
    /// The tokens of the last successful reading. They stay valid while the file cannot be used.
    last: Mutex<Vec<String>>,
}

impl TokenFile {
    /// Opens a token file.
    ///
    /// # Errors
    /// The file cannot be read, or has no valid token. The message names the file.
    pub fn open(path: &Path) -> anyhow::Result<Self> {
        let tokens = read_tokens(path)?;
        Ok(Self { path: path.to_owned(), last: Mutex::new(tokens) })
    }

    /// Whether one of the tokens is `token`. The comparison takes equally long for all wrong tokens of one length.
    fn accepts(&self, token: &[u8]) -> bool {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        match read_tokens(&self.path) {
            Ok(tokens) => *last = tokens,
            Err(error) => tracing::debug!(%error, "the tokens of the last reading stay valid"),
        }
        last.iter().any(|known| bool::from(known.as_bytes().ct_eq(token)))
    }
}

/// Reads the tokens of a file.
///
/// # Errors
/// The file cannot be read, or has no valid token. The message names the file, and never a token.
pub fn read_tokens(path: &Path) -> anyhow::Result<Vec<String>> {
    let bytes = std::fs::read(path)
        .map_err(|error| anyhow::anyhow!("the token file {} cannot be read: {error}", path.display()))?;
    ringway_config::decode_secret(&bytes)
        .map_err(str::to_owned)
        .and_then(|text| parse_admin_tokens(&text))
        .map_err(|problem| anyhow::anyhow!("the token file {} cannot be used: {problem}", path.display()))
}

/// Checks whether a client may see a page.
///
/// # Errors
/// 401 without the required token or certificate, 403 for another machine or a foreign host name if there is neither,
/// 404 for a page that the listener does not serve.
pub(super) fn check(
    tokens: Option<&TokenFile>,
    needs_certificate: bool,
    hosts: &[HostPattern],
    peer: &AdminPeer,
    page: &AdminPage<'_>,
    headers: &HeaderMap,
) -> Result<(), AdminRefusal> {
    match (peer.entrance, tokens) {
        (Entrance::Probes, _) if !page.is_for_monitoring() => Err(AdminRefusal::not_found(
            "probes_only",
            "this listener has only /livez, /readyz and /metrics",
            "ask the address in `listen.admin`",
        )),
        (Entrance::Network, Some(tokens)) if !page.is_public() => check_token(tokens, headers),
        (Entrance::Network, None) if needs_certificate && !page.is_public() => Err(AdminRefusal {
            status: StatusCode::UNAUTHORIZED,
            reason: "no_certificate",
            detail: "this admin listener accepts only clients with a certificate of its authority".to_owned(),
            next: "name the certificate's file: `ringway --admin-certificate FILE …`, or the environment variable \
                   RINGWAY_ADMIN_CERTIFICATE"
                .to_owned(),
        }),
        (Entrance::Network, None) if needs_certificate || page.is_for_monitoring() => Ok(()),
        (Entrance::Network, None) if !peer.is_local && !page.is_public() && !page.is_health_report() => {
            Err(AdminRefusal {
                status: StatusCode::FORBIDDEN,
                reason: "other_machine",
                detail: "without `admin.token_file`, other machines get only metrics, probes and health".to_owned(),
                next: "make a token with `openssl rand -hex 32`, and name its file in `admin.token_file` of every \
                       member; or connect to 127.0.0.1 on that machine"
                    .to_owned(),
            })
        }
        (Entrance::Network, None) => browser::refuse_foreign_host(headers, hosts),
        _ => Ok(()),
    }
}

fn check_token(tokens: &TokenFile, headers: &HeaderMap) -> Result<(), AdminRefusal> {
    let refuse = |reason, detail: &str| {
        AdminRefusal {
        status: StatusCode::UNAUTHORIZED,
        reason,
        detail: detail.to_owned(),
        next: "send `Authorization: Bearer TOKEN`, or name the token's file: `ringway --token-file FILE …`, or the \
               environment variable RINGWAY_ADMIN_TOKEN_FILE"
            .to_owned(),
    }
    };
    let Some(credentials) = headers.get(AUTHORIZATION) else {
        return Err(refuse("no_token", "this admin listener accepts only requests with a token"));
    };
    let (scheme, token) = credentials.as_bytes().split_at(credentials.len().min(BEARER.len()));
    if scheme.eq_ignore_ascii_case(BEARER) && tokens.accepts(token.trim_ascii()) {
        return Ok(());
    }
    if basic_password(credentials.as_bytes()).is_some_and(|token| tokens.accepts(&token)) {
        return Ok(());
    }
    Err(refuse("wrong_token", "the token of this request is not in `admin.token_file`"))
}

/// The password of RFC 7617. A program that takes only a URL sends the token in this way: `http://:TOKEN@HOST`.
fn basic_password(credentials: &[u8]) -> Option<Vec<u8>> {
    const BASIC: &[u8] = b"Basic ";

    let (_, encoded) =
        credentials.split_at_checked(BASIC.len()).filter(|(scheme, _)| scheme.eq_ignore_ascii_case(BASIC))?;
    let mut login = BASE64_STANDARD.decode(encoded.trim_ascii()).ok()?;
    Some(login.split_off(login.iter().position(|byte| *byte == b':')? + 1))
}

/// The scheme of RFC 6750, with its space.
const BEARER: &[u8] = b"Bearer ";

#[cfg(test)]
mod tests {
    use super::*;

    const TOKEN: &str = "0123456789abcdef";

    fn reason(tokens: &TokenFile, entrance: Entrance, path: &str, credentials: &str) -> Option<&'static str> {
        let mut headers = HeaderMap::new();
        if !credentials.is_empty() {
            headers.insert(AUTHORIZATION, credentials.parse().unwrap());
        }
        let page = AdminPage::of(path).unwrap();
        let peer = AdminPeer::at(([192, 0, 2, 1], 1).into(), entrance);
        check(Some(tokens), false, &[], &peer, &page, &headers).err().map(|refusal| refusal.reason)
    }

    #[test]
    fn without_a_token_data_and_changes_need_loopback_and_a_known_host() {
        let ask = |from: &str, host: &str, path: &str| {
            let peer = AdminPeer::at(SocketAddr::new(from.parse().unwrap(), 1), Entrance::Network);
            let headers = HeaderMap::from_iter([(hyper::header::HOST, host.parse().unwrap())]);
            let hosts = ["ops.example".parse().unwrap()];
            check(None, false, &hosts, &peer, &AdminPage::of(path).unwrap(), &headers)
                .err()
                .map(|it| it.reason)
        };
        for path in ["/v1/dump", "/v1/backup", "/v1/map", "/v1/hot", "/v1/events", "/v1/reload", "/v1/keys"] {
            for from in ["192.0.2.1", "::ffff:10.0.0.1", "2001:db8::1"] {
                assert_eq!(ask(from, "localhost", path), Some("other_machine"), "{from} {path}");
            }
            for from in ["127.0.0.1", "::1", "::ffff:127.0.0.1"] {
                for host in ["localhost:8081", "[::1]:8081", "10.0.0.1", "ops.example"] {
                    assert_eq!(ask(from, host, path), None, "{from} {host} {path}");
                }
                for host in ["foreign.example:8081", "127.0.0.1.foreign.example", "a@127.0.0.1"] {
                    assert_eq!(ask(from, host, path), Some("foreign_page"), "{from} {host} {path}");
                }
            }
        }
        for path in ["/metrics", "/livez", "/readyz"] {
            assert_eq!(ask("192.0.2.1", "foreign.example", path), None, "{path}");
        }
        assert_eq!(ask("192.0.2.1", "192.0.2.2", "/v1/report"), None);
    }

    #[test]
    fn admin_routes_except_probes_need_a_token() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), TOKEN).unwrap();
        let tokens = TokenFile::open(file.path()).unwrap();
        let ask = |path: &str, credentials: &str| reason(&tokens, Entrance::Network, path, credentials);
        for path in ["/v1/map", "/v1/pause", "/metrics", "/v1/dump", "/v1/backup"] {
            assert_eq!(ask(path, ""), Some("no_token"), "{path}");
            assert_eq!(ask(path, &format!("Bearer {TOKEN}")), None, "{path}");
            assert_eq!(ask(path, &format!("bearer  {TOKEN}")), None, "{path}");
            let basic = |login: String| ask(path, &format!("Basic {}", BASE64_STANDARD.encode(login)));
            assert_eq!(
                [basic(format!("any:{TOKEN}")), basic(format!("{TOKEN}:"))],
                [None, Some("wrong_token")]
            );
            for wrong in
                ["Bearer", "Bearer ", "Bearer 0123456789abcdee", "Basic 0123456789abcdef", TOKEN, "x"]
            {
                assert_eq!(ask(path, wrong), Some("wrong_token"), "{path} {wrong}");
            }
        }
        for path in ["/livez", "/readyz"] {
            assert_eq!(ask(path, ""), None, "{path}");
        }
        assert_eq!(reason(&tokens, Entrance::Socket, "/v1/pause", ""), None, "the file's rights decide");
        assert_eq!(reason(&tokens, Entrance::Probes, "/metrics", ""), None);
        assert_eq!(
            reason(&tokens, Entrance::Probes, "/v1/map", &format!("Bearer {TOKEN}")),
            Some("probes_only")
        );
    }

    #[test]
    fn changed_token_file_applies_immediately_unless_it_is_invalid() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(TokenFile::open(file.path()).unwrap_err().to_string().contains("has no token"));
        std::fs::write(file.path(), TOKEN).unwrap();
        let tokens = TokenFile::open(file.path()).unwrap();
        let new = "fedcba9876543210";
        assert!(tokens.accepts(TOKEN.as_bytes()) && !tokens.accepts(new.as_bytes()));
        std::fs::write(file.path(), "").unwrap();
        assert!(tokens.accepts(TOKEN.as_bytes()) && !tokens.accepts(b""));
        std::fs::write(file.path(), new).unwrap();
        assert!(tokens.accepts(new.as_bytes()) && !tokens.accepts(TOKEN.as_bytes()));
    }
}
