//! The two requests to the API server: list the slices of some Services, and watch them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use http::header::{ACCEPT, AUTHORIZATION, RETRY_AFTER, USER_AGENT};
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use ringway_client::Incoming;
use serde::Deserialize;
use serde::de::IgnoredAny;
use tokio::time::{Instant, timeout_at};

use super::slices::{Metadata, SERVICE_LABEL, Slice, or_default};
use crate::endpoint::{ClientTls, Endpoint, Lines, error_body, quoted};
use crate::file::read_text;
use crate::retry::random_up_to;

/// The directory in which a pod has the files of its service account.
const ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// Largest file with a token or a namespace.
const FILE_BYTES_MAX: u64 = 64 << 10;
/// Longest wait for the head of a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Slices in one response. A slice of 100 pods has about 25 kB.
const PAGE_SLICES: usize = 100;
/// Most responses for one list.
const PAGES_MAX: usize = 1_000;
/// Most Services that a request names, which keeps its URL below 8 KiB. Above it, all slices of the namespace are read.
const NAMED_SERVICES_MAX: usize = 64;
/// Shortest time after which the API server ends a watch. Many load balancers drop connections that are silent for a minute.
const WATCH_TIME_MIN: Duration = Duration::from_secs(40);
/// Spreads the lists of proxies that have started together.
const WATCH_JITTER: Duration = Duration::from_secs(10);
/// A watch that is still open this long after its time is dead.
const WATCH_GRACE: Duration = Duration::from_secs(5);
/// Longest `Retry-After` that is obeyed in full. A wrong one must not keep the addresses of gone pods in use for hours.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(120);
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.');

/// Where the API of Kubernetes is. Without `endpoint`, the pod's service account gives all that is missing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ApiAccess {
    /// The namespace of the Service. `None`: the pod's own.
    pub namespace: Option<String>,
    /// The API server. The pod's token is never sent to it, unless `token_file` names that token.
    pub endpoint: Option<Endpoint>,
    /// A file with a bearer token. It is read for every request.
    pub token_file: Option<PathBuf>,
    /// The certificates for an endpoint with `https://`.
    pub tls: ClientTls,
}

/// One namespace at an API server.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Api {
    pub(super) endpoint: Endpoint,
    pub(super) namespace: String,
    token_file: Option<PathBuf>,
    tls: ClientTls,
}

/// Why a list or a watch has ended early.
pub(super) enum ApiError {
    /// 410: the server has forgotten the version. A new list helps.
    Expired,
    Problem(String),
    /// A problem, and the time for which the server wants no further request.
    Throttled(String, Duration),
}

impl ApiError {
    fn new(problem: String, retry_after_seconds: Option<u64>) -> Self {
        match retry_after_seconds.map(|seconds| Duration::from_secs(seconds).min(RETRY_AFTER_MAX)) {
            Some(time) => Self::Throttled(format!("{problem} (Retry-After: {} s)", time.as_secs()), time),
            None => Self::Problem(problem),
        }
    }
}

impl From<String> for ApiError {
    fn from(problem: String) -> Self {
        Self::Problem(problem)
    }
}

#[derive(Deserialize)]
struct Page {
    metadata: Metadata,
    #[serde(deserialize_with = "or_default")]
    items: Vec<Slice>,
}

#[derive(Deserialize)]
#[serde(tag = "type", content = "object", rename_all = "UPPERCASE")]
enum WatchEvent {
    Added(Slice),
    Modified(Slice),
    Deleted(Slice),
    Bookmark(IgnoredAny),
    Error(Status),
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Status {
    code: u16,
    message: String,
    details: serde_json::Value,
}

/// A slice in its newest form.
pub(super) struct SliceChange {
    pub(super) slice: Slice,
    pub(super) is_deleted: bool,
}

impl Api {
    /// Completes the settings from the pod's environment.
    pub(super) async fn locate(access: ApiAccess) -> Result<Self, String> {
        let ApiAccess { namespace, endpoint, mut token_file, mut tls } = access;
        let of_account = |name| Path::new(ACCOUNT_DIR).join(name);
        if endpoint.is_none() {
            token_file.get_or_insert_with(|| of_account("token"));
            tls.ca.get_or_insert_with(|| of_account("ca.crt"));
        }
        let endpoint = endpoint.or_else(endpoint_of_pod).ok_or(
            "this process runs in no pod, because KUBERNETES_SERVICE_HOST names no host; set `endpoint`, `namespace`, \
             `token_file` and `tls`",
        )?;
        let namespace = match namespace {
            Some(namespace) => namespace,
            None => read_word(of_account("namespace"))
                .await
                .map_err(|it| format!("`namespace` is not set, and {it}"))?,
        };
        Ok(Self { endpoint: endpoint.of("Kubernetes"), namespace, token_file, tls })
    }

