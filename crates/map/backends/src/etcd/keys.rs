//! Converts keys and values to a list of backends. No I/O.

use std::collections::BTreeMap;

use ringway_control::backends::names::node_id;

use super::gateway::KeyChange;
use crate::listing::{Listing, Reading};
use crate::registered::registered_backend;

/// The keys with a prefix, and the values of these keys.
pub(super) struct Keys {
    prefix: String,
    pairs: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Keys {
    pub(super) fn new(prefix: &str, pairs: Vec<(Vec<u8>, Vec<u8>)>) -> Self {
        Self { prefix: prefix.to_owned(), pairs: pairs.into_iter().collect() }
    }

    pub(super) fn change(&mut self, changes: Vec<KeyChange>) {
        for KeyChange { key, value } in changes {
            match value {
                Some(value) => self.pairs.insert(key, value),
                None => self.pairs.remove(&key),
            };
        }
    }

    /// The list of backends. It is an error if no key is valid.
    pub(super) fn listing(&self) -> Reading {
        let mut listing = Listing::default();
        for (key, value) in &self.pairs {
            let key = String::from_utf8_lossy(key);
            let id = node_id(key.strip_prefix(&self.prefix).unwrap_or(&key));
            let backend = id.clone().and_then(|id| registered_backend(id, value));
            listing.add(format!("the etcd key `{}`", key.escape_debug()), id.ok(), backend);
        }
        listing.into_reading(|| format!("etcd has no key that begins with `{}`", self.prefix))
    }
}

#[cfg(test)]
mod tests {
    use ringway_control::backends::RING_NAME_LABEL;

    use super::*;
    use crate::list::ListedBackend;

    fn read(value: &str) -> Result<ListedBackend, String> {
        let keys = Keys::new("/web/", vec![(b"/web/web-1".to_vec(), value.as_bytes().to_vec())]);
        keys.listing().map(|mut listing| listing.backends.remove(0))
    }

    #[test]
    fn etcd_value_is_an_address_or_json() {
        let plain = read("127.0.0.1:80\n").unwrap();
        assert_eq!((plain.id.as_str(), plain.address.to_string()), ("web-1", "127.0.0.1:80".to_owned()));
        let full = r#"{"address":"web-1.x:80","weight":2,"zone":"a","drain":true,"metadata":{"rack":"7"}}"#;
        let full = read(full).unwrap();
        assert_eq!((full.weight.get(), full.drain, full.metadata["rack"].as_str()), (2, true, "7"));
        assert_eq!(full.zone.unwrap().as_str(), "a");
        for ring_name in [r#""ring_name":"old:1""#, r#""metadata":{"ring_name":"old:1"}"#] {
            let named = read(&format!(r#"{{"address":"a:1",{ring_name}}}"#)).unwrap();
            assert_eq!(named.metadata[RING_NAME_LABEL], "old:1");
        }
    }

    #[test]
    fn etcd_key_without_a_valid_backend_is_reported() {
        let cases = [
            ("web", "HOST:PORT"),
            ("", "HOST:PORT"),
            (r#"{"address":"a:1","wieght":2}"#, "wieght"),
            (r#"{"address":"a:1","weight":0}"#, "drain"),
            (r#"{"adress":"a:1"}"#, "adress"),
            ("{", "EOF"),
        ];
        for (value, cause) in cases {
            let problem = read(value).unwrap_err();
            assert!(problem.contains("/web/web-1") && problem.contains(cause), "{value}: {problem}");
        }
    }

    #[test]
    fn etcd_watch_events_add_and_remove_backends() {
        let mut keys = Keys::new("/", vec![(b"/a".to_vec(), b"x:1".to_vec())]);
        let change = |key: &str, value: Option<&str>| KeyChange {
            key: key.as_bytes().to_vec(),
            value: value.map(|value| value.as_bytes().to_vec()),
        };
        keys.change(vec![change("/b", Some("x:2")), change("/a", None)]);
        assert_eq!(keys.listing().unwrap().backends[0].id.as_str(), "b");
        keys.change(vec![change("/b", None)]);
        assert!(keys.listing().unwrap_err().contains("no key"));
    }

    #[test]
    fn invalid_etcd_keys_are_named_beside_the_valid_ones() {
        let pairs = [("/web/", ""), ("/web/a", r#"{"address":"a:1","zone":"AZ1"}"#), ("/web/b", "nonsense")];
        let listing =
            Keys::new("/web/", pairs.map(|(key, value)| (key.into(), value.into())).into()).listing();
        let Listing { backends, invalid, .. } = listing.unwrap();
        assert_eq!((backends.len(), backends[0].zone.as_ref().unwrap().as_str()), (1, "az1"));
        assert_eq!(invalid.iter().map(|(_, it)| it.id.clone()).collect::<Vec<_>>(), [None, "b".parse().ok()]);
    }
}
