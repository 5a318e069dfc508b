//! Request checks and response parts that derived and claimed ownership share.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response, StatusCode, Version, header, request};
use http_body::Body as _;
use http_body_util::BodyExt;
use ringway_proxy::edge::BodyIdle;
use ringway_proxy::{Body, Reason};

use crate::precondition::{Etag, FailedPrecondition, Precondition};
use crate::problem::{NodeRefusal, etag_value};
use crate::store::{ContentType, PutOutcome, StoreError, ValueMeta};

/// Longest value, in bytes, that is sent as one buffer instead of a stream.
const BUFFERED_BYTES_MAX: u64 = 64 * 1024;

/// A refusal and the details of this occurrence.
pub(crate) struct RequestError {
    pub(crate) refusal: NodeRefusal,
    pub(crate) text: Option<String>,
    pub(crate) current: Option<Etag>,
}

/// Reads `If-Match` and `If-None-Match`.
pub(crate) fn read_precondition(headers: &HeaderMap) -> Result<Precondition, RequestError> {
    Precondition::from_headers(headers).map_err(|error| RequestError {
        refusal: NodeRefusal::ConditionMalformed,
        text: Some(error.to_string()),
        current: None,
    })
}

/// Evaluates the condition of a read. `Some` is the 304 response (RFC 9110 §15.4.5).
pub(crate) fn check_read(
    condition: &Precondition,
    meta: &ValueMeta,
) -> Result<Option<Response<Body>>, RequestError> {
    match condition.check(Some(&meta.etag)) {
        Ok(()) => Ok(None),
        Err(FailedPrecondition::IfMatch) => {
            Err(RequestError { refusal: NodeRefusal::ConditionFailed, text: None, current: Some(meta.etag) })
        }
        Err(FailedPrecondition::IfNoneMatch) => {
            Ok(Some(empty_response(StatusCode::NOT_MODIFIED, Some(&meta.etag))))
        }
    }
}

/// The response to a PUT.
pub(crate) fn put_response(put: &PutOutcome) -> Response<Body> {
    let status = if put.created { StatusCode::CREATED } else { StatusCode::NO_CONTENT };
    empty_response(status, Some(&put.etag))
}

/// A response without a body.
pub(crate) fn empty_response(status: StatusCode, etag: Option<&Etag>) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response.headers_mut().extend(etag.and_then(etag_value).map(|etag| (header::ETAG, etag)));
    response
}

/// Checks the head of a PUT before its body is read.
pub(crate) fn check_put(
    parts: &request::Parts,
    body: &Body,
    bytes_max: u64,
) -> Result<ContentType, RequestError> {
    let headers = &parts.headers;
    // An HTTP/1.1 request with neither `Content-Length` nor `Transfer-Encoding` has no body. The client has more
    // likely forgotten the body than meant an empty value.
    let has_body_header =
        headers.contains_key(header::CONTENT_LENGTH) || headers.contains_key(header::TRANSFER_ENCODING);
    if !has_body_header && parts.version < Version::HTTP_2 && body.is_end_stream() {
        return Err(NodeRefusal::LengthRequired.into());
    }
    if headers.contains_key(header::CONTENT_RANGE) {
        return Err(NodeRefusal::PartialPut.into());
    }
    let codings = headers.get_all(header::CONTENT_ENCODING).iter();
    if codings.into_iter().any(|coding| !coding.as_bytes().eq_ignore_ascii_case(b"identity")) {
        return Err(NodeRefusal::ContentCoding.into());
    }
    if body.size_hint().lower() > bytes_max {
        return Err(StoreError::TooLarge { bytes_max }.into());
    }
    let content_type = headers.get(header::CONTENT_TYPE).map_or(b"".as_slice(), HeaderValue::as_bytes);
    ContentType::new(content_type).ok_or_else(|| NodeRefusal::ContentType.into())
}

/// The refusal for a request body that failed or stalled.
pub(crate) fn body_error(error: &(dyn std::error::Error + 'static)) -> RequestError {
    let reason = if error.is::<BodyIdle>() { Reason::RequestTimeout } else { Reason::RequestBody };
    NodeRefusal::from(reason).into()
}

/// The response body for a value. A value of up to [`BUFFERED_BYTES_MAX`] becomes one buffer. A longer one, or
/// one of unknown length, is streamed.
pub(crate) async fn value_body<V>(mut value: V) -> Result<Body, RequestError>
where
    V: http_body::Body<Data = Bytes, Error = StoreError> + Unpin + 'static,
{
    if value.size_hint().exact().is_none_or(|bytes| bytes > BUFFERED_BYTES_MAX) {
        return Ok(Body::boxed(value));
    }
    let mut buffer = Vec::new();
    let mut first = None;
    while let Some(frame) = value.frame().await {
        let Ok(bytes) = frame?.into_data() else { continue };
        match first.take() {
            None if buffer.is_empty() => first = Some(bytes),
            earlier => {
                buffer.extend_from_slice(&earlier.unwrap_or_default());
                buffer.extend_from_slice(&bytes);
            }
        }
    }
    Ok(first.unwrap_or_else(|| buffer.into()).into())
}

/// Adds the headers that describe a value to its 200.
pub(crate) fn with_value_headers(mut response: Response<Body>, meta: &ValueMeta) -> Response<Body> {
    let content_type = match meta.content_type.is_empty() {
        true => Some(HeaderValue::from_static("application/octet-stream")),
        false => HeaderValue::from_maybe_shared(meta.content_type.to_bytes()).ok(),
    };
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_LENGTH, HeaderValue::from(meta.bytes));
    if meta.bytes > BUFFERED_BYTES_MAX {
        // Responses with shorter values omit the header to save bytes. A client can fetch such a value again as fast
        // as it could resume the download.
        headers.insert(header::ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    }
    headers.extend(content_type.map(|value| (header::CONTENT_TYPE, value)));
    headers.extend(etag_value(&meta.etag).map(|value| (header::ETAG, value)));
    response
}

impl From<NodeRefusal> for RequestError {
    fn from(refusal: NodeRefusal) -> Self {
        Self { refusal, text: None, current: None }
    }
}

impl From<StoreError> for RequestError {
    fn from(error: StoreError) -> Self {
        let refusal = NodeRefusal::from(&error);
        match error {
            StoreError::Unmet { current, .. } => Self { refusal, text: None, current },
            StoreError::TooLarge { .. } | StoreError::Corrupt(_) | StoreError::Failed(_) => {
                Self { refusal, text: Some(error.to_string()), current: None }
            }
            StoreError::Busy | StoreError::DiskFull | StoreError::Closed => refusal.into(),
        }
    }
}
