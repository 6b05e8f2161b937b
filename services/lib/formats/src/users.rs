//! `user.cfg` of Proxmox VE: reading its lines, and editing it without touching any byte of unrelated lines.
//!
//! [`access`](crate::access) evaluates it. Source: the Proxmox VE Administration Guide, "User Management".

mod edit;

pub use edit::{TokenChange, UserChange};

pub use crate::paths::USER_CFG;
use crate::syntax::{
    record::{self, Record},
    text::{self, percent_decode},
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
/// Index of the role list in an `acl:` line.
const ROLES: usize = 4;

/// A `user:` line.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UserLine {
    /// Name with realm.
    pub name: String,
    /// Whether the account is enabled.
    pub enabled: bool,
    /// Unix seconds at which the account expires; 0: never.
    pub expires: u64,
    /// The first name, decoded.
    pub first_name: String,
    /// The last name, decoded.
    pub last_name: String,
    /// The e-mail address.
    pub email: String,
    /// The comment, decoded.
    pub comment: String,
    /// The `keys` field is set: it marks a second factor, or holds legacy OATH or Yubico keys.
    pub has_keys: bool,
}

/// A `token:` line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenLine {
    /// `USER!NAME`.
    pub id: String,
    /// Unix seconds at which the token expires; 0: with its user.
    pub expires: u64,
    /// Whether the token needs ACL entries of its own.
    pub separates_privileges: bool,
    /// The comment, decoded.
    pub comment: String,
}

/// A `group:` line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupLine {
    /// The name, without `@`.
    pub name: String,
    /// User names with realm.
    pub members: Vec<String>,
    /// The comment, decoded.
    pub comment: String,
}

/// A `pool:` line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolLine {
    /// The name; that of a nested pool has slashes.
    pub name: String,
    /// The comment, decoded.
    pub comment: String,
    /// The items of the guest list, valid or not.
    pub guests: Vec<String>,
    /// Storage IDs.
    pub storages: Vec<String>,
}

impl PoolLine {
    /// The valid items of the guest list.
    pub fn vmids(&self) -> impl Iterator<Item = u32> {
        self.guests.iter().filter_map(|guest| guest.parse().ok())
    }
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
    Group(GroupLine),
    /// An API token.
    Token(TokenLine),
    /// A pool.
    Pool(PoolLine),
    /// An ACL entry.
    Acl(AclLine),
    /// The definition of a role.
    Role {
        /// The name.
        name: String,
        /// The names of its privileges, known or not.
        privileges: Vec<String>,
    },
    /// Blank, a comment, or an API token with an invalid field: it grants and restricts nothing.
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
    "invalid user name '{0}': expected letters, digits, '.', '_', '+' or '-', at most {NAME_MAX} characters with the realm, such as alice@pve or alice@example.org@pve"
)]
pub struct NameError(pub String);

/// The name with its realm, `pve` if none is given.
///
/// # Errors
/// [`NameError`].
pub fn full_name(name: &str) -> Result<String, NameError> {
    let (user, realm) = name.rsplit_once('@').unwrap_or((name, REALM));
    let full = format!("{user}@{realm}");
    let is_valid_user = user.splitn(2, '@').all(|part| is_plain(&part.replace('+', "-")));
    if is_valid_user && is_plain(realm) && full.len() <= NAME_MAX {
        Ok(full)
    } else {
        Err(NameError(name.to_owned()))
    }
}

/// Whether this can name a token, group, role or level of a pool: a letter or digit, then also `.`, `_` and `-`, 64 at most.
#[must_use]
pub fn is_plain(name: &str) -> bool {
    name.len() <= NAME_MAX
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-'))
}

/// The user of a token ID, or the name itself if it is a user's.
#[must_use]
pub fn owner(id: &str) -> &str {
    let realm = id.rfind('@').unwrap_or(0);
    id[realm..].find('!').map_or(id, |at| &id[..realm + at])
}

fn list(field: &str) -> Vec<String> {
    text::list(field).map(str::to_owned).collect()
}

