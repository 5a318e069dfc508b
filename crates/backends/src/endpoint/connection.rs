//! A connection that is used for one request after another.

use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1::SendRequest;

use super::{ClientTls, Endpoint};

/// A connection to an endpoint. It is opened for the first request, and again after a failure.
#[derive(Debug)]
pub struct HttpConnection {
    endpoint: Endpoint,
    tls: ClientTls,
    sender: Option<SendRequest<Full<Bytes>>>,
}

impl HttpConnection {
    /// A connection that is not open yet.
    #[must_use]
    pub fn new(endpoint: Endpoint, tls: ClientTls) -> Self {
        Self { endpoint, tls, sender: None }
    }

    /// Sends a request and reads the whole response. A read is sent again if the server had closed the connection.
    ///
    /// # Errors
    /// There is no whole response within `timeout`, or its body has more than `bytes_max` bytes. The message names the
    /// endpoint and the cause.
    pub async fn send(
        &mut self,
        request: Request<Bytes>,
        timeout: Duration,
        bytes_max: usize,
    ) -> Result<Response<Bytes>, String> {
        let (endpoint, request) = (&self.endpoint, request.map(Full::new));
        let mut reused = self.sender.take().filter(|sender| !sender.is_closed());
        loop {
            let may_repeat = reused.is_some() && request.method().is_safe();
            let mut sender = match reused.take() {
                Some(sender) => sender,
                None => endpoint.connect(&self.tls).await?,
            };
            let exchange = async {
                let (head, body) = match endpoint.send_on(&mut sender, request.clone()).await {
                    Err(_) if may_repeat => return Ok(None),
                    response => response?.into_parts(),
                };
                let body = Limited::new(body, bytes_max).collect().await;
                let body = body.map_err(|error| format!("the answer breaks off: {error}"))?;
                Ok(Some(Response::from_parts(head, body.to_bytes())))
            };
            if let Some(response) = endpoint.with_timeout(timeout, exchange).await? {
                self.sender = Some(sender);
                return Ok(response);
            }
        }
    }
}
