//! Verifies the second factor of a login.
//!
//! A code or key is spent in `priv/tfa.cfg` before the login succeeds, so no node accepts it again. Each node counts the
//! consecutive failures that it sees, and writes a lockout to the same file.

use std::{collections::BTreeMap, net::IpAddr};

use quorate_formats::{
    credentials::{factors::UserFactors, totp::Totp},
    users::REALM,
};

use super::{codes, login::Logins, now};
use crate::{access::edit_unlogged, error::Error};

/// Wrong TOTP codes that lock TOTP.
const TOTP_FAILURES_MAX: u32 = 8;
/// Wrong codes and keys that lock all factors.
const FAILURES_MAX: u32 = 100;
/// Seconds for which they stay locked.
const LOCKOUT: u64 = 3600;

/// The failures of each user whose password was right.
pub(crate) type Failures = BTreeMap<String, Count>;

/// Consecutive failures.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Count {
    totp: u32,
    all: u32,
}

/// Spends a response or counts its failure, and returns why it is rejected.
fn check(factors: &mut UserFactors, count: &mut Count, response: &str, now: u64) -> Option<&'static str> {
    let response = response.trim().to_ascii_lowercase();
    let (is_key, value) = match response.split_once(':') {
        Some((kind @ ("totp" | "recovery"), value)) => (kind == "recovery", value),
        _ => (response.contains('-'), response.as_str()),
    };
    if factors.locked_until(now).is_some() {
        return Some("too many wrong second factors; wait an hour, or have 'pveum user tfa unlock' run");
    }
    if !is_key && factors.is_totp_locked() {
        return Some(
            "TOTP is locked after too many wrong codes; use a recovery key, or have 'pveum user tfa unlock' run",
        );
    }
    let is_valid = if is_key {
        factors.spend_recovery(|secret| codes::recovery_hash(secret, value))
    } else {
        factors.spend_totp(|uri| codes::step_of(&Totp::parse(uri).ok()?, value, now))
    };
    if is_valid {
        factors.unlock();
        *count = Count::default();
        return None;
    }
    (count.totp, count.all) = (count.totp + u32::from(!is_key), count.all + 1);
    if count.totp >= TOTP_FAILURES_MAX {
        factors.lock_totp();
        count.totp = 0;
    }
    if count.all >= FAILURES_MAX {
        factors.lock(now + LOCKOUT);
        count.all = 0;
    }
    Some("the TOTP code or recovery key is wrong or was already used")
}

impl Logins {
    /// Whether the password of this user is not enough.
    pub(super) async fn needs_second_factor(&self, user: &str) -> Result<bool, Error> {
        Ok(self.sessions.accounts().await?.factors.is_required(user, false) != Ok(false))
    }

    /// Verifies and spends a TOTP code or recovery key. Without quorum, right and wrong ones fail alike.
    pub(super) async fn by_second_factor(
        &self,
        user: &str,
        response: &str,
        from: Option<IpAddr>,
    ) -> Result<(), Error> {
        if response.is_empty() {
            return Err(Error::SecondFactorRequired);
        }
        self.attempt(REALM, user, from)?;
        let mut failures = self.failures.lock().await;
        let before = failures.get(user).copied().unwrap_or_default();
        let (mut count, mut rejection) = (before, None);
        let written = edit_unlogged(self, &mut |edit| {
            count = before;
            let mut factors = edit.factors(user)?;
            rejection = check(&mut factors, &mut count, response, now());
            edit.set_factors(user, factors)
        })
        .await;
        written.map_err(|error| error.context("cannot verify the second factor"))?;
        failures.insert(user.to_owned(), count);
        drop(failures);
        let Some(rejection) = rejection else {
            self.succeeded(REALM, user, from);
            return Ok(());
        };
        tracing::warn!(user, ?from, rejection, "login rejected");
        self.log_failure(user, from).await;
        Err(Error::SecondFactorRejected(rejection))
    }
}

#[cfg(test)]
mod tests {
    use quorate_formats::credentials::totp;

    use super::*;

    #[test]
    fn wrong_codes_lock_totp_until_a_recovery_key_and_wrong_keys_lock_all_for_a_time() {
        let (uri, keys) = (totp::uri("a@pve", &[7; 20]), [codes::recovery_key(), codes::recovery_key()]);
        let code = |step| codes::code(&Totp::parse(&uri).unwrap(), step);
        let (mut factors, mut count) = (UserFactors::default(), Count::default());
        factors.add_totp("id", "", 0, &uri, 0);
        factors.set_recovery("s", &keys.clone().map(|key| codes::recovery_hash("s", &key)), 0);
        let mut accepts = |response: &str, now| check(&mut factors, &mut count, response, now).is_none();

        assert!((1..TOTP_FAILURES_MAX).all(|_| !accepts("x", 300)) && accepts(&code(10), 300));
        assert!((0..TOTP_FAILURES_MAX).all(|_| !accepts(&code(10), 300)), "a code works once");
        assert!(!accepts(&code(11), 330) && accepts(&format!("recovery:{}", keys[0]), 330));
        assert!(accepts(&format!("totp:{}", code(11)), 330));

        assert!((0..FAILURES_MAX).all(|_| !accepts(&keys[0], 330)), "a key works once");
        assert!(!accepts(&keys[1], 329 + LOCKOUT) && accepts(&keys[1], 330 + LOCKOUT));
    }
}
