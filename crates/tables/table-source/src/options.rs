//! Where the rows of a table are.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use http::HeaderValue;
use http::uri::PathAndQuery;
use ringway_backends::{ClientTls, Endpoint, EtcdOptions};
use ringway_table::AnswerLimits;

/// Stands for the key in the URL of a directory.
pub(crate) const KEY: &str = "{key}";

/// A source whose rows can be changed by compare-and-set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SharedSource {
    /// Each key below the prefix is a row. The prefix ends with `/`.
    Etcd(EtcdOptions),
    /// One value in ringway's store has the text of a table's file. The URLs name this value at different members.
    Store(Vec<HttpUrl>, ClientTls),
}

/// A service that says in which pool a key lives.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirectoryOptions {
    /// The URL of a question, with `{key}`.
    pub url: HttpUrl,
    /// The certificates for `https://`.
    pub tls: ClientTls,
    /// How long answers are used.
    pub limits: AnswerLimits,
    /// How long a request waits for an answer.
    pub timeout: Duration,
    /// Is sent with each question.
    pub token: Option<BearerToken>,
}

/// A token for `Authorization: Bearer`. `Debug` does not show it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BearerToken(HeaderValue);

impl BearerToken {
    /// `None` unless the token is one word of ASCII. White space around it is ignored, and so is `Bearer` before it.
    #[must_use]
    pub fn new(text: &str) -> Option<Self> {
        let token = text.trim().trim_start_matches("Bearer ").trim_start();
        let is_word = !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic());
        let mut header = HeaderValue::try_from(format!("Bearer {token}")).ok().filter(|_| is_word)?;
        header.set_sensitive(true);
        Some(Self(header))
    }

    pub(crate) fn header(&self) -> &HeaderValue {
        &self.0
    }
}

/// A URL whose path or query may have `{key}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpUrl {
    /// Scheme, host and port.
    pub endpoint: Endpoint,
    /// Path and query.
    pub path: String,
}

impl DirectoryOptions {
    /// The defaults for a directory at this URL.
    #[must_use]
    pub fn new(url: HttpUrl, tls: ClientTls) -> Self {
        let limits = AnswerLimits {
            fresh: Duration::from_secs(600),
            keep: Duration::from_secs(86_400),
            bytes: 256 << 20,
        };
        Self { url, tls, limits, timeout: Duration::from_millis(900), token: None }
    }
}

impl HttpUrl {
    /// Whether path or query have `{key}`.
    #[must_use]
    pub fn has_key(&self) -> bool {
        self.path.contains(KEY)
    }
}

impl FromStr for HttpUrl {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (scheme, rest) = text.split_once("://").ok_or("it does not begin with http:// or https://")?;
        let (authority, path) = rest.split_at(rest.find('/').ok_or("it has no path")?);
        if authority.contains('{') {
            return Err("only its path or query can have `{key}`");
        }
        if authority.contains('@') {
            return Err("it has a password; a directory gets a secret by `token`");
        }
        let has_port = authority.rsplit_once(':').is_some_and(|(_, port)| !port.ends_with(']'));
        let port = match (has_port, scheme) {
            (true, _) => "",
            (false, "https") => ":443",
            (false, _) => ":80",
        };
        let example = path.replace(KEY, "key");
        if example.contains(['#', '{', '}']) || PathAndQuery::from_str(&example).is_err() {
            return Err("its path has a character that must be percent-encoded");
        }
        Ok(Self { endpoint: format!("{scheme}://{authority}{port}").parse()?, path: path.to_owned() })
    }
}

impl fmt::Display for HttpUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.endpoint, self.path)
    }
}

impl fmt::Display for SharedSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Etcd(etcd) => write!(f, "etcd {}", etcd.prefix),
            Self::Store(urls, _) => write!(f, "store {}", urls.first().map_or("", |url| &url.path)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_one_word_that_debug_does_not_show() {
        for text in ["s3cret", "s3cret\r\n", "Bearer s3cret"] {
            let token = BearerToken::new(text).unwrap();
            assert!(token.header() == "Bearer s3cret" && !format!("{token:?}").contains("s3cret"));
        }
        assert_eq!(["", "a b", "a\nX-Other: b", "é"].map(BearerToken::new), [None, None, None, None]);
    }

    #[test]
    fn url_gets_the_default_port_and_may_have_the_key_only_after_the_host() {
        let read = |text: &str| text.parse::<HttpUrl>().map(|url| url.to_string());
        assert_eq!(read("http://where/u/{key}"), Ok("http://where:80/u/{key}".to_owned()));
        assert_eq!(read("https://[::1]/?u={key}"), Ok("https://[::1]:443/?u={key}".to_owned()));
        assert_eq!(read("http://a:8/kv/t"), Ok("http://a:8/kv/t".to_owned()));
        for bad in [
            "where/{key}",
            "http://where",
            "http://{key}.a/x",
            "http://a/{user}",
            "http://a/b c",
            "ftp://a/b",
        ] {
            assert!(read(bad).is_err(), "{bad}");
        }
    }
}
