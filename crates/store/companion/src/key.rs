//! The key of a path. It has the bytes that a proxy's route with the same template hashes.

use std::fmt;
use std::str::FromStr;

/// A template must fit into a record of gossip.
const PREFIX_BYTES_MAX: usize = 160;

/// Where paths have their key: `/PREFIX/{name...}` or `/PREFIX/{name}/**`. A path without the prefix is its own key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyRule {
    /// Begins and ends with `/`.
    prefix: String,
    /// The key is the segment after the prefix, and not all the rest.
    is_segment: bool,
}

/// The key in one path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PathKey<'p> {
    /// The path up to the end of the key.
    pub(crate) root: &'p [u8],
    /// The key itself.
    pub(crate) hashed: &'p [u8],
    /// The paths below `root` have this key, too.
    pub(crate) has_subpaths: bool,
}

impl KeyRule {
    /// `/{key...}`.
    #[must_use]
    pub fn whole_path() -> Self {
        Self { prefix: "/".to_owned(), is_segment: false }
    }

    /// `/{key}/**`, which is S3's bucket.
    #[must_use]
    pub fn first_segment() -> Self {
        Self { prefix: "/".to_owned(), is_segment: true }
    }

    /// The key of a decoded path. `None` for a directory that may have several keys.
    pub(crate) fn key_of<'p>(&self, path: &'p [u8]) -> Option<PathKey<'p>> {
        let prefix = self.prefix.as_bytes();
        let rest = path.strip_prefix(prefix);
        if let Some(rest) = rest
            && self.is_segment
        {
            let hashed = rest.split(|byte| *byte == b'/').next().filter(|segment| !segment.is_empty())?;
            return Some(PathKey { root: &path[..prefix.len() + hashed.len()], hashed, has_subpaths: true });
        }
        let is_above_prefix = prefix.strip_prefix(path).is_some_and(|below| below.starts_with(b"/"));
        if path.ends_with(b"/") || is_above_prefix {
            return None;
        }
        Some(PathKey { root: path, hashed: rest.unwrap_or(&path[1..]), has_subpaths: false })
    }
}

impl FromStr for KeyRule {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const FORMS: &str = "write a path with one key, like `/{path...}` or `/users/{id}/**`";
        let (prefix, rest) = text.split_once('{').ok_or(FORMS)?;
        let (name, tail) = rest.split_once('}').ok_or(FORMS)?;
        let is_segment = match (name.strip_suffix("..."), tail) {
            (Some(_), "") => false,
            (None, "" | "/**") => true,
            _ => return Err(FORMS),
        };
        let is_literal =
            !prefix.contains(['*', '%']) && !prefix.contains("//") && !prefix.contains(char::is_control);
        if !prefix.starts_with('/') || !prefix.ends_with('/') || !is_literal {
            return Err(FORMS);
        }
        if prefix.len() > PREFIX_BYTES_MAX {
            return Err("write at most 160 bytes before the key");
        }
        Ok(Self { prefix: prefix.to_owned(), is_segment })
    }
}

/// Equal rules have equal texts, whatever their keys were called.
impl fmt::Display for KeyRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.prefix, if self.is_segment { "{key}/**" } else { "{key...}" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_what_a_route_with_the_same_template_hashes() {
        for (rule, path, expected) in [
            ("/{path...}", "/a/b c", Some(("/a/b c", "a/b c"))),
            ("/{path...}", "/a/", None),
            ("/{path...}", "/", None),
            ("/kv/{key...}", "/kv/a/b", Some(("/kv/a/b", "a/b"))),
            ("/kv/{key...}", "/kvx", Some(("/kvx", "kvx"))),
            ("/kv/{key...}", "/kv", None),
            ("/v1/users/{id}/**", "/v1/users/7", Some(("/v1/users/7", "7"))),
            ("/v1/users/{id}/**", "/v1/users/7/", Some(("/v1/users/7", "7"))),
            ("/v1/users/{id}", "/v1/users/7/a/b", Some(("/v1/users/7", "7"))),
            ("/v1/users/{id}/**", "/v1/users/", None),
            ("/v1/users/{id}/**", "/v1", None),
            ("/v1/users/{id}/**", "/v1/other/a", Some(("/v1/other/a", "v1/other/a"))),
            ("/{bucket}/**", "//a", None),
        ] {
            let key = rule.parse::<KeyRule>().unwrap().key_of(path.as_bytes());
            let expected = expected.map(|(root, hashed)| (root.as_bytes(), hashed.as_bytes()));
            assert_eq!(key.map(|key| (key.root, key.hashed)), expected, "{path} under {rule}");
        }
    }

    #[test]
    fn template_without_exactly_one_final_key_is_refused() {
        for text in
            ["", "/a", "{id}", "/a{id}", "/{a}/{b}", "/{a}/x", "/{a...}/**", "/*/{a}", "/a%20b/{a}", "/{a"]
        {
            assert!(text.parse::<KeyRule>().is_err(), "{text}");
        }
    }
}
