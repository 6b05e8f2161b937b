//! Many requests with large bodies to one server, on connections that stay open.

use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, Uri};

use crate::{Client, Error, is_valid_url};

/// A pool of connections to one server.
pub struct Session {
    client: Client,
    transport: reqwest::Client,
}

impl Client {
    /// A session with the server of `url`. A request fails if the server is silent for `patience`, which includes the time
    /// of sending its body.
    ///
    /// # Errors
    /// [`Error::Url`].
    pub async fn session(&self, url: &Uri, patience: Duration) -> Result<Session, Error> {
        if !is_valid_url(url) {
            return Err(Error::Url);
        }
        let client = self.for_server(url);
        Ok(Session { transport: client.transport(patience).await?, client })
    }
}

impl Session {
    /// Sends a request with an absolute URL, and returns the response whatever its status. It follows no redirect.
    /// The caller limits the size of the body.
    ///
    /// # Errors
    /// Without the head of a response.
    pub async fn send(&self, request: Request<Bytes>) -> Result<Response<reqwest::Body>, Error> {
        let (head, body) = request.into_parts();
        let request = self.transport.request(head.method, head.uri.to_string());
        Ok(self.client.execute(request.headers(head.headers).body(body)).await?.into())
    }
}
