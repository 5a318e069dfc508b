//! The client for etcd's JSON API, which encodes bytes in base64 and 64-bit numbers as text.

use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use ringway_client::Incoming;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::time::timeout;

use crate::endpoint::{ClientTls, Endpoint, Lines};

/// Longest wait for a response. A cluster without a majority answers with an error after 7 s.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// This header makes a member without a leader answer with an error at once. Without it, a watch at a member that is cut
/// off from the majority stays open and reports nothing.
const REQUIRE_LEADER: (&str, &str) = ("Grpc-Metadata-hasleader", "true");
/// In etcd's refusal of a revision that it no longer has.
const COMPACTED: &str = "has been compacted";
/// In the refusal of a revision that a restored etcd has not reached yet.
const FUTURE_REVISION: &str = "future revision";

/// One member of an etcd cluster. Each error is a message that names the member and the cause.
pub struct Gateway {
    endpoint: Endpoint,
    tls: ClientTls,
    login: Option<(String, String)>,
    /// The token of the last login. The token is reused, because etcd takes long to check a password. A token expires
    /// after 5 minutes without use, and ends when its member restarts.
    token: Option<String>,
}

/// A changed key.
#[derive(Debug, PartialEq, Eq)]
pub struct KeyChange {
    /// The key.
    pub key: Vec<u8>,
    /// `None` if the key was deleted.
    pub value: Option<Vec<u8>>,
}

/// One write of a key. After a restore, another write can have the same revision.
#[derive(Clone)]
pub struct KeyWrite(Pair);

/// Why a write has no result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteError {
    /// The cause, for people.
    pub problem: String,
    /// The server has refused the write, so nothing has changed. Otherwise the outcome is unknown.
    pub is_refused: bool,
}

impl From<String> for WriteError {
    fn from(problem: String) -> Self {
        Self { problem, is_refused: false }
    }
}

impl From<WriteError> for String {
    fn from(error: WriteError) -> Self {
        error.problem
    }
}

/// A message of a watch.
#[derive(Debug, PartialEq, Eq)]
pub enum WatchMessage {
    /// Changed keys, and the revision of the last change.
    Changes(Vec<KeyChange>, u64),
    /// A message without changes.
    Nothing,
    /// No message has arrived in time.
    Silence,
    /// The watch has ended, and all keys must be read again.
    End,
}

#[derive(Deserialize)]
struct Transaction {
    header: Header,
    #[serde(default)]
    succeeded: bool,
}

#[derive(Deserialize)]
struct Range {
    header: Header,
    #[serde(default)]
    kvs: Vec<Pair>,
    #[serde(default)]
    more: bool,
    /// Number of all keys in the range. etcd omits 0.
    count: Option<String>,
}

#[derive(Deserialize)]
struct Header {
    revision: String,
}

#[derive(Clone, PartialEq, Eq, Deserialize)]
struct Pair {
    key: String,
    #[serde(default)]
    value: String,
    #[serde(default)]
    mod_revision: String,
    /// 1 for a new key.
    #[serde(default)]
    version: String,
}

#[derive(Deserialize)]
struct Login {
    token: String,
}

/// One line of a watch.
#[derive(Deserialize)]
struct Line {
    result: Option<WatchResult>,
    error: Option<WatchError>,
}

#[derive(Deserialize)]
struct WatchResult {
    /// Set in the first message.
    #[serde(default)]
    created: bool,
    #[serde(default)]
    canceled: bool,
    #[serde(default)]
    compact_revision: String,
    #[serde(default)]
    cancel_reason: String,
    #[serde(default)]
    events: Vec<Event>,
}

#[derive(Deserialize)]
struct WatchError {
    #[serde(default)]
    message: String,
}

#[derive(Deserialize)]
struct Event {
    /// etcd omits this field for `PUT`.
    #[serde(rename = "type", default)]
    kind: String,
    kv: Pair,
}

