//! HTTPS to an ACME server.

use std::path::Path;

use bytes::Bytes;
use clusterd_base::{
    NodeAccess,
    error::{Error, Result},
};
use futures_util::future::BoxFuture;
use http::{Request, Response, Uri};
use http_body_util::BodyExt as _;
use instant_acme::{
    Account, AccountBuilder, BodyWrapper, BytesResponse, Error as AcmeError, HttpClient, Problem,
};
use quorate_daemon::Root;
use quorate_formats::{
    acme::DIRECTORIES, datacenter::DatacenterConfig, paths::DATACENTER_CFG, settings::excerpt,
};
use quorate_proto::cluster::v1::GetAcmeDirectoryResponse;
use serde_json::Value;

use super::{error::of_server, failed};

/// The outbound HTTP client, restricted to HTTPS.
#[derive(Clone)]
pub(super) struct Transport(quorate_http::Client);

impl Transport {
    pub(super) async fn new(node: &NodeAccess) -> Result<Self> {
        let text = node.store.get(DATACENTER_CFG).await?.map(|file| file.text()).unwrap_or_default();
        let client = quorate_http::Client::new(DatacenterConfig::parse(&text).get("http_proxy"));
        client.map(Self).map_err(|error| failed(error.to_string()))
    }

    pub(super) fn account_builder(self) -> AccountBuilder {
        Account::builder_with_http(Box::new(self))
    }

    /// The `meta` object of a directory, which instant-acme does not expose.
    pub(super) async fn metadata(&self, url: &str) -> Result<GetAcmeDirectoryResponse> {
        let request = Request::get(url).body(Bytes::new()).map_err(|error| of_server(error.into()))?;
        let response = self.send(request).await.map_err(of_server)?;
        let directory: Value = serde_json::from_slice(response.body()).unwrap_or_default();
        if !directory["newAccount"].is_string() {
            return Err(failed(format!("{} is not an ACME directory; check the URL", excerpt(url))));
        }
        let meta = &directory["meta"];
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        Ok(GetAcmeDirectoryResponse {
            terms_of_service: text(&meta["termsOfService"]),
            website: text(&meta["website"]),
            caa_identities: meta["caaIdentities"].as_array().into_iter().flatten().map(text).collect(),
            external_account_required: meta["externalAccountRequired"] == true,
        })
    }

    /// Fails on an error status, which instant-acme overlooks in a deactivation. It retries a bad nonce itself.
    async fn send(&self, request: Request<Bytes>) -> Result<Response<Bytes>, AcmeError> {
        let host = request.uri().host().unwrap_or_default().to_owned();
        let error = |cause: String| AcmeError::Other(format!("ACME server {host}: {cause}").into());
        if !is_https(&request.uri().to_string()) {
            return Err(error("it refers to a URL without HTTPS".to_owned()));
        }
        let response = self.0.send(request).await.map_err(|cause| error(cause.to_string()))?;
        if response.status().is_success() {
            return Ok(response);
        }
        match serde_json::from_slice::<Problem>(response.body()) {
            Ok(Problem { r#type: Some(kind), .. }) if kind.ends_with(":badNonce") => Ok(response),
            Ok(problem) if problem.r#type.is_some() => Err(problem.into()),
            _ => Err(error(format!("HTTP status {}", response.status()))),
        }
    }
}

impl HttpClient for Transport {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, AcmeError>> {
        let transport = self.clone();
        Box::pin(async move {
            let (parts, body) = request.into_parts();
            let Ok(body) = body.collect().await;
            let (parts, body) =
                transport.send(Request::from_parts(parts, body.to_bytes())).await?.into_parts();
            Ok(BytesResponse { parts, body: Box::new(body) })
        })
    }
}

/// Whether this is an HTTPS URL without credentials.
pub(super) fn is_https(url: &str) -> bool {
    url.parse::<Uri>().is_ok_and(|url| {
        url.scheme_str() == Some("https") && url.authority().is_some_and(|it| !it.as_str().contains('@'))
    })
}

/// The requested directory, or the default. A playground has none, so that it cannot reach a public CA by accident.
pub(super) fn directory<'a>(root: &Root, requested: &'a str) -> Result<&'a str> {
    match requested {
        "" if root.as_path() == Path::new("/") => Ok(DIRECTORIES[0].1),
        "" => Err(Error::invalid_field("directory", "required in a playground")),
        url if is_https(url) => Ok(url),
        _ => Err(Error::invalid_field("directory", "expected an https:// URL without credentials")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_playground_needs_an_explicit_https_directory() {
        let root = Root::new("/tmp/n1");
        for url in
            ["", "http://ca.test/", "ca.test", "https://", "https://u:p@ca.test/", "https://ca.test/a b"]
        {
            assert!(directory(&root, url).is_err(), "{url}");
        }
        assert!(directory(&root, "https://ca.test:1/dir").is_ok());
    }
}
