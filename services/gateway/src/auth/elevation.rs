//! One call of a web session with the rights of root, in exchange for the host's root password.
//!
//! The gateway that receives the password verifies it and removes it. Another gateway learns the outcome from the header that
//! names the user (`proxy/remote.rs`); a daemon gets the call under the user's name, but without the restrictions of a login.

use base64::{Engine as _, engine::general_purpose::STANDARD_NO_PAD};
use http::{HeaderValue, header::AUTHORIZATION, request::Parts};
use quorate_formats::access::Privilege;

use super::{Caller, login::Logins};
use crate::{
    authz::{Method, Rule},
    error::Error,
    proxy::remote,
};

/// The header with the root password: UTF-8 in base64, as binary gRPC metadata is.
pub const PASSWORD_HEADER: &str = "quorate-root-password-bin";
/// The header with a TOTP code or recovery key: that of `root@pam` beside the root password, and the user's own in `LogIn`.
pub const SECOND_FACTOR_HEADER: &str = "quorate-second-factor";

/// The request extension of a call for which the root password was verified.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Elevated;

/// The unverified reason why a call is to have the rights of root. Never printed.
pub(crate) enum Claim {
    /// The values of [`PASSWORD_HEADER`] and [`SECOND_FACTOR_HEADER`].
    Password(HeaderValue, Option<HeaderValue>),
    /// Another gateway asserts that it has verified the password.
    Forwarded,
}

impl Claim {
    /// The claim of a call, if it makes one. Removes the password and its second factor from the headers.
    pub(crate) fn take(call: &mut Parts) -> Option<Self> {
        let password = call.headers.remove(PASSWORD_HEADER);
        let password = password.map(|value| Self::Password(value, call.headers.remove(SECOND_FACTOR_HEADER)));
        password.or_else(|| remote::is_elevated(&call.headers).then_some(Self::Forwarded))
    }

    /// Verifies the claim. A method or a caller that does not qualify is rejected before the password is checked.
    ///
    /// # Errors
    /// PERMISSION_DENIED; those of [`Logins::elevate`].
    pub(crate) async fn verify(
        self,
        logins: &Logins,
        call: &Parts,
        (name, method): (&str, &Method),
        caller: &Caller,
    ) -> Result<Elevated, Error> {
        let denied =
            |needed| Error::PermissionDenied { method: name.to_owned(), needed, caller: caller.describe() };
        // Also for a public method: the rejections below are logged.
        Rule::AnyAuthenticated.check(caller, name)?;
        if !method.takes_root_password {
            return Err(denied("a request without a root password"));
        }
        check_privilege(caller, name)?;
        match (self, caller) {
            (Self::Forwarded, Caller::User { forwarded: true, .. }) => Ok(Elevated),
            // Without that header, a session comes from the cookie of a same-origin call.
            (Self::Password(value, code), Caller::User { name: user, session: Some(_), .. })
                if !call.headers.contains_key(AUTHORIZATION) =>
            {
                let from = super::service::address_in(&call.extensions);
                let code = code.as_ref().and_then(|code| code.to_str().ok()).unwrap_or_default();
                logins.elevate((decode(&value)?, code), from, user, name).await.map(|()| Elevated)
            }
            _ => Err(denied("a web session to go with a root password")),
        }
    }
}

/// Checks the privilege that a user needs besides the password, for as long as the call is open.
pub(crate) fn check_privilege(caller: &Caller, method: &str) -> Result<(), Error> {
    if caller.has("/", Privilege::SysModify) {
        return Ok(());
    }
    Err(caller.lacks(method, "/", Privilege::SysModify))
}

fn decode(value: &HeaderValue) -> Result<String, Error> {
    let bytes = value.to_str().ok().and_then(|text| STANDARD_NO_PAD.decode(text.trim_end_matches('=')).ok());
    let password = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
    password.ok_or_else(|| Error::invalid_field(PASSWORD_HEADER, "expected UTF-8 text in base64"))
}
