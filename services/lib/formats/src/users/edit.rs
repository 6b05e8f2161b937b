//! Changes to `user.cfg`. Each rewrites only the fields that it concerns. Callers validate names; free text is encoded here.

use std::collections::{BTreeMap, BTreeSet};

use super::{Line, MEMBERS, PATHS, ROLES, SUBJECTS, UserConfig, list, owner};
use crate::syntax::{
    record::{self, Record},
    text::percent_encode,
};

/// Index of the guest list in a `pool:` line.
const GUESTS: usize = 3;
/// Index of the storage list in a `pool:` line.
const STORAGES: usize = 4;
/// The order in which Proxmox VE writes, and must read, the records.
const ORDER: [&str; 6] = ["user", "token", "group", "pool", "role", "acl"];

/// The fields of a user to change.
#[derive(Debug, Clone, Default)]
pub struct UserChange {
    /// Whether the account is enabled.
    pub enabled: Option<bool>,
    /// Unix seconds; 0: never.
    pub expires: Option<u64>,
    /// First name.
    pub first_name: Option<String>,
    /// Last name.
    pub last_name: Option<String>,
    /// E-mail address.
    pub email: Option<String>,
    /// Comment.
    pub comment: Option<String>,
    /// Whether the user is marked as having a second factor.
    pub has_keys: Option<bool>,
}

/// The fields of a token to change.
#[derive(Debug, Clone, Default)]
pub struct TokenChange {
    /// Unix seconds; 0: with its user.
    pub expires: Option<u64>,
    /// Whether the token needs ACL entries of its own.
    pub separates_privileges: Option<bool>,
    /// Comment.
    pub comment: Option<String>,
}

fn name_of(line: &Record, kind: &str) -> Option<String> {
    let text = line.text();
    let mut fields = record::fields(&text);
    fields.next().filter(|found| *found == kind)?;
    fields.next().map(str::to_owned)
}

fn is(line: &Record, kind: &str, is_meant: impl Fn(&str) -> bool) -> bool {
    name_of(line, kind).is_some_and(|name| is_meant(&name))
}

fn items(line: &Record, index: usize) -> Vec<String> {
    list(record::fields(&line.text()).nth(index).unwrap_or_default())
}

fn digit(flag: bool) -> String {
    u8::from(flag).to_string()
}

impl UserConfig {
    /// Sets fields, counted from the one after the name. A missing record is first added with `defaults`.
    fn put(&mut self, kind: &str, name: &str, defaults: &[&str], fields: &[Option<String>]) {
        self.put_all(kind, defaults, &[(name, fields.to_vec())].into());
    }

    /// [`Self::put`] for many records, in one pass.
    fn put_all(&mut self, kind: &str, defaults: &[&str], records: &BTreeMap<&str, Vec<Option<String>>>) {
        let known: BTreeSet<String> = self.lines.iter().filter_map(|line| name_of(line, kind)).collect();
        let earlier = &ORDER[..=ORDER.iter().position(|other| *other == kind).unwrap_or(0)];
        let after = self.lines.iter().rposition(|line| earlier.iter().any(|kind| is(line, kind, |_| true)));
        let at = after.map_or(0, |at| at + 1);
        let missing = records.keys().filter(|name| !known.contains(**name));
        self.lines.splice(at..at, missing.map(|name| Record::new(&[&[kind, *name], defaults].concat())));
        for line in &mut self.lines {
            let fields = name_of(line, kind).and_then(|name| records.get(name.as_str()));
            for (index, value) in (2..).zip(fields.into_iter().flatten()) {
                if let Some(value) = value {
                    *line = line.with_field(index, value);
                }
            }
        }
    }

    /// Removes items from a list of the selected records, and returns whether any was there.
    fn unlist(
        &mut self,
        (kind, index): (&str, usize),
        is_meant: &dyn Fn(&str) -> bool,
        removed: &[String],
    ) -> bool {
        let removed: BTreeSet<&String> = removed.iter().collect();
        let mut is_changed = false;
        for line in self.lines.iter_mut().filter(|line| is(line, kind, is_meant)) {
            let (gone, kept): (Vec<_>, Vec<_>) =
                items(line, index).into_iter().partition(|item| removed.contains(item));
            if !gone.is_empty() {
                *line = line.with_field(index, &kept.join(","));
                is_changed = true;
            }
        }
        is_changed
    }

