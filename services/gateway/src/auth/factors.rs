//! Users who have or need a second factor, according to `priv/tfa.cfg` and `domains.cfg`. Second factors are not verified
//! yet, so these users cannot log in.

use std::collections::BTreeSet;

use quorate_formats::users::REALM;
use serde_json::Value;

use super::acl::Restriction;

/// The users' second factors.
pub const TFA_CFG: &str = "priv/tfa.cfg";
/// The authentication realms.
pub const DOMAINS_CFG: &str = "domains.cfg";

/// The second-factor settings of both files.
#[derive(Debug, Default)]
pub struct Factors {
    users: BTreeSet<String>,
    is_unreadable: bool,
    is_required_by_realm: bool,
}

impl Factors {
    /// Reads both files; a missing one is empty.
    #[must_use]
    pub fn parse(tfa: &[u8], domains: &[u8]) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_start_matches('\u{feff}').to_owned();
        let users = users_with_factor(text(tfa).trim());
        Self {
            is_unreadable: users.is_none(),
            users: users.unwrap_or_default(),
            is_required_by_realm: realm_requires_factor(&text(domains)),
        }
    }

    /// Why a password is not enough for this user.
    #[must_use]
    pub fn restriction(&self, user: &str) -> Option<Restriction> {
        if self.users.contains(user) {
            Some(Restriction::SecondFactor(TFA_CFG))
        } else if self.is_required_by_realm && user.rsplit('@').next() == Some(REALM) {
            Some(Restriction::RealmSecondFactor)
        } else {
            self.is_unreadable.then_some(Restriction::UnreadableFactors)
        }
    }
}

/// `None` if the file is invalid. The parser's message is dropped, since it could quote a secret.
fn users_with_factor(text: &str) -> Option<BTreeSet<String>> {
    if !text.starts_with('{') {
        // The format before Proxmox VE 7.1: `USER:TYPE:DATA`.
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        let user = |line: &str| {
            let (user, _) = line.split_once(':')?;
            (user.contains('@') && !user.contains('"')).then(|| user.trim().to_owned())
        };
        return lines.map(user).collect();
    }
    let file: Value = serde_json::from_str(text).ok()?;
    let Some(users) = file.get("users") else {
        // A file without users may contain only the WebAuthn and U2F settings.
        let is_known = |key: &String| matches!(key.as_str(), "webauthn" | "u2f");
        return file.as_object()?.keys().all(is_known).then(BTreeSet::new);
    };
    let has_factor = |user: &Value| user.as_object().is_none_or(|kinds| kinds.values().any(is_active));
    Some(
        users
            .as_object()?
            .iter()
            .filter(|(_, user)| has_factor(user))
            .map(|(name, _)| name.clone())
            .collect(),
    )
}

/// Whether a value of a user's record (`totp`, `recovery`, a lockout, an unknown kind) could restrict a login.
fn is_active(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => false,
        Value::Array(entries) => entries.iter().any(|entry| entry.get("enable") != Some(&Value::Bool(false))),
        _ => true,
    }
}

/// Proxmox VE ignores a section header that follows no empty line, and adds its options to the section before. An option `tfa` counts if
/// it belongs to the realm by either reading.
fn realm_requires_factor(domains: &str) -> bool {
    let (mut is_in_realm, mut follows_empty_line) = (false, true);
    for line in domains.lines() {
        let mut words = line.split(|c: char| c == ':' || c.is_whitespace()).filter(|word| !word.is_empty());
        match words.next() {
            Some("tfa") if is_in_realm => return true,
            Some(word) if word.starts_with('#') => continue,
            Some(kind) if line.contains(':') && (kind == REALM || !line.starts_with(char::is_whitespace)) => {
                is_in_realm = words.next() == Some(REALM) || is_in_realm && !follows_empty_line;
            }
            _ => {}
        }
        follows_empty_line = line.is_empty();
    }
    false
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn restriction(tfa: &str, domains: &str) -> Option<Restriction> {
        Factors::parse(tfa.as_bytes(), domains.as_bytes()).restriction("di@pve")
    }

    #[test]
    fn every_kind_of_factor_restricts_its_user_alone() {
        let of = |user: &str, record: &str| format!("\u{feff}{{\"users\":{{\"{user}\":{record}}}}}\r\n");
        for record in [
            r#"{"totp":[{"id":"a"}]}"#,
            r#"{"webauthn":[{"enable":false},{"enable":true}]}"#,
            r#"{"u2f":[{}]}"#,
            r#"{"yubico":[{}]}"#,
            r#"{"recovery":{"entries":[null]}}"#,
            r#"{"tfa-locked-until":1}"#,
            r#"{"future":[1]}"#,
            "7",
        ] {
            assert_eq!(
                restriction(&of("di@pve", record), ""),
                Some(Restriction::SecondFactor(TFA_CFG)),
                "{record}"
            );
            assert_eq!(restriction(&of("other@pve", record), ""), None, "{record}");
        }
        for record in ["{}", r#"{"totp":[],"totp-locked":false}"#, r#"{"totp":[{"enable":false}]}"#] {
            assert_eq!(restriction(&of("di@pve", record), ""), None, "{record}");
        }
        assert_eq!(restriction("di@pve:oath:e30=\n", ""), Some(Restriction::SecondFactor(TFA_CFG)));
        for none in ["", " \n", "{}", r#"{"webauthn":{}}"#, "other@pve:u2f:e30=\n"] {
            assert_eq!(restriction(none, ""), None, "{none}");
        }
    }

    #[test]
    fn an_invalid_file_restricts_everybody() {
        for invalid in
            [r#"{"users":{"di@pve":"#, r#"{"users":[]}"#, r#"{"user":{}}"#, r#"[{"a@pve":1}]"#, "garbage"]
        {
            assert_eq!(restriction(invalid, ""), Some(Restriction::UnreadableFactors), "{invalid}");
        }
    }

    #[test]
    fn a_realm_can_require_a_factor() {
        for (domains, is_required) in [
            ("pve: pve\n\tcomment users\n\ttfa type=oath\n", true),
            ("\u{feff}pam: pam\r\n\r\npve:pve \r\n# old\r\n  tfa type=yubico,url=https://x\r\n", true),
            ("pve: pve\npam: pam\n\ttfa type=oath\n", true),
            ("pam: pam\npve: pve\n\ttfa type=oath\n", true),
            ("pve: pve\n\tcomment no tfa: ever\n\npam: pam\n\ttfa type=oath\n", false),
            ("pve: pve\n#\ttfa type=oath\n", false),
        ] {
            assert_eq!(
                restriction("", domains),
                is_required.then_some(Restriction::RealmSecondFactor),
                "{domains}"
            );
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(21), ..ProptestConfig::default() })]
        #[test]
        fn a_truncated_file_never_lifts_a_restriction(length in 1_usize..40) {
            let whole = r#"{"users":{"di@pve":{"totp":[{"id":"a"}]}}}"#;
            prop_assert!(restriction(&whole[..length], "").is_some());
        }
    }
}
