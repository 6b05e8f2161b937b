//! The role that `user.cfg` gives a user.
//!
//! A login has one role for the whole cluster. Proxmox VE evaluates ACLs for each path: at every level the user's own entries count, or else
//! those of its groups, and they replace what was inherited. The role on `/` is therefore right only if no path has less. Any other
//! user has a [`Restriction`] and cannot log in.

use std::collections::{BTreeMap, BTreeSet};

use quorate_formats::users::{
    ADMINISTRATOR, AUDITOR, AclLine, Line, USER_CFG, UserConfig, UserLine, user_of,
};

use super::Role;

const NO_ACCESS: &str = "NoAccess";
/// Built-in roles that include the audit privileges of one area.
const AREA_AUDITORS: [(&str, [&str; 2]); 4] = [
    ("vms", ["PVEVMAdmin", "PVEVMUser"]),
    ("storage", ["PVEDatastoreAdmin", "PVEDatastoreUser"]),
    ("sdn", ["PVESDNAdmin", "PVESDNUser"]),
    ("mapping", ["PVEMappingAdmin", "PVEMappingUser"]),
];

/// A restriction of an account that cannot be enforced.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Restriction {
    /// The user has a second factor.
    #[error(
        "{0} has a second factor for this user, and second factors are not supported yet; remove it there to allow the password alone"
    )]
    SecondFactor(&'static str),
    /// The realm requires one.
    #[error(
        "domains.cfg requires a second factor for the realm 'pve', and second factors are not supported yet; remove 'tfa' there to allow passwords alone"
    )]
    RealmSecondFactor,
    /// The file of second factors cannot be parsed.
    #[error("priv/tfa.cfg is invalid, so this user may have a second factor; repair or remove the file")]
    UnreadableFactors,
    /// The role applies to `/` only.
    #[error(
        "its role on / does not propagate, and per-path permissions are not supported yet; grant a propagating role on / in {USER_CFG}"
    )]
    NotPropagated,
    /// A path grants less than `/`.
    #[error(
        "{USER_CFG} limits it to {roles} on {path}, and per-path permissions are not supported yet; remove that ACL entry to allow its role everywhere"
    )]
    Narrowed {
        /// The path.
        path: String,
        /// The roles there.
        roles: String,
    },
    /// The user has roles, but none that maps to a cluster-wide login role.
    #[error(
        "it has neither Administrator, PVEAdmin nor PVEAuditor on /, and other permissions are not supported yet; 'pvecm user role' grants a role"
    )]
    OnlyOtherRoles,
    /// A built-in role has a definition of its own.
    #[error(
        "{USER_CFG} redefines the built-in role {0}, and custom roles are not supported yet; remove that 'role:' line"
    )]
    RedefinedRole(String),
    /// A line that could restrict it is invalid.
    #[error(
        "line {0} of {USER_CFG} is invalid and names this user or one of its groups; repair or remove the line"
    )]
    InvalidLine(usize),
}

/// The built-in role of `user.cfg` that stands for a login role.
pub(super) fn role_name(role: Role) -> &'static str {
    if role == Role::Administrator { ADMINISTRATOR } else { AUDITOR }
}

/// `user.cfg`, indexed.
#[derive(Debug, Default)]
pub struct Acl {
    /// Repeated lines of one user are merged into the most restrictive.
    users: BTreeMap<String, UserLine>,
    /// Each user's groups, with their `@`.
    groups: BTreeMap<String, BTreeSet<String>>,
    entries: Vec<AclLine>,
    /// Indexes into `entries`, by user or `@group`.
    entries_of: BTreeMap<String, BTreeSet<usize>>,
    defined_roles: BTreeSet<String>,
    /// Numbers of the invalid lines, from 1.
    invalid_lines: Vec<usize>,
    /// For each word, the first invalid line that contains it.
    mentions: BTreeMap<String, usize>,
}

