//! The hosts that a route matches.

use std::fmt;
use std::str::FromStr;

use super::TemplateError;

/// A host name, or `*.suffix` for all names below the suffix. Case and port are ignored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostPattern(Vec<HostName>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct HostName {
    /// Begins with a dot if `is_wildcard` is set.
    name: String,
    is_wildcard: bool,
}

impl FromStr for HostPattern {
    type Err = TemplateError;

    fn from_str(text: &str) -> Result<Self, TemplateError> {
        let error = |problem| Err(TemplateError { template: text.to_owned(), problem });
        let (name, is_wildcard) = match text.strip_prefix('*') {
            Some(suffix) if suffix.len() > 1 && suffix.starts_with('.') => (suffix, true),
            Some(_) => return error("a pattern of hosts is `*.` and a name"),
            None => (text, false),
        };
        // `shop.example.` is the same host as `shop.example`.
        let name = name.strip_suffix('.').unwrap_or(name);
        let is_host_byte = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_');
        let is_ip_literal = name.starts_with('[') && name.ends_with(']');
        if !name.is_ascii() {
            return error("clients send a host with non-ASCII letters in its `xn--` form, so write that");
        }
        if name.is_empty() || !(is_ip_literal || name.bytes().all(is_host_byte)) {
            return error("a host is letters, digits, `-`, `_` and `.`, without a port");
        }
        Ok(Self(vec![HostName { name: name.to_ascii_lowercase(), is_wildcard }]))
    }
}

impl HostPattern {
    /// A pattern that matches the hosts of both.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self([self.0, other.0].concat())
    }

    /// Whether this pattern matches every host that `other` matches.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        other.0.iter().all(|other| self.0.iter().any(|own| own.covers(other)))
    }

    /// Whether some host matches both patterns.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        other.0.iter().any(|other| self.0.iter().any(|own| own.covers(other) || other.covers(own)))
    }

    /// Each name, without the `*` of a wildcard.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|it| it.name.as_str())
    }

    /// Whether the pattern matches a host without a port. A final dot is ignored.
    #[must_use]
    pub fn matches(&self, host: &str) -> bool {
        self.0.iter().any(|name| name.matches(host))
    }
}

impl HostName {
    fn covers(&self, other: &Self) -> bool {
        match (self.is_wildcard, other.is_wildcard) {
            (false, true) => false,
            (true, true) => other.name.ends_with(&self.name),
            _ => self.matches(&other.name),
        }
    }

    fn matches(&self, host: &str) -> bool {
        let host = host.strip_suffix('.').unwrap_or(host);
        if !self.is_wildcard {
            return host.eq_ignore_ascii_case(&self.name);
        }
        let Some(start) = host.len().checked_sub(self.name.len()) else { return false };
        start > 0 && host.is_char_boundary(start) && host[start..].eq_ignore_ascii_case(&self.name)
    }
}

impl fmt::Display for HostPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |it: &HostName| format!("{}{}", if it.is_wildcard { "*" } else { "" }, it.name);
        f.write_str(&self.0.iter().map(text).collect::<Vec<_>>().join(" "))
    }
}
