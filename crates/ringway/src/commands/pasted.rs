//! Parses the pasted request of `ringway explain --request`: a URL, a `curl` command or the lines of an HTTP request.

use anyhow::{Context, bail, ensure};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use ringway_admin::api::SampleRequest;

/// Characters that browsers decode when they show a URL, but encode in the request.
const NOT_IN_TARGETS: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'`');
/// Short options of `curl` that are followed by a value.
const CURL_SHORT_VALUES: &str = "AEFHTXbdemou";
/// Long options of `curl` whose value must be skipped, because it says nothing about the route or the key.
const CURL_LONG_VALUES: [&str; 12] = [
    "--cacert",
    "--connect-timeout",
    "--connect-to",
    "--key",
    "--max-time",
    "--output",
    "--proxy",
    "--resolve",
    "--retry",
    "--unix-socket",
    "--user",
    "--write-out",
];

/// Parses a pasted request.
///
/// # Errors
/// The text is neither a URL, nor a `curl` command, nor an HTTP request. The message says what is missing.
pub(crate) fn parse(text: &str) -> anyhow::Result<SampleRequest> {
    let text = text.trim();
    ensure!(
        !text.is_empty(),
        "there is no request: paste a URL, a curl command or the lines of an HTTP request"
    );
    if text.split_whitespace().next() == Some("curl") {
        return parse_curl(text);
    }
    if text.lines().nth(1).is_some() || first_line(text).is_some() {
        return parse_http_lines(text);
    }
    let mut request = SampleRequest { method: "GET".to_owned(), ..SampleRequest::default() };
    set_url(&mut request, text)?;
    Ok(request)
}

/// Sets host and target from a URL. Without a scheme, the URL is a host with a path, or only a path.
fn set_url(request: &mut SampleRequest, url: &str) -> anyhow::Result<()> {
    ensure!(!url.contains(char::is_whitespace), "`{url}` is no URL: write a space in it as `%20`");
    let url = url.split('#').next().unwrap_or_default();
    let rest = url.strip_prefix("http://").or_else(|| url.strip_prefix("https://"));
    let (authority, target) = match rest {
        None if url.starts_with('/') => ("", url),
        rest => {
            let rest = rest.unwrap_or(url);
            rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()))
        }
    };
    let slash = if target.starts_with('/') { "" } else { "/" };
    request.target = format!("{slash}{}", utf8_percent_encode(target, NOT_IN_TARGETS));
    let host = authority.rsplit('@').next().unwrap_or_default();
    request.port = host.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
    let has_host = request.headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("host"));
    if !host.is_empty() && !has_host {
        request.headers.push(("host".to_owned(), host.to_owned()));
    }
    Ok(())
}

/// Parses a request line: `GET /cart/7 HTTP/1.1` or `GET /cart/7`.
fn first_line(line: &str) -> Option<(&str, &str)> {
    let mut words = line.split_whitespace();
    let (method, target) = (words.next()?, words.next()?);
    let has_valid_version = words.next().is_none_or(|word| word.starts_with("HTTP/"));
    let is_method_valid = method.bytes().all(|b| b.is_ascii_uppercase() || b == b'-');
    (has_valid_version && is_method_valid && words.next().is_none()).then_some((method, target))
}

/// Parses the lines of a request from a browser's developer tools, from `curl -v` (with `> ` before each line) or from
/// a packet capture.
fn parse_http_lines(text: &str) -> anyhow::Result<SampleRequest> {
    let is_sent_line = |line: &str| line.trim_start().starts_with('>');
    let has_sent_lines = text.lines().any(is_sent_line);
    let lines = text.lines().filter(|line| !has_sent_lines || is_sent_line(line));
    let mut lines = lines.map(|line| line.trim().trim_start_matches('>').trim()).peekable();
    let mut request = SampleRequest::default();
    let mut url = None;
    if let Some((method, target)) = lines.peek().and_then(|line| first_line(line)) {
        (request.method, url) = (method.to_owned(), Some(target.to_owned()));
        lines.next();
    }
    // An empty line separates the header from the body.
    for line in lines.by_ref().take_while(|line| !line.is_empty()) {
        // For HTTP/2, browsers show pseudo-headers such as `:method: GET`. So skip a colon at the start of the line.
        let colon = line.char_indices().skip(1).find(|(_, c)| *c == ':');
        let (at, _) = colon.with_context(|| format!("`{line}` is no header: write `Name: value`"))?;
        let (name, value) = (line[..at].trim(), line[at + 1..].trim());
        match name {
            ":method" => value.clone_into(&mut request.method),
            ":path" => url = Some(value.to_owned()),
            ":authority" => request.headers.push(("host".to_owned(), value.to_owned())),
            pseudo if pseudo.starts_with(':') => {}
            name => request.headers.push((name.to_owned(), value.to_owned())),
        }
    }
    request.body = Some(lines.collect::<Vec<_>>().join("\n")).filter(|body| !body.is_empty());
    let url = url.context("the first line names no target: it looks like `GET /cart/7 HTTP/1.1`")?;
    if request.method.is_empty() {
        "GET".clone_into(&mut request.method);
    }
    set_url(&mut request, &url)?;
    Ok(request)
}

