//! The messages of other companions, on a worker thread.
//!
//! A message is a `POST` with the receiver's token in a header. It stands in the body, or in a second header if a value
//! follows. Only members of the group know a token, and proxies remove both headers from the requests of clients.

use std::io;
use std::pin::Pin;
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use futures_util::{StreamExt as _, stream};
use http::{HeaderMap, HeaderName, Request, Response, StatusCode};
use http_body::Body as _;
use http_body_util::{BodyExt as _, Limited};
use ringway_http::body::Body;
use ringway_store_moves::{self as moves, CallId, CopyHeader, Input, Path, Problem};
use ringway_stores::{StoreError, StorePath, Value};
use ringway_topology::StoreId;
use send_wrapper::SendWrapper;
use subtle::ConstantTimeEq as _;
use tokio::sync::oneshot;

use crate::requests::Refusal;
use crate::service::refuse;
use crate::shared::{OpenRequest, Shared};
use crate::tasks::{self, failed};
use crate::wire::{self, Message, Reply};

pub(crate) const TOKEN: HeaderName = HeaderName::from_static("ringway-token");
pub(crate) const MESSAGE: HeaderName = HeaderName::from_static("ringway-message");
/// The longest message names every gone store.
const MESSAGE_BYTES_MAX: usize = 2 << 20;

pub(crate) fn is_message(request: &Request<Body>) -> bool {
    request.headers().contains_key(TOKEN)
}

pub(crate) fn token_text(token: u128) -> String {
    format!("{token:032x}")
}

pub(crate) async fn receive(shared: &Arc<Shared>, request: Request<Body>) -> Response<Body> {
    let (parts, mut body) = request.into_parts();
    if !bool::from(parts.headers[TOKEN].as_bytes().ct_eq(token_text(shared.token).as_bytes())) {
        return refuse(Refusal {
            status: StatusCode::FORBIDDEN,
            cause: "the token is not that of this companion",
        });
    }
    let bytes = match parts.headers.get(MESSAGE) {
        Some(text) => BASE64_STANDARD.decode(text).ok(),
        None => {
            Limited::new(&mut body, MESSAGE_BYTES_MAX).collect().await.ok().map(|all| all.to_bytes().into())
        }
    };
    let result = match Message::decode(&bytes.unwrap_or_default()) {
        Ok(Message::Call(sender, request)) => call(shared, sender, request).await.map(Reply::Response),
        Ok(Message::FetchClaims) => {
            Ok(Reply::Response(moves::Response::Claims(shared.state().published.clone())))
        }
        Ok(Message::Copy { header, path, metadata }) => {
            copy(shared, header, path, metadata.map(|metadata| value_of(metadata, body))).await
        }
        Ok(Message::Adopt { placement, path, metadata }) => {
            adopt(shared, placement, &path, value_of(metadata, body)).await
        }
        Ok(Message::FindCollection(path)) => {
            let found = shared.store.find(&StorePath::new(&path)).await.map_err(failed);
            found.map(|found| Reply::HasCollection(found.is_some_and(|found| found.has_final_slash())))
        }
        Err(cause) => Err(Problem::Failed(format!("its companion cannot read a message: {cause}"))),
    };
    Response::new(Body::from(wire::encode_result(&result)))
}

async fn call(shared: &Shared, sender: StoreId, request: moves::Request) -> Result<moves::Response, Problem> {
    if shared.founding.get().is_none() && !matches!(request, moves::Request::Claims(_)) {
        return Err(Problem::Busy);
    }
    let (responder, response) = oneshot::channel();
    shared.change(|state, now| {
        state.last_call += 1;
        let call = CallId(state.last_call);
        state.calls.insert(call, responder);
        state.mover.handle(now, Input::Request(call, sender, request));
    });
    response.await.unwrap_or(Err(Problem::Busy))
}

async fn copy(
    shared: &Arc<Shared>,
    header: CopyHeader,
    path: Path,
    value: Option<Value>,
) -> Result<Reply, Problem> {
    let store_path = StorePath::new(&path);
    let id = shared.change(|state, now| state.mover.admit_copy(now, header, path))?;
    let mut open = OpenRequest::new(Arc::clone(shared), id);
    let result = match value {
        Some(value) => {
            let _turn = shared.turn(header.partition).read().await;
            shared.store.write(&store_path, value).await.map(Reply::Stored)
        }
        None => {
            let deleted = tasks::delete_in_turn(shared, header.partition, &store_path).await;
            deleted.map(|()| Reply::Response(moves::Response::Done))
        }
    };
    if !result.as_ref().is_err_and(StoreError::may_be_applied_later) {
        open.settle();
    }
    result.map_err(failed)
}

/// Two founders with different placements could each delete their value, because the other one has it.
async fn adopt(shared: &Shared, placement: u64, path: &[u8], value: Value) -> Result<Reply, Problem> {
    let (partition, _) = shared.rules.locate(path).ok_or(Problem::Busy)?;
    let _turn = shared.turn(partition).write().await;
    if shared.founding.get().is_some() || shared.state().survey.placement != Some(placement) {
        return Err(Problem::Busy);
    }
    let path = StorePath::new(path);
    let Some(own) = shared.store.read(&path).await.map_err(failed)? else {
        return shared.store.write(&path, value).await.map(Reply::Stored).map_err(failed);
    };
    // The sender learns the fingerprint of its value by sending all of it.
    let (own, _) = tokio::try_join!(own.fingerprint(), value.fingerprint()).map_err(failed)?;
    Ok(Reply::Stored(own))
}

fn value_of(headers: HeaderMap, body: Body) -> Value {
    let length = body.size_hint().exact().unwrap_or_default();
    // The value is written by the worker that has received it.
    let mut body = SendWrapper::new(body);
    let frames = stream::poll_fn(move |context| Pin::new(&mut *body).poll_frame(context));
    let chunks = frames.map(|frame| Ok(frame.map_err(io::Error::other)?.into_data().unwrap_or_default()));
    Value { headers, length, chunks: chunks.boxed() }
}