/// An ACL path with one leading slash, and without repeated or trailing ones.
#[must_use]
pub fn normalized(path: &str) -> String {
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
        let time = |index: usize| required(index).map_or(Some(0), |text| text.parse().ok());
        Some(match field(0) {
            "user" => {
                ends_after(9)?;
                Self::User(UserLine {
                    name: required(1)?.to_owned(),
                    enabled: flag(field(2))?,
                    expires: time(3)?,
                    first_name: percent_decode(field(4)),
                    last_name: percent_decode(field(5)),
                    email: field(6).to_owned(),
                    comment: percent_decode(field(7)),
                    has_keys: required(8).is_some(),
                })
            }
            "group" => {
                ends_after(4)?;
                let (members, comment) = (list(field(MEMBERS)), percent_decode(field(3)));
                Self::Group(GroupLine { name: required(1)?.to_owned(), members, comment })
            }
            "acl" => {
                ends_after(5)?;
                let subjects = list(field(SUBJECTS));
                let paths = list(required(PATHS)?).iter().map(|path| normalized(path)).collect();
                let acl =
                    AclLine { propagates: flag(field(1))?, paths, subjects, roles: list(required(ROLES)?) };
                // A name without realm or `@` matches nobody, although its author meant somebody.
                acl.subjects.iter().all(|subject| subject.contains('@')).then_some(Self::Acl(acl))?
            }
            "role" => {
                ends_after(3)?;
                Self::Role { name: required(1)?.to_owned(), privileges: list(field(2)) }
            }
            "pool" => {
                ends_after(5)?;
                required(1).map_or(Self::Irrelevant, |name| {
                    let (name, comment) = (name.to_owned(), percent_decode(field(2)));
                    Self::Pool(PoolLine { name, comment, guests: list(field(3)), storages: list(field(4)) })
                })
            }
            "token" => {
                ends_after(5)?;
                let id = required(1).filter(|id| owner(id) != *id);
                match (id, time(2), flag(field(3))) {
                    (Some(id), Some(expires), Some(separates_privileges)) => {
                        let (id, comment) = (id.to_owned(), percent_decode(field(4)));
                        Self::Token(TokenLine { id, expires, separates_privileges, comment })
                    }
                    _ => Self::Irrelevant,
                }
            }
            _ => return None,
        })
    }
}

/// The fault of a line that is invalid, or that is skipped although it is not a comment.
pub(crate) fn fault(record: &Record) -> Option<String> {
    let text = record.text();
    match Line::parse(record) {
        Line::Invalid(_) => {}
        Line::Irrelevant if !text.is_empty() && !text.starts_with('#') => {}
        _ => return None,
    }
    let form = match record::fields(&text).next() {
        Some("user") => "user:NAME@REALM:ENABLED:EXPIRES:FIRST_NAME:LAST_NAME:EMAIL:COMMENT:KEYS:",
        Some("token") => "token:NAME@REALM!TOKEN:EXPIRES:PRIVSEP:COMMENT:",
        Some("group") => "group:NAME:USERS:COMMENT:",
        Some("role") => "role:NAME:PRIVILEGES:",
        Some("pool") => "pool:NAME:COMMENT:VMIDS:STORAGES:",
        Some("acl") => "acl:PROPAGATE:PATHS:NAME@REALM,@GROUP:ROLES:",
        _ => {
            return Some(
                "invalid line: expected one beginning with user, token, group, role, pool or acl".to_owned(),
            );
        }
    };
    Some(format!("invalid line: expected '{form}'"))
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

    /// Whether there is a `user:` line of this name, valid or not.
    #[must_use]
    pub fn has_user(&self, name: &str) -> bool {
        self.lines.iter().any(|line| user_of(&line.text()) == Some(name))
    }
}

/// The name in a `user:` line, even if the rest of the line is invalid.
#[must_use]
pub fn user_of(line: &str) -> Option<&str> {
    let mut fields = record::fields(line);
    (fields.next()? == "user").then(|| fields.next())?.filter(|name| !name.is_empty())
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
        assert_eq!(full_name("a+b@example.org@pve").unwrap(), "a+b@example.org@pve");
        assert_eq!([owner("a@b@pve!ci"), owner("a!b@pve")], ["a@b@pve", "a!b@pve"]);
        for bad in ["", "@pve", "a:b", "a,b", "a b", "a@", "@ops", "a@b@c@d", "a@@b", "a!b", &"x".repeat(70)]
        {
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