    /// Passes each slice of these Services to `take`, and perhaps others. Returns the version to watch from.
    pub(super) async fn list(
        &self,
        services: &[&str],
        mut take: impl FnMut(Slice),
    ) -> Result<String, ApiError> {
        let mut query = format!("limit={PAGE_SLICES}");
        for _ in 0..PAGES_MAX {
            let response = self.get(services, &query).await?;
            let Page { metadata, items } = self.endpoint.parse(&self.endpoint.body(response).await?)?;
            items.into_iter().for_each(&mut take);
            if metadata.next_page.is_empty() {
                return Ok(metadata.resource_version);
            }
            query = format!("limit={PAGE_SLICES}&continue={}", escaped(&metadata.next_page));
        }
        Err(format!("{} has more than {PAGES_MAX} pages of EndpointSlices", self.endpoint).into())
    }

    /// Starts to watch the changes after the version of a list.
    pub(super) async fn watch(&self, services: &[&str], version: &str) -> Result<SliceWatch<'_>, ApiError> {
        let time = WATCH_TIME_MIN + random_up_to(WATCH_JITTER);
        let query =
            format!("watch=true&resourceVersion={}&timeoutSeconds={}", escaped(version), time.as_secs());
        let lines = Lines::new(self.get(services, &query).await?.into_body());
        Ok(SliceWatch { endpoint: &self.endpoint, lines, deadline: Instant::now() + time + WATCH_GRACE })
    }

    /// Sends a request, and returns a response with status 200.
    async fn get(&self, services: &[&str], query: &str) -> Result<Response<Incoming>, ApiError> {
        let selector = match services {
            [service] => format!("{SERVICE_LABEL}={service}"),
            _ if services.len() > NAMED_SERVICES_MAX => SERVICE_LABEL.to_owned(),
            _ => format!("{SERVICE_LABEL} in ({})", services.join(",")),
        };
        let [namespace, selector] = [&self.namespace, &selector].map(|text| escaped(text));
        let path = format!("/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices");
        let mut request = Request::get(format!("{path}?labelSelector={selector}&{query}"))
            .header(ACCEPT, "application/json")
            .header(USER_AGENT, concat!("ringway/", env!("CARGO_PKG_VERSION")));
        if let Some(file) = &self.token_file {
            request = request.header(AUTHORIZATION, format!("Bearer {}", read_word(file.clone()).await?));
        }
        let request =
            request.body(Full::default()).map_err(|error| format!("the request cannot be sent: {error}"))?;
        let response = self.endpoint.send(&self.tls, request, RESPONSE_TIMEOUT).await?;
        match response.status() {
            StatusCode::OK => Ok(response),
            StatusCode::GONE => Err(ApiError::Expired),
            status => {
                let seconds =
                    response.headers().get(RETRY_AFTER).and_then(|it| it.to_str().ok()?.parse().ok());
                Err(ApiError::new(self.refusal(status, &error_body(response).await), seconds))
            }
        }
    }

