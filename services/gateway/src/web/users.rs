//! `user.cfg` of Proxmox VE: reading its lines, and editing it without touching any byte of other users' lines.
//!
//! `acl.rs` derives a user's role from it. Source: the Proxmox VE Administration Guide, "User Management".

use std::borrow::Cow;

use crate::auth::Role;

/// The file with users, groups and permissions.
pub const USER_CFG: &str = "user.cfg";
/// The operator, who needs no line.
pub const ROOT: &str = "root@pam";
/// Realm of the users that have a password in the config store.
pub const REALM: &str = "pve";

/// The built-in role that may change everything.
pub(super) const ADMINISTRATOR: &str = "Administrator";
/// The built-in role that may see everything.
pub(super) const AUDITOR: &str = "PVEAuditor";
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
pub(super) struct AclLine {
    /// Whether it also applies below its paths.
    pub(super) propagates: bool,
    /// Normalized paths: `/`, `/vms/100`.
    pub(super) paths: Vec<String>,
    /// Users, `@groups` and tokens.
    pub(super) subjects: Vec<String>,
    pub(super) roles: Vec<String>,
}

/// A parsed line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Line {
    User(UserLine),
    Group {
        name: String,
        members: Vec<String>,
    },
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
    /// Without the newline. Bytes, because old files have comments in Latin-1.
    lines: Vec<Vec<u8>>,
}

/// An invalid user name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "'{0}' is no name of a user: letters, digits, '.', '_' and '-', at most {NAME_MAX} with the realm, such as alice@pve"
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
    let items = field.split(|c: char| matches!(c, ',' | ';') || c.is_whitespace());
    items.filter(|item| !item.is_empty()).map(str::to_owned).collect()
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
    fn parse(bytes: &[u8]) -> Self {
        let text = String::from_utf8_lossy(bytes);
        let text = text.trim_start_matches('\u{feff}').trim();
        if text.is_empty() || text.starts_with('#') {
            return Self::Irrelevant;
        }
        let fields: Vec<&str> = text.split(':').map(str::trim).collect();
        Self::of_fields(&fields).unwrap_or_else(|| Self::Invalid(text.to_owned()))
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
                    comment: decoded(field(7)),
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
            "pool" | "token" => ends_after(5).map(|()| Self::Irrelevant)?,
            _ => return None,
        })
    }
}

impl UserConfig {
    /// Reads the file. This cannot fail: invalid lines are kept.
    #[must_use]
    pub fn parse(content: &[u8]) -> Self {
        let content = content.strip_prefix("\u{feff}".as_bytes()).unwrap_or(content);
        let lines = content.split_inclusive(|byte| *byte == b'\n');
        Self { lines: lines.map(|line| line.strip_suffix(b"\n").unwrap_or(line).to_vec()).collect() }
    }

    /// The file's content.
    #[must_use]
    pub fn print(&self) -> Vec<u8> {
        self.lines.iter().flat_map(|line| line.iter().copied().chain(*b"\n")).collect()
    }

    /// All lines, in order.
    pub(super) fn lines(&self) -> impl Iterator<Item = Line> {
        self.lines.iter().map(|line| Line::parse(line))
    }

    /// Whether there is a `user:` line of this name, valid or not.
    #[must_use]
    pub fn has_user(&self, name: &str) -> bool {
        self.lines.iter().any(|line| user_of(line).is_some_and(|user| user == name))
    }

    /// Adds the user if it is missing, and gives it this role on `/` in place of its own others there. Its entries on other paths stay.
    pub fn set(&mut self, name: &str, role: Option<Role>) {
        if !self.has_user(name) {
            let after = self.lines.iter().rposition(|line| user_of(line).is_some()).map_or(0, |at| at + 1);
            self.lines.insert(after, format!("user:{name}:1:0:::::").into_bytes());
        }
        let Some(role) = role else { return };
        self.withdraw(name, |path| path == "/");
        let role = if role == Role::Administrator { ADMINISTRATOR } else { AUDITOR };
        self.lines.push(format!("acl:1:/:{name}:{role}:").into_bytes());
    }

    /// Removes the user, its ACL entries and its group memberships.
    pub fn remove(&mut self, name: &str) {
        self.lines.retain(|line| user_of(line).is_none_or(|user| user != name));
        self.withdraw(name, |_| true);
        for line in &mut self.lines {
            if let Line::Group { members, .. } = Line::parse(line)
                && members.iter().any(|member| member == name)
            {
                *line = with_field(line, MEMBERS, &without(&members, name));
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
                        self.lines.push(with_field(&line, SUBJECTS, &others));
                    }
                    paths.retain(|path| !is_meant(path));
                    if !paths.is_empty() {
                        self.lines.push(with_field(
                            &with_field(&line, SUBJECTS, name),
                            PATHS,
                            &paths.join(","),
                        ));
                    }
                }
                _ => self.lines.push(line),
            }
        }
    }
}

/// The name in a `user:` line, also if the rest is invalid.
pub(super) fn user_of(line: &[u8]) -> Option<Cow<'_, str>> {
    let mut fields = line.split(|byte| *byte == b':').map(<[u8]>::trim_ascii);
    let name = (fields.next()? == b"user").then(|| fields.next())??;
    (!name.is_empty()).then(|| String::from_utf8_lossy(name))
}

fn without(names: &[String], name: &str) -> String {
    names.iter().filter(|other| *other != name).map(String::as_str).collect::<Vec<_>>().join(",")
}

fn with_field(line: &[u8], index: usize, value: &str) -> Vec<u8> {
    let fields = line.split(|byte| *byte == b':').enumerate();
    fields
        .map(|(at, field)| if at == index { value.as_bytes() } else { field })
        .collect::<Vec<_>>()
        .join(&b':')
}

/// Decodes `%3A` and the like.
fn decoded(text: &str) -> String {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let [first, tail @ ..] = rest {
        let code = tail.get(..2).filter(|_| *first == b'%').and_then(|hex| std::str::from_utf8(hex).ok());
        let code = code.and_then(|hex| u8::from_str_radix(hex, 16).ok());
        bytes.push(code.unwrap_or(*first));
        rest = if code.is_some() { &tail[2..] } else { tail };
    }
    String::from_utf8_lossy(&bytes).into_owned()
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
        config.set("eve@pve", Some(Role::Auditor));
        config.set("eve@pve", Some(Role::Administrator));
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
        config.set("a@pve", Some(Role::Administrator));
        let expected = "user:a@pve:1:0:::::x:\nacl:1:/,/vms/100:b@pve:NoAccess:\nacl:1:/vms/100:a@pve:NoAccess:\n\
                        acl:1:/:a@pve:Administrator:\n";
        assert_eq!(String::from_utf8(config.print()).unwrap(), expected);
    }

    #[test]
    fn a_removed_user_leaves_its_groups_and_permissions() {
        let mut config = UserConfig::parse(FILE);
        config.remove("dave@pve");
        assert!(!String::from_utf8_lossy(&config.print()).contains("dave"));
        assert_eq!(config.lines[4], b"group:ops:alice@pve:B\xfcro:");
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
            config.set("new-user@pve", Some(Role::Auditor));
            prop_assert!(config.has_user("new-user@pve"));
            config.remove("new-user@pve");
            prop_assert_eq!(config.print(), text.as_bytes());
        }
    }
}
