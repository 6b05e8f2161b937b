//! Users who have or need a second factor, according to `priv/tfa.cfg` and `domains.cfg`. Second factors are not verified
//! yet, so these users cannot log in.

use std::collections::BTreeSet;

use quorate_formats::{
    credentials::{domains, tfa},
    paths::TFA_CFG,
    users::REALM,
};

use super::acl::Restriction;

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
        let users = tfa::users_with_factor(tfa);
        Self {
            is_unreadable: users.is_none(),
            users: users.unwrap_or_default(),
            is_required_by_realm: domains::requires_factor(domains),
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
            ("pve: pve\n \npam: pam\n\ttfa type=oath\n", true),
            ("pve: pve\n\n# next\npam: pam\n\ttfa type=oath\n", false),
            ("pve: pve\r\ttfa type=oath\r", true),
            ("pve: pve\n\tcomment a\r\ttfa type=oath\n", true),
            ("pve: pve\ntfa type=oath\n", true),
            ("pve: pve\ntfa: type=oath\n", true),
            ("pve: pve\n\ttfa:type=oath\n", true),
            ("pve: pve\nnonsense\n", false),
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
