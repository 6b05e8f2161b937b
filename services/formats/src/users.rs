//! `user.cfg` of Proxmox VE: reading its lines, and editing it without touching any byte of other users' lines.
//!
//! The gateway derives a user's role from it. Source: the Proxmox VE Administration Guide, "User Management".

use std::collections::BTreeSet;

pub use crate::paths::USER_CFG;
use crate::{
    settings::{Finding, Support, USERS},
    syntax::{
        record::{self, Record},
        text::{self, percent_decode},
    },
};

/// The superuser, who needs no line.
pub const ROOT: &str = "root@pam";
/// Realm of the users that have a password in the config store.
pub const REALM: &str = "pve";

/// The built-in role that may change everything.
pub const ADMINISTRATOR: &str = "Administrator";
/// The built-in role that may see everything.
pub const AUDITOR: &str = "PVEAuditor";
/// Longest name, realm included.
const NAME_MAX: usize = 64;
/// Index of the member list in a `group:` line.
const MEMBERS: usize = 2;
/// Index of the path list in an `acl:` line.
const PATHS: usize = 2;
/// Index of the list of users and groups in an `acl:` line.
const SUBJECTS: usize = 3;

/// A `user:` line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserLine {
    /// Name with realm.
    pub name: String,
    /// Whether the account is enabled.
    pub enabled: bool,
    /// Unix seconds at which the account expires; 0: never.
    pub expires: u64,
    /// The comment, decoded.
    pub comment: String,
    /// The `keys` field is set: it marks a second factor, or holds legacy OATH or Yubico keys.
    pub has_keys: bool,
}

/// An `acl:` line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AclLine {
    /// Whether it also applies below its paths.
    pub propagates: bool,
    /// Normalized paths: `/`, `/vms/100`.
    pub paths: Vec<String>,
    /// Users, `@groups` and tokens.
    pub subjects: Vec<String>,
    /// Role names.
    pub roles: Vec<String>,
}

/// A parsed line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Line {
    /// A user.
    User(UserLine),
    /// A group.
    Group {
        /// The name, without `@`.
        name: String,
        /// User names with realm.
        members: Vec<String>,
    },
    /// An ACL entry.
    Acl(AclLine),
    /// The definition of the role of this name.
    Role(String),
    /// Blank, a comment, a pool or an API token: it restricts no login.
    Irrelevant,
    /// Anything else, with its text.
    Invalid(String),
}

/// The file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UserConfig {
    lines: Vec<Record>,
}

/// An invalid user name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid user name '{0}': expected letters, digits, '.', '_' or '-', at most {NAME_MAX} characters with the realm, such as alice@pve"
)]
pub struct NameError(pub String);

/// The name with its realm, `pve` if none is given.
///
/// # Errors
/// [`NameError`].
pub fn full_name(name: &str) -> Result<String, NameError> {
    let (user, realm) = name.rsplit_once('@').unwrap_or((name, REALM));
    let plain = |text: &str| {
        text.starts_with(|c: char| c.is_ascii_alphanumeric())
            && text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-'))
    };
    let full = format!("{user}@{realm}");
    if plain(user) && plain(realm) && full.len() <= NAME_MAX {
        Ok(full)
    } else {
        Err(NameError(name.to_owned()))
    }
}

fn list(field: &str) -> Vec<String> {
    text::list(field).map(str::to_owned).collect()
}

fn normalized(path: &str) -> String {
    format!("/{}", path.split('/').filter(|name| !name.is_empty()).collect::<Vec<_>>().join("/"))
}

fn flag(field: &str) -> Option<bool> {
    match field {
        "1" => Some(true),
        "0" | "" => Some(false),
        _ => None,
    }
}

impl Line {
    fn parse(record: &Record) -> Self {
        let text = record.text();
        // A comment with a CR may hide a restriction.
        if text.is_empty() || text.starts_with('#') && !text::has_bare_cr(&text) {
            return Self::Irrelevant;
        }
        Self::of_fields(&record::fields(&text).collect::<Vec<_>>()).unwrap_or(Self::Invalid(text))
    }