/// Parses a `curl` command.
fn parse_curl(text: &str) -> anyhow::Result<SampleRequest> {
    // Join continued lines first, because shlex would turn the escaped line feed into an empty word.
    let text = text.replace("\\\r\n", " ").replace("\\\n", " ");
    let words = shlex::split(&text).context("the curl command has a quote that does not end")?;
    let mut request = SampleRequest::default();
    let (mut method, mut url) = (None, None);
    let mut words = words.into_iter().skip(1);
    while let Some(word) = words.next() {
        let (option, attached) = short_option(&word).unwrap_or((word.as_str(), ""));
        let mut value = || match attached {
            "" => words.next().with_context(|| format!("the curl command ends after `{option}`")),
            attached => Ok(attached.to_owned()),
        };
        match option {
            "-X" | "--request" => method = Some(value()?),
            "-H" | "--header" => {
                let header = value()?;
                let (name, text) = header.split_once(':').unwrap_or((header.trim_end_matches(';'), ""));
                request.headers.push((name.trim().to_owned(), text.trim().to_owned()));
            }
            "-b" | "--cookie" => request.headers.push(("cookie".to_owned(), value()?)),
            "-I" | "--head" => method = method.or(Some("HEAD".to_owned())),
            "-T" | "--upload-file" => {
                request.body =
                    Some(value()?).filter(|file| file.ends_with(".json")).map(|file| format!("@{file}"));
                method = method.or(Some("PUT".to_owned()));
            }
            "-F" | "--form" => {
                value()?;
                method = method.or(Some("POST".to_owned()));
            }
            data if ["-d", "--json"].contains(&data) || data.starts_with("--data") => {
                request.body = Some(value()?);
                method = method.or(Some("POST".to_owned()));
            }
            "-E" | "--cert" => {
                value()?;
                request.certificate = true;
            }
            "--url" => url = Some(value()?),
            "-A" | "--user-agent" => request.headers.push(("user-agent".to_owned(), value()?)),
            "-e" | "--referer" => request.headers.push(("referer".to_owned(), value()?)),
            "-m" | "-o" | "-u" => drop(value()?),
            known if CURL_LONG_VALUES.contains(&known) => drop(value()?),
            flag if flag.starts_with('-') => {}
            _ if url.is_some() => bail!("the curl command names two URLs: explain one after the other"),
            _ => url = Some(word),
        }
    }
    request.method = method.unwrap_or_else(|| "GET".to_owned());
    set_url(&mut request, &url.context("the curl command names no URL")?)?;
    Ok(request)
}

/// Finds the first option that takes a value, or `-I`, in a group of short options such as `-sXPOST`. Also returns
/// the text after that option (here `POST`), which may be empty.
fn short_option(word: &str) -> Option<(&str, &str)> {
    let letters = word.strip_prefix('-').filter(|letters| !letters.starts_with('-'))?;
    let at = letters.find(|letter| letter == 'I' || CURL_SHORT_VALUES.contains(letter))?;
    let (letter, attached) = letters[at..].split_at(1);
    let option = ["-A", "-E", "-F", "-H", "-I", "-T", "-X", "-b", "-d", "-e", "-m", "-o", "-u"];
    option.into_iter().find(|option| option.ends_with(letter)).map(|option| (option, attached))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> String {
        let SampleRequest { method, target, headers, .. } = parse(text).unwrap();
        let headers: Vec<_> = headers.iter().map(|(name, value)| format!("{name}={value}")).collect();
        format!("{method} {target} {}", headers.join(" "))
    }

    #[test]
    fn explain_command_takes_host_and_path_from_a_pasted_url() {
        for (url, request) in [
            ("https://shop.example/cart/7?x=1#top", "GET /cart/7?x=1 host=shop.example"),
            ("shop.example:8080/cart/7", "GET /cart/7 host=shop.example:8080"),
            (" /cart/7\n", "GET /cart/7 "),
            ("http://me:secret@shop.example", "GET / host=shop.example"),
            ("http://shop.example?a=b", "GET /?a=b host=shop.example"),
            ("http://shop.example/Körbe/%2F", "GET /K%C3%B6rbe/%2F host=shop.example"),
        ] {
            assert_eq!(read(url), request, "{url}");
        }
        assert!(parse("").is_err() && parse("a b").is_err());
    }

    #[test]
    fn explain_command_takes_method_path_and_headers_from_a_pasted_request() {
        let plain = "PUT /cart/7 HTTP/1.1\r\nHost: shop\r\nX-User: Ann Lee\r\n\r\nbody: no header";
        assert_eq!(read(plain), "PUT /cart/7 Host=shop X-User=Ann Lee");
        let verbose = "*   Trying 127.0.0.1\n> GET /cart/7 HTTP/2\n> host: shop\n> \n< HTTP/2 200";
        assert_eq!(read(verbose), "GET /cart/7 host=shop");
        let browser = ":authority: shop\n:method: POST\n:path: /cart/7\n:scheme: https\ncookie: a=b:c";
        assert_eq!(read(browser), "POST /cart/7 host=shop cookie=a=b:c");
        assert_eq!(read("GET /cart/7"), "GET /cart/7 ");
        assert!(parse("Host: shop\nX-User: a").unwrap_err().to_string().contains("no target"));
        assert!(parse("GET / HTTP/1.1\nnonsense").is_err());
    }

    #[test]
    fn explain_command_takes_method_url_and_headers_from_a_pasted_curl_command() {
        let copied = "curl 'https://shop.example/cart/7' \\\n  -H 'x-user: Ann Lee' \\\n  -b 'session=42' --compressed";
        assert_eq!(read(copied), "GET /cart/7 x-user=Ann Lee cookie=session=42 host=shop.example");
        assert_eq!(read(&copied.replace('\n', "\r\n")), read(copied));
        assert_eq!(read("curl -sXDELETE -o /dev/null http://a/b"), "DELETE /b host=a");
        assert_eq!(read("curl -sI http://a/b"), "HEAD /b host=a");
        assert_eq!(read("curl --data-raw '{}' http://a/b"), "POST /b host=a");
        assert_eq!(read("curl -H 'Host: c' http://a/b"), "GET /b Host=c");
        for bad in ["curl", "curl 'http://a", "curl -H", "curl http://a http://b"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