/// The entries on one path that apply to one user.
#[derive(Default)]
struct Level<'a> {
    own: Vec<&'a AclLine>,
    of_groups: Vec<&'a AclLine>,
}

impl<'a> Level<'a> {
    /// The roles on the path itself, or those that paths below inherit. Empty: the level above counts.
    fn roles(&self, below: bool) -> BTreeSet<&'a str> {
        let of = |entries: &[&'a AclLine]| -> BTreeSet<&'a str> {
            let counted = entries.iter().copied().filter(|entry| entry.propagates || !below);
            counted.flat_map(|entry| entry.roles.iter().map(String::as_str)).collect()
        };
        Some(of(&self.own)).filter(|own| !own.is_empty()).unwrap_or_else(|| of(&self.of_groups))
    }
}

impl Acl {
    /// Indexes the file.
    #[must_use]
    pub fn of(config: &UserConfig) -> Self {
        let mut acl = Self::default();
        for (index, line) in config.lines().enumerate() {
            match line {
                Line::User(user) => acl.add_user(user),
                Line::Group { name, members } => {
                    for member in members {
                        acl.groups.entry(member).or_default().insert(format!("@{name}"));
                    }
                }
                Line::Acl(entry) => {
                    for subject in &entry.subjects {
                        acl.entries_of.entry(subject.clone()).or_default().insert(acl.entries.len());
                    }
                    acl.entries.push(entry);
                }
                Line::Role(name) => drop(acl.defined_roles.insert(name)),
                Line::Irrelevant => {}
                Line::Invalid(text) => acl.add_invalid(index + 1, &text),
            }
        }
        acl
    }

    fn add_user(&mut self, user: UserLine) {
        let known = self.users.entry(user.name.clone()).or_insert_with(|| user.clone());
        known.enabled &= user.enabled;
        known.has_keys |= user.has_keys;
        known.expires = [known.expires, user.expires].into_iter().filter(|at| *at != 0).min().unwrap_or(0);
    }

