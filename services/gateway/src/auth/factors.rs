//! Users who have or need a second factor, according to `priv/tfa.cfg` and `domains.cfg`.

use std::collections::BTreeSet;

use quorate_formats::{
    credentials::{
        domains,
        factors::{FactorFile, UserFactors},
        tfa,
    },
    paths::{TFA_CFG, USER_CFG},
    users::ROOT,
};

use super::accounts::Restriction;
use crate::realms::{Realms, realm_of};

/// The second-factor settings of both files.
pub struct Factors {
    /// `None` if the file is invalid.
    users: Option<BTreeSet<String>>,
    file: FactorFile,
    /// The realms that require a factor.
    pub(super) strict_realms: BTreeSet<String>,
}

impl Factors {
    /// Reads both files; a missing one is empty.
    #[must_use]
    pub fn parse(tfa: &[u8], domains: &[u8]) -> Self {
        Self {
            users: tfa::users_with_factor(tfa),
            file: FactorFile::parse(tfa).unwrap_or_default(),
            strict_realms: Realms::parse(domains)
                .iter()
                .map(|realm| realm.name.clone())
                .filter(|realm| domains::requires_factor(domains, realm))
                .collect(),
        }
    }

    /// The factors of a user.
    #[must_use]
    pub fn of(&self, user: &str) -> UserFactors {
        self.file.get(user)
    }

    /// Whether a login of this user needs a second factor. `is_marked`: `user.cfg` marks it as having one.
    ///
    /// # Errors
    /// It needs one, but has none that can be verified.
    pub fn is_required(&self, user: &str, is_marked: bool) -> Result<bool, Restriction> {
        match &self.users {
            Some(users) if users.contains(user) => {
                self.of(user).is_usable().then_some(true).ok_or(Restriction::SecondFactor(TFA_CFG))
            }
            // For root, the realm's rule applies only to the host's password.
            _ if user != ROOT && self.strict_realms.contains(realm_of(user)) => {
                Err(Restriction::RealmSecondFactor)
            }
            None => Err(Restriction::UnreadableFactors),
            _ if is_marked => Err(Restriction::SecondFactor(USER_CFG)),
            _ => Ok(false),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn restriction(tfa: &str, domains: &str) -> Option<Restriction> {
        Factors::parse(tfa.as_bytes(), domains.as_bytes()).is_required("di@pve", false).err()
    }

    #[test]
    fn a_factor_that_cannot_be_verified_restricts_its_user_alone() {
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
