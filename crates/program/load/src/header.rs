//! Headers that the user adds to requests. Their values may be secrets, so no message or report shows them.
//! The same holds for the credentials in the user's commands.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::sync::LazyLock;

use regex_lite::{Match, Regex};

use crate::options::OptionsError;
use crate::target::{KEY_PLACEHOLDER, Target, Template};

/// Headers whose values are no secrets.
const PUBLIC: [&str; 9] = [
    "accept",
    "accept-encoding",
    "accept-language",
    "cache-control",
    "connection",
    "content-type",
    "host",
    "origin",
    "user-agent",
];
/// Parts of the names of headers and variables with credentials.
const CREDENTIAL_NAMES: [&str; 9] =
    ["auth", "cookie", "credential", "key", "pass", "pwd", "secret", "session", "token"];
/// The words before the credentials in `Authorization` that are long enough to be taken for secrets.
const SCHEMES: [&str; 4] = ["apikey", "bearer", "digest", "negotiate"];
/// Longer sequences of letters are more likely tokens than words.
const WORD_BYTES_MAX: usize = 12;
/// Shorter words also occur in ordinary text, and are not hidden there.
const SECRET_BYTES_MIN: usize = 6;
/// The text in place of a secret.
pub(crate) const HIDDEN: &str = "(hidden)";

