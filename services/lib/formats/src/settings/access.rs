//! The settings of the files that decide who logs in. What is rejected here denies the login of the users that it concerns.

use super::schema::{
    Schema, SectionSchema,
    Values::{Any, Boolean, Form, ListOf, OneOf, Range},
    ignored, implemented, lenient, options, rejected, strict,
};
use crate::{syntax::property, users::is_plain};

/// The types of records in `user.cfg`.
pub static USERS: Schema = strict(&[
    implemented("user", Any, "an account; keys denies its login unless priv/tfa.cfg has a usable factor"),
    implemented("group", Any, "its members have its ACL entries"),
    implemented("acl", Any, "roles on a path; an undefined role grants nothing"),
    implemented("role", Any, "a custom role; a line for a built-in role can only narrow it"),
    implemented("pool", Any, "its guests and storages get the roles on its path"),
    implemented("token", Any, "an API token, whose secret is in priv/token.cfg"),
]);

fn are_sync_attributes(value: &str) -> bool {
    property::parts(value).all(|part| {
        matches!(part.key, Some("firstname" | "lastname" | "email" | "comment")) && is_plain(part.value)
    })
}

/// `domains.cfg`.
pub static DOMAINS: SectionSchema = SectionSchema {
    path: "domains.cfg",
    disabled_by: None,
    types: &[
        implemented("pve", Any, "users with a password in priv/shadow.cfg"),
        implemented("pam", Any, "accounts of the host that receives the login"),
        implemented("ldap ad", Any, "users of an LDAP directory or of Active Directory"),
        implemented("openid", Any, "users of an OpenID Connect provider"),
    ],
    keys: lenient(&[
        implemented("comment", Any, "the realm's label on the login page"),
        implemented("default", Boolean, "the login page preselects this realm"),
        implemented("server1", Any, "host name or address of the directory server"),
        implemented("server2", Any, "the server to use if the first one fails"),
        implemented("port", Range(1, 65535), "the servers' port; default 389, or 636 for ldaps"),
        implemented(
            "mode",
            OneOf("ldap ldaps ldap+starttls"),
            "the protocol; a new realm gets ldap+starttls, and a missing key means ldap, which is not encrypted",
        ),
        implemented("secure", Boolean, "the older form of 'mode ldaps'"),
        implemented("verify", Boolean, "verify the directory server's certificate; default 1"),
        implemented(
            "sslversion",
            OneOf("tlsv1 tlsv1_1 tlsv1_2 tlsv1_3"),
            "the lowest TLS version, but at least 1.2",
        ),
        implemented("capath", Any, "a file or directory of CA certificates to trust instead of the host's"),
        implemented("cert", Any, "the file of a TLS client certificate"),
        implemented("certkey", Any, "the file of that certificate's key"),
        implemented("domain", Any, "the Active Directory domain"),
        implemented("base_dn", Any, "the subtree of the users"),
        implemented("user_attr", Any, "the attribute with the user name; for ad, default sAMAccountName"),
        implemented("bind_dn", Any, "the account for searches; default anonymous"),
        implemented("password", Any, "the password of bind_dn"),
        implemented("case-sensitive", Boolean, "user names are case-sensitive; default 1"),
        implemented("filter", Any, "an LDAP filter for the users to synchronize"),
        implemented("user_classes", Any, "the object classes of the users to synchronize"),
        implemented("group_dn", Any, "the subtree of the groups; default base_dn"),
        implemented("group_filter", Any, "an LDAP filter for the groups to synchronize"),
        implemented("group_classes", Any, "the object classes of the groups to synchronize"),
        implemented(
            "group_name_attr",
            Any,
            "the attribute with the group name; default the first value of the DN",
        ),
        implemented(
            "sync_attributes",
            Form("FIELD=ATTRIBUTE pairs for firstname, lastname, email and comment", are_sync_attributes),
            "the attributes that a synchronization copies; any other field fails it, but no login",
        ),
        options("sync-defaults-options", None, &REALM_SYNC),
        implemented("issuer-url", Any, "the OpenID provider's issuer"),
        implemented("client-id", Any, "the OpenID client ID"),
        implemented("client-key", Any, "the OpenID client secret"),
        implemented("username-claim", Any, "subject (the default), username, email, or the name of a claim"),
        implemented("autocreate", Boolean, "add an unknown user at its first OpenID login"),
        implemented("scopes", Any, "the scopes to request besides openid; default 'email profile'"),
        implemented("prompt", Any, "the prompt parameter of the authorization request"),
        implemented("acr-values", Any, "authentication context classes, one of which the ID token must have"),
        implemented("audiences", Any, "audiences that an ID token may have besides client-id"),
        implemented("query-userinfo", Boolean, "also read claims from the UserInfo endpoint; default 1"),
        implemented("groups-claim", Any, "the claim that lists a user's groups"),
        implemented("groups-autocreate", Boolean, "add the unknown groups of that claim"),
        implemented(
            "groups-overwrite",
            Boolean,
            "remove the user from this realm's groups that the claim lacks",
        ),
        implemented(
            "tfa",
            Form("type=oath", |value| property::find(value, "type") == Some("oath")),
            "every user needs a TOTP secret or recovery keys",
        ),
        rejected("tfa", Any, "only users with a TOTP secret or recovery keys can log in"),
    ]),
};

/// The options of a directory's synchronization.
pub static REALM_SYNC: Schema = lenient(&[
    implemented("scope", OneOf("users groups both"), "what to synchronize; default both"),
    implemented("enable-new", Boolean, "new users are enabled; default 1"),
    implemented(
        "remove-vanished",
        ListOf("acl entry properties none"),
        "what to remove if the directory lacks it; default none",
    ),
    implemented("full", Boolean, "the older form of 'remove-vanished=entry;properties'"),
    implemented("purge", Boolean, "the older form of 'remove-vanished=acl'"),
]);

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