impl Gateway {
    /// A client that has not logged in yet. `login`: user and password.
    #[must_use]
    pub fn new(endpoint: Endpoint, tls: ClientTls, login: Option<(String, String)>) -> Self {
        Self { endpoint: endpoint.of("etcd"), tls, login, token: None }
    }

    /// Reads all keys with a prefix, and the revision of this state.
    pub(super) async fn read(
        &mut self,
        prefix: &str,
        keys_max: usize,
    ) -> Result<(Vec<(Vec<u8>, Vec<u8>)>, u64), String> {
        let (key, end) = range_of(prefix);
        let message = json!({ "key": key, "range_end": end, "limit": keys_max.to_string() });
        let range: Range = self.call("/v3/kv/range", &message).await?;
        if range.more {
            return Err(format!("etcd has more than {keys_max} keys that begin with `{prefix}`"));
        }
        let revision = self.number(&range.header.revision)?;
        let pairs = range.kvs.iter().map(|pair| Ok((self.bytes(&pair.key)?, self.bytes(&pair.value)?)));
        Ok((pairs.collect::<Result<_, String>>()?, revision))
    }

    /// Passes all keys with a prefix and their values to `each`. Returns the revision of this state.
    pub async fn read_pages(
        &mut self,
        prefix: &str,
        page_keys: usize,
        each: impl FnMut(&[u8], &[u8]),
    ) -> Result<u64, String> {
        Ok(self.read_pages_and_last_write(prefix, page_keys, each).await?.0)
    }

    /// [`Self::read_pages`], and the newest write among these keys.
    pub async fn read_pages_and_last_write(
        &mut self,
        prefix: &str,
        page_keys: usize,
        mut each: impl FnMut(&[u8], &[u8]),
    ) -> Result<(u64, Option<KeyWrite>), String> {
        let (mut key, end) = range_of(prefix);
        // 0 asks for the newest revision.
        let mut revision = 0;
        let (mut newest, mut last_write) = (0, None);
        loop {
            let (limit, at) = (page_keys.to_string(), revision.to_string());
            let message = json!({ "key": key, "range_end": end, "limit": limit, "revision": at });
            let range: Range = self.call("/v3/kv/range", &message).await?;
            if revision == 0 {
                revision = self.number(&range.header.revision)?;
            }
            for pair in &range.kvs {
                each(&self.bytes(&pair.key)?, &self.bytes(&pair.value)?);
                let written = self.number(&pair.mod_revision)?;
                if written > newest {
                    (newest, last_write) = (written, Some(KeyWrite(pair.clone())));
                }
            }
            let Some(last) = range.kvs.last().filter(|_| range.more) else {
                return Ok((revision, last_write));
            };
            key = BASE64_STANDARD.encode([self.bytes(&last.key)?, vec![0]].concat());
        }
    }

    /// The present revision, if the keys with a prefix are as they were at `revision`, when there were `count` of them. Keys
    /// are only added or changed with a higher revision, so the same number shows that none was deleted.
    pub async fn revision_if_unchanged(
        &mut self,
        prefix: &str,
        revision: u64,
        count: usize,
    ) -> Result<Option<u64>, String> {
        let ((key, end), newer) = (range_of(prefix), (revision + 1).to_string());
        let message = json!({ "key": key, "range_end": end, "min_mod_revision": newer, "limit": "1", "keys_only": true });
        let range: Range = self.call("/v3/kv/range", &message).await?;
        let present = self.number(&range.header.revision)?;
        let has_count = self.number(range.count.as_deref().unwrap_or("0"))? == count as u64;
        Ok((range.kvs.is_empty() && has_count && present >= revision).then_some(present))
    }

