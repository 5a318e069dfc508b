//! Health checks over HTTP/2: a request for a path, or a call of `grpc.health.v1`.

use std::any::Any;
use std::io::ErrorKind;
use std::net::SocketAddr;

use bytes::Bytes;
use h2::RecvStream;
use http::{HeaderMap, HeaderValue, Request, Response, header, request};
use ringway_reason::failure::{BackendError, Failure};
use tokio::net::TcpStream;

use super::{CheckStream, HttpProbe};

/// Largest body of a response to a health call. A usual one has 7 bytes.
const RESPONSE_BYTES_MAX: usize = 1 << 10;
const HEAD_BYTES_MAX: u32 = 64 << 10;

pub(super) async fn check_status(
    probe: &HttpProbe,
    address: SocketAddr,
    stream: Box<dyn CheckStream>,
) -> Result<(), BackendError> {
    let host = authority(probe.host.as_ref(), address);
    let request =
        Request::builder().method(&probe.method).uri(format!("{}://{host}{}", scheme(&*stream), probe.path));
    let judge = |response: Response<RecvStream>| async move { probe.judge(response.status()) };
    exchange(stream, request, Bytes::new(), judge).await
}

pub(super) async fn check_service(
    service: &str,
    host: Option<&HeaderValue>,
    address: SocketAddr,
    stream: Box<dyn CheckStream>,
) -> Result<(), BackendError> {
    let host = authority(host, address);
    let request = Request::post(format!("{}://{host}/grpc.health.v1.Health/Check", scheme(&*stream)))
        .header(header::CONTENT_TYPE, "application/grpc")
        .header(header::TE, "trailers");
    let judge = |response: Response<RecvStream>| async move {
        let (head, mut frames) = response.into_parts();
        let mut body = Vec::new();
        while let Some(data) = frames.data().await {
            body.extend(data.map_err(error_of_call)?);
            if body.len() > RESPONSE_BYTES_MAX {
                return Err(BackendError::new(Failure::Invalid, "the response is too long"));
            }
        }
        let trailers = frames.trailers().await.map_err(error_of_call)?;
        serving_status(&trailers.unwrap_or(head.headers), &body)
    };
    let result = exchange(stream, request, health_request(service), judge).await;
    result.map_err(|error| error.at(format_args!("grpc.health.v1 at {address}")))
}

fn authority(host: Option<&HeaderValue>, address: SocketAddr) -> String {
    host.and_then(|host| host.to_str().ok()).map_or(address.to_string(), str::to_owned)
}

/// Some servers refuse a `:scheme` that differs from their transport.
fn scheme(stream: &dyn CheckStream) -> &'static str {
    if (stream as &dyn Any).is::<TcpStream>() { "http" } else { "https" }
}

/// Sends one request, and drives its connection until `judge` has read the response.
async fn exchange<F: Future<Output = Result<(), BackendError>>>(
    stream: Box<dyn CheckStream>,
    request: request::Builder,
    body: Bytes,
    judge: impl FnOnce(Response<RecvStream>) -> F,
) -> Result<(), BackendError> {
    let request = request
        .header(header::USER_AGENT, super::USER_AGENT)
        .body(())
        .map_err(|error| BackendError::new(None, error))?;
    let handshake =
        h2::client::Builder::new().enable_push(false).max_header_list_size(HEAD_BYTES_MAX).handshake(stream);
    let (mut sender, connection) = handshake.await.map_err(error_of_call)?;
    let is_plain_request = body.is_empty();
    let (response, mut upload) = sender.send_request(request, is_plain_request).map_err(error_of_call)?;
    if !is_plain_request {
        upload.send_data(body, true).map_err(error_of_call)?;
    }
    let no_response = |error: h2::Error| {
        // A server of gRPC resets a request that is no call.
        if is_plain_request && error.is_reset() && error.is_remote() {
            return BackendError::new(
                Failure::CheckMisread,
                format!("the backend has reset the check ({error})"),
            );
        }
        error_of_call(error)
    };
    let mut verdict = std::pin::pin!(async { judge(response.await.map_err(no_response)?).await });
    tokio::select! {
        verdict = &mut verdict => verdict,
        _ = connection => verdict.await,
    }
}

fn error_of_call(error: h2::Error) -> BackendError {
    if error.is_reset() && error.is_remote() {
        return BackendError::new(Failure::Resets, format!("the stream was reset ({error})"));
    }
    // h2 keeps only the kind and the words of a stream's error. With TLS 1.3, a refusal arrives after the handshake.
    if error.get_io().is_some_and(|cause| cause.kind() == ErrorKind::InvalidData) {
        return BackendError::new(Failure::Tls, format!("TLS fails after the handshake ({error})"));
    }
    BackendError::new(
        Failure::Invalid,
        format!("no response over HTTP/2 ({error}); check `upstream.protocol`"),
    )
}

/// A `HealthCheckRequest` with the prefix of a gRPC message. The name is its field 1.
fn health_request(service: &str) -> Bytes {
    let (mut message, mut length) = (vec![0x0a], service.len());
    while length >= 0x80 {
        message.push(length as u8 | 0x80);
        length >>= 7;
    }
    message.push(length as u8);
    message.extend(service.bytes());
    [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat().into()
}

/// Reads a `HealthCheckResponse`. The status is its field 1.
fn serving_status(trailers: &HeaderMap, body: &[u8]) -> Result<(), BackendError> {
    let code = trailers.get("grpc-status").and_then(|code| code.to_str().ok()?.parse::<u8>().ok());
    let rejected = |message| BackendError::new(Failure::CheckRejected, message);
    Err(match (code, body) {
        (Some(0), [0, _, _, _, _, 0x08, 1, ..]) => return Ok(()),
        (Some(0), _) => BackendError::new(Failure::Unhealthy, "the backend is not SERVING"),
        (Some(5), _) => rejected("the backend does not know the name in `health.service`"),
        (Some(12), _) => rejected("the backend has no health service; add one, or set `check: tcp`"),
        (Some(code), _) => {
            BackendError::new(Failure::Unhealthy, format!("the call has failed with the status {code}"))
        }
        (None, _) => BackendError::new(Failure::Invalid, "the response has no gRPC status"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_request_has_the_length_of_any_name() {
        assert_eq!(health_request("a.B"), b"\0\0\0\0\x05\x0a\x03a.B"[..]);
        assert_eq!(health_request(&"x".repeat(300))[..9], *b"\0\0\0\x01\x2f\x0a\xac\x02x");
    }

    #[test]
    fn only_serving_with_the_status_ok_passes() {
        for (code, message, passes) in
            [(0, &[8, 1][..], true), (0, &[8, 2], false), (0, &[], false), (14, &[8, 1], false)]
        {
            let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), code.into())]);
            assert_eq!(serving_status(&trailers, &[&[0, 0, 0, 0, 2], message].concat()).is_ok(), passes);
        }
    }
}
