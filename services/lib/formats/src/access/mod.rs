//! The access control model of `user.cfg`.
//!
//! [`AccessControl`] indexes the file, and derives the [`Permissions`] of a user or API token from it. Source: the Proxmox VE
//! Administration Guide, "Permission Management".

mod permissions;
mod privilege;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

pub use permissions::Permissions;
use permissions::{Levels, Pools, Roles};
pub use privilege::{NO_ACCESS, Privilege, Privileges, built_in_roles};

use crate::users::{
    AclLine, GroupLine, Line, NameError, PoolLine, REALM, ROOT, TokenLine, UserConfig, UserLine, full_name,
    is_plain, owner, user_of,
};

/// `user.cfg`, indexed. Repeated lines of a user or token are merged into the most restrictive.
#[derive(Debug, Default)]
pub struct AccessControl {
    /// Users by name.
    pub users: BTreeMap<String, UserLine>,
    /// API tokens by ID.
    pub tokens: BTreeMap<String, TokenLine>,
    /// Groups by name.
    pub groups: BTreeMap<String, GroupLine>,
    /// Pools by name. A guest is only in the first pool that lists it.
    pub pools: BTreeMap<String, PoolLine>,
    /// Built-in and custom roles by name.
    pub roles: BTreeMap<String, Privileges>,
    /// The `acl:` lines, each with the sum of its roles.
    acl: Vec<(AclLine, Roles)>,
    /// Indexes into `acl`, by user, token or `@group`.
    acl_of: BTreeMap<String, BTreeSet<usize>>,
    groups_of: BTreeMap<String, BTreeSet<String>>,
    members: Arc<Pools>,
    /// For each word, the first invalid line that contains it.
    mentions: BTreeMap<String, usize>,
}

fn earlier(one: u64, other: u64) -> u64 {
    [one, other].into_iter().filter(|at| *at != 0).min().unwrap_or(0)
}

impl AccessControl {
    /// Reads the file. This cannot fail: invalid lines grant nothing.
    #[must_use]
    pub fn parse(content: &[u8]) -> Self {
        Self::of(&UserConfig::parse(content))
    }

    /// Indexes the file.
    #[must_use]
    pub fn of(config: &UserConfig) -> Self {
        let mut access = Self::default();
        let mut pooled = BTreeSet::new();
        for (number, line) in (1..).zip(config.lines()) {
            match line {
                Line::User(user) => access.add_user(user),
                Line::Token(token) => {
                    let known = access.tokens.entry(token.id.clone()).or_insert_with(|| token.clone());
                    known.separates_privileges |= token.separates_privileges;
                    known.expires = earlier(known.expires, token.expires);
                }
                Line::Group(mut group) => {
                    let (name, mut members) = (group.name.clone(), std::mem::take(&mut group.members));
                    members.retain(|user| {
                        access.groups_of.entry(user.clone()).or_default().insert(name.clone())
                    });
                    access.groups.entry(name).or_insert(group).members.extend(members);
                }
                Line::Pool(mut pool) => {
                    let (mut guests, storages) =
                        (std::mem::take(&mut pool.guests), std::mem::take(&mut pool.storages));
                    guests.retain(|guest| guest.parse::<u32>().ok().is_none_or(|vmid| pooled.insert(vmid)));
                    let known = access.pools.entry(pool.name.clone()).or_insert(pool);
                    known.guests.extend(guests);
                    known.storages.extend(storages);
                }
                Line::Role { name, privileges } => {
                    let role = access.roles.entry(name).or_default();
                    *role = *role | privileges.iter().filter_map(|name| Privilege::from_name(name)).collect();
                }
                Line::Acl(line) => {
                    for subject in &line.subjects {
                        access.acl_of.entry(subject.clone()).or_default().insert(access.acl.len());
                    }
                    access.acl.push((line, Roles::default()));
                }
                Line::Irrelevant => {}
                Line::Invalid(text) => access.add_invalid(number, &text),
            }
        }
        for (name, privileges) in built_in_roles() {
            let role = access.roles.entry(name.to_owned()).or_insert(privileges);
            *role = *role & privileges;
        }
        for (line, sum) in &mut access.acl {
            *sum = Roles::of(&line.roles, &access.roles);
        }
        access.members = Arc::new(Pools::of(&access.pools));
        access
    }

    fn add_user(&mut self, user: UserLine) {
        let known = self.users.entry(user.name.clone()).or_insert_with(|| user.clone());
        known.enabled &= user.enabled;
        known.has_keys |= user.has_keys;
        known.expires = earlier(known.expires, user.expires);
    }

