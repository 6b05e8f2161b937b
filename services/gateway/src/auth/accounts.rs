//! Decides whether a user or API token is accepted now. Logins, every call and the user lists share this decision.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_formats::{
    access::{AccessControl, Permissions},
    credentials::{shadow, tokens},
    paths::{DOMAINS_CFG, SHADOW_CFG, TFA_CFG, TOKEN_CFG},
    users::{ROOT, USER_CFG, owner},
};
use sha2::{Digest as _, Sha256};

use super::factors::Factors;
use crate::realms::{Faults, Realms, realm_of};

/// Why a user or API token is not accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Denial {
    /// It has no entry.
    #[error("it is not in {USER_CFG}")]
    Unknown,
    /// Its realm does not exist.
    #[error("its realm is not in {DOMAINS_CFG}")]
    RealmUnknown,
    /// The account is disabled.
    #[error("the account is disabled")]
    Disabled,
    /// The account has expired.
    #[error("the account has expired")]
    Expired,
    /// PAM or the directory does not accept the account any more.
    #[error("its realm's provider reports that the account is locked, has expired or does not exist")]
    ByProvider,
    /// The API token has expired.
    #[error("the API token has expired")]
    TokenExpired,
    /// The user has no privilege on any path, so the web UI could show nothing.
    #[error("the user has no role; grant one with 'pveum acl modify' or 'pvecm user role'")]
    NoRole,
    /// It is restricted in a way that cannot be enforced.
    #[error(transparent)]
    Restricted(#[from] Restriction),
}

/// A restriction of an account that cannot be enforced.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Restriction {
    /// The user has second factors, but none that can be verified.
    #[error(
        "{0} has a second factor for this user, but no usable TOTP secret or recovery key; 'pveum user tfa add' adds one, and 'pveum user tfa delete' allows the password alone"
    )]
    SecondFactor(&'static str),
    /// The realm requires one.
    #[error(
        "domains.cfg requires a second factor for this user's realm, and the user has none; add one with 'pveum user tfa add'"
    )]
    RealmSecondFactor,
    /// The file of second factors cannot be parsed.
    #[error("priv/tfa.cfg is invalid, so this user may have a second factor; repair or remove the file")]
    UnreadableFactors,
    /// A line that could restrict it is invalid.
    #[error(
        "line {0} of {USER_CFG} is invalid and names this user or one of its groups; repair or remove the line"
    )]
    InvalidLine(usize),
}

/// The files that define the accounts.
pub const FILES: [&str; 5] = [USER_CFG, SHADOW_CFG, TOKEN_CFG, TFA_CFG, DOMAINS_CFG];

/// The contents of the [`FILES`]; empty if missing.
pub type Sources = [Bytes; 5];

/// All accounts, as of one version of the [`FILES`]. Never printed.
pub struct Accounts {
    /// The indexed `user.cfg`.
    pub access: AccessControl,
    /// The second factors.
    pub factors: Factors,
    pub(crate) realms: Realms,
    shadow: String,
    with_password: BTreeSet<String>,
    /// The SHA-256 of each line of `priv/token.cfg`, so that the time of a lookup reveals nothing about a secret.
    secrets: BTreeSet<[u8; 32]>,
    permissions: Mutex<BTreeMap<String, Permissions>>,
}

/// Whether an expiry time, which is 0 for never, has passed.
pub(crate) fn is_past(expires: u64, now: u64) -> bool {
    expires != 0 && expires <= now
}

impl Accounts {
    /// Parses the files.
    #[must_use]
    pub fn parse([users, shadow, tokens, tfa, domains]: &Sources) -> Self {
        let shadow = String::from_utf8_lossy(shadow).into_owned();
        Self {
            access: AccessControl::parse(users),
            factors: Factors::parse(tfa, domains),
            realms: Realms::parse(domains),
            with_password: shadow::names(&shadow).into_iter().map(str::to_owned).collect(),
            shadow,
            secrets: tokens.split(|byte| *byte == b'\n').map(|line| Sha256::digest(line).into()).collect(),
            permissions: Mutex::default(),
        }
    }

