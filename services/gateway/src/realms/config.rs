//! The realms of `domains.cfg`: their settings, and the users and groups that each one owns.

use std::{collections::BTreeMap, net::Ipv6Addr};

use quorate_formats::{
    settings::{DOMAINS, Support, excerpt},
    syntax::{property, section},
    users::{REALM, is_plain},
};
use quorate_proto::access::v1 as api;
use serde::{Deserialize, Serialize};

/// The realm of the hosts' accounts.
const PAM: &str = "pam";
/// The directory of the realms' secrets.
pub(crate) const SECRETS: &str = "priv/realm";
/// The directory in which older releases of Proxmox VE stored bind passwords, and later ones still read them.
const OLD_SECRETS: &str = "priv/ldap";
/// Maximum length of a user name including its realm, in bytes.
const USER_MAX: usize = 64;

const COMMON_KEYS: &str = "comment default tfa";
const OPENID_KEYS: &str = "issuer-url client-id client-key username-claim autocreate scopes prompt acr-values audiences \
                           query-userinfo groups-claim groups-autocreate groups-overwrite";
/// The keys that only a synchronization reads.
const SYNC_KEYS: &str = "filter user_classes group_dn group_filter group_classes group_name_attr sync_attributes \
                         sync-defaults-options";

/// The realm in a user's full name.
pub(crate) fn realm_of(user: &str) -> &str {
    user.rsplit('@').next().unwrap_or_default()
}

/// The type of a realm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Kind {
    Pam,
    Pve,
    Ldap,
    Ad,
    OpenId,
}

impl Kind {
    pub(crate) fn parse(name: &str) -> Option<Self> {
        [Self::Pam, Self::Pve, Self::Ldap, Self::Ad, Self::OpenId]
            .into_iter()
            .find(|kind| kind.name() == name)
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Pam => PAM,
            Self::Pve => REALM,
            Self::Ldap => "ldap",
            Self::Ad => "ad",
            Self::OpenId => "openid",
        }
    }

    pub(crate) fn is_built_in(self) -> bool {
        matches!(self, Self::Pam | Self::Pve)
    }

    pub(crate) fn is_directory(self) -> bool {
        matches!(self, Self::Ldap | Self::Ad)
    }

    pub(crate) fn secret_key(self) -> &'static str {
        if self == Self::OpenId { "client-key" } else { "password" }
    }

    /// Whether a realm of this type has the key.
    pub(crate) fn has(self, key: &str) -> bool {
        let is_in = |keys: &str| keys.split(' ').any(|known| known == key);
        match key {
            _ if is_in(COMMON_KEYS) => true,
            _ if is_in(OPENID_KEYS) => self == Self::OpenId,
            "domain" => self == Self::Ad,
            _ => self.is_directory() && DOMAINS.keys.rows.iter().any(|row| row.has_name(key)),
        }
    }
}

/// A realm. Its settings can hold a secret, so it is never printed.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Realm {
    pub(crate) name: String,
    pub(crate) kind: Kind,
    pub(crate) settings: BTreeMap<String, String>,
}

/// Validates a value that the settings table does not constrain. Returns the expected format if it is invalid.
fn expected_format(key: &str, value: &str) -> Option<&'static str> {
    let is_host = || value.split('.').all(is_plain) || value.parse::<Ipv6Addr>().is_ok();
    Some(match key {
        "server1" | "server2" | "domain" if !is_host() => "a host name or address, without scheme and port",
        "user_attr" | "group_name_attr" if !is_plain(value) => "the name of an attribute",
        "base_dn" | "group_dn" if !value.contains('=') => "a distinguished name such as dc=example,dc=org",
        "filter" | "group_filter" if ldap3::parse_filter(super::directory::enclosed(value)).is_err() => {
            "an LDAP filter such as (ou=staff)"
        }
        "capath" | "cert" | "certkey" if !value.starts_with('/') => "an absolute path",
        "issuer-url" if !super::openid::is_url(value) || value.contains(['?', '@']) => {
            "https://HOST[:PORT][/PATH]"
        }
        _ => return None,
    })
}

impl Realm {
    pub(crate) fn new(name: &str, kind: Kind) -> Self {
        Self { name: name.to_owned(), kind, settings: BTreeMap::new() }
    }

