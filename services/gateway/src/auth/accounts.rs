//! Decides whether a user may log in now, and with which role. Logins, every call of a session and the user list share this
//! decision.

use quorate_client::{ConfigStore, File};
use quorate_formats::{
    paths::{DOMAINS_CFG, TFA_CFG},
    users::{REALM, USER_CFG, UserConfig, UserLine},
};

use super::{
    Role,
    acl::{Acl, Restriction},
    factors::Factors,
};
use crate::error::Error;

/// Why a user may not log in.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Denial {
    /// The user has no entry.
    #[error("the user is not in {USER_CFG}")]
    Unknown,
    /// The account is disabled.
    #[error("the account is disabled")]
    Disabled,
    /// The account has expired.
    #[error("the account has expired")]
    Expired,
    /// The user has no role.
    #[error("the user has no role; grant one with 'pvecm user role'")]
    NoRole,
    /// It is restricted in a way that cannot be enforced.
    #[error(transparent)]
    Restricted(#[from] Restriction),
}

/// The contents of `user.cfg`, `priv/tfa.cfg` and `domains.cfg`; empty if missing.
pub type Sources = [bytes::Bytes; 3];

/// All accounts.
#[derive(Debug)]
pub struct Accounts {
    /// The indexed `user.cfg`.
    pub acl: Acl,
    factors: Factors,
}

impl Accounts {
    /// Reads the files from this node's replica.
    ///
    /// # Errors
    /// UNAVAILABLE if configd does not respond.
    pub async fn sources(store: &ConfigStore) -> Result<Sources, Error> {
        let files = tokio::try_join!(store.get(USER_CFG), store.get(TFA_CFG), store.get(DOMAINS_CFG))?;
        Ok(<[Option<File>; 3]>::from(files).map(|file| file.map(|file| file.content).unwrap_or_default()))
    }

    /// Parses the files.
    #[must_use]
    pub fn parse([users, tfa, domains]: &Sources) -> Self {
        Self { acl: Acl::of(&UserConfig::parse(users)), factors: Factors::parse(tfa, domains) }
    }

    /// The role of a user at `now`, in Unix seconds.
    ///
    /// # Errors
    /// [`Denial`].
    pub fn role(&self, name: &str, now: u64) -> Result<Role, Denial> {
        let user = self.acl.user(name).ok_or(Denial::Unknown)?;
        if !user.enabled {
            return Err(Denial::Disabled);
        }
        if user.expires != 0 && user.expires <= now {
            return Err(Denial::Expired);
        }
        let role = self.acl.role(name)?.ok_or(Denial::NoRole)?;
        let marked = user.has_keys.then_some(Restriction::SecondFactor(USER_CFG));
        match self.factors.restriction(name).or(marked) {
            Some(restriction) => Err(restriction.into()),
            None => Ok(role),
        }
    }

    /// The restriction that keeps an otherwise active user out. Users of other realms have no password here in any case.
    #[must_use]
    pub fn restriction(&self, user: &UserLine, now: u64) -> Option<Restriction> {
        match self.role(&user.name, now) {
            Err(Denial::Restricted(restriction)) if user.name.rsplit('@').next() == Some(REALM) => {
                Some(restriction)
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn role(user_lines: &str) -> Result<Role, Denial> {
        let users = format!("{user_lines}\nacl:1:/:al@pve:Administrator:\n");
        Accounts::parse(&[users, String::new(), String::new()].map(Into::into)).role("al@pve", 200)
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
}
