//! Submits a mail to an SMTP relay.

use std::{error::Error as StdError, io, net::IpAddr, os::fd::AsFd as _, time::Duration};

use lettre::transport::smtp::{
    authentication::{Credentials, DEFAULT_MECHANISMS},
    client::AsyncSmtpConnection,
    commands::{Data, Mail, Rcpt, Starttls},
    extension::ClientId,
};
use quorate_formats::syntax::section::Section;
use tokio::net::{TcpStream, lookup_host};

use super::{Failure, mail::Addressing, smtp_tls::Encrypted};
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

/// The argument of `EHLO`: the first of the host's names that is fully qualified, or else the connection's own address. Relays
/// reject a short name and a loopback address. Source: RFC 5321, section 4.1.4.
fn greeting(names: impl IntoIterator<Item = String>, address: IpAddr) -> ClientId {
    match (names.into_iter().find(|name| name.contains('.')), address.to_canonical()) {
        (Some(name), _) => ClientId::Domain(name),
        (None, IpAddr::V4(address)) => ClientId::Ipv4(address),
        (None, IpAddr::V6(address)) => ClientId::Ipv6(address),
    }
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

    fn describe(&self, step: &str, error: &impl ToString) -> String {
        let text = line(&error.to_string());
        let cause =
            text.trim_start_matches("internal client error: ").trim_start_matches("Connection error: ");
        format!("{} port {}: {step} failed: {cause}", self.server, self.port)
    }

    /// Connects to the first address of the server that responds.
    async fn dial(&self) -> io::Result<TcpStream> {
        let mut failure = io::Error::other("the name has no address");
        for address in lookup_host((self.server.as_str(), self.port)).await? {
            match tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
                Ok(Ok(stream)) => return Ok(stream),
                Ok(Err(error)) => failure = error,
                Err(_) => failure = io::ErrorKind::TimedOut.into(),
            }
        }
        Err(failure)
    }

    /// Opens a session in the relay's mode.
    async fn open(&self, node: &str) -> Result<AsyncSmtpConnection, Box<dyn StdError + Send + Sync>> {
        let stream = self.dial().await?;
        let host_name = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok());
        let listed = node.parse().map(|node| quorate_pki::host::full_names(&node)).unwrap_or_default();
        let hello = greeting(host_name.into_iter().chain(listed), stream.local_addr()?.ip());
        if self.mode == "insecure" {
            return Ok(AsyncSmtpConnection::connect_with_transport(Box::new(stream), &hello).await?);
        }
        let is_upgrade = self.mode == "starttls";
        if is_upgrade {
            // lettre does not return a stream, so it gets a duplicate. Dropping that session also discards any plain text that
            // follows the reply, which must not count as part of the encrypted one.
            let duplicate = TcpStream::from_std(stream.as_fd().try_clone_to_owned()?.into())?;
            let mut plain = AsyncSmtpConnection::connect_with_transport(Box::new(duplicate), &hello).await?;
            if !plain.can_starttls() {
                return Err("STARTTLS is not supported on this server".into());
            }
            plain.command(Starttls).await?;
        }
        let stream = Encrypted::start(stream, &self.server, is_upgrade).await?;
        Ok(AsyncSmtpConnection::connect_with_transport(Box::new(stream), &hello).await?)
    }

    async fn connect(&self, node: &str) -> Result<AsyncSmtpConnection, String> {
        let failed = |error| self.describe(&format!("the connection in mode '{}'", self.mode), &error);
        let mut connection = self.open(node).await.map_err(failed)?;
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
        node: &str,
    ) -> Result<(), Failure> {
        let recipients: Vec<_> =
            mail.to.iter().filter(|to| only.is_empty() || only.contains(&to.to_string())).collect();
        if recipients.is_empty() {
            return Ok(());
        }
        let text = mail.compose(notification)?;
        let mut connection = self.connect(node).await?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_greets_with_its_full_name_or_else_the_address_of_the_connection() {
        for (names, address, expected) in [
            ("hp1 hp1.example.org", "192.0.2.1", "hp1.example.org"),
            ("hp1", "192.0.2.1", "[192.0.2.1]"),
            ("hp1", "2001:db8::1", "[IPv6:2001:db8::1]"),
        ] {
            let names = names.split(' ').map(str::to_owned);
            assert_eq!(greeting(names, address.parse().unwrap()).to_string(), expected);
        }
    }
}
