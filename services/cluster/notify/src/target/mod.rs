//! The four types of targets. They hold secrets, so none is `Debug`.

pub(crate) mod mail;
mod sendmail;
mod smtp;
mod smtp_tls;
mod web;

use std::time::Duration;

use quorate_daemon::Root;
use quorate_formats::syntax::section::Section;

use crate::{config::Sources, notification::Notification};

/// Deadline of one attempt.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The node that delivers.
pub(crate) struct Host {
    pub(crate) name: String,
    pub(crate) root: Root,
    pub(crate) has_systemd: bool,
}

/// A failed attempt. Its text has no secrets.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The target is down or misconfigured.
    Retryable(String),
    /// The target rejects this message, which must not block the later ones.
    Rejected(String),
    /// The mail has reached some recipients. These others, such as one with a full mailbox, need a retry.
    Deferred(String, Vec<String>),
}

impl From<String> for Failure {
    fn from(cause: String) -> Self {
        Self::Retryable(cause)
    }
}

pub(crate) enum Target {
    Sendmail(mail::Addressing),
    Smtp(mail::Addressing, smtp::Relay),
    Web(web::Endpoint),
}

impl Target {
    pub(crate) fn parse(section: &Section, secrets: &Section, sources: &Sources) -> Result<Self, String> {
        Ok(match section.kind.as_str() {
            "sendmail" => Self::Sendmail(mail::Addressing::parse(section, sources)?),
            "smtp" => {
                Self::Smtp(mail::Addressing::parse(section, sources)?, smtp::Relay::parse(section, secrets)?)
            }
            "gotify" => Self::Web(web::Endpoint::gotify(section, secrets)?),
            _ => Self::Web(web::Endpoint::webhook(section, secrets)?),
        })
    }

    pub(crate) fn lacks_recipients(&self) -> bool {
        matches!(self, Self::Sendmail(mail) | Self::Smtp(mail, _) if mail.to.is_empty())
    }

    /// Unless `deferred` is empty, a mail goes only to those recipients.
    pub(crate) async fn deliver(
        &self,
        notification: &Notification,
        deferred: &[String],
        host: &Host,
        sources: &Sources,
    ) -> Result<(), Failure> {
        if self.lacks_recipients() {
            return Err(
                "no recipient has an address; set 'mailto', or run 'pveum user modify USER --email ADDRESS'"
                    .to_owned()
                    .into(),
            );
        }
        let attempt = Box::pin(async {
            match self {
                Self::Sendmail(mail) => sendmail::send(mail, notification, host).await,
                Self::Smtp(mail, relay) => relay.send(mail, notification, deferred, &host.name).await,
                Self::Web(endpoint) => endpoint.send(notification, sources.http_proxy.as_deref()).await,
            }
        });
        tokio::time::timeout(TIMEOUT, attempt)
            .await
            .map_err(|_| format!("no response within {} s", TIMEOUT.as_secs()))?
    }
}