/// The usual places of credentials in a command. The one group that takes part in a match is the secret.
static CREDENTIALS: LazyLock<Regex> = LazyLock::new(|| {
    // A quote after the start of a secret may close an earlier one, as in `'http://host/?token=x'`.
    let word = r#"("[^"\s][^"]*"|'[^'\s][^']*'|[^\s"'`;&|]+(?:["'][^\s"'`;&|]+)*)"#;
    let name = r"(?i:pass(?:word|wd|phrase)?|secret(?:[-_](?:access[-_])?key)?|token|api[-_]?key|auth|bearer|cookie)";
    let after_colon = format!(r#"(?:"[^":]*:([^"]+)"|'[^':]*:([^']+)'|[^\s:]*:{word})"#);
    let login = r"://[^\s:/@]*:([^\s/]+)@";
    let flag = r#"\s(?:-[a-zA-Z]*[uUH]|--(?:proxy-)?(?:user|header))[\s=\\]*"#;
    let places = [
        login.to_owned(),
        r"https?://([^\s:/@]+)@".to_owned(),
        format!(r#"{name}": *"([^"]+)""#),
        // The colon of a URL, as in `redis-cli -u URL`, begins no password.
        format!(r#"{flag}(?:["']?\w+(?:{login}|://)|{after_colon})"#),
        format!(r"(?:{name}=|--[\w-]*{name} +|(?:redis|valkey)-cli[^\n;&|]* -a +|curl[^\n;&|]* -b +){word}"),
        r#"(?i:authorization): *([^\n"'`]+)"#.to_owned(),
    ];
    Regex::new(&places.join("|")).expect("the pattern is constant")
});

/// A request header. The key replaces `{key}` in its value.
#[derive(Clone, PartialEq, Eq)]
pub struct Header {
    pub(crate) name: String,
    pub(crate) value: Template,
}

/// Texts that must not appear in a report.
#[derive(Debug, Clone, Default)]
pub(crate) struct Secrets {
    texts: Vec<String>,
    /// Values of ordinary headers, like `server`. They are not hidden inside longer words.
    words: Vec<String>,
    /// The values and names of the environment's variables that a command may print.
    variables: Vec<(String, String)>,
    /// A header like `Authorization` has the key.
    pub(crate) has_keys: bool,
}

/// The text without the passwords, tokens and header values that stand in the usual places of a command or a URL.
#[must_use]
pub fn without_credentials(text: &str) -> String {
    let (mut shown, mut end) = (String::new(), 0);
    for secret in credentials(text) {
        shown.extend([&text[end..secret.start()], HIDDEN]);
        end = secret.end();
    }
    shown + &text[end..]
}

fn credentials(text: &str) -> impl Iterator<Item = Match<'_>> {
    CREDENTIALS.captures_iter(text).filter_map(|groups| groups.iter().skip(1).flatten().next())
}

fn names_credential(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    CREDENTIAL_NAMES.iter().any(|part| name.contains(part))
}

/// Whether a text is like `staging` or `Tenant-`.
fn is_plain_word(text: &str) -> bool {
    let word = text.trim_matches(['-', '_', '.', ':', '/', ' ']);
    let rest = word.strip_prefix(|c: char| c.is_ascii_alphabetic());
    word.len() <= WORD_BYTES_MAX
        && rest.is_some_and(|rest| rest.bytes().all(|byte| byte.is_ascii_lowercase()))
}

/// The names after the `$` signs of a command.
fn variables_of(command: &str) -> impl Iterator<Item = &str> {
    let is_end = |c: char| !c.is_ascii_alphanumeric() && c != '_';
    command.split('$').skip(1).filter_map(move |rest| rest.trim_start_matches('{').split(is_end).next())
}

impl Header {
    pub(crate) fn is(&self, name: &str) -> bool {
        self.name.eq_ignore_ascii_case(name)
    }

    /// Whether HTTP/2 forbids the header (RFC 9113, 8.2.2).
    pub(crate) fn is_of_connection(&self) -> bool {
        ["connection", "keep-alive", "proxy-connection", "te", "upgrade"].iter().any(|name| self.is(name))
    }

    fn has_key_as_credential(&self) -> bool {
        let is_credential = |sign| credentials(&format!("{}{sign}x", self.name)).next().is_some();
        self.value.with(KEY_PLACEHOLDER).contains(KEY_PLACEHOLDER)
            && ['=', ':'].into_iter().any(is_credential)
    }
}

/// `Name: value`.
impl FromStr for Header {
    type Err = OptionsError;

    fn from_str(text: &str) -> Result<Self, OptionsError> {
        let split = text.split_once(':').map(|(name, value)| (name.trim(), value.trim_matches([' ', '\t'])));
        let Some((name, value)) = split.filter(|(name, _)| name.parse::<http::HeaderName>().is_ok()) else {
            return Err(OptionsError("a header has no valid name; write it like 'X-User: {key}'".to_owned()));
        };
        let header = Self { name: name.to_owned(), value: Template::new(value) };
        let problem = if value.contains(['\r', '\n']) {
            "has a line end in its value; remove it, and give each header on its own"
        } else if value.contains(|c: char| c.is_ascii_control() && c != '\t') {
            "has a control character in its value; remove it"
        } else if header.is("content-length") || header.is("transfer-encoding") {
            "is set by the load; --value-bytes sets the size of a body"
        } else {
            return Ok(header);
        };
        Err(OptionsError(format!("the header {name} {problem}")))
    }
}

impl fmt::Debug for Header {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Header").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Secrets {
    /// The passwords and header values of the targets, the credentials in the commands, and the words of these values,
    /// such as a token after `Bearer`.
    pub(crate) fn of<'t>(
        targets: impl Iterator<Item = &'t Target>,
        commands: impl Iterator<Item = &'t String>,
    ) -> Self {
        let mut secrets = Self::default();
        for secret in commands.flat_map(|command| credentials(command)) {
            secrets.add(secret.as_str().trim(), true);
        }
        for target in targets {
            secrets.texts.extend(target.redis.as_ref().and_then(|session| session.password.clone()));
            if let Some((_, query)) = target.path(KEY_PLACEHOLDER).split_once('?') {
                secrets.add(query, false);
            }
            secrets.has_keys |= target.headers.iter().any(Header::has_key_as_credential);
            for header in target.headers.iter().filter(|header| !PUBLIC.iter().any(|name| header.is(name))) {
                secrets.add(&header.value.with(KEY_PLACEHOLDER), names_credential(&header.name));
            }
        }
        secrets
    }

    /// Adds the variables that `commands` or secrets use, and those with the names of credentials. A script may print them.
    pub(crate) fn with_environment<'t>(mut self, commands: impl Iterator<Item = &'t String>) -> Self {
        let used = Vec::from_iter(commands.flat_map(|command| variables_of(command)));
        for (name, value) in std::env::vars_os() {
            let (name, value) = (name.to_string_lossy(), value.to_string_lossy());
            let is_in_secret =
                !is_plain_word(&value) && self.texts.iter().any(|secret| secret.contains(&*value));
            if is_in_secret || names_credential(&name) || used.contains(&&*name) {
                // `echo $NAME` joins the lines of a value.
                let lines = value.lines().map(str::trim).filter(|line| line.len() >= SECRET_BYTES_MIN);
                self.variables.extend(lines.map(|line| (line.to_owned(), format!("${{{name}}}"))));
            }
        }
        self
    }

    /// Adds a value and its words. Plain words are secrets only in credentials, and not as the name in `name=value`.
    fn add(&mut self, value: &str, is_credential: bool) {
        if !is_credential && is_plain_word(value) && value.len() >= SECRET_BYTES_MIN {
            self.words.push(value.to_owned());
        }
        let is_name = |word: &str| {
            let is_before_value =
                |rest: &str| rest.starts_with('=') && rest[1..].starts_with(|c| !"=; ".contains(c));
            SCHEMES.iter().any(|scheme| word.trim().eq_ignore_ascii_case(scheme))
                || value.split(word).skip(1).all(is_before_value)
        };
        let is_secret = |word: &&str| {
            word.len() >= SECRET_BYTES_MIN && (!is_plain_word(word) || is_credential && !is_name(word))
        };
        for part in value.split(KEY_PLACEHOLDER) {
            let words = part.split([' ', '\t', ';', ',', '=', ':', '|', '&', '@', '"', '\'']).chain([part]);
            self.texts.extend(words.filter(is_secret).map(str::to_owned));
        }
    }

    /// As [`Self::shown`], with the names of variables in place of their values.
    pub(crate) fn shown_output(&self, output: &str) -> String {
        self.without_fragments(&self.replaced(output, &self.variables))
    }

    /// Hides the long parts of secrets that a command has cut or wrapped.
    fn without_fragments(&self, text: &str) -> String {
        const FRAGMENT_BYTES_MIN: usize = 16;
        let secrets = self
            .texts
            .iter()
            .chain(self.variables.iter().filter(|(_, name)| names_credential(name)).map(|(value, _)| value));
        let fragments = secrets.flat_map(|secret| secret.as_bytes().windows(FRAGMENT_BYTES_MIN));
        let (fragments, mut shown, mut hidden_until) = (BTreeSet::from_iter(fragments), String::new(), 0);
        for (at, character) in text.char_indices() {
            if text.as_bytes().get(at..at + FRAGMENT_BYTES_MIN).is_some_and(|part| fragments.contains(part)) {
                shown.push_str(if at >= hidden_until { HIDDEN } else { "" });
                hidden_until = at + FRAGMENT_BYTES_MIN;
            } else if at >= hidden_until {
                shown.push(character);
            }
        }
        shown
    }

    /// Removes the rest of a secret from the start of a text whose beginning is cut off.
    pub(crate) fn after_cut_secret<'t>(&self, text: &'t str) -> &'t str {
        let text = text.trim_start_matches(char::REPLACEMENT_CHARACTER);
        let secrets = self.texts.iter().chain(self.variables.iter().map(|(value, _)| value));
        let ends = secrets.flat_map(|secret| secret.char_indices().map(|(at, _)| &secret[at..]));
        ends.filter_map(|end| text.strip_prefix(end)).min_by_key(|rest| rest.len()).unwrap_or(text)
    }

    /// A text as a report may show it: without the secrets, and without control characters but line ends and tabs.
    pub(crate) fn shown(&self, text: &str) -> String {
        self.replaced(text, &[])
    }

    fn replaced(&self, text: &str, variables: &[(String, String)]) -> String {
        let mut secrets = Vec::from_iter(self.texts.iter().map(|secret| (secret, HIDDEN)));
        secrets.extend(variables.iter().map(|(value, name)| (value, name.as_str())));
        // A secret may contain a shorter one.
        secrets.sort_by_key(|(secret, _)| Reverse(secret.len()));
        let mut text =
            secrets.iter().fold(text.replace("\r\n", "\n"), |text, (secret, by)| text.replace(*secret, by));
        for word in &self.words {
            let is_whole = |at: &usize| {
                !text[..*at].ends_with(char::is_alphabetic)
                    && !text[at + word.len()..].starts_with(char::is_alphabetic)
            };
            let starts = Vec::from_iter(text.rmatch_indices(word).map(|(at, _)| at).filter(is_whole));
            for at in starts {
                text.replace_range(at..at + word.len(), HIDDEN);
            }
        }
        let text = without_credentials(&text);
        text.replace(|c: char| c.is_control() && !matches!(c, '\n' | '\t'), "\u{fffd}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_header_is_refused_without_its_value() {
        for (text, cause) in [
            ("X-Token: hunter22\r\nX-Admin: 1", "line end"),
            ("X-Token: hunter22\r", "line end"),
            ("X-Token: hunter22\0", "control character"),
            ("Bearer hunter22", "no valid name"),
            ("X Token: hunter22", "no valid name"),
            ("content-LENGTH: hunter22", "--value-bytes"),
        ] {
            let message = text.parse::<Header>().unwrap_err().to_string();
            assert!(message.contains(cause) && !message.contains("hunter22"), "{message}");
        }
    }

    #[test]
    fn header_values_and_their_words_are_hidden() {
        let headers = ["Authorization: Bearer hunter22", "Cookie: a=b; id=c2VjcmV0==", "Accept: text/plain"];
        let with_header = |target: Target, header: &&str| target.with_header(header.parse().unwrap());
        let target = headers.iter().fold("http://h".parse().unwrap(), with_header);
        let hidden = Secrets::of([&target].into_iter(), [].iter())
            .shown("Bearer hunter22, hunter22, c2VjcmV0, text/plain");
        assert_eq!(hidden, "(hidden), (hidden), (hidden), text/plain");
        assert!(!format!("{target:?}").contains("hunter22"));
    }

    #[test]
    fn token_inside_a_header_is_hidden_whatever_sets_it_apart() {
        for header in ["Authorization: Bearer 12|swordfish", "Cookie: s=swordfish&u=1", "X-Pwd: swordfish"] {
            let target = "http://h".parse::<Target>().unwrap().with_header(header.parse().unwrap());
            assert_eq!(Secrets::of([&target].into_iter(), [].iter()).shown("-pswordfish"), "-p(hidden)");
        }
    }

    #[test]
    fn credentials_of_a_command_are_hidden_in_it_and_in_its_output() {
        for (command, shown) in [
            (
                "curl 'h?token=PW' -H 'X-Key: PW' && echo 'a'",
                "curl 'h?token=(hidden)' -H 'X-Key:(hidden)' && echo 'a'",
            ),
            ("curl \"h?token=\" -H \"X-Key: PW\"", "curl \"h?token=\" -H \"X-Key:(hidden)\""),
            ("AWS_SECRET_ACCESS_KEY=PW aws", "AWS_SECRET_ACCESS_KEY=(hidden) aws"),
            ("curl -b PW https://PW@h", "curl -b (hidden) https://(hidden)@h"),
            ("curl -d '{\"password\": \"PW\"}'", "curl -d '{\"password\": \"(hidden)\"}'"),
            ("curl -u me:PW h", "curl -u me:(hidden) h"),
            ("curl -fsSu 'me:PW x' h", "curl -fsSu 'me:(hidden)' h"),
            ("curl -ume:'PW'; ls", "curl -ume:(hidden); ls"),
            ("curl --user=me:PW h", "curl --user=me:(hidden) h"),
            ("curl -H \"X-Key: PW\" h", "curl -H \"X-Key:(hidden)\" h"),
            ("curl https://me:PW@h/a", "curl https://me:(hidden)@h/a"),
            ("curl 'h/?access_token=PW&a=b'", "curl 'h/?access_token=(hidden)&a=b'"),
            ("redis-cli -u redis://:PW@h ping", "redis-cli -u redis://:(hidden)@h ping"),
            ("redis-cli -p 1 -a PW ping", "redis-cli -p 1 -a (hidden) ping"),
            ("PGPASSWORD=PW psql", "PGPASSWORD=(hidden) psql"),
            ("wget --http-password PW h", "wget --http-password (hidden) h"),
            ("echo Authorization: Basic PW", "echo Authorization: (hidden)"),
        ] {
            assert_eq!(Secrets::default().shown(command), shown);
            let secrets = Secrets::of([].iter(), [command.replace("PW", "hunter22")].iter());
            assert_eq!(secrets.shown("wrong: hunter22"), "wrong: (hidden)", "{command}");
        }
        for command in [
            "ringway drain n3 --token-file t --admin http://h:1/a@b",
            "redis-cli -u redis://h:1 ping; ls -a x",
            "sort -u a | ssh me@h",
        ] {
            assert_eq!(without_credentials(command), command);
        }
    }

    #[test]
    fn keys_are_secrets_only_in_a_header_for_credentials() {
        let has_keys = |header: &str| {
            let mut target: Target = "http://h/kv/{key}".parse().unwrap();
            target.headers.push(header.parse().unwrap());
            Secrets::of([&target].into_iter(), [].iter()).has_keys
        };
        assert!(
            ["Authorization: Bearer {key}", "X-Api-Key: {key}", "Cookie: s={key}"].into_iter().all(has_keys)
        );
        assert!(!["X-User: {key}", "Authorization: Bearer x"].into_iter().any(has_keys));
    }

    #[test]
    fn redis_password_is_hidden_however_short_it_is() {
        let target = "redis://h".parse::<Target>().unwrap().with_redis_password(Some("pw1".to_owned()));
        assert_eq!(Secrets::of([&target].into_iter(), [].iter()).shown("AUTH pw1"), "AUTH (hidden)");
    }
}
