//! Submits a mail to an SMTP relay.

use std::{net::IpAddr, time::Duration};

use lettre::transport::smtp::{
    Error,
    authentication::{Credentials, DEFAULT_MECHANISMS},
    client::{AsyncSmtpConnection, TlsParameters},
    commands::{Data, Mail, Rcpt},
    extension::ClientId,
};
use quorate_formats::syntax::section::Section;

use super::{Failure, mail::Addressing};
use crate::{
    notification::{Notification, line},
    schema::{choice, invalid, required},
};

/// For each address of the server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const QUIT_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct Relay {
    server: String,
    port: u16,
    mode: &'static str,
    credentials: Option<Credentials>,
}

impl Relay {
    pub(super) fn parse(section: &Section, secrets: &Section) -> Result<Self, String> {
        let server = required(section, "server")?;
        let is_name = server.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
        if !is_name && server.parse::<IpAddr>().is_err() {
            return Err("invalid server: expected a host name or an IP address, without a port".to_owned());
        }
        let mode = choice(section, "mode", &["tls", "starttls", "insecure"])?;
        let port = match (section.get("port"), mode) {
            (Some(port), _) => port
                .parse()
                .ok()
                .filter(|port| *port > 0)
                .ok_or_else(|| invalid("port", port, "1 to 65535"))?,
            (None, "tls") => 465,
            (None, "starttls") => 587,
            (None, _) => 25,
        };
        let credentials = match (section.get("username"), secrets.get("password")) {
            (Some(user), Some(password)) => Some(Credentials::new(user.to_owned(), password.to_owned())),
            (None, None) => None,
            _ => return Err("set both 'username' and 'password', or neither".to_owned()),
        };
        Ok(Self { server: server.to_owned(), port, mode, credentials })
    }

    fn describe(&self, step: &str, error: &Error) -> String {
        let text = line(&error.to_string());
        let cause = if text.contains("UnknownIssuer") {
            "its certificate is not trusted; add its CA with update-ca-certificates"
        } else {
            text.trim_start_matches("internal client error: ").trim_start_matches("Connection error: ")
        };
        format!("{} port {}: {step} failed: {cause}", self.server, self.port)
    }

    async fn connect(&self) -> Result<AsyncSmtpConnection, String> {
        let failed = |error: Error| self.describe(&format!("the connection in mode '{}'", self.mode), &error);
        // Relays reject a name that is not fully qualified; the default is an address literal.
        let name = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok());
        let hello = name.filter(|name| name.contains('.')).map(ClientId::Domain).unwrap_or_default();
        let server = self.server.clone();
        // Reads the trust store.
        let tls = tokio::task::spawn_blocking(|| TlsParameters::new(server)).await;
        let tls = tls.map_err(|error| error.to_string())?.map_err(failed)?;
        let (address, implicit) =
            ((self.server.clone(), self.port), (self.mode == "tls").then(|| tls.clone()));
        let mut connection =
            AsyncSmtpConnection::connect_tokio1(address, Some(CONNECT_TIMEOUT), &hello, implicit, None)
                .await
                .map_err(failed)?;
        if self.mode == "starttls" {
            connection.starttls(tls, &hello).await.map_err(failed)?;
        }
        if let Some(credentials) = &self.credentials {
            // The server's text is omitted, since it may repeat the credentials.
            connection.auth(DEFAULT_MECHANISMS, credentials).await.map_err(|error| match error.status() {
                Some(code) => format!(
                    "{}: authentication failed with code {code}; check 'username' and 'password'",
                    self.server
                ),
                None => format!(
                    "{}: authentication with PLAIN or LOGIN is unavailable; check 'mode'",
                    self.server
                ),
            })?;
        }
        Ok(connection)
    }

    pub(super) async fn send(
        &self,
        mail: &Addressing,
        notification: &Notification,
        only: &[String],
    ) -> Result<(), Failure> {
        let recipients: Vec<_> =
            mail.to.iter().filter(|to| only.is_empty() || only.contains(&to.to_string())).collect();
        if recipients.is_empty() {
            return Ok(());
        }
        let text = mail.compose(notification)?;
        let mut connection = self.connect().await?;
        let sender = Mail::new(Some(mail.from.clone()), Vec::new());
        connection.command(sender).await.map_err(|error| self.describe("MAIL FROM", &error))?;
        // One deleted or full mailbox must not keep the mail from the other recipients.
        let (mut unserved, mut last_cause, mut is_deferred) = (Vec::new(), None, false);
        for &to in &recipients {
            let Err(error) = connection.command(Rcpt::new(to.clone(), Vec::new())).await else { continue };
            let cause = self.describe(&format!("RCPT TO {to}"), &error);
            if error.is_transient() {
                is_deferred = true;
            } else if !error.is_permanent() {
                return Err(cause.into());
            }
            unserved.push(to.to_string());
            if unserved.len() == recipients.len() {
                let is_final = !only.is_empty() && !is_deferred;
                return Err(if is_final { Failure::Rejected(cause) } else { cause.into() });
            }
            last_cause = Some(cause);
        }
        connection.command(Data).await.map_err(|error| self.describe("DATA", &error))?;
        match connection.message(text.as_bytes()).await {
            Ok(_) => {}
            Err(error) if error.is_permanent() => {
                return Err(Failure::Rejected(self.describe("DATA", &error)));
            }
            Err(error) => return Err(self.describe("DATA", &error).into()),
        }
        let _ = tokio::time::timeout(QUIT_TIMEOUT, connection.quit()).await;
        match last_cause {
            None => Ok(()),
            Some(cause) if !is_deferred => Err(Failure::Rejected(cause)),
            // The retry includes the rejected recipients, so that they are reported in the end.
            Some(cause) => Err(Failure::Deferred(cause, unserved)),
        }
    }
}
