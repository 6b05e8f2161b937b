//! Session tickets: a user and an expiry time, signed with the cluster's key.
//!
//! The text is `body.signature`, both in base64url; the body is JSON and is parsed only after the signature is verified. The
//! signature covers the purpose, so a handover ticket is not valid as a cookie, nor the reverse.
//!
//! An API ticket wraps that text in the shape that Proxmox VE's clients expect: `PVE:USER:HEXTIME::BASE64`.

use std::time::Duration;

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use hmac::{Hmac, KeyInit as _, Mac as _};
use serde::{Deserialize, Serialize};
use sha2::Sha256;

use super::Role;

/// Lifetime of a session after its last renewal.
pub const LIFETIME: Duration = Duration::from_secs(2 * 3600);
/// Maximum lifetime of a session, regardless of renewals.
pub const LIFETIME_MAX: Duration = Duration::from_secs(24 * 3600);
/// Lifetime of a handover ticket, with which a session continues on another node.
pub const HANDOVER: Duration = Duration::from_secs(600);
/// Time between a password and its second factor.
pub const CHALLENGE: Duration = Duration::from_secs(120);

/// Longest text that is verified; longer than any ticket issued.
const TEXT_MAX: usize = 1024;

/// The key that signs tickets: 32 bytes. Never printed.
#[derive(Clone, PartialEq, Eq)]
pub struct Key(pub [u8; 32]);

/// The purpose that a signature is valid for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// A session, in a cookie.
    Session,
    /// Continuing a session on another node.
    Handover,
    /// Calls of an API client.
    Api,
    /// Submitting a second factor, after the password.
    Challenge,
    /// A CSRF token.
    Csrf,
    /// Opening the WebSocket of a console.
    Console,
    /// The state, nonce and PKCE verifier of an OpenID login.
    OpenId,
}

/// The signed content of a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ticket {
    /// Session ID: 32 hex digits.
    pub id: String,
    /// The user, such as `root@pam`.
    pub user: String,
    /// Upper bound of the user's role.
    pub role: Role,
    /// The user's revocation counter at the time of the login.
    pub generation: u64,
    /// Unix seconds of the login.
    pub began: u64,
    /// Expiry, in Unix seconds.
    pub expires: u64,
}

impl Purpose {
    const fn tag(self) -> &'static [u8] {
        match self {
            Self::Session => b"session:",
            Self::Handover => b"handover:",
            Self::Api => b"api:",
            Self::Challenge => b"challenge:",
            Self::Csrf => b"csrf:",
            Self::Console => b"console:",
            Self::OpenId => b"openid:",
        }
    }
}

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Key(..)")
    }
}

impl Key {
    /// Generates a key.
    #[must_use]
    pub fn random() -> Self {
        Self(rand::random())
    }

    /// The CSRF token of a user, `HEXTIME:MAC`.
    #[must_use]
    pub fn csrf_token(&self, user: &str, now: u64) -> String {
        format!("{now:08X}:{}", self.sign(Purpose::Csrf, &format!("{now:08X}:{user}")))
    }

    /// Whether this CSRF token was issued to the user, within the lifetime of a ticket.
    #[must_use]
    pub fn is_csrf_token(&self, text: &str, user: &str, now: u64) -> bool {
        let Some((time, mac)) = text.split_once(':') else { return false };
        let is_recent =
            u64::from_str_radix(time, 16).is_ok_and(|time| now.saturating_sub(time) < LIFETIME.as_secs());
        is_recent && self.is_signature(Purpose::Csrf, &format!("{time}:{user}"), mac)
    }

    /// The signature of a text, in base64url.
    #[must_use]
    pub fn sign(&self, purpose: Purpose, text: &str) -> String {
        URL_SAFE_NO_PAD.encode(self.mac(purpose, text).finalize().into_bytes())
    }

    /// Whether `mac` is the signature of a text.
    #[must_use]
    pub fn is_signature(&self, purpose: Purpose, text: &str, mac: &str) -> bool {
        URL_SAFE_NO_PAD.decode(mac).is_ok_and(|mac| self.mac(purpose, text).verify_slice(&mac).is_ok())
    }

    fn mac(&self, purpose: Purpose, body: &str) -> Hmac<Sha256> {
        let mut mac = Hmac::<Sha256>::new_from_slice(&self.0).expect("HMAC takes keys of every length");
        mac.update(purpose.tag());
        mac.update(body.as_bytes());
        mac
    }
}

impl Ticket {
    /// A ticket for a login at `now`.
    #[must_use]
    pub fn new(user: String, role: Role, generation: u64, now: u64) -> Self {
        let id = format!("{:032x}", rand::random::<u128>());
        Self { id, user, role, generation, began: now, expires: now + LIFETIME.as_secs() }
    }

    /// The same session, renewed at `now`.
    #[must_use]
    pub fn renewed(&self, now: u64) -> Self {
        let expires = (now + LIFETIME.as_secs()).min(self.began + LIFETIME_MAX.as_secs());
        Self { expires, ..self.clone() }
    }

    /// Whether the ticket has expired at `now`.
    #[must_use]
    pub fn is_expired(&self, now: u64) -> bool {
        now >= self.expires
    }

