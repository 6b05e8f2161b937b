//! The settings of the files that decide who logs in. What is rejected here denies the login of the users that it concerns.

use super::schema::{Schema, SectionSchema, Values::Any, ignored, implemented, lenient, rejected, strict};

/// The types of records in `user.cfg`.
pub static USERS: Schema = strict(&[
    implemented("user", Any, "an account; keys denies its login unless priv/tfa.cfg has a usable factor"),
    implemented("group", Any, "its members have its ACL entries"),
    implemented("acl", Any, "roles on a path; an undefined role grants nothing"),
    implemented("role", Any, "a custom role; a line for a built-in role can only narrow it"),
    implemented("pool", Any, "its guests and storages get the roles on its path"),
    implemented("token", Any, "an API token, whose secret is in priv/token.cfg"),
]);

/// `domains.cfg`.
pub static DOMAINS: SectionSchema = SectionSchema {
    path: "domains.cfg",
    disabled_by: None,
    types: &[
        implemented("pve", Any, "users with a password in priv/shadow.cfg"),
        ignored("pam", Any, "host accounts cannot log in; root@pam has the password of 'pveum passwd'"),
        ignored("ldap ad openid", Any, "the users of this realm cannot log in"),
    ],
    keys: lenient(&[
        implemented("comment", Any, "stored"),
        implemented("default", Any, "pve is always the default realm"),
        rejected("tfa", Any, "only users with a TOTP secret or recovery keys can log in"),
    ]),
};

/// The top level of `priv/tfa.cfg`.
pub static TFA: Schema = lenient(&[
    implemented("users", Any, "the second factors of each user"),
    ignored("webauthn u2f", Any, "these second factors are not available"),
]);

/// The record of a user in `priv/tfa.cfg`.
pub static SECOND_FACTORS: Schema = strict(&[
    implemented("totp recovery", Any, "a login needs a code or key"),
    rejected("webauthn u2f yubico", Any, "a user who has no other factor cannot log in"),
    implemented("totp-locked tfa-locked-until", Any, "lock TOTP, or all factors"),
]);
