//! Whether a user's provider still accepts the account. A ticket, session or API token outlives the login that PAM or a directory
//! verified, so the router consults the provider again, at most once in [`TTL`] for each user and client address.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use quorate_formats::users::{ROOT, owner};
use tokio::sync::OnceCell;

use super::{Caller, accounts::Denial, login::Logins, root_password};
use crate::{
    error::Error,
    realms::{Kind, LOGIN_TIMEOUT, Standing, worker::Job},
};

/// How long a provider's verdict applies.
const TTL: Duration = Duration::from_secs(300);

/// A verdict with the time of its request. Concurrent calls share one request.
type Verdict = (Instant, Arc<OnceCell<Standing>>);

/// What the providers have reported.
#[derive(Default)]
pub(super) struct Verdicts {
    /// By user and client address, on which PAM's rules can depend.
    recent: Mutex<BTreeMap<(String, Option<IpAddr>), Verdict>>,
    /// The users whose provider's last answer was a rejection.
    rejected: Mutex<BTreeMap<String, Standing>>,
}

impl Verdicts {
    fn get(&self, user: &str, from: Option<IpAddr>, now: Instant) -> Arc<OnceCell<Standing>> {
        let mut all = self.recent.lock();
        all.retain(|_, (requested, _)| now < *requested + TTL);
        all.entry((user.to_owned(), from)).or_insert_with(|| (now, Arc::default())).1.clone()
    }

    /// Makes the user's next call consult the provider.
    pub(super) fn forget(&self, user: &str) {
        self.recent.lock().retain(|(name, _), _| name != user);
    }

    /// Records that the user has logged in with a password.
    pub(super) fn logged_in(&self, user: &str) {
        self.forget(user);
        self.settle(user, Standing::Active);
    }

    /// The standing after a provider's response. A rejection lasts until the provider answers again, because a locked user could
    /// otherwise get back in by keeping it busy.
    fn settle(&self, user: &str, reported: Standing) -> Standing {
        let mut rejected = self.rejected.lock();
        match reported {
            Standing::Unverified => return rejected.get(user).copied().unwrap_or(reported),
            Standing::Active => rejected.remove(user),
            Standing::NoLogin | Standing::Locked => rejected.insert(user.to_owned(), reported),
        };
        reported
    }
}

/// Checks that an account in this standing can use a ticket or session, or else an API token.
pub(super) fn check(standing: Standing, id: &str) -> Result<(), Error> {
    match standing {
        Standing::Active | Standing::Unverified => Ok(()),
        Standing::NoLogin if owner(id) != id => Ok(()),
        Standing::NoLogin | Standing::Locked => {
            Err(Error::LoginDenied { user: id.to_owned(), denial: Denial::ByProvider })
        }
    }
}

impl Logins {
    /// Rejects a caller whose account its provider has locked. A forwarded call was checked by the node that received it.
    /// `root@pam` is exempt: its login links must work, and hosts commonly lock root's password.
    pub(crate) async fn check_standing(&self, caller: &Caller, from: Option<IpAddr>) -> Result<(), Error> {
        match caller {
            // The cluster's own users are the common case, and have no provider.
            Caller::User { name, forwarded: false, .. }
                if owner(name) != ROOT && !owner(name).ends_with("@pve") =>
            {
                check(self.standing(owner(name), from).await?, name)
            }
            _ => Ok(()),
        }
    }

    /// The provider's recent verdict on a user.
    pub(super) async fn standing(&self, user: &str, from: Option<IpAddr>) -> Result<Standing, Error> {
        let verdict = self.verdicts.get(user, from, Instant::now());
        verdict.get_or_try_init(|| Box::pin(self.consult(user, from))).await.copied()
    }

    async fn consult(&self, user: &str, from: Option<IpAddr>) -> Result<Standing, Error> {
        let accounts = self.sessions.accounts().await?;
        let Some(realm) = self.provider_of(&accounts, user) else {
            return Ok(if accounts.has_password(user) { Standing::Active } else { Standing::Unverified });
        };
        let (workers, name) =
            (&self.providers.workers, user.rsplit_once('@').unwrap_or_default().0.to_owned());
        let job = if realm.kind == Kind::Pam {
            // PAM's `account` stack does not notice `passwd --lock`.
            if root_password::is_locked(self.node.daemons.root(), &name) {
                return Ok(Standing::Locked);
            }
            let remote_host = from.map(|from| from.to_canonical().to_string()).unwrap_or_default();
            Job::Pam { directory: workers.pam_directory(), name, password: None, remote_host }
        } else {
            Job::LookUp { realm: self.providers.with_secret(realm).await?, name }
        };
        let queue = if user == ROOT { ROOT } else { &realm.name };
        let reported =
            self.providers.limit(queue, LOGIN_TIMEOUT, workers.run(job)).await.unwrap_or_else(|cause| {
                tracing::warn!(user, ?cause, "cannot check an account with its provider");
                Standing::Unverified
            });
        Ok(self.verdicts.settle(user, reported))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_verdict_applies_to_one_user_and_address_until_it_expires() {
        let (verdicts, now) = (Verdicts::default(), Instant::now());
        verdicts.get("al@pam", None, now).set(Standing::Active).unwrap();
        let is_known = |user, from, now| verdicts.get(user, from, now).initialized();
        assert!(is_known("al@pam", None, now + TTL / 2));
        assert!(!is_known("bo@pam", None, now) && !is_known("al@pam", Some([127, 0, 0, 1].into()), now));
        assert!(!is_known("al@pam", None, now + TTL));
    }

    #[test]
    fn a_lock_outlasts_a_silent_provider_and_ends_with_a_login() {
        let verdicts = Verdicts::default();
        verdicts.settle("al@corp", Standing::Locked);
        assert_eq!(verdicts.settle("al@corp", Standing::Unverified), Standing::Locked);
        assert_eq!(verdicts.settle("bo@corp", Standing::Unverified), Standing::Unverified);
        verdicts.logged_in("al@corp");
        assert_eq!(verdicts.settle("al@corp", Standing::Unverified), Standing::Unverified);
    }

    #[test]
    fn an_account_without_a_login_keeps_its_tokens_and_a_locked_one_does_not() {
        let accepted = |standing| ["al@pam", "al@pam!ci"].map(|id| check(standing, id).is_ok());
        assert_eq!(accepted(Standing::Unverified), [true, true]);
        assert_eq!(accepted(Standing::NoLogin), [false, true]);
        assert_eq!(accepted(Standing::Locked), [false, false]);
    }
}