    /// Whether etcd lacks a write that it once had, as after the restore of a backup. `None`: the key has changed since, and
    /// its history is compacted.
    pub async fn has_lost_write(&mut self, KeyWrite(write): &KeyWrite) -> Result<Option<bool>, String> {
        let message = |at: &str| json!({ "key": write.key, "revision": at });
        match self.call::<Range>("/v3/kv/range", &message(&write.mod_revision)).await {
            Err(problem) if problem.contains(FUTURE_REVISION) => return Ok(Some(true)),
            Err(problem) if problem.contains(COMPACTED) => {}
            range => return Ok(Some(range?.kvs.first() != Some(write))),
        }
        let range: Range = self.call("/v3/kv/range", &message("0")).await?;
        let Some(present) = range.kvs.first() else { return Ok(None) };
        Ok((self.number(&present.mod_revision)? <= self.number(&write.mod_revision)?)
            .then(|| present != write))
    }

    /// The value of a key, and the revision of its last change.
    pub async fn read_key(&mut self, key: &str) -> Result<Option<(Vec<u8>, u64)>, String> {
        let range: Range = self.call("/v3/kv/range", &json!({ "key": BASE64_STANDARD.encode(key) })).await?;
        range
            .kvs
            .first()
            .map(|pair| Ok((self.bytes(&pair.value)?, self.number(&pair.mod_revision)?)))
            .transpose()
    }

    /// Writes or deletes a key if its last change has this revision, which is 0 for an absent key. Returns the new
    /// revision, or `None` if the key has another one. A key keeps its lease.
    ///
    /// The request is sent once, with the login of the read before it: a repeat would report a conflict with itself.
    pub async fn write_key(
        &self,
        key: &str,
        value: Option<&str>,
        revision: u64,
    ) -> Result<Option<u64>, WriteError> {
        let key = BASE64_STANDARD.encode(key);
        let change = match value {
            Some(value) => {
                let (value, keeps_lease) = (BASE64_STANDARD.encode(value), revision != 0);
                json!({ "request_put": { "key": key, "value": value, "ignore_lease": keeps_lease } })
            }
            None => json!({ "request_delete_range": { "key": key } }),
        };
        let compare =
            json!({ "key": key, "target": "MOD", "result": "EQUAL", "mod_revision": revision.to_string() });
        let response =
            self.exchange("/v3/kv/txn", &json!({ "compare": [compare], "success": [change] })).await?;
        // Not 429: etcd can apply a write, and then report that its database is full.
        let is_refused = matches!(response.status().as_u16(), 400 | 401 | 403 | 404 | 413);
        let response = self.accept(response).await.map_err(|problem| WriteError { problem, is_refused })?;
        let result: Transaction = self.endpoint.parse(&self.endpoint.body(response).await?)?;
        Ok(result.succeeded.then(|| self.number(&result.header.revision)).transpose()?)
    }