    /// Adds the missing items to a list of a record; false if there is no such record.
    fn enlist(&mut self, (kind, index): (&str, usize), name: &str, added: &[String]) -> bool {
        let Some(line) = self.lines.iter_mut().find(|line| is(line, kind, |found| found == name)) else {
            return false;
        };
        let mut all = items(line, index);
        let (count, mut known) = (all.len(), all.iter().cloned().collect::<BTreeSet<_>>());
        all.extend(added.iter().filter(|item| known.insert((*item).clone())).cloned());
        if all.len() > count {
            *line = line.with_field(index, &all.join(","));
        }
        true
    }

    /// Adds or changes a user. A new one is enabled.
    pub fn put_user(&mut self, name: &str, change: &UserChange) {
        self.put_users(&[(name.to_owned(), change.clone())].into());
    }

    /// [`Self::put_user`] for many users, in one pass.
    pub fn put_users(&mut self, changes: &BTreeMap<String, UserChange>) {
        let text = |text: &Option<String>| text.as_deref().map(percent_encode);
        let fields = |change: &UserChange| {
            vec![
                change.enabled.map(digit),
                change.expires.map(|at| at.to_string()),
                text(&change.first_name),
                text(&change.last_name),
                text(&change.email),
                text(&change.comment),
                change.has_keys.map(|has| if has { "x" } else { "" }.to_owned()),
            ]
        };
        let records = changes.iter().map(|(name, change)| (name.as_str(), fields(change))).collect();
        self.put_all("user", &["1", "0", "", "", "", ""], &records);
    }

    /// Replaces the members of these groups, and adds those that are missing.
    pub fn put_members(&mut self, groups: &BTreeMap<String, Vec<String>>) {
        let records = groups.iter().map(|(name, members)| (name.as_str(), vec![Some(members.join(","))]));
        self.put_all("group", &["", ""], &records.collect());
    }

    /// Removes `@groups`, and users with their tokens and memberships. Only the tokens lose their ACL entries.
    pub fn remove_entries(&mut self, subjects: &BTreeSet<String>) {
        self.lines.retain(|line| {
            !is(line, "user", |name| subjects.contains(name))
                && !is(line, "token", |id| subjects.contains(owner(id)))
                && !is(line, "group", |name| subjects.contains(&format!("@{name}")))
        });
        self.withdraw(&|_| true, &|id| owner(id) != id && subjects.contains(owner(id)), &|_| true);
        self.unlist(("group", MEMBERS), &|_| true, &Vec::from_iter(subjects.iter().cloned()));
    }

    /// Removes the ACL entries of `@groups`, and of users and their tokens.
    pub fn remove_acl(&mut self, subjects: &BTreeSet<String>) {
        self.withdraw(&|_| true, &|id| subjects.contains(owner(id)), &|_| true);
    }

    /// Adds the user if it is missing, and replaces its own roles on `/` with the role of this name. Its entries on other paths stay.
    pub fn set(&mut self, name: &str, role: Option<&str>) {
        self.put_user(name, &UserChange::default());
        let Some(role) = role else { return };
        self.withdraw(&|path| path == "/", &|subject| subject == name, &|_| true);
        self.lines.push(Record::new(&["acl", "1", "/", name, role]));
    }

    /// Removes the user, its tokens, their ACL entries and its group memberships.
    pub fn remove(&mut self, name: &str) {
        let subjects = [name.to_owned()].into();
        self.remove_entries(&subjects);
        self.remove_acl(&subjects);
    }

    /// Adds or changes a token. A new one separates privileges.
    pub fn put_token(&mut self, id: &str, change: &TokenChange) {
        let fields = [
            change.expires.map(|at| at.to_string()),
            change.separates_privileges.map(digit),
            change.comment.as_deref().map(percent_encode),
        ];
        self.put("token", id, &["0", "1", ""], &fields);
    }

    /// Removes a token and its ACL entries.
    pub fn remove_token(&mut self, id: &str) {
        self.lines.retain(|line| !is(line, "token", |found| found == id));
        self.withdraw(&|_| true, &|subject| subject == id, &|_| true);
    }

    /// Adds a group, or changes its comment.
    pub fn put_group(&mut self, name: &str, comment: Option<&str>) {
        self.put("group", name, &["", ""], &[None, comment.map(percent_encode)]);
    }

    /// Adds a user to an existing group, or removes it.
    pub fn set_member(&mut self, group: &str, user: &str, is_member: bool) {
        if is_member {
            self.enlist(("group", MEMBERS), group, &[user.to_owned()]);
        } else {
            self.unlist(("group", MEMBERS), &|found| found == group, &[user.to_owned()]);
        }
    }

    /// Removes a group and its ACL entries.
    pub fn remove_group(&mut self, name: &str) {
        self.lines.retain(|line| !is(line, "group", |found| found == name));
        self.withdraw(&|_| true, &|subject| subject.strip_prefix('@') == Some(name), &|_| true);
    }

