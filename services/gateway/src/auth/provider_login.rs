//! Passwords that PAM or a directory verifies.

use std::{net::IpAddr, time::Duration};

use quorate_formats::users::ROOT;

use super::{
    accounts::{Accounts, Denial},
    login::Logins,
    now,
};
use crate::{
    error::Error,
    realms::{Failure, Kind, LOGIN_TIMEOUT, Realm, realm_of, worker::Job},
};

/// The least time of a rejection, which hides whether a responsive provider was consulted.
const REJECTION_TIME: Duration = Duration::from_millis(500);
/// The same for the host's PAM stack, in which `pam_unix` delays a failure by up to 3 s.
const HOST_REJECTION_TIME: Duration = Duration::from_millis(3500);

impl Logins {
    /// The realm whose provider verifies this user's password; `None` if only a stored hash can. Root's stored password replaces
    /// the host's, so that it depends on no provider.
    pub(super) fn provider_of<'a>(&self, accounts: &'a Accounts, user: &str) -> Option<&'a Realm> {
        accounts.realms.get(realm_of(user)).filter(|realm| match realm.kind {
            Kind::Pam if user == ROOT && (accounts.has_password(ROOT) || !self.node.password_join) => false,
            Kind::Pam => self.providers.workers.has_pam(),
            kind => kind.is_directory(),
        })
    }

    /// Whether the provider accepts the password.
    pub(super) async fn by_provider(
        &self,
        accounts: &Accounts,
        realm: &Realm,
        user: &str,
        password: String,
        from: Option<IpAddr>,
    ) -> Result<bool, Error> {
        let workers = &self.providers.workers;
        let is_host = realm.kind == Kind::Pam && workers.pam_directory().is_none();
        let earliest =
            tokio::time::Instant::now() + if is_host { HOST_REJECTION_TIME } else { REJECTION_TIME };
        // The provider's other accounts can be neither probed nor locked from here.
        let is_active =
            !matches!(accounts.admit(user, now()), Err(Denial::Unknown | Denial::Disabled | Denial::Expired));
        if is_active && !password.is_empty() && !password.contains('\0') {
            let name = user.rsplit_once('@').unwrap_or_default().0.to_owned();
            let job = if realm.kind == Kind::Pam {
                let remote_host = from.map(|from| from.to_canonical().to_string()).unwrap_or_default();
                Job::Pam { directory: workers.pam_directory(), name, password: Some(password), remote_host }
            } else {
                Job::Bind { realm: self.providers.with_secret(realm).await?, name, password }
            };
            let queue = if user == ROOT { ROOT } else { &realm.name };
            match self.providers.limit(queue, LOGIN_TIMEOUT, workers.run(job)).await {
                Ok(()) => return Ok(true),
                Err(Failure::Rejected(cause)) => {
                    tracing::info!(user, ?cause, "the provider rejected a password")
                }
                Err(failure) => return Err(failure.redacted(realm)),
            }
        }
        tokio::time::sleep_until(earliest).await;
        Ok(false)
    }
}
