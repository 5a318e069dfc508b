//! `edge.client_tls`: the certificates of clients, and the settings that depend on them.

use std::path::PathBuf;

use ringway_proxy::edge::EdgeOptions;
use ringway_proxy::tls::{self, ClientAuth, ClientAuthOptions};
use ringway_proxy::{HeaderChange, RoutingOptions};

use super::secrets::{pem_file, refuse_file};
use crate::problem::echo;
use crate::section::{Field, Section};

/// Headers that clients need for other purposes, too.
const SHARED_HEADERS: [&str; 3] = ["host", "cookie", "authorization"];

pub(super) fn read(edge: &Section<'_>) -> Option<ClientAuthOptions> {
    let accepted = "a PEM file with the certificates of one or more authorities";
    if edge.is_left_empty("client_tls") {
        edge.refuse("client_tls", "has no value")
            .accepted("a mapping with ca, crl and required")
            .because("an empty value means the default, which admits every client")
            .remedy("write `client_tls: { ca: FILE }`, or take the line out");
    }
    let section = edge.section("client_tls", &["ca", "crl", "required"])?;
    let ca = section.required("ca", accepted, "a client's certificate must come from one of them");
    let ca = ca.and_then(|field| pem_file(&field, accepted, tls::check_authorities));
    let crl = section.field("crl");
    let mut is_required = true;
    section.flag("required", &mut is_required, "`false` also admits clients without a certificate");
    let lists = crl.as_ref().and_then(Field::path).map(PathBuf::from);
    let options = ClientAuthOptions { ca: ca?, crl: lists, is_required };
    match ClientAuth::load(&options) {
        Ok(auth) => warn_of_notices(&section, &auth),
        Err(error) => match &crl {
            Some(field) => refuse_file(field, "a PEM file with revocation lists", error),
            None => refuse_file(&section.field("ca")?, accepted, error),
        },
    }
    Some(options)
}

fn warn_of_notices(section: &Section<'_>, auth: &ClientAuth) {
    for notice in auth.notices() {
        section
            .warn(notice.setting, format!("`{}`: {}", echo(&notice.file.to_string_lossy()), notice.problem))
            .accepted("current authorities in `ca`, and a current revocation list of each in `crl`")
            .because(notice.consequence)
            .remedy(notice.remedy);
    }
}

/// Refuses the ways in on which no client can have a certificate.
pub(super) fn check_listeners(root: &Section<'_>, edge: &EdgeOptions, routing: &RoutingOptions) {
    let Some(ClientAuthOptions { is_required, .. }) = edge.client_tls else { return };
    let mut doors = routing.policies().flat_map(|policy| &policy.front_door);
    let (problem, remedy) = if !root.has("", "tls") {
        ("is set, and the file has no `tls`", "add `tls: [{ certificate: FILE, key: FILE }]`")
    } else if is_required && edge.listen_socket.is_some() {
        ("is required, and `listen.socket` has no TLS", "take `socket` out, or write `required: false`")
    } else if is_required && doors.any(|door| door.allows_plain) {
        ("is required, and a route has `allow_plain`", "take `allow_plain` out, or write `required: false`")
    } else {
        return;
    };
    root.refuse_in("edge", "client_tls", problem)
        .accepted("`client_tls` where all requests come over TLS")
        .because("a client presents its certificate in the TLS handshake")
        .remedy(remedy);
}

/// Checks the routes that use a certificate's name. A header that carries the name on one route is removed from the
/// requests of all routes, because a backend cannot tell by which route a request came.
pub(super) fn guard_routes(root: &Section<'_>, routing: &mut RoutingOptions) {
    let doors = routing.policies().flat_map(|policy| &policy.front_door).chain(&routing.front_door);
    let mut removals = Vec::new();
    for change in doors.flat_map(|door| &door.request) {
        let (HeaderChange::Set(name, value) | HeaderChange::Add(name, value)) = change else { continue };
        let removal = HeaderChange::Remove(name.clone());
        removals.extend((value.has_certificate() && !removals.contains(&removal)).then_some(removal));
    }
    let is_used = !removals.is_empty() || routing.routes.iter().any(|route| route.key.has_certificate());
    if is_used && !root.has("edge", "client_tls") {
        root.refuse("routes", "a key or a header names the client's certificate, and none is asked for")
            .accepted("`certificate` together with `edge.client_tls`")
            .because("no request would have a certificate")
            .remedy("add `edge: { client_tls: { ca: FILE } }`");
    }
    for removal in removals.into_iter().filter(|it| !SHARED_HEADERS.contains(&it.name().as_str())) {
        routing.front_door.get_or_insert_default().request.insert(0, removal);
    }
}

/// Checks that a storage node can forward requests to nodes with the same settings.
pub(super) fn check_node(root: &Section<'_>, edge: &EdgeOptions, routing: &RoutingOptions) {
    let is_required = edge.client_tls.as_ref().is_some_and(|clients| clients.is_required);
    let is_anonymous = routing.upstream.tls.as_ref().is_some_and(|tls| !tls.has_certificate());
    let problem = match (root.has("", "tls"), root.has("upstream", "tls")) {
        (true, false) => "is missing, and the node has `tls`",
        (false, true) => "is set, and the node has no `tls`",
        _ if is_required && is_anonymous => "has no `certificate`, which `edge.client_tls` requires",
        _ => return,
    };
    root.refuse_in("upstream", "tls", problem)
        .accepted("both `tls` and `upstream.tls`, or neither")
        .because("a node forwards requests to the data listeners of other nodes")
        .remedy("write `tls`, and `upstream: { tls: { ca: FILE, certificate: FILE, key: FILE } }`");
}