    /// The signed text.
    #[must_use]
    pub fn sign(&self, key: &Key, purpose: Purpose) -> String {
        let body = serde_json::to_vec(self).expect("a ticket is plain data");
        let body = URL_SAFE_NO_PAD.encode(body);
        let signed = format!("{body}.{}", key.sign(purpose, &body));
        let user = super::ascii_name(&self.user);
        match purpose {
            Purpose::Api => format!("PVE:{user}:{:08X}::{}", self.began, STANDARD.encode(signed)),
            Purpose::Challenge => {
                format!("PVE:!tfa!{user}:{:08X}::{}", self.began, STANDARD.encode(signed))
            }
            _ => signed,
        }
    }

    /// Verifies a signed text; `None` if it is invalid. The caller must check the expiry.
    #[must_use]
    pub fn verify(text: &str, key: &Key, purpose: Purpose) -> Option<Self> {
        if !matches!(purpose, Purpose::Api | Purpose::Challenge) {
            return Self::verify_plain(text, key, purpose);
        }
        let (_, wrapped) = (text.len() <= TEXT_MAX).then(|| text.split_once("::"))??;
        let ticket = Self::verify_plain(str::from_utf8(&STANDARD.decode(wrapped).ok()?).ok()?, key, purpose)?;
        (ticket.sign(key, purpose) == text).then_some(ticket)
    }

    fn verify_plain(text: &str, key: &Key, purpose: Purpose) -> Option<Self> {
        let (body, signature) = (text.len() <= TEXT_MAX).then(|| text.split_once('.'))??;
        if !key.is_signature(purpose, body, signature) {
            return None;
        }
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(body).ok()?).ok()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const KEY: Key = Key([7; 32]);
    const NOW: u64 = 1_800_000_000;

    fn ticket() -> Ticket {
        Ticket::new("alice@pve".into(), Role::Auditor, 0, NOW)
    }

    #[test]
    fn a_ticket_is_known_again_by_its_key_and_for_its_purpose_alone() {
        let text = ticket().sign(&KEY, Purpose::Session);
        assert_eq!(Ticket::verify(&text, &KEY, Purpose::Session).unwrap().user, "alice@pve");
        assert_eq!(Ticket::verify(&text, &KEY, Purpose::Handover), None);
        assert_eq!(Ticket::verify(&text, &Key([8; 32]), Purpose::Session), None);
    }

    #[test]
    fn an_api_ticket_is_ascii_whatever_its_user() {
        let text = Ticket { user: "jörg@corp".into(), ..ticket() }.sign(&KEY, Purpose::Api);
        assert!(text.starts_with("PVE:j~C3~B6rg@corp:"), "{text}");
        assert_eq!(Ticket::verify(&text, &KEY, Purpose::Api).unwrap().user, "jörg@corp");
    }

    #[test]
    fn an_api_ticket_and_its_csrf_token_are_bound_to_their_user() {
        let text = ticket().sign(&KEY, Purpose::Api);
        assert!(text.starts_with("PVE:alice@pve:6B49D200::"), "{text}");
        assert!(Ticket::verify(&text, &KEY, Purpose::Api).is_some());
        assert_eq!(Ticket::verify(&text.replace("alice@", "carol@"), &KEY, Purpose::Api), None);
        assert_eq!(Ticket::verify(&ticket().sign(&KEY, Purpose::Challenge), &KEY, Purpose::Api), None);
        let token = KEY.csrf_token("alice@pve", NOW);
        let checks = [("alice@pve", NOW + 1), ("carol@pve", NOW), ("alice@pve", NOW + LIFETIME.as_secs())];
        assert_eq!(checks.map(|(user, now)| KEY.is_csrf_token(&token, user, now)), [true, false, false]);
    }

    #[test]
    fn a_modified_ticket_is_invalid() {
        let text = ticket().sign(&KEY, Purpose::Session);
        for at in 0..text.len() {
            let mut changed = text.clone().into_bytes();
            changed[at] = if changed[at] == b'A' { b'B' } else { b'A' };
            let changed = String::from_utf8(changed).unwrap();
            // The last base64 character has padding bits; the decoder rejects them unless they are zero.
            assert_eq!(Ticket::verify(&changed, &KEY, Purpose::Session), None, "{at}");
        }
    }

    #[test]
    fn a_session_that_is_used_goes_on_but_not_for_ever() {
        let ticket = ticket();
        assert!(!ticket.is_expired(NOW + LIFETIME.as_secs() - 1));
        assert!(ticket.is_expired(NOW + LIFETIME.as_secs()));
        let used = ticket.renewed(NOW + 3600);
        assert_eq!(used.expires, NOW + 3600 + LIFETIME.as_secs());
        assert_eq!(used.renewed(NOW + 23 * 3600).expires, NOW + LIFETIME_MAX.as_secs());
    }

    proptest! {
        #[test]
        fn no_text_whatsoever_is_a_ticket_or_makes_a_panic(text in ".{0,200}", body in prop::collection::vec(any::<u8>(), 0..100)) {
            prop_assert_eq!(Ticket::verify(&text, &KEY, Purpose::Session), None);
            // A validly signed body may be anything: a later release may issue other tickets.
            let body = URL_SAFE_NO_PAD.encode(body);
            let signature = URL_SAFE_NO_PAD.encode(KEY.mac(Purpose::Session, &body).finalize().into_bytes());
            prop_assert_eq!(Ticket::verify(&format!("{body}.{signature}"), &KEY, Purpose::Session), None);
        }
    }
}
