//! Why a request has failed. A URL can hold secrets, so no message repeats it.

use std::{error::Error as StdError, io, iter, time::Duration};

use http::StatusCode;
use rustls::CertificateError;

use crate::download::REDIRECTS_MAX;

/// A request that got no complete response.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The request's URL is unusable.
    #[error("invalid URL: expected http://HOST[:PORT]/PATH or https://HOST[:PORT]/PATH")]
    Url,
    /// The proxy's URL is unusable.
    #[error("invalid http_proxy in datacenter.cfg: expected http://[USER:PASSWORD@]HOST[:PORT]")]
    ProxyUrl,
    /// The additional CA certificates are unusable.
    #[error("invalid CA certificate: expected X.509 certificates in PEM format")]
    Roots,
    /// The server is unreachable.
    #[error("cannot connect to the server: {0}")]
    Connect(String),
    /// The proxy is unreachable, or has opened no tunnel.
    #[error("cannot connect through the http_proxy of datacenter.cfg: {0}")]
    Proxy(String),
    /// The handshake failed.
    #[error("the TLS handshake failed: {0}")]
    Tls(String),
    /// The connection broke, or the response is not HTTP.
    #[error("the HTTP request failed: {0}")]
    Http(String),
    /// The response to a download is not the file.
    #[error("the server responded with status {0}")]
    Status(StatusCode),
    /// A download is redirected to a URL with this scheme.
    #[error("the server redirects to the protocol \"{0}\", which is not allowed for this download")]
    Redirect(String),
    /// The redirects of a download do not end.
    #[error("the server redirects more than {REDIRECTS_MAX} times")]
    RedirectLoop,
    /// The response is too long.
    #[error("the response is larger than 1 MiB")]
    TooLarge,
    /// This deadline has passed.
    #[error("no response within {} s", .0.as_secs())]
    Timeout(Duration),
}

impl Error {
    /// The error for a failed handshake, with the remedy if the server's certificate is the cause.
    #[must_use]
    pub fn of_tls(error: &rustls::Error) -> Self {
        Self::Tls(match error {
            rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
                "the server's certificate is not trusted; add it or its CA with update-ca-certificates"
                    .to_owned()
            }
            rustls::Error::InvalidCertificate(CertificateError::NotValidForNameContext { .. }) => {
                "the server's certificate is for another host name, or lacks a subjectAltName".to_owned()
            }
            _ => error.to_string(),
        })
    }
}

impl From<reqwest::Error> for Error {
    fn from(error: reqwest::Error) -> Self {
        let error = error.without_url();
        // The `source` of an I/O error skips the error that it wraps.
        let causes = iter::successors(Some(&error as &(dyn StdError + 'static)), |cause| {
            match cause.downcast_ref::<io::Error>() {
                Some(wrapper) => wrapper.get_ref().map(|inner| inner as _),
                None => (*cause).source(),
            }
        });
        let cause = causes.last().unwrap_or(&error);
        match cause.downcast_ref() {
            Some(cause @ rustls::Error::InvalidCertificate(_)) => Self::of_tls(cause),
            Some(cause) if error.is_connect() => Self::of_tls(cause),
            _ if error.is_connect() => Self::Connect(cause.to_string()),
            _ => Self::Http(cause.to_string()),
        }
    }
}
