//! The outbound HTTP client: [`Client`] for the API calls of notifications, ACME and OpenID Connect, [`Fetch`] for downloads,
//! and [`Session`] for backup servers.
//!
//! It trusts the host's CA certificates, or those of `SSL_CERT_FILE` and `SSL_CERT_DIR`. The proxy comes from datacenter.cfg
//! alone, never from the environment. The clients of SMTP, LDAP and OTLP verify their servers with the same [`Trust`].

mod download;
mod error;
mod session;
#[cfg(test)]
mod tests;
mod trust;

use std::{net::IpAddr, time::Duration};

use bytes::Bytes;
use http::{Method, Request, Response, Uri, header};
use reqwest::{Proxy, RequestBuilder, Url, redirect::Policy};
use rustls::pki_types::{CertificateDer, pem::PemObject as _};

pub use crate::{
    download::{Download, Fetch},
    error::Error,
    session::Session,
    trust::Trust,
};

/// The time for an API call, from the name lookup to the end of the response.
const TIMEOUT: Duration = Duration::from_secs(15);
/// The longest time for connecting, which the addresses of a host share.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const BODY_MAX: usize = 1 << 20;
const PROXY_SCHEMES: [&str; 6] = ["http", "https", "socks4", "socks4a", "socks5", "socks5h"];

/// Whether [`Client::send`] accepts this URL.
#[must_use]
pub fn is_valid_url(url: &Uri) -> bool {
    matches!(url.scheme_str(), Some("http" | "https")) && Url::parse(&url.to_string()).is_ok()
}

/// An HTTP and HTTPS client. It opens one connection for each request.
#[derive(Clone)]
pub struct Client {
    proxy: Option<Proxy>,
    extra_roots: Vec<CertificateDer<'static>>,
    is_insecure: bool,
}

impl Client {
    /// A client that reaches all hosts but loopback through `proxy`, the `http_proxy` of datacenter.cfg.
    ///
    /// # Errors
    /// [`Error::ProxyUrl`].
    pub fn new(proxy: Option<&str>) -> Result<Self, Error> {
        let proxy = proxy.filter(|url| !url.is_empty()).map(|url| parse_proxy(url).ok_or(Error::ProxyUrl));
        Ok(Self { proxy: proxy.transpose()?, extra_roots: Vec::new(), is_insecure: false })
    }

    /// Also trusts these CA certificates.
    ///
    /// # Errors
    /// [`Error::Roots`].
    pub fn with_roots(mut self, pem: &[u8]) -> Result<Self, Error> {
        for certificate in CertificateDer::pem_slice_iter(pem) {
            self.extra_roots.push(certificate.map_err(|_| Error::Roots)?);
        }
        if self.extra_roots.is_empty() { Err(Error::Roots) } else { Ok(self) }
    }

    /// Sends a request with an absolute URL, and returns the response whatever its status. It follows no redirect.
    ///
    /// # Errors
    /// Without a complete response of at most 1 MiB within 15 s.
    pub async fn send(&self, request: Request<Bytes>) -> Result<Response<Bytes>, Error> {
        let (mut head, body) = request.into_parts();
        if !is_valid_url(&head.uri) {
            return Err(Error::Url);
        }
        let client = self.for_server(&head.uri);
        // Some servers require the length even of an empty body.
        if [Method::POST, Method::PUT].contains(&head.method) {
            head.headers.entry(header::CONTENT_LENGTH).or_insert(body.len().into());
        }
        within(TIMEOUT, async {
            let request = client.transport(TIMEOUT).await?.request(head.method, head.uri.to_string());
            let received = client.execute(request.headers(head.headers).body(body)).await?;
            let mut response = Response::new(Bytes::new());
            (*response.status_mut(), *response.headers_mut()) =
                (received.status(), received.headers().clone());
            *response.body_mut() = short_body(received).await?;
            Ok(response)
        })
        .await
    }

    /// This client, without its proxy if the server is on loopback.
    fn for_server(&self, url: &Uri) -> Self {
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
        let is_loopback =
            host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback());
        Self { proxy: self.proxy.clone().filter(|_| !is_loopback), ..self.clone() }
    }

    /// A client of the library, which gives up on a server that is silent for `patience`.
    async fn transport(&self, patience: Duration) -> Result<reqwest::Client, Error> {
        let tls = Trust::client_config(&self.extra_roots).await;
        let builder = reqwest::Client::builder()
            .user_agent(concat!("quorate/", env!("CARGO_PKG_VERSION")))
            .redirect(Policy::none())
            .connect_timeout(patience.min(CONNECT_TIMEOUT))
            .read_timeout(patience)
            .no_proxy();
        let builder = match self.is_insecure {
            true => builder.tls_danger_accept_invalid_certs(true),
            false => builder.tls_backend_preconfigured(tls),
        };
        Ok(self.proxy.iter().cloned().fold(builder, reqwest::ClientBuilder::proxy).build()?)
    }

    async fn execute(&self, request: RequestBuilder) -> Result<reqwest::Response, Error> {
        request.send().await.map_err(|error| match error.into() {
            Error::Connect(cause) if self.proxy.is_some() => Error::Proxy(cause),
            error => error,
        })
    }
}

/// A proxy without a scheme speaks HTTP. Without a port it listens on 1080, or on 443 if it speaks HTTPS.
fn parse_proxy(text: &str) -> Option<Proxy> {
    let (scheme, rest) = text.split_once("://").unwrap_or(("http", text));
    let uri: Uri = format!("http://{rest}").parse().ok().filter(|_| PROXY_SCHEMES.contains(&scheme))?;
    let port = if uri.port().is_some() || scheme == "https" { "" } else { ":1080" };
    Proxy::all(Url::parse(&format!("{scheme}://{}{port}", uri.authority()?)).ok()?).ok()
}

async fn short_body(mut response: reqwest::Response) -> Result<Bytes, Error> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        body.extend_from_slice(&chunk);
        if body.len() > BODY_MAX {
            return Err(Error::TooLarge);
        }
    }
    Ok(body.into())
}

async fn within<T>(limit: Duration, work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    tokio::time::timeout(limit, Box::pin(work)).await.map_err(|_| Error::Timeout(limit))?
}
