//! `admin:`: tokens and certificates for the admin listener, and further addresses for it.

use std::path::PathBuf;

use ringway_proxy::edge::CertificateFiles;
use ringway_proxy::tls;

use super::network::address;
use super::secrets::{certificate_pair, pem_file, secret_file};
use crate::problem::echo;
use crate::row::{Role, Row};
use crate::section::{Field, Section};
use crate::settings::{AdminSettings, AdminTls};

/// Largest number of tokens in a file. Two are needed while one replaces the other.
const TOKENS_MAX: usize = 16;
/// Length of a token. Shorter ones could be guessed, and longer ones do not fit a request.
const TOKEN_BYTES: std::ops::RangeInclusive<usize> = 16..=1_024;
/// Longest path of a Unix socket. Linux allows 107 bytes, and the socket has a longer temporary name at first.
const SOCKET_PATH_BYTES_MAX: usize = 96;

pub(super) fn rows() -> Row<AdminSettings> {
    type R = Row<AdminSettings>;
    let rows = [
        R::value("token_file", |field, o| o.token_file = token_file(field))
            .doc("File with the tokens of operators, one per line, 16 to 1024 characters each. Requests need \
                  `Authorization: Bearer TOKEN`, except to /livez and /readyz. All members need the same file. \
                  `openssl rand -hex 32` makes a token. A changed file takes effect at once. Default none.")
            .example("./admin.token"),
        tls_rows(),
        R::value("socket", |field, o| o.socket = socket(field))
            .doc("A Unix socket for operators on this machine. It asks for no token: its owner and its group may \
                  connect. Default none.")
            .example("/run/ringway/admin.sock"),
        R::value("probes", |field, o| o.probes = address(field))
            .doc("An address that has only /livez, /readyz and /metrics, and asks for no token. Default none.")
            .example("0.0.0.0:8083"),
    ];
    R::section("admin", rows)
        .doc("Tokens and certificates for the admin listener, and further addresses for it. Default none: other \
              machines get only metrics, probes and health.")
        .commented_out()
}

fn tls_rows() -> Row<AdminSettings> {
    type R = Row<AdminSettings>;
    let rows = [
        R::read_by_caller("ca")
            .doc("The certificate of an authority of your own. Required.")
            .example("./admin-ca.pem"),
        R::read_by_caller("certificate")
            .doc("The certificate of this member, with its chain. The certificate must name the member's IP address. \
                  Required.")
            .example("./admin.pem"),
        R::read_by_caller("key")
            .doc("The private key of the certificate. Required.")
            .example("./admin.key"),
    ];
    R::section("tls", rows)
        .doc("TLS for the admin listener. If one member has it, all members need it. Clients with a certificate of \
              the authority in `ca` need no token. Changed files count at once. Default none: plain HTTP.")
}

pub(super) fn read(root: &Section<'_>) -> AdminSettings {
    let mut settings = AdminSettings::default();
    if let Some(section) = rows().read(root, &mut settings) {
        settings.tls = section.field("tls").and_then(|field| certificates(&field));
    }
    settings
}

/// Reads and checks a file with tokens. No message may contain a token.
fn token_file(field: &Field<'_>) -> Option<PathBuf> {
    let path = field.path()?;
    let accepted = "one token per line, of 16 to 1024 letters, digits and `-._~+/=`; `#` starts a comment";
    let text = secret_file(field, path, accepted, "any client with the token can move and drop data")?;
    match parse_admin_tokens(&text) {
        Ok(_) => Some(path.to_owned()),
        Err(problem) => {
            field
                .refuse(format!("`{}` cannot be used: {problem}", echo(&path.to_string_lossy())))
                .accepted(accepted)
                .because("requests to the admin listener must carry one of these tokens")
                .remedy("make a token with `openssl rand -hex 32`");
            None
        }
    }
}

fn certificates(field: &Field<'_>) -> Option<AdminTls> {
    let section = field.section(&tls_rows().keys(Role::Proxy))?;
    let (accepted, because) = (
        "a PEM file with the certificate of the authority for operators and members",
        "any client with a certificate of this authority may use the admin listener",
    );
    let ca = section.required("ca", accepted, because);
    let ca = ca.and_then(|field| pem_file(&field, accepted, tls::check_authorities));
    let pair = certificate_pair(field, &section, "operators and other members verify this certificate");
    let CertificateFiles { certificate, key } = pair?;
    Some(AdminTls { ca: ca?, certificate, key })
}

fn socket(field: &Field<'_>) -> Option<PathBuf> {
    let path = field.path()?;
    let length = path.as_os_str().len();
    if length > SOCKET_PATH_BYTES_MAX {
        field
            .refuse(format!("the path has {length} bytes"))
            .accepted(format!("a path of at most {SOCKET_PATH_BYTES_MAX} bytes"))
            .because("the system does not accept a longer path for a socket")
            .remedy("put the socket into a directory with a shorter name, such as `/run/ringway`");
        return None;
    }
    Some(path.to_owned())
}

/// Parses the text of an `admin.token_file`. The admin listener accepts every token in the file. Clients send the
/// first one.
///
/// # Errors
/// The text has no token, too many, or an invalid one. The message names its line, and never the token.
pub fn parse_admin_tokens(text: &str) -> Result<Vec<String>, String> {
    let is_valid_byte = |b: u8| b.is_ascii_alphanumeric() || b"-._~+/=".contains(&b);
    let mut tokens = Vec::new();
    for (number, line) in text.lines().enumerate() {
        let token = line.trim_start_matches('\u{feff}').trim();
        if token.is_empty() || token.starts_with('#') {
            continue;
        }
        if !token.bytes().all(is_valid_byte) {
            return Err(format!("line {} has a character that no token may have", number + 1));
        }
        if !TOKEN_BYTES.contains(&token.len()) {
            return Err(format!("the token in line {} has {} characters", number + 1, token.len()));
        }
        tokens.push(token.to_owned());
    }
    match tokens.len() {
        0 => Err("it has no token".to_owned()),
        count if count > TOKENS_MAX => {
            Err(format!("it has {count} tokens, and at most {TOKENS_MAX} are valid"))
        }
        _ => Ok(tokens),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn admin_token_file_may_have_comments_blank_lines_and_a_byte_order_mark() {
        let (one, two) = ("0123456789abcdef", "fedcba9876543210-._~+/=");
        for text in [
            format!("{one}\n{two}\n"),
            format!("\u{feff}{one}\r\n{two}"),
            format!("# the new one\n\n  {one}\t\n# until Friday\n{two}"),
        ] {
            assert_eq!(parse_admin_tokens(&text), Ok(vec![one.to_owned(), two.to_owned()]), "{text:?}");
        }
        for (text, problem) in [
            ("", "it has no token"),
            ("# nothing\n", "it has no token"),
            ("0123456789abcde", "the token in line 1 has 15 characters"),
            ("\n0123456789 abcdef", "line 2 has a character that no token may have"),
        ] {
            assert_eq!(parse_admin_tokens(text), Err(problem.to_owned()));
        }
        assert!(parse_admin_tokens(&format!("{one}\n").repeat(17)).unwrap_err().contains("17 tokens"));
    }
}
