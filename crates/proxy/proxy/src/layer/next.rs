//! What a call of [`Next`] does.

use std::convert::Infallible;
use std::fmt;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use http::{Request, Response, header, request};
use http_body::Body as _;
use ringway_choice::Reason;
use ringway_http::body::lent::{LentBody, LentRequest};
use ringway_http::body::{self as edge, BodyFailure, UnparsedHead, UploadContinues};
use send_wrapper::SendWrapper;
use tower_service::Service;

use super::body::{BodyKind, GuardedBody};
use super::call::{CallResponse, LayerCall, LayerFault};
use super::worker::{ClientRequest, Next, WorkerLayer};
use super::{Body, BoxError, ClientCertificate, ClientInfo, heads};
use crate::grpc::Code;
use crate::response::error::Problem;
use crate::routing::arrival::RequestOrigin;
use crate::serve::serve_request;

const NO_CLIENT: &str = "a task of the layer has sent a request without the extension `ClientInfo`; copy it from the \
                         client's request";

/// The future of a response of [`Next`].
pub struct NextFuture(SendWrapper<Pin<Box<dyn Future<Output = Response<Body>>>>>);

/// A response's extension: the number of the call that has made it.
#[derive(Clone, Copy)]
pub(super) struct CallNumber(pub(super) u64);

impl<B> Service<Request<B>> for Next
where
    B: http_body::Body + 'static,
    B::Error: Into<BoxError>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = NextFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> NextFuture {
        self.begin(request.map(Body::new))
    }
}

impl Next {
    fn begin(&self, request: Request<Body>) -> NextFuture {
        let layer = self.0.upgrade();
        // A layer may call in the request's task and poll in another one, or the other way round.
        let client = layer.as_ref().and_then(|layer| layer.client_of(&request));
        NextFuture(SendWrapper::new(Box::pin(async move {
            let Some(layer) = layer else { return unrouted(Reason::Draining) };
            let Some(client) = client.or_else(|| layer.client_of(&request)) else {
                layer.report_fault(&LayerFault::Error(NO_CLIENT.into()), None);
                return unrouted(Reason::LayerFailed);
            };
            match layer.request_of(client) {
                Some(client_request) => route(&layer, &client_request, request).await,
                None => unrouted(Reason::Draining),
            }
        })))
    }
}

async fn route(layer: &Rc<WorkerLayer>, client: &ClientRequest, request: Request<Body>) -> Response<Body> {
    let (mut parts, body) = request.into_parts();
    let body = request_body(layer, client, &parts, body).await;
    heads::frame_request(&mut parts.headers, &body);
    client.head.restore(&mut parts);
    restore_client(&mut parts, &client.info);

    let call = layer.begin_call(client);
    Rc::clone(&call).put(&mut parts.extensions);
    let request = Request::from_parts(parts, body);
    let connection = client.info.0.connection;
    let response = serve_request(Rc::clone(&client.core), request, connection, RequestOrigin::Layer).await;
    lend_response(&call, response)
}

/// Ties the body to the client, whatever the layer has made of it.
async fn request_body(
    layer: &Rc<WorkerLayer>,
    client: &ClientRequest,
    parts: &request::Parts,
    body: Body,
) -> edge::Body {
    let sender: Rc<LentRequest> = Rc::clone(&client.sender);
    let expects_continue = parts.headers.contains_key(header::EXPECT);
    match body.0 {
        // Only a write needs its client.
        BodyKind::Whole(bytes) if bytes.is_empty() && parts.method.is_safe() => edge::Body::empty(),
        BodyKind::Whole(bytes) => sender.wrapped_body(bytes.into(), false),
        BodyKind::Lent(body) => sender.unwrapped_body(body.take(), expects_continue),
        BodyKind::Foreign(body) => {
            let layer = Rc::clone(layer);
            let on_fault = move |fault| match fault {
                // Such as a limit of size, or a body that cannot be decompressed: the client gets 413 or 400.
                LayerFault::Error(error) => error,
                LayerFault::Panic(_) => {
                    layer.report_fault(&fault, None);
                    BodyFailure(fault.reason()).into()
                }
            };
            let guarded = GuardedBody::new(body.take(), client.is_empty, on_fault).await;
            sender.wrapped_body(edge::Body::boxed(guarded), expects_continue)
        }
    }
}

fn restore_client(parts: &mut request::Parts, client: &ClientInfo) {
    if let Some(host) = &client.0.host
        && parts.uri.authority().is_none()
    {
        parts.headers.entry(header::HOST).or_insert_with(|| host.clone());
    }
    // The router reads the certificate of this client, and no other one.
    match client.certificate() {
        Some(certificate) => parts.extensions.insert(certificate.clone()),
        None => parts.extensions.remove::<ClientCertificate>(),
    };
}

fn lend_response(call: &LayerCall, response: Response<edge::Body>) -> Response<Body> {
    let (mut parts, mut body) = response.into_parts();
    let tunnel = match body.unparsed_head_mut().take() {
        Some(UnparsedHead::Tunnel(tunnel)) => Some(tunnel),
        // All fields of the request were parsed, so those of the response are, too.
        Some(UnparsedHead::Request(_) | UnparsedHead::Answer(_)) | None => None,
    };
    let is_empty = body.is_end_stream();
    let body = LentBody::new(body);
    call.response.replace(Some(CallResponse {
        status: parts.status,
        grpc_code: Code::in_fields(&parts.headers),
        body: body.loan(),
        is_empty,
        tunnel,
        continues_upload: parts.extensions.remove::<UploadContinues>().is_some(),
    }));
    parts.extensions.insert(CallNumber(call.number));
    Response::from_parts(parts, Body::lent(body))
}

/// The response to a call that cannot reach the router.
fn unrouted(reason: Reason) -> Response<Body> {
    Problem::new(reason).response("ringway").map(Body::new)
}

impl Future for NextFuture {
    type Output = Result<Response<Body>, Infallible>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.as_mut().poll(cx).map(Ok)
    }
}

impl fmt::Debug for Next {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Next").finish_non_exhaustive()
    }
}

impl fmt::Debug for NextFuture {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NextFuture").finish_non_exhaustive()
    }
}
