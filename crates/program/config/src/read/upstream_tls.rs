//! `upstream.tls`: TLS for connections to the servers behind a proxy.

use ringway_proxy::tls::{self, TlsError, UpstreamTls, UpstreamTlsOptions};

use super::secrets::{certificate_pair, pem_file};
use crate::problem::echo;
use crate::section::Section;

/// Reads the section. Returns `None` if the section is missing, `false` or invalid.
pub(super) fn read(upstream: &Section<'_>) -> Option<UpstreamTls> {
    if upstream.is_left_empty("tls") {
        upstream
            .refuse("tls", "has no value")
            .accepted("`{}`, or a mapping with ca, certificate, key or name")
            .because("an empty value means the default, which is connections in the clear")
            .remedy("write `tls: {}` to trust the authorities that the system trusts, or take the line out");
        return None;
    }
    let field = upstream.field("tls")?;
    if !field.is_mapping() && !field.is_list() && matches!(field.text()?, "false" | "False" | "FALSE") {
        return None;
    }
    let section = field.section(&["ca", "certificate", "key", "name"])?;
    let accepted = "a PEM file with the certificates of one or more authorities";
    let ca = section.field("ca").map(|field| pem_file(&field, accepted, tls::check_authorities));
    let has_identity = section.has("", "certificate") || section.has("", "key");
    let purpose = "backends that ask for a client certificate are shown this one";
    let identity = has_identity.then(|| certificate_pair(&field, &section, purpose));
    let name = section.field("name").map(|_| name(&section));
    // An invalid value makes the whole section invalid.
    let (ca, identity, name) = (require_valid(ca)?, require_valid(identity)?, require_valid(name)?);
    if name.as_ref().is_some_and(|name| name.starts_with(tls::SPIFFE_SCHEME)) {
        section.required("ca", accepted, "the system's authorities vouch for no SPIFFE name")?;
    }
    if let Some(files) = &identity
        && let Ok(Some(problem)) = tls::check_dates(&files.certificate)
    {
        section
            .warn("certificate", format!("the certificate {problem}"))
            .accepted("a certificate that is valid today")
            .because("backends refuse the connection")
            .remedy("renew it, or set the clock of this machine");
    }
    match UpstreamTls::load(UpstreamTlsOptions { ca, identity, name }) {
        Ok(tls) => Some(tls),
        Err(error) => {
            let remedy = match error {
                TlsError::NoSystemRoots(_) => "write `ca: FILE`, or install them (Debian: ca-certificates)",
                _ => "check that the files are whole",
            };
            field
                .refuse(error.to_string())
                .accepted("files that can be used")
                .because("the certificates of backends are always verified")
                .remedy(remedy);
            None
        }
    }
}

/// Returns `None` if the value is invalid, and `Some(None)` if it is missing. In the argument, `Some(None)` means
/// invalid, and `None` means missing.
fn require_valid<T>(value: Option<Option<T>>) -> Option<Option<T>> {
    match value {
        Some(None) => None,
        valid => Some(valid.flatten()),
    }
}

fn name(section: &Section<'_>) -> Option<String> {
    let (name, _) = section.text("name")?;
    if !tls::is_server_name(name) {
        section
            .refuse("name", format!("`{}` cannot be a name in a certificate", echo(name)))
            .accepted("a host, an IP address or a SPIFFE ID, in which `{id}` stands for the backend's name in the list")
            .because("a backend's certificate must have this name")
            .remedy("write it like `web.example` or `\"{id}.nodes.example\"`");
        return None;
    }
    Some(name.to_owned())
}
