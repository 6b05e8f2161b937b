//! Senders, recipients and the text of a mail.

use std::{
    collections::BTreeSet,
    time::{Duration, UNIX_EPOCH},
};

use lettre::{
    Address, Message,
    message::{
        Mailbox,
        header::{ContentType, HeaderName, HeaderValue},
    },
};
use quorate_formats::{settings::excerpt, syntax::section::Section};

use crate::{
    config::Sources,
    notification::{Notification, line},
    schema::{invalid, required, values},
};

/// Marks a local account, since lettre requires a domain. It is removed again, and the MTA adds its own.
pub(super) const LOCAL: &str = "@local.invalid";

/// Parses an address that neither sendmail nor systemd can take for an option, a file, a command or a variable.
fn address(key: &str, text: &str, may_be_local: bool) -> Result<Address, String> {
    let is_plain = !text.starts_with('-')
        && text.bytes().all(|it| it.is_ascii_alphanumeric() || b"@._+-='&#~".contains(&it));
    let domain = if may_be_local && !text.contains('@') { LOCAL } else { "" };
    let parsed = format!("{text}{domain}").parse().ok().filter(|_| is_plain);
    parsed.ok_or_else(|| invalid(key, text, "an ASCII address such as admin@example.org"))
}

pub(crate) fn of_user(user: &str, sources: &Sources) -> Result<Address, String> {
    let found = sources.emails.get(user).and_then(|email| address("email", email, false).ok());
    found.ok_or_else(|| {
        format!(
            "the user '{0}' has no valid address (set it with 'pveum user modify {0} --email ADDRESS')",
            excerpt(user)
        )
    })
}

/// Resolves an item of a job's `mailto`: a user ID, an address or a local account.
pub(crate) fn recipient(text: &str, sources: &Sources) -> Result<Address, String> {
    if sources.emails.contains_key(text) || text.ends_with("@pam") || text.ends_with("@pve") {
        return of_user(text, sources);
    }
    address("mailto", text, true)
}

pub(crate) struct Addressing {
    author: String,
    pub(super) from: Address,
    pub(super) to: BTreeSet<Address>,
}

impl Addressing {
    pub(super) fn parse(section: &Section, sources: &Sources) -> Result<Self, String> {
        let is_local = section.kind == "sendmail";
        let (addresses, users) = (values(section, "mailto"), values(section, "mailto-user"));
        if addresses.is_empty() && users.is_empty() {
            return Err("'mailto' or 'mailto-user' is required".to_owned());
        }
        if let Some(user) = users.iter().find(|user| !user.contains('@')) {
            return Err(invalid("mailto-user", user, "a user ID such as root@pam"));
        }
        // `Config::lint` reports the users without an address.
        let of_users = users.iter().map(|user| of_user(user, sources)).filter(Result::is_ok);
        let to = addresses
            .iter()
            .map(|text| address("mailto", text, is_local))
            .chain(of_users)
            .collect::<Result<_, _>>()?;
        let from = match required(section, "from-address") {
            Err(_) if is_local => default_sender(sources)?,
            given => address("from-address", given?, is_local)?,
        };
        Ok(Self { author: line(section.get("author").unwrap_or("Quorate")), from, to })
    }

    /// For a job's `mailto`. The queue has reported the invalid items.
    pub(crate) fn direct(mailto: &[String], sources: &Sources) -> Result<Self, String> {
        let to = mailto.iter().filter_map(|text| recipient(text, sources).ok()).collect();
        Ok(Self { author: "Quorate".to_owned(), from: default_sender(sources)?, to })
    }

    /// The mail in 7-bit encoding, with CRLF line ends.
    pub(super) fn compose(&self, notification: &Notification) -> Result<String, String> {
        let builder = Message::builder()
            .from(Mailbox::new(Some(self.author.clone()), self.from.clone()))
            // A reader would decode what looks like an encoded word (RFC 2047).
            .subject(notification.title.replace("=?", "= ?"))
            .date(UNIX_EPOCH + Duration::from_secs(notification.timestamp))
            .message_id(Some(format!("<{:032x}@quorate>", rand::random::<u128>())))
            .header(ContentType::TEXT_PLAIN)
            .raw_header(HeaderValue::new(
                HeaderName::new_from_ascii_str("Auto-Submitted"),
                "auto-generated".to_owned(),
            ));
        let builder = self.to.iter().fold(builder, |builder, to| builder.to(Mailbox::new(None, to.clone())));
        let mail = builder
            .body(notification.message.clone())
            .map_err(|error| format!("cannot compose the mail: {error}"))?;
        let text = String::from_utf8_lossy(&mail.formatted()).into_owned();
        let (head, body) = text.split_at(text.find("\r\n\r\n").unwrap_or_default());
        Ok(head.replace(LOCAL, "") + body)
    }
}

fn default_sender(sources: &Sources) -> Result<Address, String> {
    address("email_from in datacenter.cfg", sources.email_from.as_deref().unwrap_or("root"), true)
}
