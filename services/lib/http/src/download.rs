//! Fetches a file: with redirects, and with a body of any size.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method, StatusCode, header};
use reqwest::Url;

use crate::{Client, Error, short_body, within};

/// A transfer that stalls for this long fails.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The time for [`Fetch::text`] and [`Fetch::headers`], with all redirects.
const SHORT_TIMEOUT: Duration = Duration::from_secs(20);
pub(crate) const REDIRECTS_MAX: usize = 10;

/// What to fetch.
pub struct Fetch<'a> {
    /// An HTTP or HTTPS URL, which may have a user and a password.
    pub url: &'a str,
    /// The `http_proxy` of datacenter.cfg. It applies to every host, including loopback.
    pub proxy: Option<&'a str>,
    /// Whether any certificate is accepted.
    pub is_insecure: bool,
    /// Whether a redirect may lead from HTTPS to HTTP.
    pub may_downgrade: bool,
}

/// A response that has the whole file. Dropping it ends the transfer.
pub struct Download(reqwest::Response);

impl Fetch<'_> {
    /// Begins the transfer.
    ///
    /// # Errors
    /// Unless the last response has the status 200.
    pub async fn start(&self) -> Result<Download, Error> {
        self.follow(Method::GET).await.map(Download)
    }

    /// Fetches a short file into memory.
    ///
    /// # Errors
    /// Without a complete file of at most 1 MiB within 20 s.
    pub async fn text(&self) -> Result<String, Error> {
        let body = within(SHORT_TIMEOUT, async { short_body(self.follow(Method::GET).await?).await }).await?;
        Ok(String::from_utf8_lossy(&body).into_owned())
    }

    /// The headers of the last response to a HEAD request.
    ///
    /// # Errors
    /// Without a response with the status 200 within 20 s.
    pub async fn headers(&self) -> Result<HeaderMap, Error> {
        Ok(within(SHORT_TIMEOUT, self.follow(Method::HEAD)).await?.headers().clone())
    }

    /// reqwest can follow redirects itself, but it would drop the proxy's password when the host changes.
    async fn follow(&self, method: Method) -> Result<reqwest::Response, Error> {
        let client = Client { is_insecure: self.is_insecure, ..Client::new(self.proxy)? };
        let transport = client.transport(STALL_TIMEOUT).await?;
        let mut url = Url::parse(self.url).map_err(|_| Error::Url)?;
        let allows_http = self.may_downgrade || url.scheme() == "http";
        for _ in 0..=REDIRECTS_MAX {
            let response = client.execute(transport.request(method.clone(), url.clone())).await?;
            let status = response.status();
            if status == StatusCode::OK {
                return Ok(response);
            }
            let location = response.headers().get(header::LOCATION).filter(|_| status.is_redirection());
            let next =
                location.and_then(|location| url.join(&String::from_utf8_lossy(location.as_bytes())).ok());
            let mut next = next.ok_or(Error::Status(status))?;
            if next.scheme() != "https" && !(allows_http && next.scheme() == "http") {
                return Err(Error::Redirect(next.scheme().chars().take(20).collect()));
            }
            if next.origin() == url.origin() && next.username().is_empty() {
                // These fail only for a URL without a host.
                let _ = (next.set_username(url.username()), next.set_password(url.password()));
            }
            url = next;
        }
        Err(Error::RedirectLoop)
    }
}

impl Download {
    /// The length of the file in bytes, or 0 if it is unknown. Ask before the first chunk.
    #[must_use]
    pub fn length(&self) -> u64 {
        self.0.content_length().unwrap_or(0)
    }

    /// The next part of the file; `None` at its end.
    ///
    /// # Errors
    /// If the connection stalls, or ends too early.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, Error> {
        Ok(self.0.chunk().await?)
    }
}
