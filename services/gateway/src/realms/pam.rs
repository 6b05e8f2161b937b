//! Verifies a password or an account with libpam. Runs in the worker process.

use std::{
    ffi::{OsStr, OsString},
    path::Path,
};

use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};
use nonstick::{
    AuthnFlags, ConversationAdapter, ErrorCode, PamShared as _, Transaction, TransactionBuilder,
    items::ItemsMut as _,
};

use super::{Failure, Standing};

/// The name of the PAM service. Without a file for it, PAM uses `other`.
pub(super) const SERVICE: &str = "quorate";

/// Responds to each hidden prompt with the password. Any other prompt fails.
struct Password(String);

impl ConversationAdapter for Password {
    fn prompt(&self, _: impl AsRef<OsStr>) -> nonstick::Result<OsString> {
        Err(ErrorCode::ConversationError)
    }

    fn masked_prompt(&self, _: impl AsRef<OsStr>) -> nonstick::Result<OsString> {
        Ok(self.0.as_str().into())
    }

    fn error_msg(&self, _: impl AsRef<OsStr>) {}

    fn info_msg(&self, _: impl AsRef<OsStr>) {}
}

/// Replaces the host's PAM configuration with `directory`, in a private mount namespace. The process must have one thread.
pub(super) fn confine(directory: &Path) -> Result<(), Failure> {
    const NONE: Option<&str> = None;
    let cover = |target: &str| mount(Some(directory), target, NONE, MsFlags::MS_BIND, NONE);
    let vendor = Some("/usr/lib/pam.d").filter(|path| Path::new(path).exists());
    unshare(CloneFlags::CLONE_NEWNS)
        .or_else(|_| unshare(CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNS))
        .and_then(|()| mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE))
        .and_then(|()| vendor.into_iter().chain(["/etc/pam.d"]).try_for_each(cover))
        .map_err(|error| {
            let directory = directory.display();
            Failure::Unavailable(format!(
                "cannot mount {directory}: {error}; this needs root or user namespaces"
            ))
        })
}

fn start(name: &str, password: String, remote_host: &str) -> Result<impl Transaction, Failure> {
    let failed =
        |error: ErrorCode| Failure::Unavailable(format!("cannot start PAM: {error}; check /etc/pam.d"));
    let builder = TransactionBuilder::new_with_service(SERVICE).username(name);
    let mut transaction = builder.build(Password(password).into_conversation()).map_err(failed)?;
    transaction.items_mut().set_remote_host(Some(OsStr::new(remote_host))).map_err(failed)?;
    Ok(transaction)
}

/// Runs the `auth` and `account` stacks. Blocks for as long as a module does, and for PAM's delay after a failure.
pub(super) fn verify(name: &str, password: String, remote_host: &str) -> Result<(), Failure> {
    let mut transaction = start(name, password, remote_host)?;
    transaction
        .authenticate(AuthnFlags::DISALLOW_NULL_AUTHTOK)
        .and_then(|()| transaction.account_management(AuthnFlags::DISALLOW_NULL_AUTHTOK))
        .map_err(|error| Failure::Rejected(error.to_string()))
}

/// Runs the `account` stack alone.
pub(super) fn standing(name: &str, remote_host: &str) -> Result<Standing, Failure> {
    Ok(standing_of(start(name, String::new(), remote_host)?.account_management(AuthnFlags::empty())))
}

/// An account that this host lacks counts as locked, because it may be locked on the hosts that have it.
fn standing_of(verdict: nonstick::Result<()>) -> Standing {
    match verdict {
        Ok(()) => Standing::Active,
        Err(ErrorCode::AuthInfoUnavailable) => Standing::Unverified,
        Err(ErrorCode::NewAuthTokRequired) => Standing::NoLogin,
        Err(_) => Standing::Locked,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_account_is_locked_and_one_with_an_expired_password_is_not() {
        // Debian's stack reports an unknown user as an authentication error.
        for error in [ErrorCode::UserUnknown, ErrorCode::AuthenticationError, ErrorCode::AccountExpired] {
            assert_eq!(standing_of(Err(error)), Standing::Locked);
        }
        assert_eq!(standing_of(Err(ErrorCode::NewAuthTokRequired)), Standing::NoLogin);
    }
}