    /// Starts to watch the keys with a prefix, from `revision` on.
    pub async fn watch(&mut self, prefix: &str, revision: u64) -> Result<Watch<'_>, String> {
        let (key, end) = range_of(prefix);
        // etcd 3.4 accepts a watch from the revision of a compaction, and has lost the deletions of that revision.
        let before =
            json!({ "key": key, "revision": revision.saturating_sub(1).to_string(), "count_only": true });
        let read = self.call::<Range>("/v3/kv/range", &before).await;
        let lacks_revision = match read {
            Err(problem) if is_about_revision(&problem) => true,
            Err(problem) => return Err(problem),
            Ok(_) => false,
        };
        let create = json!({ "key": key, "range_end": end, "start_revision": revision.to_string() });
        let response = self.send("/v3/watch", &json!({ "create_request": create })).await?;
        Ok(Watch {
            gateway: self,
            lines: Lines::new(response.into_body()),
            added_keys: 0,
            last_put: None,
            lacks_revision,
        })
    }

    async fn call<T: DeserializeOwned>(
        &mut self,
        path: &str,
        message: &serde_json::Value,
    ) -> Result<T, String> {
        let response = self.send(path, message).await?;
        self.endpoint.parse(&self.endpoint.body(response).await?)
    }

    /// Sends a request, and returns a response with status 200. Logs in first if the cluster needs a login. If etcd
    /// refuses a reused token, the request is repeated after another login.
    async fn send(&mut self, path: &str, message: &serde_json::Value) -> Result<Response<Incoming>, String> {
        let has_valid_token =
            |result: &Result<_, String>| result.as_ref().err().is_none_or(|it| is_about_revision(it));
        if self.token.is_some() {
            // A restored etcd does not respond to a token that is newer than its backup.
            let response = self.exchange(path, message).await.inspect_err(|_| self.token = None)?;
            let result = self.accept(response).await;
            if has_valid_token(&result) {
                return result;
            }
            self.token = None;
        }
        self.token = self.log_in().await?;
        let result = self.successful(path, message).await;
        self.token.take_if(|_| !has_valid_token(&result));
        result
    }

    /// A new token. `None` if there is no login, or etcd has its authentication off: clients get their passwords before it is
    /// turned on.
    async fn log_in(&self) -> Result<Option<String>, String> {
        let Some((name, password)) = &self.login else { return Ok(None) };
        match self.successful("/v3/auth/authenticate", &json!({ "name": name, "password": password })).await {
            Ok(response) => {
                Ok(Some(self.endpoint.parse::<Login>(&self.endpoint.body(response).await?)?.token))
            }
            Err(problem) if problem.contains("authentication is not enabled") => Ok(None),
            Err(problem) => Err(problem),
        }
    }

    /// Sends a request once. A response with another status than 200 is an error.
    async fn successful(
        &self,
        path: &str,
        message: &serde_json::Value,
    ) -> Result<Response<Incoming>, String> {
        self.accept(self.exchange(path, message).await?).await
    }

    async fn accept(&self, response: Response<Incoming>) -> Result<Response<Incoming>, String> {
        let status = response.status();
        if status == StatusCode::OK {
            return Ok(response);
        }
        let answer = self.endpoint.error_message(response).await;
        Err(match remedy(status, &answer, self.endpoint.has_tls()) {
            Some(remedy) => format!("{answer}; {remedy}"),
            None => answer,
        })
    }

    async fn exchange(&self, path: &str, message: &serde_json::Value) -> Result<Response<Incoming>, String> {
        self.endpoint.send(&self.tls, self.request(path, message)?, RESPONSE_TIMEOUT).await
    }

    fn request(&self, path: &str, message: &serde_json::Value) -> Result<Request<Full<Bytes>>, String> {
        let (leader, required) = REQUIRE_LEADER;
        let mut request =
            Request::post(path).header(CONTENT_TYPE, "application/json").header(leader, required);
        if let Some(token) = &self.token {
            request = request.header(AUTHORIZATION, token);
        }
        let body = Full::from(message.to_string());
        request.body(body).map_err(|error| format!("{}: the request cannot be sent: {error}", self.endpoint))
    }

    fn number(&self, text: &str) -> Result<u64, String> {
        text.parse().map_err(|_| {
            format!("{}: the response has `{}` in place of a number", self.endpoint, text.escape_debug())
        })
    }

    fn bytes(&self, text: &str) -> Result<Vec<u8>, String> {
        BASE64_STANDARD
            .decode(text)
            .map_err(|error| format!("{}: the response has invalid base64: {error}", self.endpoint))
    }
}

/// An open watch. Its response has one JSON object per line.
pub struct Watch<'a> {
    gateway: &'a Gateway,
    lines: Lines,
    added_keys: isize,
    last_put: Option<KeyWrite>,
    lacks_revision: bool,
}