    fn of_fields(fields: &[&str]) -> Option<Self> {
        let field = |index: usize| fields.get(index).copied().unwrap_or_default();
        let required = |index: usize| Some(field(index)).filter(|text| !text.is_empty());
        // Text behind the last field is probably a second line that lost its newline.
        let ends_after = |count: usize| fields.iter().skip(count).all(|text| text.is_empty()).then_some(());
        Some(match field(0) {
            "user" => {
                ends_after(9)?;
                Self::User(UserLine {
                    name: required(1)?.to_owned(),
                    enabled: flag(field(2))?,
                    expires: required(3).map_or(Some(0), |text| text.parse().ok())?,
                    comment: percent_decode(field(7)),
                    has_keys: required(8).is_some(),
                })
            }
            "group" => {
                ends_after(4)?;
                Self::Group { name: required(1)?.to_owned(), members: list(field(MEMBERS)) }
            }
            "acl" => {
                ends_after(5)?;
                let subjects = list(field(SUBJECTS));
                let paths = list(required(PATHS)?).iter().map(|path| normalized(path)).collect();
                let acl = AclLine { propagates: flag(field(1))?, paths, subjects, roles: list(required(4)?) };
                // A name without realm or `@` matches nobody, although its author meant somebody.
                acl.subjects.iter().all(|subject| subject.contains('@')).then_some(Self::Acl(acl))?
            }
            "role" => ends_after(3).and(required(1)).map(|name| Self::Role(name.to_owned()))?,
            kind if USERS.support(kind, "") == Support::Ignored => {
                ends_after(5).map(|()| Self::Irrelevant)?
            }
            _ => return None,
        })
    }
}

impl UserConfig {
    /// Reads the file. This cannot fail: invalid lines are kept.
    #[must_use]
    pub fn parse(content: &[u8]) -> Self {
        Self { lines: record::parse(content) }
    }

    /// The file's content.
    #[must_use]
    pub fn print(&self) -> Vec<u8> {
        record::print(&self.lines)
    }

    /// All lines, in order.
    pub fn lines(&self) -> impl Iterator<Item = Line> {
        self.lines.iter().map(Line::parse)
    }

    /// The items in the guest list of a pool; `None` if there is no such pool.
    #[must_use]
    pub fn pool(&self, name: &str) -> Option<Vec<String>> {
        self.lines.iter().map(Record::text).find_map(|text| {
            match record::fields(&text).collect::<Vec<_>>()[..] {
                ["pool", found, ref rest @ ..] if found == name => {
                    Some(list(rest.get(1).copied().unwrap_or_default()))
                }
                _ => None,
            }
        })
    }

    /// One warning for each type of record that has no effect.
    #[must_use]
    pub fn ignored_records(&self) -> Vec<Finding> {
        let texts: Vec<String> = self.lines.iter().map(Record::text).collect();
        let kinds = texts.iter().filter_map(|text| record::fields(text).next());
        let ignored: BTreeSet<&str> =
            kinds.filter(|kind| USERS.support(kind, "") == Support::Ignored).collect();
        ignored.into_iter().flat_map(|kind| USERS.check(kind, "")).collect()
    }

    /// Whether there is a `user:` line of this name, valid or not.
    #[must_use]
    pub fn has_user(&self, name: &str) -> bool {
        self.lines.iter().any(|line| user_of(&line.text()) == Some(name))
    }

    /// Adds the user if it is missing, and replaces its own roles on `/` with the role of this name. Its entries on other paths stay.
    pub fn set(&mut self, name: &str, role: Option<&str>) {
        if !self.has_user(name) {
            let after =
                self.lines.iter().rposition(|line| user_of(&line.text()).is_some()).map_or(0, |at| at + 1);
            self.lines.insert(after, Record::new(&["user", name, "1", "0", "", "", "", ""]));
        }
        let Some(role) = role else { return };
        self.withdraw(name, |path| path == "/");
        self.lines.push(Record::new(&["acl", "1", "/", name, role]));
    }

    /// Removes the user, its ACL entries and its group memberships.
    pub fn remove(&mut self, name: &str) {
        self.lines.retain(|line| user_of(&line.text()) != Some(name));
        self.withdraw(name, |_| true);
        for line in &mut self.lines {
            if let Line::Group { members, .. } = Line::parse(line)
                && members.iter().any(|member| member == name)
            {
                *line = line.with_field(MEMBERS, &without(&members, name));
            }
        }
    }

