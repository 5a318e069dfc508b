//! `backends.ring_name`: a pattern for the ring names of all backends. A ring name is the text that another proxy's
//! ring hashes for a backend.

use std::net::SocketAddr;
use std::str::FromStr;

use ringway_control::backends::{Backend, ListProblem, RING_NAME_LABEL, check_ring_names};
use ringway_topology::ProxyRing;

use crate::list::{BackendAddress, ListedBackend};

/// The placeholders, each with its value for a backend `web-1: "web.example:8080"`.
const PLACEHOLDERS: &str = "`{id}` (web-1), `{number}` (1, the end of the id; `{number+1}` is 2), `{host}` \
                            (web.example), `{port}` (8080) and `{address}` (web.example:8080)";

/// A pattern that makes a backend's ring name from its id and address.
///
/// `{host}` includes the brackets of an IPv6 address, so that `{host}:{port}` always equals `{address}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RingNamePattern(Vec<Piece>);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Piece {
    Text(String),
    Id,
    /// The number at the end of the id, plus this offset. HAProxy counts servers from 1, and Kubernetes counts pods from
    /// 0.
    Number(i32),
    Host,
    Port,
    Address,
}

/// The offset in `number+1`.
fn number_offset(name: &str) -> Option<i32> {
    match name.strip_prefix("number")? {
        "" => Some(0),
        offset if offset.starts_with(['+', '-']) => offset.parse().ok(),
        _ => None,
    }
}

/// The number at the end of an id, plus an offset. The whole id if it does not end with a number: a ring that needs a number
/// then refuses this name.
fn number_in(id: &str, offset: i32) -> String {
    let digits = id.trim_end_matches(|c: char| c.is_ascii_digit()).len();
    let number = id[digits..].parse::<u32>().map(|number| i64::from(number) + i64::from(offset));
    number.map_or_else(|_| id.to_owned(), |number| number.to_string())
}

impl FromStr for RingNamePattern {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.chars().any(|c| c.is_whitespace() || c.is_control()) {
            return Err("a ring name must not contain blanks or control characters".to_owned());
        }
        let mut pieces = Vec::new();
        let mut rest = text;
        while let Some((before, after)) = rest.split_once('{') {
            let (name, after) =
                after.split_once('}').ok_or_else(|| "a `{` has no `}` after it".to_owned())?;
            pieces.push(Piece::Text(before.to_owned()));
            pieces.push(match name {
                "id" => Piece::Id,
                "host" => Piece::Host,
                "port" => Piece::Port,
                "address" => Piece::Address,
                _ => match number_offset(name) {
                    Some(offset) => Piece::Number(offset),
                    None => return Err(format!("there is no `{{{name}}}`; there are {PLACEHOLDERS}")),
                },
            });
            rest = after;
        }
        if pieces.is_empty() {
            return Err(format!("all backends would have this name; tell them apart by {PLACEHOLDERS}"));
        }
        pieces.push(Piece::Text(rest.to_owned()));
        pieces.retain(|piece| *piece != Piece::Text(String::new()));
        Ok(Self(pieces))
    }
}

impl RingNamePattern {
    /// Sets a backend's ring name, unless the list has already set one.
    pub(crate) fn name(&self, backend: &mut ListedBackend) {
        if backend.metadata.contains_key(RING_NAME_LABEL) {
            return;
        }
        let address = backend.address.to_string();
        let (host, port) = address.rsplit_once(':').unwrap_or((&address, ""));
        let piece = |piece: &Piece| match piece {
            Piece::Text(text) => text.clone(),
            Piece::Id => backend.id.to_string(),
            Piece::Number(offset) => number_in(backend.id.as_str(), *offset),
            Piece::Host => host.to_owned(),
            Piece::Port => port.to_owned(),
            Piece::Address => address.clone(),
        };
        let name = self.0.iter().map(piece).collect();
        backend.metadata.insert(RING_NAME_LABEL.to_owned(), name);
    }
}

/// Checks that a hash ring as nginx, HAProxy, twemproxy or Envoy build it can place the backends of a list. Skips the
/// backends that [`placed_by_lookup`] finds, because their addresses are not known yet.
///
/// # Errors
/// The ring cannot use a backend's name, or two backends have the same name.
pub fn check_ring(
    ring: ProxyRing,
    pattern: Option<&RingNamePattern>,
    list: &[ListedBackend],
) -> Result<(), ListProblem> {
    let with_ring_name = |backend: &ListedBackend| {
        let mut backend = backend.clone();
        pattern.into_iter().for_each(|pattern| pattern.name(&mut backend));
        match backend.address {
            BackendAddress::Ip(address) => Some(backend.backend_at(address)),
            // The ring does not hash the address of this backend, so the check can use any address.
            BackendAddress::Host(..) if !is_hashed_by_address(ring, &backend) => {
                Some(backend.backend_at(SocketAddr::from(([0, 0, 0, 0], 0))))
            }
            BackendAddress::Host(..) => None,
        }
    };
    check_ring_names(ring, &list.iter().filter_map(with_ring_name).collect::<Vec<Backend>>())
}