    fn add_invalid(&mut self, number: usize, text: &str) {
        self.invalid_lines.push(number);
        // Listed, so that the reason is shown.
        if let Some(name) = user_of(text) {
            let (name, comment) = (name.to_owned(), String::new());
            self.add_user(UserLine { name, enabled: true, expires: 0, comment, has_keys: false });
        }
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '.' | '_' | '-' | '@'));
        for word in words.filter(|word| !word.is_empty()) {
            self.mentions.entry(word.to_owned()).or_insert(number);
        }
    }

    /// All users, by name.
    pub fn users(&self) -> impl Iterator<Item = &UserLine> {
        self.users.values()
    }

    /// One user.
    #[must_use]
    pub fn user(&self, name: &str) -> Option<&UserLine> {
        self.users.get(name)
    }

    /// Numbers of the lines that are not understood.
    #[must_use]
    pub fn invalid_lines(&self) -> &[usize] {
        &self.invalid_lines
    }

    /// The role that the user has on every path. `None`: it was granted nothing, or `NoAccess`.
    ///
    /// # Errors
    /// The restriction that one role cannot express.
    pub fn role(&self, name: &str) -> Result<Option<Role>, Restriction> {
        let groups = || self.groups.get(name).into_iter().flatten().map(String::as_str);
        // Also as a hand-written line may spell them: the user without its realm, a group without its `@`.
        let spellings = groups()
            .chain([name])
            .flat_map(|full| [Some(full), full.split('@').find(|part| !part.is_empty())]);
        if let Some(line) = spellings.filter_map(|word| self.mentions.get(word?)).min() {
            return Err(Restriction::InvalidLine(*line));
        }
        let mut levels: BTreeMap<&str, Level<'_>> = BTreeMap::new();
        for subject in groups().chain([name]) {
            for entry in self.entries_of.get(subject).into_iter().flatten().map(|at| &self.entries[*at]) {
                for path in &entry.paths {
                    let level = levels.entry(path).or_default();
                    if subject == name { level.own.push(entry) } else { level.of_groups.push(entry) }
                }
            }
        }
        let root = levels.remove("/").unwrap_or_default();
        let on_root = root.roles(false);
        let Some(role) = self.role_of(&on_root, "")? else {
            let has_nothing = on_root.contains(NO_ACCESS) || on_root.is_empty() && levels.is_empty();
            return if has_nothing { Ok(None) } else { Err(Restriction::OnlyOtherRoles) };
        };
        if self.role_of(&root.roles(true), "")? < Some(role) {
            return Err(Restriction::NotPropagated);
        }
        for (path, level) in &levels {
            let area = path.split('/').nth(1).unwrap_or_default();
            for roles in [level.roles(false), level.roles(true)].iter().filter(|roles| !roles.is_empty()) {
                // Roles on a pool are added to those of its guests and storages; only NoAccess takes any away.
                let is_less = match area {
                    "pool" => roles.contains(NO_ACCESS),
                    _ => self.role_of(roles, area)? < Some(role),
                };
                if is_less {
                    let roles = roles.iter().copied().collect::<Vec<_>>().join(",");
                    return Err(Restriction::Narrowed { path: (*path).to_owned(), roles });
                }
            }
        }
        Ok(Some(role))
    }

    /// The highest login role that these roles cover within an area, the first name of a path.
    fn role_of(&self, roles: &BTreeSet<&str>, area: &str) -> Result<Option<Role>, Restriction> {
        if roles.contains(NO_ACCESS) {
            return Ok(None);
        }
        let audits_area =
            |role: &str| AREA_AUDITORS.iter().any(|(of, roles)| *of == area && roles.contains(&role));
        let known = roles.iter().filter_map(|name| match *name {
            ADMINISTRATOR => Some((Role::Administrator, *name)),
            "PVEAdmin" | AUDITOR => Some((Role::Auditor, *name)),
            _ => audits_area(name).then_some((Role::Auditor, *name)),
        });
        match known.max() {
            Some((_, name)) if self.defined_roles.contains(name) => {
                Err(Restriction::RedefinedRole(name.to_owned()))
            }
            highest => Ok(highest.map(|(role, _)| role)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADMIN: &str = "acl:1:/:al@pve:Administrator:";
    const BY_GROUP: &str = "acl:1:/:@ops:Administrator:";
    const AUDIT: &str = "acl:1:/:al@pve:PVEAuditor:";

    /// The role of al@pve, a member of `ops` and `dev`. It must not depend on how the file was typed.
    fn role(lines: &[&str]) -> Result<Option<Role>, Restriction> {
        let clean = format!(
            "user:al@pve:1:0::::::\ngroup:ops:al@pve::\ngroup:dev:bo@pve,al@pve::\n{}\n",
            lines.join("\n")
        );
        let typed = format!("\u{feff}{}", clean.replace('\n', " \r\n\t").replace(':', " : "));
        let [clean, typed] =
            [clean, typed].map(|text| Acl::of(&UserConfig::parse(text.as_bytes())).role("al@pve"));
        assert_eq!(clean, typed, "{lines:?}");
        clean
    }

    #[test]
    fn a_role_that_holds_on_every_path_is_granted() {
        let (administrator, auditor) = (Some(Role::Administrator), Some(Role::Auditor));
        for (lines, expected) in [
            (&[][..], None),
            (&[ADMIN], administrator),
            (&[BY_GROUP], administrator),
            (&["acl:1:/:al@pve:PVEAdmin:"], auditor),
            (&[BY_GROUP, AUDIT], auditor),
            (&[BY_GROUP, "acl:1:/:al@pve:NoAccess:"], None),
            (&[BY_GROUP, "acl:1:/:@dev:NoAccess:"], None),
            (&[BY_GROUP, "acl:0:/:al@pve:Administrator:"], administrator),
            (&[ADMIN, "acl:1:/:@dev:NoAccess:"], administrator),
            (&[ADMIN, "acl:1:/vms:@dev:NoAccess:", "acl:1:/vms:al@pve:Administrator:"], administrator),
            (&[ADMIN, "acl:1:/vms/100:bo@pve,al@pve!ci:NoAccess:"], administrator),
            (&[ADMIN, "acl:1:/pool/test:al@pve:PVEVMUser:"], administrator),
            (&[ADMIN, "role:Mine:VM.Audit:", "pool:test::100::", "garbage about bo@pve"], administrator),
            (&[AUDIT, "acl:1:/vms/100:al@pve:Administrator:"], auditor),
            (&[AUDIT, "acl:1:/vms/100:al@pve:PVEVMUser:"], auditor),
        ] {
            assert_eq!(role(lines), Ok(expected), "{lines:?}");
        }
    }

    #[test]
    fn a_restriction_that_cannot_be_enforced_is_named() {
        let narrowed =
            |path: &str, roles: &str| Restriction::Narrowed { path: path.into(), roles: roles.into() };
        let shut_out = || narrowed("/vms/100", "NoAccess");
        for (lines, expected) in [
            (&["acl:0:/:al@pve:Administrator:"][..], Restriction::NotPropagated),
            (&["acl:0:/:@ops:PVEAuditor:"], Restriction::NotPropagated),
            (&["acl:0:/:al@pve:Administrator:", AUDIT], Restriction::NotPropagated),
            (&[ADMIN, "acl:1:/vms/100:al@pve:NoAccess:"], shut_out()),
            (&[ADMIN, "acl:0:/vms/100:@dev:NoAccess:"], shut_out()),
            (&[AUDIT, "acl:1:vms//100/:al@pve:NoAccess"], shut_out()),
            (&[ADMIN, "acl:1:/vms/100,/vms/101:bo@pve;al@pve:NoAccess:"], shut_out()),
            (
                &[ADMIN, "acl:0:/vms:al@pve:Administrator:", "acl:1:/vms:@dev:NoAccess:"],
                narrowed("/vms", "NoAccess"),
            ),
            (&[BY_GROUP, "acl:1:/storage:al@pve:PVEAuditor:"], narrowed("/storage", "PVEAuditor")),
            (&[ADMIN, "acl:1:/pool/test:al@pve:NoAccess:"], narrowed("/pool/test", "NoAccess")),
            (&[AUDIT, "acl:1:/vms:al@pve:Mine:"], narrowed("/vms", "Mine")),
            (&[AUDIT, "acl:1:/nodes:al@pve:PVEVMUser:"], narrowed("/nodes", "PVEVMUser")),
            (&["acl:1:/vms/100:al@pve:Administrator:"], Restriction::OnlyOtherRoles),
            (&[BY_GROUP, "acl:1:/:al@pve:PVEVMAdmin:"], Restriction::OnlyOtherRoles),
            (&[ADMIN, "role:Administrator:VM.Audit:"], Restriction::RedefinedRole("Administrator".into())),
            (&[ADMIN, "acl:yes:/vms:al@pve:NoAccess:"], Restriction::InvalidLine(5)),
            (&[ADMIN, "acl:1:/vms:al:NoAccess:"], Restriction::InvalidLine(5)),
            (&[ADMIN, "acl:/vms:@dev:NoAccess:"], Restriction::InvalidLine(5)),
            (&[ADMIN, "ACL:1:/vms:al@pve:NoAccess:"], Restriction::InvalidLine(5)),
            (&[ADMIN, "pool:a::::acl:1:/vms:al@pve:NoAccess:"], Restriction::InvalidLine(5)),
            (&[ADMIN, "user:al@pve:1:2020-01-01::::::"], Restriction::InvalidLine(5)),
        ] {
            assert_eq!(role(lines), Err(expected), "{lines:?}");
        }
    }
}