    /// Takes a user out of the ACL entries on some paths. A line that names other paths, too, is split.
    fn withdraw(&mut self, name: &str, is_meant: impl Fn(&str) -> bool) {
        for line in std::mem::take(&mut self.lines) {
            match Line::parse(&line) {
                Line::Acl(AclLine { mut paths, subjects, .. })
                    if subjects.iter().any(|subject| subject == name)
                        && paths.iter().any(|path| is_meant(path)) =>
                {
                    let others = without(&subjects, name);
                    if !others.is_empty() {
                        self.lines.push(line.with_field(SUBJECTS, &others));
                    }
                    paths.retain(|path| !is_meant(path));
                    if !paths.is_empty() {
                        self.lines.push(line.with_field(SUBJECTS, name).with_field(PATHS, &paths.join(",")));
                    }
                }
                _ => self.lines.push(line),
            }
        }
    }
}

/// The name in a `user:` line, even if the rest of the line is invalid.
#[must_use]
pub fn user_of(line: &str) -> Option<&str> {
    let mut fields = record::fields(line);
    (fields.next()? == "user").then(|| fields.next())?.filter(|name| !name.is_empty())
}

fn without(names: &[String], name: &str) -> String {
    names.iter().filter(|other| *other != name).map(String::as_str).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const FILE: &[u8] = b"\
user:root@pam:1:0:::a@example.org::::
user:alice@pve:1:0:Alice:M\xfcller::on call%3A nights:x:\r
token:alice@pve!ci:0:1::
# a comment
group:ops:alice@pve,dave@pve:B\xfcro:
role:Mine:VM.Audit:
acl:1:/:@ops:Administrator:
acl:1:/vms::NoAccess:
acl:1:/vms/100:dave@pve:NoAccess:
pool:test:::
future:line:
";

    #[test]
    fn fields_are_decoded() {
        let Some(Line::User(alice)) = UserConfig::parse(FILE).lines().nth(1) else { panic!("no user") };
        assert_eq!((alice.comment.as_str(), alice.has_keys), ("on call: nights", true));
    }

    #[test]
    fn a_change_keeps_every_byte_of_other_lines() {
        let mut config = UserConfig::parse(FILE);
        config.set("eve@pve", Some(AUDITOR));
        config.set("eve@pve", Some(ADMINISTRATOR));
        config.set("eve@pve", None);
        let text = String::from_utf8_lossy(&config.print()).into_owned();
        assert!(text.ends_with("future:line:\nacl:1:/:eve@pve:Administrator:\n"), "{text}");
        config.remove("eve@pve");
        assert_eq!(config.print(), FILE);
    }

    #[test]
    fn a_new_role_keeps_the_users_restrictions_on_other_paths() {
        let mut config =
            UserConfig::parse(b"user:a@pve:1:0:::::x:\nacl:1:/,/vms/100:a@pve,b@pve:NoAccess:\n");
        config.set("a@pve", Some(ADMINISTRATOR));
        let expected = "user:a@pve:1:0:::::x:\nacl:1:/,/vms/100:b@pve:NoAccess:\nacl:1:/vms/100:a@pve:NoAccess:\n\
                        acl:1:/:a@pve:Administrator:\n";
        assert_eq!(String::from_utf8(config.print()).unwrap(), expected);
    }

    #[test]
    fn a_removed_user_leaves_its_groups_and_permissions() {
        let mut config = UserConfig::parse(FILE);
        config.remove("dave@pve");
        assert!(!String::from_utf8_lossy(&config.print()).contains("dave"));
        assert_eq!(record::print(&config.lines[4..5]), b"group:ops:alice@pve:B\xfcro:\n");
    }

    #[test]
    fn a_name_without_realm_is_of_pve_and_separators_are_refused() {
        assert_eq!(full_name("alice").unwrap(), "alice@pve");
        assert_eq!(full_name("root@pam").unwrap(), "root@pam");
        for bad in ["", "@pve", "a:b", "a,b", "a b", "a@", "@ops", "a@b@c", &"x".repeat(70)] {
            assert!(full_name(bad).is_err(), "{bad}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(21), ..ProptestConfig::default() })]
        #[test]
        fn no_file_makes_a_panic_and_what_is_not_touched_is_kept(
            text in "((user|acl|group|role|x)(:[ 01a@/,%\r]{0,4}){0,7}\n){0,8}",
        ) {
            let mut config = UserConfig::parse(text.as_bytes());
            config.set("new-user@pve", Some(AUDITOR));
            prop_assert!(config.has_user("new-user@pve"));
            config.remove("new-user@pve");
            prop_assert_eq!(config.print(), text.as_bytes());
        }
    }
}