/// The first backend whose place on the ring depends on the looked-up address of its host. That place would change
/// whenever the address changes.
#[must_use]
pub fn placed_by_lookup(ring: ProxyRing, list: &[ListedBackend]) -> Option<&ListedBackend> {
    list.iter().find(|backend| {
        matches!(backend.address, BackendAddress::Host(..)) && is_hashed_by_address(ring, backend)
    })
}

fn is_hashed_by_address(ring: ProxyRing, backend: &ListedBackend) -> bool {
    ring != ProxyRing::HaProxy && !backend.metadata.contains_key(RING_NAME_LABEL)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listed(id: &str, address: &str, ring_name: Option<&str>) -> ListedBackend {
        let mut backend = ListedBackend::new(id.parse().unwrap(), address.parse().unwrap());
        let own = ring_name.map(|name| (RING_NAME_LABEL.to_owned(), name.to_owned()));
        backend.metadata.extend(own);
        backend
    }

    #[test]
    fn ring_name_pattern_is_expanded_with_the_id_and_address_of_the_backend() {
        let named = |pattern: &str, address: &str, own: Option<&str>| {
            let mut backend = listed("web-1", address, own);
            pattern.parse::<RingNamePattern>().unwrap().name(&mut backend);
            backend.metadata.remove(RING_NAME_LABEL).unwrap()
        };
        assert_eq!(named("{id}:80", "10.0.0.1:8080", None), "web-1:80");
        assert_eq!(named("{address}", "web.example:8080", None), "web.example:8080");
        assert_eq!(named("a{host}-{port}b", "[::1]:8080", None), "a[::1]-8080b");
        assert_eq!(named("{id}", "10.0.0.1:8080", Some("old:1")), "old:1", "its own goes before");
        assert_eq!(named("{number}", "10.0.0.1:8080", None), "1");
        assert_eq!(named("{number+1}", "10.0.0.1:8080", None), "2", "pods are counted from 0");
        assert_eq!(named("{number-10}", "10.0.0.1:8080", None), "-9");
        for (bad, word) in [
            ("web:80", "all backends would have this name"),
            ("", "all backends"),
            ("{id", "no `}`"),
            ("{name}:80", "there is no `{name}`"),
            ("{number1}", "there is no `{number1}`"),
            ("{number+}", "there is no `{number+}`"),
            ("{id} 80", "blanks"),
        ] {
            let problem = bad.parse::<RingNamePattern>().unwrap_err();
            assert!(problem.contains(word), "{bad}: {problem}");
        }
    }

    #[test]
    fn backends_with_equal_or_invalid_ring_names_are_rejected() {
        let check = |ring, pattern: Option<&str>, list: &[ListedBackend]| {
            let pattern = pattern.map(|pattern| pattern.parse::<RingNamePattern>().unwrap());
            check_ring(ring, pattern.as_ref(), list).map_err(|problem| problem.to_string())
        };
        let hosts = [listed("web-1", "a.example:80", None), listed("web-2", "b.example:80", None)];
        for ring in ProxyRing::ALL {
            assert_eq!(check(ring, None, &hosts), Ok(()), "{ring:?}");
        }
        let same = check(ProxyRing::Nginx, Some("web:{port}"), &hosts).unwrap_err();
        assert!(same.contains("web-1 and web-2 have the same ring name `web:80`"), "{same}");
        let text = check(ProxyRing::HaProxy, Some("{host}"), &hosts).unwrap_err();
        assert!(text.contains("web-1 has the ring name `a.example`") && text.contains("a number"), "{text}");
        assert_eq!(check(ProxyRing::HaProxy, Some("{number+1}"), &hosts), Ok(()));
        for (pattern, ids) in [("{number-1}", ["web-1", "web-2"]), ("{number}", ["oak", "elm"])] {
            let hosts = ids.map(|id| listed(id, &format!("{id}.example:80"), None));
            let text = check(ProxyRing::HaProxy, Some(pattern), &hosts).unwrap_err();
            assert!(text.contains("a number from 1"), "{pattern}: {text}");
        }
        assert_eq!(placed_by_lookup(ProxyRing::Nginx, &hosts), Some(&hosts[0]));
        assert_eq!(placed_by_lookup(ProxyRing::HaProxy, &hosts), None);
    }
}