impl Watch<'_> {
    /// Number of keys that the changes so far have added, less those that they have deleted.
    #[must_use]
    pub fn added_keys(&self) -> isize {
        self.added_keys
    }

    /// The last change so far that was no deletion.
    #[must_use]
    pub fn last_put(&self) -> Option<&KeyWrite> {
        self.last_put.as_ref()
    }

    /// Waits for the next message, at most for `silence_max`.
    pub async fn next(&mut self, silence_max: Duration) -> Result<WatchMessage, String> {
        if self.lacks_revision {
            return Ok(WatchMessage::End);
        }
        let endpoint = &self.gateway.endpoint;
        match timeout(silence_max, self.lines.next()).await {
            Ok(Ok(Some(line))) => self.read(&line),
            Ok(Ok(None)) => Err(format!("{endpoint} ended the watch")),
            Ok(Err(problem)) => Err(format!("{endpoint}: {problem}")),
            Err(_) => Ok(WatchMessage::Silence),
        }
    }

    fn read(&mut self, line: &[u8]) -> Result<WatchMessage, String> {
        let endpoint = &self.gateway.endpoint;
        let line: Line = serde_json::from_slice(line)
            .map_err(|error| format!("{endpoint}: a message of the watch is not one of etcd: {error}"))?;
        if let Some(error) = line.error {
            return Err(format!("{endpoint} ended the watch: {}", error.message.escape_debug()));
        }
        let Some(result) = line.result else { return Ok(WatchMessage::Nothing) };
        if result.canceled {
            // A compact revision means that etcd has compacted changes that this watch still needed.
            return match self.gateway.number(&result.compact_revision) {
                Ok(revision) if revision > 0 => Ok(WatchMessage::End),
                // The watch worked before. If the cause lasts, reading the keys again reports it.
                _ if !result.created => Ok(WatchMessage::End),
                _ => Err(format!("{endpoint} ended the watch: {}", result.cancel_reason.escape_debug())),
            };
        }
        let Some(last) = result.events.last() else { return Ok(WatchMessage::Nothing) };
        let revision = self.gateway.number(&last.kv.mod_revision)?;
        if let Some(Event { kv, .. }) = result.events.iter().rfind(|event| event.kind != "DELETE") {
            self.last_put = Some(KeyWrite(kv.clone()));
        }
        let added =
            |event: &Event| if event.kind == "DELETE" { -1 } else { isize::from(event.kv.version == "1") };
        self.added_keys += result.events.iter().map(added).sum::<isize>();
        let change = |event: &Event| {
            let value =
                if event.kind == "DELETE" { None } else { Some(self.gateway.bytes(&event.kv.value)?) };
            Ok(KeyChange { key: self.gateway.bytes(&event.kv.key)?, value })
        };
        Ok(WatchMessage::Changes(result.events.iter().map(change).collect::<Result<_, String>>()?, revision))
    }
}

/// Whether etcd has refused a request only because it lacks the revision.
fn is_about_revision(problem: &str) -> bool {
    problem.contains(COMPACTED) || problem.contains(FUTURE_REVISION)
}

/// The next step after a refusal that etcd's own message does not explain. `has_tls`: the endpoint uses TLS.
fn remedy(status: StatusCode, answer: &str, has_tls: bool) -> Option<&'static str> {
    if status == StatusCode::NOT_FOUND {
        return Some(
            "the JSON gateway of this etcd is off: if it reads a configuration file, add `enable-grpc-gateway: true` \
             there, and restart it",
        );
    }
    if answer.contains("CommonName of client") {
        return Some(
            "the JSON gateway refuses client certificates with a common name while etcd has users: use a certificate \
             without a common name, and log in with `user` and `password`",
        );
    }
    // etcd's own messages begin with its name. All others come from the connection of the gateway to its own member.
    let is_gateway_cut_off = status == StatusCode::SERVICE_UNAVAILABLE && !answer.contains("etcdserver:");
    (has_tls && is_gateway_cut_off).then_some(
        "with `client-cert-auth`, the JSON gateway shows etcd's server certificate to etcd itself: issue this \
         certificate for `clientAuth`, too (extended key usage)",
    )
}

