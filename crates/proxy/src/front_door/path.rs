//! Other spellings of a path. Routes compare paths as they are sent, while most servers read `//a`, `/%61` and `/b/../a` as
//! `/a`. Such a spelling must not get past the checks of the route for `/a`.

use http::Uri;

use crate::key::{self, RoutingHead};
use crate::options::RoutingOptions;

/// Whether the request, which has this route, would reach what another route guards.
pub(super) fn evades_a_route(options: &RoutingOptions, head: RoutingHead<'_>, route: usize) -> bool {
    let path = head.uri.path();
    if !path.contains('%') && !path.contains("//") && !path.contains("/.") {
        return false;
    }
    let (normal, has_dots) = normalized(path);
    let Ok(uri) = Uri::try_from(normal) else { return false };
    let host = key::host(head);
    let has_match = |at: &usize, uri| key::is_match(&options.routes[*at], head.method, uri, host);
    let meant = (0..options.routes.len()).find(|at| has_match(at, &uri));
    let own_door = |at: usize| options.policies.get(&options.routes[at].name)?.front_door.as_ref();
    match meant {
        _ if meant == Some(route) => false,
        _ if has_dots && own_door(route).is_some_and(|door| door.allows_plain) => true,
        // A key like `a%2Fb` leads to a route for all other paths, and is no evasion.
        Some(at) => {
            own_door(at).is_some_and(|door| door.has_checks()) && (has_dots || !has_match(&at, head.uri))
        }
        None => false,
    }
}

/// The path with `/` and unreserved characters decoded, and without empty and dot segments. Also whether it had the latter.
fn normalized(path: &str) -> (String, bool) {
    let mut parts = path.split('%');
    let mut decoded = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let digits = part.get(..2).filter(|digits| !digits.starts_with('+'));
        let byte = digits.and_then(|digits| u8::from_str_radix(digits, 16).ok());
        match byte.filter(|byte| byte.is_ascii_alphanumeric() || b"-._~/".contains(byte)) {
            Some(byte) => decoded.extend([char::from(byte)].into_iter().chain(part[2..].chars())),
            None => decoded.extend(["%", part]),
        }
    }
    let (mut segments, mut has_dots) = (Vec::new(), false);
    for segment in decoded.split('/').filter(|segment| !segment.is_empty()) {
        has_dots |= matches!(segment, "." | "..");
        match segment {
            "." => {}
            ".." => _ = segments.pop(),
            _ => segments.push(segment),
        }
    }
    segments.extend(decoded.ends_with('/').then_some(""));
    (format!("/{}", segments.join("/")), has_dots)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalized_path_has_no_empty_or_dot_segments_and_keeps_reserved_characters_encoded() {
        assert_eq!(normalized("//%61%2Fb%3F%zz%/"), ("/a/b%3F%zz%/".to_owned(), false));
        assert_eq!(normalized("/x/%2e%2E/.././a/.b"), ("/a/.b".to_owned(), true));
        assert_eq!(normalized("//"), ("/".to_owned(), false));
    }
}
