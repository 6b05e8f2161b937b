//! The client of an OpenID provider: discovery, and the authorization code flow with PKCE from `oauth2`.
//!
//! Sources: OpenID Connect Core 1.0, 3.1 and 5.3; OpenID Connect Discovery 1.0; RFC 7636.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderValue, Request, header, request::Builder};
use oauth2::{
    AsyncHttpClient, AuthType, AuthUrl, AuthorizationCode, ClientId, ClientSecret, CsrfToken,
    ExtraTokenFields, HttpRequest, HttpResponse, PkceCodeChallenge, PkceCodeVerifier, RedirectUrl,
    RequestTokenError, Scope, StandardRevocableToken, StandardTokenResponse, TokenResponse as _, TokenUrl,
    basic,
};
use quorate_formats::{settings::excerpt, syntax::text};
use quorate_http::Client;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Failure, Realm, id_token};

type Tokens = StandardTokenResponse<Identity, basic::BasicTokenType>;
type OAuthClient = oauth2::Client<
    basic::BasicErrorResponse,
    Tokens,
    basic::BasicTokenIntrospectionResponse,
    StandardRevocableToken,
    basic::BasicRevocationErrorResponse,
>;

/// The field that OpenID Connect adds to a token response.
#[derive(Debug, Serialize, Deserialize)]
struct Identity {
    id_token: String,
}

impl ExtraTokenFields for Identity {}

/// Sends the token request of `oauth2`.
struct Transport(Client);

impl<'c> AsyncHttpClient<'c> for Transport {
    type Error = Failure;
    type Future = BoxFuture<'c, Result<HttpResponse, Failure>>;

    fn call(&'c self, request: HttpRequest) -> Self::Future {
        Box::pin(async move {
            let mut tokens = send(&self.0, "an ID token", request.map(Bytes::from)).await?;
            // A login does not use these, and some providers give them the wrong type.
            for name in ["expires_in", "scope"] {
                tokens[name] = Value::Null;
            }
            Ok(HttpResponse::new(tokens.to_string().into_bytes()))
        })
    }
}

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
    !text.contains('#')
        && text.parse().is_ok_and(|url| quorate_http::is_valid_url(&url))
        && oauth2::url::Url::parse(text).is_ok()
}

/// Whether this names the realm's issuer. A trailing slash is ignored.
pub(crate) fn is_issuer(realm: &Realm, url: &str) -> bool {
    url.trim_end_matches('/') == realm.text("issuer-url").trim_end_matches('/')
}

async fn fetch(client: &Client, what: &str, request: Builder) -> Result<Value, Failure> {
    send(client, what, request.body(Bytes::new()).map_err(Failure::unavailable)?).await
}

/// Returns the JSON object of a successful response.
async fn send(client: &Client, what: &str, mut request: Request<Bytes>) -> Result<Value, Failure> {
    let failed = |cause: String| Failure::Unavailable(format!("cannot get {what}: {cause}"));
    request.headers_mut().insert(header::ACCEPT, HeaderValue::from_static("application/json"));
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
        let metadata = fetch(&client, "the provider's metadata", Request::get(url)).await?;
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

    fn oauth_client(&self, flow: &Flow<'_>) -> Result<OAuthClient, Failure> {
        let redirect = RedirectUrl::new(flow.redirect_url.to_owned()).map_err(Failure::unavailable)?;
        let methods = self.metadata["token_endpoint_auth_methods_supported"].as_array();
        let has_basic = methods.is_none_or(|methods| methods.contains(&"client_secret_basic".into()));
        let client = OAuthClient::new(ClientId::new(self.realm.text("client-id").to_owned()))
            .set_redirect_uri(redirect)
            .set_auth_type(if has_basic { AuthType::BasicAuth } else { AuthType::RequestBody });
        Ok(match self.realm.text("client-key") {
            "" => client,
            secret => client.set_client_secret(ClientSecret::new(secret.to_owned())),
        })
    }

    /// The URL of the provider's login page.
    pub(crate) fn authorization_url(&self, flow: &Flow<'_>) -> Result<String, Failure> {
        let endpoint = AuthUrl::new(self.endpoint("authorization_endpoint")?.to_owned());
        let client = self.oauth_client(flow)?.set_auth_uri(endpoint.map_err(Failure::unavailable)?);
        let scopes = text::list(self.realm.get("scopes").unwrap_or("email profile"))
            .filter(|scope| *scope != "openid");
        let levels = text::list(self.realm.text("acr-values")).collect::<Vec<_>>().join(" ");
        let verifier = PkceCodeVerifier::new(flow.verifier.clone());
        let mut request = client
            .authorize_url(|| CsrfToken::new(flow.state.clone()))
            .add_scopes(["openid"].into_iter().chain(scopes).map(|scope| Scope::new(scope.to_owned())))
            .set_pkce_challenge(PkceCodeChallenge::from_code_verifier_sha256(&verifier));
        let extras = [
            ("nonce", flow.nonce.as_str()),
            ("prompt", self.realm.text("prompt")),
            ("acr_values", levels.as_str()),
        ];
        for (name, value) in extras.into_iter().filter(|(_, value)| !value.is_empty()) {
            request = request.add_extra_param(name, value);
        }
        Ok(request.url().0.into())
    }

    async fn tokens(&self, flow: &Flow<'_>, code: &str) -> Result<Tokens, Failure> {
        let endpoint =
            TokenUrl::new(self.endpoint("token_endpoint")?.to_owned()).map_err(Failure::unavailable)?;
        let client = self.oauth_client(flow)?.set_token_uri(endpoint);
        let transport = Transport(self.client.clone());
        let request = client
            .exchange_code(AuthorizationCode::new(code.to_owned()))
            .set_pkce_verifier(PkceCodeVerifier::new(flow.verifier.clone()));
        request.request_async(&transport).await.map_err(|error| match error {
            RequestTokenError::Request(failure) => failure,
            _ => Failure::unavailable("the provider's response lacks id_token, access_token or token_type"),
        })
    }

    /// Redeems an authorization code, and returns the user's verified claims as an object.
    pub(crate) async fn claims(&self, flow: &Flow<'_>, code: &str) -> Result<Value, Failure> {
        let tokens = self.tokens(flow, code).await?;
        let keys =
            fetch(&self.client, "the provider's keys", Request::get(self.endpoint("jwks_uri")?)).await?;
        let verified = id_token::verify(&tokens.extra_fields().id_token, &keys, self.realm, &flow.nonce);
        let mut claims = verified.map_err(|cause| Failure::Rejected(format!("the ID token {cause}")))?;
        if !self.realm.flag("query-userinfo", true) || self.metadata["userinfo_endpoint"].is_null() {
            return Ok(claims);
        }
        let bearer = format!("Bearer {}", tokens.access_token().secret());
        let request = Request::get(self.endpoint("userinfo_endpoint")?).header(header::AUTHORIZATION, bearer);
        let user_info = fetch(&self.client, "the UserInfo, which 'query-userinfo 0' skips", request).await?;
        if user_info["sub"] != claims["sub"] {
            return Err(Failure::Rejected("the UserInfo is for another subject".to_owned()));
        }
        for (name, value) in user_info.as_object().into_iter().flatten() {
            if claims[name].is_null() {
                claims[name] = value.clone();
            }
        }
        Ok(claims)
    }
}