    fn add_invalid(&mut self, number: usize, text: &str) {
        // Listed, so that the reason is shown.
        if let Some(name) = user_of(text) {
            self.add_user(UserLine { name: name.to_owned(), enabled: true, ..UserLine::default() });
        }
        let words =
            text.split(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '.' | '_' | '-' | '+' | '@'));
        // A name from a directory can have any other character, as in `o'neil`.
        let fields = text.split(|c: char| c.is_whitespace() || matches!(c, ':' | ',' | ';'));
        for word in words.chain(fields.map(owner)).filter(|word| !word.is_empty()) {
            self.mentions.entry(word.to_owned()).or_insert(number);
        }
    }

    /// The number of the first invalid line that names the user or one of its groups. It may have been meant as a restriction.
    #[must_use]
    pub fn invalid_line(&self, user: &str) -> Option<usize> {
        let groups = self.groups_of(user).flat_map(|group| [format!("@{group}"), group.to_owned()]);
        let short = user.rsplit_once('@').map(|(short, _)| short.to_owned());
        groups
            .chain(short)
            .chain([user.to_owned()])
            .filter_map(|word| self.mentions.get(&word).copied())
            .min()
    }

    /// The full name for what a person typed: `alice` and `alice@example.org` are users of the realm `pve`, unless a user has
    /// exactly that name.
    ///
    /// # Errors
    /// [`NameError`].
    pub fn resolve(&self, name: &str) -> Result<String, NameError> {
        if self.users.contains_key(name)
            && name.contains('@')
            && !name.contains(|c: char| c.is_whitespace() || c.is_control())
        {
            return Ok(name.to_owned());
        }
        match name.split_once('@') {
            Some((_, domain)) if domain.contains('.') && !domain.contains('@') => {
                full_name(&format!("{name}@{REALM}"))
            }
            _ => full_name(name),
        }
    }

    /// The groups of a user, sorted.
    pub fn groups_of(&self, user: &str) -> impl Iterator<Item = &str> + use<'_> {
        self.groups_of.get(user).into_iter().flatten().map(String::as_str)
    }

    /// The tokens of a user, sorted.
    #[must_use]
    pub fn tokens_of(&self, user: &str) -> Vec<&TokenLine> {
        let prefix = format!("{user}!");
        let tokens = self.tokens.range(prefix.clone()..).take_while(|(id, _)| id.starts_with(&prefix));
        tokens.map(|(_, token)| token).filter(|token| owner(&token.id) == user).collect()
    }

    /// The `acl:` lines.
    pub fn acl(&self) -> impl Iterator<Item = &AclLine> {
        self.acl.iter().map(|(line, _)| line)
    }

    /// The permissions of a user or token, whether or not it is enabled. An unknown one has none.
    #[must_use]
    pub fn permissions(&self, id: &str) -> Permissions {
        let (user, token) = (owner(id), self.tokens.get(id));
        if user != ROOT && !self.users.contains_key(user) || user != id && token.is_none() {
            return Permissions::none();
        }
        let of_token = token.is_some_and(|token| token.separates_privileges).then_some(id);
        let subjects = (user != ROOT).then_some(user).into_iter().chain(of_token);
        Permissions::new(subjects.map(|subject| self.levels(subject)).collect(), self.members.clone())
    }

    fn lines_of<'a>(&'a self, subject: &str) -> impl Iterator<Item = &'a (AclLine, Roles)> + use<'a> {
        self.acl_of.get(subject).into_iter().flatten().map(|index| &self.acl[*index])
    }

    fn levels(&self, subject: &str) -> Levels {
        let of_groups = self.groups_of(subject).flat_map(|group| self.lines_of(&format!("@{group}")));
        Levels::of(self.lines_of(subject), of_groups)
    }
}

/// Whether this can name a pool: up to three [plain](is_plain) names with slashes between them.
#[must_use]
pub fn is_pool_name(name: &str) -> bool {
    name.split('/').count() <= 3 && name.split('/').all(is_plain)
}

/// Whether a normalized path can have ACL entries.
#[must_use]
pub fn is_acl_path(path: &str) -> bool {
    let names: Vec<&str> = path.split('/').filter(|name| !name.is_empty()).collect();
    names.iter().all(|name| is_plain(name))
        && match names[..] {
            [] | ["vms" | "nodes" | "storage" | "pool" | "access" | "sdn" | "mapping"] => true,
            ["vms", vmid] => {
                vmid.parse::<quorate_types::Vmid>().is_ok_and(|parsed| parsed.to_string() == vmid)
            }
            ["nodes" | "storage", _] | ["access", "groups" | "realm"] | ["access", "groups" | "realm", _] => {
                true
            }
            ["pool", ..] => names.len() <= 4,
            ["sdn", ..] => names.len() <= 5,
            ["mapping", ..] => names.len() <= 3,
            _ => false,
        }
}