/// The range of all keys with `prefix`, in etcd's form: the first key, and the first key after the range.
fn range_of(prefix: &str) -> (String, String) {
    // No byte in UTF-8 is 0xff, so the last byte can be incremented.
    let mut end = prefix.as_bytes().to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    (BASE64_STANDARD.encode(prefix), BASE64_STANDARD.encode(end))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// A member whose tokens are valid for one request. It counts the logins.
    async fn member_with_short_logins() -> Endpoint {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
        tokio::spawn(async move {
            let (mut logins, mut valid) = (0, None);
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = vec![0; 4_096];
                let length = stream.read(&mut request).await.unwrap();
                let request = String::from_utf8_lossy(&request[..length]).to_lowercase();
                let (status, body) = if request.contains("/v3/auth/authenticate") {
                    logins += 1;
                    valid = Some(logins);
                    ("200 OK", format!(r#"{{"token":"token-{logins}"}}"#))
                } else if valid.take().is_some_and(|valid| request.contains(&format!("token-{valid}\r"))) {
                    ("200 OK", format!(r#"{{"header":{{"revision":"{logins}"}}}}"#))
                } else {
                    ("401 Unauthorized", r#"{"message":"etcdserver: invalid auth token"}"#.to_owned())
                };
                let length = body.len();
                let answer = format!("HTTP/1.1 {status}\r\ncontent-length: {length}\r\n\r\n{body}");
                stream.write_all(answer.as_bytes()).await.unwrap();
            }
        });
        endpoint
    }

    #[tokio::test]
    async fn expired_etcd_login_is_renewed_without_an_error() {
        let login = Some(("ringway".to_owned(), "secret".to_owned()));
        let mut gateway = Gateway::new(member_with_short_logins().await, ClientTls::default(), login);
        for logins in 1..=3 {
            assert_eq!(gateway.read("/web/", 1).await, Ok((Vec::new(), logins)));
        }
        gateway.login = None;
        gateway.token = None;
        assert!(gateway.read("/web/", 1).await.unwrap_err().contains("invalid auth token"));
    }

    #[test]
    fn remedy_is_suggested_for_known_error_responses_of_the_etcd_gateway() {
        let remedy = |status, answer| remedy(status, answer, true).unwrap_or_default();
        assert!(remedy(StatusCode::NOT_FOUND, "404 page not found").contains("enable-grpc-gateway: true"));
        let refused = "CommonName of client sending a request against gateway will be ignored";
        assert!(remedy(StatusCode::BAD_REQUEST, refused).contains("without a common name"));
        assert!(remedy(StatusCode::SERVICE_UNAVAILABLE, "write: broken pipe").contains("clientAuth"));
        assert_eq!(remedy(StatusCode::SERVICE_UNAVAILABLE, "etcdserver: no leader"), "");
        assert_eq!(remedy(StatusCode::UNAUTHORIZED, "etcdserver: invalid auth token"), "");
    }

    #[test]
    fn key_range_of_a_prefix_ends_before_the_next_prefix() {
        assert_eq!(range_of("/web/"), (BASE64_STANDARD.encode("/web/"), BASE64_STANDARD.encode("/web0")));
    }

    #[tokio::test]
    async fn watch_ends_at_once_if_etcd_lacks_its_revision() {
        for cause in ["has been compacted", "is a future revision"] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let endpoint = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
            tokio::spawn(async move {
                let refusal = format!(r#"{{"message":"etcdserver: mvcc: required revision {cause}"}}"#);
                for (status, body) in [("400 Bad Request", &*refusal), ("200 OK", "{}\n")] {
                    let (mut stream, _) = listener.accept().await.unwrap();
                    assert!(stream.read(&mut [0; 4_096]).await.unwrap() > 0);
                    let answer = format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
                    stream.write_all(answer.as_bytes()).await.unwrap();
                }
            });
            let mut gateway = Gateway::new(endpoint, ClientTls::default(), None);
            let mut watch = gateway.watch("/web/", 9).await.unwrap();
            assert_eq!(watch.next(RESPONSE_TIMEOUT).await, Ok(WatchMessage::End), "{cause}");
        }
    }
}
