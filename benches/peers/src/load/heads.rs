//! The request heads that the load sends.

use std::str::FromStr;

use anyhow::{Result, bail};

use super::KEYS;
use crate::http::Kind;

/// The fields of a browser's navigation, except for its cookies.
const BROWSER_FIELDS: &str = "\
    Connection: keep-alive\r\n\
    Cache-Control: max-age=0\r\n\
    sec-ch-ua: \"Chromium\";v=\"140\", \"Not=A?Brand\";v=\"24\"\r\n\
    sec-ch-ua-mobile: ?0\r\n\
    sec-ch-ua-platform: \"Linux\"\r\n\
    Upgrade-Insecure-Requests: 1\r\n\
    User-Agent: Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/140.0.0.0 Safari/537.36\r\n\
    Accept: text/html,application/xhtml+xml,application/xml;q=0.9,image/avif,image/webp,image/apng,*/*;q=0.8\r\n\
    Sec-Fetch-Site: same-origin\r\n\
    Sec-Fetch-Mode: navigate\r\n\
    Sec-Fetch-User: ?1\r\n\
    Sec-Fetch-Dest: document\r\n\
    Referer: https://bench.example/orders?page=2&sort=date\r\n\
    Accept-Encoding: gzip, deflate, br, zstd\r\n\
    Accept-Language: en-GB,en;q=0.9,de;q=0.8\r\n";
/// Number of a browser's cookies before the one with the key, and the length of their values.
const OTHER_COOKIES: usize = 12;
const COOKIE_BYTES: usize = 100;

/// Who seems to send the requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Style {
    /// Three short fields.
    Plain,
    /// The same, and the path has `%20` and `%2F`.
    Escapes,
    /// 2 kB of fields. The last cookie, `session`, differs for each key.
    Browser,
}

impl FromStr for Style {
    type Err = anyhow::Error;

    fn from_str(name: &str) -> Result<Self> {
        match name {
            "plain" => Ok(Self::Plain),
            "escapes" => Ok(Self::Escapes),
            "browser" => Ok(Self::Browser),
            _ => bail!("there are plain, escapes and browser"),
        }
    }
}

/// One request head for each of [`KEYS`] keys. `fields` are whole lines.
pub(super) fn heads(method: &str, kind: Kind, style: Style, fields: &str) -> Vec<Vec<u8>> {
    let letter = kind.letter();
    let head = |key: usize| {
        let name = match style {
            Style::Plain | Style::Browser => "key",
            Style::Escapes => "annual%20reports%2Fkey",
        };
        let usual = match style {
            Style::Plain | Style::Escapes => "User-Agent: bench-peer\r\nAccept: */*\r\n".to_owned(),
            Style::Browser => format!("{BROWSER_FIELDS}Cookie: {}session={key:032}\r\n", other_cookies()),
        };
        format!(
            "{method} /kv/{letter}-{name}-{key:06} HTTP/1.1\r\nHost: bench.example\r\n{usual}{fields}\r\n"
        )
    };
    (0..KEYS).map(|key| head(key).into_bytes()).collect()
}

fn other_cookies() -> String {
    let value = "c".repeat(COOKIE_BYTES);
    (0..OTHER_COOKIES).map(|number| format!("pref_{number}={value}; ")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn head_of_a_browser_has_2_kb() {
        let length = heads("GET", Kind::Small, Style::Browser, "")[0].len();
        assert!((2_000..2_200).contains(&length), "{length} bytes");
    }
}
