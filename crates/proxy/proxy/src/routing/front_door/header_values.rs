//! Keeps a spelling of the path from choosing the header values that a backend gets.
//!
//! A value can be a credential, which must not reach another path. It can also be a fact like the client's address, which
//! must not be missing. So neither adding nor removing is safe, and a request whose readings disagree is refused.

use http::HeaderName;
use ringway_choice::Reason;

use super::access::{AccessControl, Applicant};
use super::judge::client_readings;
use super::{HeaderChange, paths};
use crate::routing::head::RoutingHead;
use crate::routing::matching;

/// A header that the route `writer` writes in another way than the route of some reading of `head`.
pub(super) fn disputed_header<'a>(
    access: &'a AccessControl,
    applicant: &Applicant<'_>,
    (writer, head): (usize, RoutingHead<'_>),
) -> Result<Option<&'a HeaderName>, Reason> {
    let sent = head.uri.path();
    if !access.has_routes_with_values || (paths::is_plain(sent) && paths::is_encoded(sent)) {
        return Ok(None);
    }
    let path_of = |route: usize| access.options.routes[route].matching.path.as_ref();
    for read in client_readings(access, applicant).filter(|read| !read.is_loose && read.path != sent) {
        let uri = &paths::with_path(head.uri, &read.path)?;
        let taken =
            matching::first_match(access.routes(), RoutingHead { uri, ..head }, applicant.sender.port);
        let other = taken.ok().map(|(route, _)| route).filter(|route| !access.has_answer(*route));
        // A key like `a%2Fb` stays within its route, unless another route names the path with both segments.
        let stays = path_of(writer).is_none_or(|own| read.stays_within(own, sent))
            && other.is_none_or(|other| other == writer || (other > writer && path_of(other).is_none()));
        // `new URL` reads `//webhook` as `/`, which many sites lack or redirect.
        if stays || (other.is_none() && read.has_host) {
            continue;
        }
        let extra = written_only_by(access, Some(writer), other);
        let missing = other.filter(|other| access.have_same_pool(writer, *other));
        let disputed = extra.or_else(|| written_only_by(access, Some(missing?), Some(writer)));
        if disputed.is_some() {
            return Ok(disputed);
        }
    }
    Ok(None)
}

/// `None` stands for the requests without a route.
fn written_only_by(
    access: &AccessControl,
    route: Option<usize>,
    other: Option<usize>,
) -> Option<&HeaderName> {
    let changes = |route| access.door(route).map_or(&[][..], |door| &door.request);
    changes(route).iter().find(|it| it.writes() && !changes(other).contains(it)).map(HeaderChange::name)
}