    /// The full name for what a person typed at a login. In a realm that ignores case, it has the spelling of `user.cfg`.
    pub(super) fn login_name(&self, typed: &str) -> Option<String> {
        let (typed, realm) = (typed.trim(), realm_of(typed.trim()));
        let resolved = self.access.resolve(typed).ok();
        let ignores_case = self
            .realms
            .get(realm)
            .is_some_and(|realm| realm.kind.is_directory() && !realm.flag("case-sensitive", true));
        if !ignores_case || resolved.as_ref().is_some_and(|user| self.access.users.contains_key(user)) {
            return resolved;
        }
        let is_meant = |user: &&String| realm_of(user) == realm && user.eq_ignore_ascii_case(typed);
        self.access.users.keys().find(is_meant).cloned().or(resolved)
    }

    /// The password hash of a user.
    #[must_use]
    pub fn hash(&self, user: &str) -> Option<&str> {
        shadow::hash_of(&self.shadow, shadow::name_of(user)?)
    }

    /// Whether a user has a password.
    #[must_use]
    pub fn has_password(&self, user: &str) -> bool {
        shadow::name_of(user).is_some_and(|name| self.with_password.contains(name))
    }

    /// Whether this is the secret of an API token.
    #[must_use]
    pub fn is_secret(&self, token: &str, secret: &str) -> bool {
        let is_stored = |line: &String| self.secrets.contains(&<[u8; 32]>::from(Sha256::digest(line)));
        !secret.is_empty() && owner(token) != token && tokens::lines(token, secret).iter().any(is_stored)
    }

    /// The permissions of a user or API token that is accepted at `now`, in Unix seconds. Second factors do not apply to tokens.
    ///
    /// # Errors
    /// [`Denial`].
    pub fn admit(&self, id: &str, now: u64) -> Result<Permissions, Denial> {
        let name = owner(id);
        let user = self.access.users.get(name);
        match user {
            None if name != ROOT => return Err(Denial::Unknown),
            Some(user) if !user.enabled => return Err(Denial::Disabled),
            Some(user) if is_past(user.expires, now) => return Err(Denial::Expired),
            _ => {}
        }
        if let Some(line) = self.access.invalid_line(name) {
            return Err(Restriction::InvalidLine(line).into());
        }
        if name == id {
            self.realms.kind_of(name).ok_or(Denial::RealmUnknown)?;
            self.factors.is_required(name, user.is_some_and(|user| user.has_keys))?;
        } else if is_past(self.access.tokens.get(id).ok_or(Denial::Unknown)?.expires, now) {
            return Err(Denial::TokenExpired);
        }
        let mut known = self.permissions.lock();
        Ok(known.entry(id.to_owned()).or_insert_with(|| self.access.permissions(id)).clone())
    }

    /// Like [`Self::admit`], for the web UI.
    ///
    /// # Errors
    /// [`Denial`].
    pub fn admit_to_web(&self, user: &str, now: u64) -> Result<Permissions, Denial> {
        Some(self.admit(user, now)?)
            .filter(|permissions| !permissions.anywhere().is_empty())
            .ok_or(Denial::NoRole)
    }