    /// Whether a realm that is not built in can have this name.
    pub(crate) fn is_name(name: &str) -> bool {
        is_plain(name) && (2..=32).contains(&name.len()) && name.starts_with(char::is_alphabetic)
    }

    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        self.settings.get(key).map(String::as_str)
    }

    /// A value; empty if it is not set.
    pub(crate) fn text(&self, key: &str) -> &str {
        self.get(key).unwrap_or_default()
    }

    pub(crate) fn flag(&self, key: &str, default: bool) -> bool {
        self.get(key).and_then(property::boolean).unwrap_or(default)
    }

    /// The files that can hold its secret. The first one wins, and is the one that is written.
    pub(crate) fn secret_paths(&self) -> [String; 2] {
        [SECRETS, OLD_SECRETS].map(|directory| format!("{directory}/{}.pw", self.name))
    }

    /// The full name for a provider's user; `None` if `user.cfg` cannot hold it. Subjects can contain `|` and `=`.
    pub(crate) fn user(&self, name: &str) -> Option<String> {
        let is_valid = name.starts_with(|c| c != '@')
            && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-+|=@".contains(c));
        Some(format!("{name}@{}", self.name)).filter(|user| is_valid && user.len() <= USER_MAX)
    }

    /// Validates all settings.
    pub(crate) fn check(&self) -> Result<(), String> {
        self.check_login()?;
        let keys = SYNC_KEYS.split(' ').filter(|key| self.kind.has(key));
        keys.filter_map(|key| Some((key, self.get(key)?)))
            .try_for_each(|(key, value)| self.check_value(key, value))
    }

    /// Validates the settings that a login depends on, so that a mistyped `mode` cannot send passwords in clear text.
    pub(crate) fn check_login(&self) -> Result<(), String> {
        let required: &[&str] = match self.kind {
            Kind::Pam | Kind::Pve => &[],
            Kind::Ldap => &["server1", "base_dn", "user_attr"],
            Kind::Ad => &["server1", "domain"],
            Kind::OpenId => &["issuer-url", "client-id"],
        };
        if let Some(key) = required.iter().find(|key| self.get(key).is_none()) {
            return Err(format!("a realm of type {} requires '{key}'", self.kind.name()));
        }
        // Every value of `tfa` is enforced.
        let is_checked =
            |key: &str| self.kind.has(key) && key != "tfa" && SYNC_KEYS.split(' ').all(|it| it != key);
        for (key, value) in self.settings.iter().filter(|(key, _)| is_checked(key)) {
            self.check_value(key, value)?;
        }
        if self.get("cert").is_some() != self.get("certkey").is_some() {
            return Err("'cert' and 'certkey' must be set together".to_owned());
        }
        if !self.flag("verify", true) && (self.get("cert").is_some() || self.text("sslversion") == "tlsv1_3")
        {
            return Err("'cert' and 'sslversion tlsv1_3' require 'verify 1'".to_owned());
        }
        Ok(())
    }

    pub(crate) fn check_value(&self, key: &str, value: &str) -> Result<(), String> {
        let findings = DOMAINS.check(self.kind.name(), &self.name, [(key, value)]);
        let row = DOMAINS.keys.rows.iter().find(|row| row.has_name(key) && !row.values.matches(value));
        let expected =
            row.map(|row| row.values.to_string()).or(expected_format(key, value).map(str::to_owned));
        match (expected, findings.iter().find(|found| found.support != Support::Implemented)) {
            (Some(expected), _) => Err(format!("invalid {key} '{}': expected {expected}", excerpt(value))),
            (None, Some(found)) => Err(format!("invalid {key}: {}", found.reason)),
            (None, None) => Ok(()),
        }
    }
}

/// The built-in realms, and the others in file order.
pub(crate) struct Realms(Vec<Realm>);

