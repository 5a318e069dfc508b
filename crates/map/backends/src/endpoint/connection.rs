//! A connection that is used for one request after another.

use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;
use ringway_client::Connection;

use super::{ClientTls, Endpoint, explain, read_whole};

/// A connection to an endpoint. It is opened for the first request, and again after a failure.
#[derive(Debug)]
pub struct HttpConnection {
    endpoint: Endpoint,
    tls: ClientTls,
    connection: Option<Connection>,
}

impl HttpConnection {
    /// A connection that is not open yet.
    #[must_use]
    pub fn new(endpoint: Endpoint, tls: ClientTls) -> Self {
        Self { endpoint, tls, connection: None }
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
        let mut reused = self.connection.take().filter(|connection| !connection.is_closed());
        loop {
            let may_repeat = reused.is_some() && request.method().is_safe();
            let mut connection = match reused.take() {
                Some(connection) => connection,
                None => endpoint.connect(&self.tls).await?,
            };
            let exchange = async {
                match connection.send(request.clone()).await {
                    Ok(response) => read_whole(response, bytes_max).await.map(Some),
                    Err(_) if may_repeat => Ok(None),
                    Err(error) => Err(explain(&error)),
                }
            };
            if let Some(response) = endpoint.with_timeout(timeout, exchange).await? {
                self.connection = Some(connection);
                return Ok(response);
            }
        }
    }
}