    /// Describes an error response, and the next step.
    fn refusal(&self, status: StatusCode, body: &[u8]) -> String {
        let Self { endpoint, namespace, .. } = self;
        let message = serde_json::from_slice::<Status>(body).unwrap_or_default().message;
        let user = message.split_once("User \"").and_then(|(_, rest)| rest.split('"').next());
        // The name becomes a part of a command.
        let user = user.filter(|user| user.chars().all(|c| c.is_ascii_alphanumeric() || ":@._-".contains(c)));
        let detail = match (status, &self.token_file, user) {
            (StatusCode::UNAUTHORIZED, Some(file), _) => {
                format!("the token in {} has expired or is wrong; write a valid one there", file.display())
            }
            (StatusCode::UNAUTHORIZED, None, _) | (StatusCode::FORBIDDEN, None, Some("system:anonymous")) => {
                "it needs a token; set `token_file`".to_owned()
            }
            (StatusCode::FORBIDDEN, ..) => {
                let account = user.and_then(|user| user.strip_prefix("system:serviceaccount:"));
                let role = format!("ringway:{}", account.or(user).unwrap_or("proxy"));
                let subject = match account {
                    Some(account) => format!("serviceaccount={account}"),
                    None => format!("user={}", user.unwrap_or("USER")),
                };
                format!(
                    "{} has no permission to list and watch EndpointSlices; grant it this Role: `kubectl -n {namespace} \
                     create role {role} --verb=list,watch --resource=endpointslices.discovery.k8s.io; kubectl \
                     -n {namespace} create rolebinding {role} --role={role} --{subject}`",
                    user.unwrap_or("the proxy")
                )
            }
            _ => quoted(if message.is_empty() { body } else { message.as_bytes() }),
        };
        format!("{endpoint} responds with {status}: {detail}")
    }
}

/// An open watch.
pub(super) struct SliceWatch<'a> {
    endpoint: &'a Endpoint,
    lines: Lines,
    deadline: Instant,
}

impl SliceWatch<'_> {
    /// The next change. `None` if the watch has ended, broken off or fallen silent: the next list tells whether that is a
    /// problem.
    pub(super) async fn next(&mut self) -> Result<Option<SliceChange>, ApiError> {
        while let Ok(Ok(Some(line))) = timeout_at(self.deadline, self.lines.next()).await {
            let (slice, is_deleted) = match self.endpoint.parse(&line)? {
                WatchEvent::Added(slice) | WatchEvent::Modified(slice) => (slice, false),
                WatchEvent::Deleted(slice) => (slice, true),
                WatchEvent::Bookmark(_) => continue,
                WatchEvent::Error(status) if status.code == StatusCode::GONE => {
                    return Err(ApiError::Expired);
                }
                WatchEvent::Error(Status { message, details, .. }) => {
                    let problem =
                        format!("{} ended the watch: {}", self.endpoint, quoted(message.as_bytes()));
                    return Err(ApiError::new(problem, details["retryAfterSeconds"].as_u64()));
                }
            };
            return Ok(Some(SliceChange { slice, is_deleted }));
        }
        Ok(None)
    }
}

fn endpoint_of_pod() -> Option<Endpoint> {
    let host = std::env::var("KUBERNETES_SERVICE_HOST").ok().filter(|host| !host.is_empty())?;
    let port = std::env::var("KUBERNETES_SERVICE_PORT").unwrap_or_else(|_| "443".to_owned());
    let host = if host.contains(':') { format!("[{host}]") } else { host };
    format!("https://{host}:{port}").parse().ok()
}

/// Reads a file with a token or a name. No error quotes the content.
async fn read_word(file: PathBuf) -> Result<String, String> {
    let read = move || {
        let word = read_text(&file, FILE_BYTES_MAX).and_then(|text| match text.trim() {
            "" => Err("is empty".to_owned()),
            word if word.bytes().all(|byte| byte.is_ascii_graphic()) => Ok(word.to_owned()),
            _ => Err("must hold one word of ASCII characters, and nothing else".to_owned()),
        });
        let hint = if file.starts_with(ACCOUNT_DIR) {
            "; a pod needs `automountServiceAccountToken: true`"
        } else {
            ""
        };
        word.map_err(|problem| format!("{}: {problem}{hint}", file.display()))
    };
    tokio::task::spawn_blocking(read).await.map_err(|error| error.to_string())?
}

fn escaped(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}