impl Realms {
    /// Reads `domains.cfg`. A file that cannot be parsed has only the built-in realms.
    pub(crate) fn parse(content: &[u8]) -> Self {
        let mut realms = Vec::<Realm>::new();
        let sections = section::parse(&String::from_utf8_lossy(content)).unwrap_or_default();
        let built_in = [PAM, REALM].map(|name| section::Section::new(name, name));
        for section in sections.iter().chain(&built_in) {
            let (name, Some(kind)) = (section.name.as_str(), Kind::parse(&section.kind)) else { continue };
            let is_reserved = kind.is_built_in() || [PAM, REALM].contains(&name);
            let is_valid = if is_reserved { name == kind.name() } else { Realm::is_name(name) };
            if is_valid && realms.iter().all(|realm| realm.name != name) {
                // The first line of a repeated key wins.
                realms.push(Realm {
                    settings: section.settings.iter().rev().cloned().collect(),
                    ..Realm::new(name, kind)
                });
            }
        }
        Self(realms)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Realm> {
        self.0.iter()
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Realm> {
        self.iter().find(|realm| realm.name == name)
    }

    /// The type of a user's realm.
    pub(crate) fn kind_of(&self, user: &str) -> Option<Kind> {
        self.get(realm_of(user)).map(|realm| realm.kind)
    }

    /// The realm whose provider manages a group `NAME-REALM`. The longest name wins: `ops-eu-corp` belongs to `eu-corp`, not `corp`.
    pub(crate) fn owner_of(&self, group: &str) -> Option<&str> {
        let names = self.iter().filter(|realm| !realm.kind.is_built_in()).map(|realm| realm.name.as_str());
        names
            .filter(|name| group.strip_suffix(name).is_some_and(|rest| rest.ends_with('-')))
            .max_by_key(|name| name.len())
    }

    /// The public description of a realm.
    pub(crate) fn wire(&self, realm: &Realm) -> api::Realm {
        let comment = match realm.kind {
            Kind::Pam => "Host accounts",
            Kind::Pve => "Cluster users",
            _ => "",
        };
        // With a shared redirect URL, one provider could obtain another's authorization codes: RFC 9700, 4.4.
        let is_further = self
            .iter()
            .filter(|other| other.kind == Kind::OpenId)
            .skip(1)
            .any(|other| other.name == realm.name);
        api::Realm {
            id: realm.name.clone(),
            r#type: realm.kind.name().to_owned(),
            comment: realm.get("comment").unwrap_or(comment).to_owned(),
            is_default: realm.flag("default", false),
            second_factor: property::find(realm.text("tfa"), "type").unwrap_or_default().to_owned(),
            redirect_suffix: if is_further { format!("/?realm={}", realm.name) } else { String::new() },
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_mistyped_setting_makes_a_realm_unusable() {
        let check = |line: &str| {
            let text = format!(
                "\u{feff}ad: corp \r\n  {line}\r\n\tserver1 dc\r\n\tdomain a.example\r\n\tmode ldaps\r\n"
            );
            Realms::parse(text.as_bytes()).get("corp").unwrap().check()
        };
        for line in
            ["future 1", "filter ou=a", "server2 fd00::1", "sync-defaults-options remove-vanished=acl;entry"]
        {
            assert_eq!(check(line), Ok(()), "{line}");
        }
        for line in [
            "mode ldpas",
            "secure ja",
            "filter (a=",
            "server2 a/b",
            "cert /a",
            "sync-defaults-options scope=x",
        ] {
            assert!(check(line).unwrap_err().contains(line.split(' ').next().unwrap()), "{line}");
        }
    }

    #[test]
    fn a_setting_that_only_a_synchronization_reads_fails_no_login() {
        for line in
            ["sync_attributes email=mail,keys=otpKey", "group_filter (a=", "sync-defaults-options scope=x"]
        {
            let realms =
                Realms::parse(format!("ad: corp\n\tserver1 dc\n\tdomain a.example\n\t{line}\n").as_bytes());
            let realm = realms.get("corp").unwrap();
            assert_eq!(realm.check_login(), Ok(()), "{line}");
            assert!(realm.check().unwrap_err().contains(line.split(' ').next().unwrap()), "{line}");
        }
    }

    #[test]
    fn the_settings_check_reports_a_field_that_a_synchronization_cannot_copy() {
        let findings = |value| DOMAINS.check("ldap", "corp", [("sync_attributes", value)]).len();
        assert_eq!([findings("email=mail, firstname=givenName"), findings("email=mail,keys=otpKey")], [0, 1]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(48), ..ProptestConfig::default() })]
        #[test]
        fn no_file_replaces_a_built_in_realm(text in "((pam|pve|ldap|openid): (pam|pve|ab)\n|\tport 1\n|\n|x\n){0,8}") {
            let realms = Realms::parse(text.as_bytes());
            prop_assert_eq!([realms.kind_of("root@pam"), realms.kind_of("a@pve")], [Some(Kind::Pam), Some(Kind::Pve)]);
            prop_assert!(!realms.kind_of("a@ab").is_some_and(Kind::is_built_in));
        }

        #[test]
        fn a_provider_names_only_users_of_its_realm(name in "(root|pam|[@!:,; \n/|]){0,5}") {
            if let Some(user) = Realm::new("corp", Kind::OpenId).user(&name) {
                let text = format!("user:{user}:1:0::::::\ngroup:g:{user}::\n");
                let access = quorate_formats::access::AccessControl::parse(text.as_bytes());
                prop_assert!(access.users.keys().eq([&user]) && access.groups["g"].members.iter().eq([&user]));
                prop_assert_eq!(realm_of(quorate_formats::users::owner(&user)), "corp");
            }
        }
    }
}
