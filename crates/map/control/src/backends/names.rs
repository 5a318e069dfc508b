//! Makes ids and zones of backends from their names in other systems.
//!
//! The placement depends on these ids. So the same name must give the same id in every proxy, and after every restart
//! and upgrade.

use ringway_topology::{NodeId, ZoneName};
use xxhash_rust::xxh3::xxh3_64;

/// Number of bytes kept of a name that is too long. `-` and 16 hex digits follow them.
const PREFIX_BYTES: usize = 46;

/// Makes an id of `text`: in lower case, and with `-` for characters that ids may not have. If the text is too long,
/// the id is the beginning of the text and a hash of the whole text.
///
/// # Errors
/// `text` has no letter or digit.
pub fn node_id(text: &str) -> Result<NodeId, String> {
    let sanitize = |c: char| match c.to_ascii_lowercase() {
        c @ ('a'..='z' | '0'..='9' | '.') => c,
        _ => '-',
    };
    let name: String = text.chars().map(sanitize).collect();
    let name = trim(&name);
    let shortened = || format!("{}-{:016x}", trim(&name[..PREFIX_BYTES]), xxh3_64(text.as_bytes()));
    let id = NodeId::new(name)
        .or_else(|error| if name.len() > PREFIX_BYTES { NodeId::new(&shortened()) } else { Err(error) });
    id.map_err(|_| format!("`{}` holds no letter or digit that a name could be made of", text.escape_debug()))
}

/// Makes a zone of `text`, as [`node_id`] makes an id. A text without a Latin letter or a digit gives a hash, and a
/// blank text gives no zone.
#[must_use]
pub fn zone_name(text: &str) -> Option<ZoneName> {
    if text.trim().is_empty() {
        return None;
    }
    let hashed = |_| format!("zone-{:016x}", xxh3_64(text.as_bytes()));
    ZoneName::new(&node_id(text).map_or_else(hashed, |id| id.to_string())).ok()
}

fn trim(name: &str) -> &str {
    name.trim_matches(['-', '.'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_from_registries_are_converted_to_valid_node_ids() {
        let name = |text: &str| node_id(text).unwrap().to_string();
        assert_eq!(name("cache-0"), "cache-0");
        assert_eq!(name("Cache_0.Example"), "cache-0.example");
        assert_eq!(name("10.0.0.1:8080"), "10.0.0.1-8080");
        assert_eq!(name("::1"), "1");
        assert_eq!(name("größe"), "gr--e");
        assert!(node_id("_").is_err() && node_id("").is_err());
    }

    #[test]
    fn long_names_are_shortened_to_stable_distinct_node_ids() {
        let task =
            |end: &str| node_id(&format!("_nomad-task-6f1c-{}-{end}", "x".repeat(80))).unwrap().to_string();
        assert_ne!(task("a"), task("b"));
        assert_eq!(
            task("a"),
            "nomad-task-6f1c-xxxxxxxxxxxxxxxxxxxxxxxxxxxxxx-80d382765390199a",
            "keys belong to it"
        );
    }

    #[test]
    fn zones_from_registries_are_converted_and_valid_ones_stay() {
        let zone = |text: &str| zone_name(text).map(|zone| zone.to_string());
        let longest = "a".repeat(63);
        for (text, name) in
            [("AZ1", "az1"), ("eu_west", "eu-west"), ("a--1.b", "a--1.b"), (&longest, &longest)]
        {
            assert_eq!(zone(text).as_deref(), Some(name));
        }
        assert_eq!(zone(" "), None);
        assert!(zone("東京").is_some() && zone("東京") != zone("大阪"));
    }
}
