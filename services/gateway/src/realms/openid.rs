//! The client of an OpenID provider: discovery, and the authorization code flow with PKCE.
//!
//! Sources: OpenID Connect Core 1.0, 3.1 and 5.3; OpenID Connect Discovery 1.0; RFC 7636.

use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine as _};
use bytes::Bytes;
use http::{Request, header, request::Builder};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use quorate_formats::{settings::excerpt, syntax::text};
use quorate_http::Client;
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use super::{Failure, Realm, id_token};
use crate::auth::now;

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The values that tie the two halves of a login together. Never printed.
pub(crate) struct Flow<'a> {
    pub(crate) redirect_url: &'a str,
    pub(crate) state: String,
    pub(crate) nonce: String,
    pub(crate) verifier: String,
}

/// A realm's provider, with its metadata.
pub(crate) struct Provider<'a> {
    client: Client,
    realm: &'a Realm,
    metadata: Value,
}

/// Whether this is an HTTP or HTTPS URL without a fragment.
pub(crate) fn is_url(text: &str) -> bool {
    !text.contains('#') && text.parse().is_ok_and(|url| quorate_http::is_valid_url(&url))
}

/// Whether this names the realm's issuer. People add and omit the final slash.
pub(crate) fn is_issuer(realm: &Realm, url: &str) -> bool {
    url.trim_end_matches('/') == realm.text("issuer-url").trim_end_matches('/')
}

/// Encodes the pairs that have a value.
fn form(pairs: &[(&str, &str)]) -> String {
    let pairs = pairs.iter().filter(|(_, value)| !value.is_empty());
    pairs
        .map(|(key, value)| format!("{key}={}", utf8_percent_encode(value, RESERVED)))
        .collect::<Vec<_>>()
        .join("&")
}

async fn fetch(client: &Client, what: &str, request: Builder, body: String) -> Result<Value, Failure> {
    let failed = |cause: String| Failure::Unavailable(format!("cannot get {what}: {cause}"));
    let request = request.header(header::ACCEPT, "application/json").body(Bytes::from(body));
    let request = request.map_err(|error| failed(error.to_string()))?;
    let response = client.send(request).await.map_err(|error| failed(error.to_string()))?;
    let document: Value = serde_json::from_slice(response.body()).unwrap_or_default();
    match (response.status().is_success(), document["error"].as_str()) {
        (true, _) if document.is_object() => Ok(document),
        (true, _) => Err(failed("the response is not a JSON object".to_owned())),
        (false, Some(code)) => {
            Err(Failure::Rejected(format!("cannot get {what}: the provider reports {:?}", excerpt(code))))
        }
        (false, None) => Err(failed(format!("the provider responded with {}", response.status()))),
    }
}

impl<'a> Provider<'a> {
    pub(crate) async fn discover(client: Client, realm: &'a Realm) -> Result<Self, Failure> {
        realm.check().map_err(Failure::Unavailable)?;
        let url =
            format!("{}/.well-known/openid-configuration", realm.text("issuer-url").trim_end_matches('/'));
        let metadata = fetch(&client, "the provider's metadata", Request::get(url), String::new()).await?;
        let issuer = metadata["issuer"].as_str().unwrap_or_default();
        if !is_issuer(realm, issuer) {
            return Err(Failure::Unavailable(format!(
                "the provider's issuer is {:?}; set 'issuer-url' to that",
                excerpt(issuer)
            )));
        }
        Ok(Self { client, realm, metadata })
    }

    /// The URL of an endpoint, which uses TLS if the issuer does.
    fn endpoint(&self, name: &str) -> Result<&str, Failure> {
        let allows_http = self.realm.text("issuer-url").starts_with("http://");
        let url = self.metadata[name]
            .as_str()
            .filter(|url| is_url(url) && (allows_http || url.starts_with("https://")));
        url.ok_or_else(|| {
            Failure::Unavailable(format!("the provider's metadata has no HTTPS URL for {name}"))
        })
    }

    /// Where the user logs in.
    pub(crate) fn authorization_url(&self, flow: &Flow<'_>) -> Result<String, Failure> {
        let scopes = text::list(self.realm.get("scopes").unwrap_or("email profile"))
            .filter(|scope| *scope != "openid");
        let query = form(&[
            ("response_type", "code"),
            ("client_id", self.realm.text("client-id")),
            ("redirect_uri", flow.redirect_url),
            ("scope", &["openid"].into_iter().chain(scopes).collect::<Vec<_>>().join(" ")),
            ("state", &flow.state),
            ("nonce", &flow.nonce),
            ("code_challenge", &BASE64_URL_SAFE_NO_PAD.encode(Sha256::digest(&flow.verifier))),
            ("code_challenge_method", "S256"),
            ("prompt", self.realm.text("prompt")),
            ("acr_values", &text::list(self.realm.text("acr-values")).collect::<Vec<_>>().join(" ")),
        ]);
        let endpoint = self.endpoint("authorization_endpoint")?;
        Ok(format!("{endpoint}{}{query}", if endpoint.contains('?') { '&' } else { '?' }))
    }

    async fn tokens(&self, flow: &Flow<'_>, code: &str) -> Result<Value, Failure> {
        let (id, secret) = (self.realm.text("client-id"), self.realm.text("client-key"));
        let mut request = Request::post(self.endpoint("token_endpoint")?)
            .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
        let mut pairs = vec![
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", flow.redirect_url),
            ("code_verifier", flow.verifier.as_str()),
        ];
        let methods = self.metadata["token_endpoint_auth_methods_supported"].as_array();
        if !secret.is_empty() && methods.is_none_or(|methods| methods.contains(&"client_secret_basic".into()))
        {
            let credentials =
                [id, secret].map(|text| utf8_percent_encode(text, RESERVED).to_string()).join(":");
            request = request
                .header(header::AUTHORIZATION, format!("Basic {}", BASE64_STANDARD.encode(credentials)));
        } else {
            pairs.extend([("client_id", id), ("client_secret", secret)]);
        }
        fetch(&self.client, "an ID token", request, form(&pairs)).await
    }

    /// Redeems an authorization code, and returns the user's verified claims as an object.
    pub(crate) async fn claims(&self, flow: &Flow<'_>, code: &str) -> Result<Value, Failure> {
        let tokens = self.tokens(flow, code).await?;
        let keys = fetch(
            &self.client,
            "the provider's keys",
            Request::get(self.endpoint("jwks_uri")?),
            String::new(),
        )
        .await?;
        let verified = id_token::verify(
            tokens["id_token"].as_str().unwrap_or_default(),
            &keys,
            self.realm,
            &flow.nonce,
            now(),
        );
        let mut claims = verified.map_err(|cause| Failure::Rejected(format!("the ID token {cause}")))?;
        if !self.realm.flag("query-userinfo", true) || self.metadata["userinfo_endpoint"].is_null() {
            return Ok(claims);
        }
        let bearer = format!("Bearer {}", tokens["access_token"].as_str().unwrap_or_default());
        let request = Request::get(self.endpoint("userinfo_endpoint")?).header(header::AUTHORIZATION, bearer);
        let further =
            fetch(&self.client, "the UserInfo, which 'query-userinfo 0' skips", request, String::new())
                .await?;
        if further["sub"] != claims["sub"] {
            return Err(Failure::Rejected("the UserInfo is for another subject".to_owned()));
        }
        for (name, value) in further.as_object().into_iter().flatten() {
            if claims[name].is_null() {
                claims[name] = value.clone();
            }
        }
        Ok(claims)
    }
}