    /// Adds a role, and replaces or extends its privileges.
    pub fn put_role(&mut self, name: &str, privileges: &[String], append: bool) {
        self.put("role", name, &[""], &[(!append).then(String::new)]);
        self.enlist(("role", 2), name, privileges);
    }

    /// Removes a role and its ACL entries.
    pub fn remove_role(&mut self, name: &str) {
        self.lines.retain(|line| !is(line, "role", |found| found == name));
        self.withdraw(&|_| true, &|_| true, &|role| role == name);
    }

    /// Adds a pool, or changes its comment.
    pub fn put_pool(&mut self, name: &str, comment: Option<&str>) {
        self.put("pool", name, &["", "", ""], &[comment.map(percent_encode)]);
    }

    /// Removes a pool and the ACL entries on it.
    pub fn remove_pool(&mut self, name: &str) {
        self.lines.retain(|line| !is(line, "pool", |found| found == name));
        self.withdraw(&|path| path.strip_prefix("/pool/") == Some(name), &|_| true, &|_| true);
    }

    /// Adds members to a pool, and takes the guests out of other pools; false if there is no such pool.
    pub fn add_members(&mut self, pool: &str, guests: &[u32], storages: &[String]) -> bool {
        let guests: Vec<String> = guests.iter().map(u32::to_string).collect();
        let exists = self.enlist(("pool", GUESTS), pool, &guests);
        if exists {
            self.enlist(("pool", STORAGES), pool, storages);
            self.unlist(("pool", GUESTS), &|found| found != pool, &guests);
        }
        exists
    }

    /// Takes members out of a pool.
    pub fn remove_members(&mut self, pool: &str, guests: &[u32], storages: &[String]) {
        let guests: Vec<String> = guests.iter().map(u32::to_string).collect();
        self.unlist(("pool", GUESTS), &|found| found == pool, &guests);
        self.unlist(("pool", STORAGES), &|found| found == pool, storages);
    }

    /// Moves a guest into a pool; false if there is no such pool.
    pub fn add_to_pool(&mut self, pool: &str, vmid: u32) -> bool {
        self.add_members(pool, &[vmid], &[])
    }

    /// Removes a guest from its pool, and the ACL entries on it. Returns whether anything changed.
    pub fn remove_guest(&mut self, vmid: u32) -> bool {
        let own = format!("/vms/{vmid}");
        let was_member = self.unlist(("pool", GUESTS), &|_| true, &[vmid.to_string()]);
        self.withdraw(&|path| path == own, &|_| true, &|_| true) || was_member
    }

    /// Grants roles on a normalized path to users, `@groups` and tokens.
    pub fn grant(&mut self, path: &str, subjects: &[String], roles: &[String], propagates: bool) {
        self.revoke(path, subjects, roles);
        self.lines.push(Record::new(&[
            "acl",
            &digit(propagates),
            path,
            &subjects.join(","),
            &roles.join(","),
        ]));
    }

    /// Withdraws roles on a normalized path.
    pub fn revoke(&mut self, path: &str, subjects: &[String], roles: &[String]) {
        let [subjects, roles] =
            [subjects, roles].map(|names| names.iter().map(String::as_str).collect::<BTreeSet<_>>());
        self.withdraw(&|found| found == path, &|found| subjects.contains(found), &|found| {
            roles.contains(found)
        });
    }

    /// Removes the ACL entries that match in path, subject and role, and returns whether there were any. A line that also
    /// has other entries is split.
    fn withdraw(
        &mut self,
        path: &dyn Fn(&str) -> bool,
        subject: &dyn Fn(&str) -> bool,
        role: &dyn Fn(&str) -> bool,
    ) -> bool {
        let mut is_changed = false;
        for mut line in std::mem::take(&mut self.lines) {
            let Line::Acl(acl) = Line::parse(&line) else {
                self.lines.push(line);
                continue;
            };
            let lists =
                [(SUBJECTS, acl.subjects, subject), (PATHS, acl.paths, path), (ROLES, acl.roles, role)];
            let lists = lists.map(|(index, names, is_meant)| {
                let (meant, others): (Vec<_>, Vec<_>) = names.into_iter().partition(|name| is_meant(name));
                (index, meant, others)
            });
            if lists.iter().any(|(_, meant, _)| meant.is_empty()) {
                self.lines.push(line);
                continue;
            }
            is_changed = true;
            for (index, meant, others) in lists.into_iter().filter(|(_, _, others)| !others.is_empty()) {
                self.lines.push(line.with_field(index, &others.join(",")));
                line = line.with_field(index, &meant.join(","));
            }
        }
        is_changed
    }
}