    /// Why an otherwise active user cannot log in; empty if nothing prevents it, and for root without a stored password.
    #[must_use]
    pub(crate) fn restriction(&self, user: &str, faults: &Faults, now: u64) -> String {
        let (logs_in, realm) = (user != ROOT || self.has_password(user), realm_of(user));
        match (self.admit(user, now), faults.get(realm)) {
            (Err(Denial::Restricted(restriction)), _) if logs_in => restriction.to_string(),
            (Ok(_), Some(cause)) => format!("realm '{realm}' is unusable: {cause}"),
            (Ok(_), None) if self.access.resolve(user).is_err() => {
                format!("its name has a space or a control character; correct it in {USER_CFG}")
            }
            _ => String::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::Role;

    fn role(user_lines: &str) -> Result<Role, Denial> {
        let users = format!("{user_lines}\nacl:1:/:al@pve:Administrator:\n");
        let permissions = accounts(&users, "").admit_to_web("al@pve", 200)?;
        Ok(Role::of(&permissions).unwrap())
    }

    fn accounts(users: &str, tokens: &str) -> Accounts {
        Accounts::parse(&[users, "", tokens, "", ""].map(|text| text.to_owned().into()))
    }

    #[test]
    fn a_token_needs_its_secret_its_line_and_an_active_user_but_no_second_factor() {
        let accounts = accounts(
            "user:al@pve:1:300:::::x:\ntoken:al@pve!a:0:1::\ntoken:al@pve!b:100:1::\ntoken:root@pam!a:0:0::\n",
            "al@pve!a s\nal@pve!b \nal@pve s\n",
        );
        assert!(accounts.is_secret("al@pve!a", "s"));
        for (token, secret) in [("al@pve!a", "x"), ("al@pve!b", "s"), ("al@pve!b", ""), ("al@pve", "s")] {
            assert!(!accounts.is_secret(token, secret), "{token}");
        }
        let denials =
            [("al@pve!a", 200), ("root@pam!a", 200), ("al@pve!a", 300), ("al@pve!b", 200), ("al@pve!c", 200)];
        assert_eq!(
            denials.map(|(id, now)| accounts.admit(id, now).err()),
            [None, None, Some(Denial::Expired), Some(Denial::TokenExpired), Some(Denial::Unknown)]
        );
    }

    #[test]
    fn the_state_of_the_account_comes_before_its_role() {
        let marked = || Err(Restriction::SecondFactor(USER_CFG).into());
        for (lines, expected) in [
            ("user:al@pve:1:0:::::", Ok(Role::Administrator)),
            ("user:al@pve:1:201::::::", Ok(Role::Administrator)),
            ("user:al@pve:1:::::::", Ok(Role::Administrator)),
            ("", Err(Denial::Unknown)),
            ("user:al@pve:0:0::::::", Err(Denial::Disabled)),
            ("user:al@pve", Err(Denial::Disabled)),
            ("user:al@pve:1:200::::::", Err(Denial::Expired)),
            ("user:al@pve:1:-5::::::", Err(Restriction::InvalidLine(1).into())),
            ("user:al@pve:1:0::::::\nuser:al@pve:0:0::::::", Err(Denial::Disabled)),
            ("user:al@pve:1:0::::::\nuser:al@pve:1:100::::::", Err(Denial::Expired)),
            ("user:al@pve:1:0:::::x:", marked()),
            ("user:al@pve:1:0:::::x!oath:", marked()),
            ("user:al@pve:1:0:::::AAAAAAAAAAAAAAAA:", marked()),
        ] {
            assert_eq!(role(lines), expected, "{lines}");
        }
    }

    #[test]
    fn an_active_user_whose_realm_or_name_is_unusable_has_a_restriction() {
        let users = "user:jörg@corp:1:\nuser:off@corp:0:\nuser:a b@pve:1:\n";
        let accounts =
            Accounts::parse(&[users, "", "", "", "ldap: corp\n"].map(|text| text.to_owned().into()));
        assert_eq!(accounts.login_name("jörg@corp").unwrap(), "jörg@corp");
        assert_eq!(accounts.restriction("jörg@corp", &Faults::new(), 1), "");
        let faults = [("corp".to_owned(), "no server".to_owned())].into();
        assert_eq!(accounts.restriction("jörg@corp", &faults, 1), "realm 'corp' is unusable: no server");
        assert_eq!(accounts.restriction("off@corp", &faults, 1), "");
        assert!(accounts.restriction("a b@pve", &faults, 1).contains("a space"));
    }
}
