//! The settings of the files that decide who logs in. What is rejected here denies the login of the users that it concerns.

use super::schema::{Schema, SectionSchema, Values::Any, ignored, implemented, lenient, rejected, strict};

/// The types of records in `user.cfg`.
pub static USERS: Schema = strict(&[
    implemented(
        "user",
        Any,
        "an account; enable and expire apply, keys denies its login, the other fields are stored",
    ),
    implemented("group", Any, "its members have its ACL entries"),
    implemented(
        "acl",
        Any,
        "a propagating Administrator, PVEAdmin or PVEAuditor on /; a user whom other entries would limit is denied login",
    ),
    ignored("role", Any, "custom roles grant nothing, and a redefined built-in role denies its users login"),
    ignored("pool", Any, "pools only select guests for backup jobs"),
    ignored("token", Any, "API tokens cannot log in"),
]);

/// `domains.cfg`.
pub static DOMAINS: SectionSchema = SectionSchema {
    path: "domains.cfg",
    disabled_by: None,
    types: &[
        implemented("pve", Any, "users with a password in priv/shadow.cfg"),
        ignored("pam", Any, "its users have no password login; root logs in with 'pvecm web'"),
        ignored("ldap ad openid", Any, "the users of this realm cannot log in"),
    ],
    keys: lenient(&[
        implemented("comment", Any, "stored"),
        implemented("default", Any, "pve is always the default realm"),
        rejected("tfa", Any, "no user of the realm can log in"),
    ]),
};

/// The top level of `priv/tfa.cfg`.
pub static TFA: Schema = lenient(&[
    implemented("users", Any, "the second factors of each user"),
    ignored("webauthn u2f", Any, "these second factors are not available"),
]);

/// The record of a user in `priv/tfa.cfg`.
pub static SECOND_FACTORS: Schema = strict(&[
    rejected(
        "totp webauthn u2f yubico recovery",
        Any,
        "the user cannot log in, unless all entries are disabled",
    ),
    rejected("totp-locked tfa-locked-until", Any, "the user cannot log in while it is set"),
]);
