//! Webhooks, and Gotify as a predefined one. Errors contain neither the URL nor the response, which may repeat a secret.

use base64::prelude::{BASE64_STANDARD_NO_PAD, Engine as _};
use bytes::Bytes;
use http::{HeaderName, Request, Uri, header};
use quorate_formats::syntax::{property, section::Section};
use quorate_http::{Client, Error, is_valid_url};

use super::Failure;
use crate::{
    notification::{Notification, shorten},
    schema::{choice, required, values},
    template::{Escape, Secrets, render},
};

/// Bytes of a message after the server has rejected a longer one. Chat services accept 2,000 characters or more.
const SHORT_MAX: usize = 1000;
const FORM: &str = "x-www-form-urlencoded";
const GOTIFY_BODY: &str = r#"{"title": {{json title}}, "message": "{{#if message}}{{message}}{{else}}{{title}}{{/if}}", "priority":
{{#if (eq severity "error")}}9{{else if (eq severity "warning")}}5{{else if (eq severity "info")}}1{{else}}3{{/if}} }"#;

/// Slack and the services that follow its format read `text`.
const DEFAULT_BODY: &str = r#"{"title": {{json title}}, "message": {{json message}}, "severity": {{json severity}},
"timestamp": {{json timestamp}}, "fields": {{json fields}}, "text": "{{title}}\n{{message}}"}"#;

/// The URL, the headers' values and the body are templates.
pub(crate) struct Endpoint {
    method: String,
    url: String,
    headers: Vec<(HeaderName, String)>,
    body: String,
    secrets: Secrets,
}

fn decode(base64: &str) -> Option<String> {
    String::from_utf8(BASE64_STANDARD_NO_PAD.decode(base64.trim_end_matches('=')).ok()?).ok()
}

fn pairs(section: &Section, key: &str) -> Result<Vec<(String, String)>, String> {
    let pair = |line: &str| {
        let is_known = property::parts(line).all(|part| matches!(part.key, Some("name" | "value")));
        let name = property::find(line, "name").filter(|name| is_known && !name.is_empty())?;
        Some((name.to_owned(), decode(property::find(line, "value").unwrap_or_default())?))
    };
    let pairs: Option<_> = values(section, key).into_iter().map(pair).collect();
    pairs.ok_or_else(|| format!("invalid {key}: expected name=NAME,value=BASE64"))
}

impl Endpoint {
    pub(super) fn gotify(section: &Section, secrets: &Section) -> Result<Self, String> {
        let url = format!("{}/message", required(section, "server")?.trim_end_matches('/'));
        if url.contains(['{', '?', '#']) || !url.parse().is_ok_and(|url| is_valid_url(&url)) {
            return Err("invalid server: expected a URL such as https://gotify.example.org".to_owned());
        }
        Ok(Self {
            method: "POST".to_owned(),
            url,
            headers: vec![(HeaderName::from_static("x-gotify-key"), "{{secrets.token}}".to_owned())],
            body: GOTIFY_BODY.to_owned(),
            secrets: [("token".to_owned(), required(secrets, "token")?.to_owned())].into(),
        })
    }

    pub(super) fn webhook(section: &Section, secrets: &Section) -> Result<Self, String> {
        let header = |(name, value): (String, String)| match name.parse::<HeaderName>() {
            Ok(name) if name != header::CONTENT_LENGTH && name != header::TRANSFER_ENCODING => {
                Ok((name, value))
            }
            _ => Err(
                "invalid header: expected an HTTP header name other than Content-Length and Transfer-Encoding",
            ),
        };
        let mut endpoint = Self {
            method: choice(section, "method", &["post", "put", "get"])?.to_uppercase(),
            url: required(section, "url")?.to_owned(),
            headers: pairs(section, "header")?.into_iter().map(header).collect::<Result<_, _>>()?,
            body: decode(section.get("body").unwrap_or_default())
                .ok_or("invalid body: expected text in Base64")?,
            secrets: pairs(secrets, "secret")?.into_iter().collect(),
        };
        if endpoint.secrets.len() != values(secrets, "secret").len() {
            return Err("two secrets have the same name".to_owned());
        }
        if endpoint.body.is_empty() {
            endpoint.body = endpoint.default_body().to_owned();
        }
        endpoint.request(&Notification::test(&section.name, "node", 0))?;
        Ok(endpoint)
    }

    /// The declared type of the body, in lower case.
    fn content_type(&self) -> Option<String> {
        let declared = self.headers.iter().find(|(name, _)| name == header::CONTENT_TYPE);
        declared.map(|(_, value)| value.to_ascii_lowercase())
    }

    /// The body of a webhook that sets none. It stays empty if the URL or a header carries the notification's text.
    fn default_body(&self) -> &'static str {
        let templates = self.headers.iter().map(|(_, value)| value).chain([&self.url]);
        let tags =
            templates.flat_map(|text| text.split("{{").skip(1)).filter_map(|rest| rest.split_once("}}"));
        let mut words = tags.flat_map(|(tag, _)| tag.split([' ', '{', '(', ')', '~']));
        match self.content_type() {
            _ if self.method == "GET" || words.any(|word| ["title", "message"].contains(&word)) => "",
            Some(declared) if declared.contains(FORM) => {
                "title={{title}}&message={{message}}&severity={{severity}}"
            }
            Some(declared) if !declared.contains("json") => "{{title}}\n{{message}}",
            _ => DEFAULT_BODY,
        }
    }

    fn request(&self, notification: &Notification) -> Result<Request<Bytes>, String> {
        let expand = |key: &str, text: &str, escape| {
            render(text, escape, notification, &self.secrets).map_err(|cause| format!("{key}: {cause}"))
        };
        let url = expand("url", &self.url, Escape::Url)?.parse::<Uri>().ok().filter(is_valid_url);
        let mut request =
            Request::builder().method(self.method.as_str()).uri(url.ok_or_else(|| Error::Url.to_string())?);
        for (name, value) in &self.headers {
            let value = expand("header", value, Escape::None)?.replace(char::is_control, " ");
            // As a string, it could only be ASCII.
            request = request.header(name, value.trim().as_bytes());
        }
        let declared = self.content_type();
        let compact = self.body.replace(char::is_whitespace, "");
        let escape = match &declared {
            Some(declared) if declared.contains("json") => Escape::Json,
            Some(declared) if declared.contains(FORM) => Escape::Form,
            _ if ["{\"", "[{\"", "[\""].iter().any(|start| compact.starts_with(start)) => Escape::Json,
            _ => Escape::None,
        };
        if declared.is_none() && matches!(escape, Escape::Json) {
            request = request.header(header::CONTENT_TYPE, "application/json");
        }
        request.body(expand("body", &self.body, escape)?.into()).map_err(|error| error.to_string())
    }

    pub(super) async fn send(&self, notification: &Notification, proxy: Option<&str>) -> Result<(), Failure> {
        match self.send_once(notification, proxy).await {
            Err(Failure::Rejected(_)) if notification.message.len() > SHORT_MAX => {
                let message = shorten(notification.message.clone(), SHORT_MAX);
                self.send_once(&Notification { message, ..notification.clone() }, proxy).await
            }
            result => result,
        }
    }

    async fn send_once(&self, notification: &Notification, proxy: Option<&str>) -> Result<(), Failure> {
        let request = self.request(notification).map_err(Failure::Rejected)?;
        let response = async { Client::new(proxy)?.send(request).await }.await;
        let status = response.map_err(|error| error.to_string())?.status();
        let cause = format!("the server responded with {status}");
        match status.as_u16() {
            200..300 => Ok(()),
            300..400 => {
                Err(format!("{cause}; redirects are not followed, so configure the final URL").into())
            }
            400 | 413 | 414 | 422 | 431 => Err(Failure::Rejected(cause)),
            _ => Err(cause.into()),
        }
    }
}
