//! Merges `user.cfg`.
//!
//! An object is *new* if the file here neither defines nor mentions its name: a definition would put a dangling ACL entry into
//! effect. Memberships and ACL entries are added only between new objects, so the old and the new ones stay unrelated.

use std::collections::{BTreeMap, BTreeSet};

use quorate_formats::{
    access::{AccessControl, built_in_roles, is_acl_path, is_pool_name},
    credentials::domains::requires_factor,
    paths::{DOMAINS_CFG, USER_CFG, is_below},
    syntax::{
        record::{self, Record},
        section,
    },
    users::{AclLine, Line, REALM, ROOT, TokenChange, UserChange, UserConfig, full_name, is_plain, owner},
};

use crate::{
    Merge, OBJECTS_MAX, content,
    credentials::{Credentials, copy_token, has_same_secret},
    listed, text,
};

/// The most users, and the most ACL lines, that are merged.
const USERS_MAX: usize = 5000;
const EXISTS: &str = "it exists here, and stays as it is";
const MENTIONED: &str = "a group or permission here still names it; remove that first";
const INVALID: &str = "the name is invalid";

struct Users<'m, 'a> {
    merge: &'m mut Merge<'a>,
    theirs: &'m AccessControl,
    ours: &'m AccessControl,
    config: UserConfig,
    /// The users, `@groups`, roles and paths that the file here mentions, in lower case, since a realm may ignore the case.
    mentioned: BTreeSet<String>,
    /// The new users, tokens and `@groups`.
    subjects: BTreeSet<String>,
    /// The ACL paths of the new objects.
    paths: BTreeSet<String>,
    /// The roles that have the same privileges on both sides.
    roles: BTreeSet<&'m str>,
}

pub(crate) fn merge(merge: &mut Merge<'_>, new_storages: &BTreeSet<String>) {
    let source = UserConfig::parse(content(merge.source, USER_CFG));
    // Such a line may be a restriction.
    if let Some(index) = source.lines().position(|line| matches!(line, Line::Invalid(_))) {
        return merge.leave_out(
            "file",
            USER_CFG,
            format_args!("line {} is invalid on the source", index + 1),
        );
    }
    let config = UserConfig::parse(content(merge.here, USER_CFG));
    let (theirs, ours) = (AccessControl::of(&source), AccessControl::of(&config));
    let counts = [
        (theirs.users.len(), USERS_MAX, "users"),
        (theirs.acl().count(), USERS_MAX, "ACL lines"),
        (theirs.tokens.len(), OBJECTS_MAX, "tokens"),
        (theirs.groups.len(), OBJECTS_MAX, "groups"),
        (theirs.pools.len(), OBJECTS_MAX, "pools"),
        (theirs.roles.len(), OBJECTS_MAX, "roles"),
    ];
    if counts.into_iter().any(|(count, limit, kind)| merge.exceeds(USER_CFG, count, limit, kind)) {
        return;
    }
    let guests = merge.arriving.keys().map(|vmid| format!("/vms/{vmid}"));
    let paths = guests.chain(new_storages.iter().map(|name| format!("/storage/{name}"))).collect();
    let added_before = merge.result.added.len();
    let mut users = Users {
        merge,
        theirs: &theirs,
        ours: &ours,
        config,
        mentioned: mentioned(&ours),
        subjects: BTreeSet::new(),
        paths,
        roles: BTreeSet::new(),
    };
    users.add_users();
    users.add_tokens();
    users.add_groups();
    users.add_pools();
    users.add_roles();
    let entries: Vec<Record> = theirs.acl().filter_map(|line| users.acl_entry(line)).collect();
    users.config = UserConfig::parse(&appended(&users.config.print(), &entries));
    users.disable_gainers();
    if users.merge.result.added.len() > added_before {
        users.merge.write(USER_CFG, users.config.print());
    }
}

/// A file of records with more of them at its end.
pub(crate) fn appended(file: &[u8], records: &[Record]) -> Vec<u8> {
    record::print(&[&record::parse(file)[..], records].concat())
}

fn mentioned(access: &AccessControl) -> BTreeSet<String> {
    let in_acl = access.acl().flat_map(|line| line.subjects.iter().chain(&line.roles).chain(&line.paths));
    let members = access.groups.values().flat_map(|group| &group.members);
    in_acl.chain(members).chain(access.tokens.keys()).map(|name| owner(name).to_lowercase()).collect()
}

impl Users<'_, '_> {
    fn is_mentioned(&self, name: &str) -> bool {
        self.mentioned.contains(&name.to_lowercase())
    }

    /// Reports the outcome for an object, and returns whether it is added.
    fn report(&mut self, kind: &str, name: &str, outcome: Result<(), impl std::fmt::Display>) -> bool {
        match &outcome {
            Ok(()) => self.merge.add(kind, name, ""),
            Err(cause) => self.merge.leave_out(kind, name, cause),
        }
        outcome.is_ok()
    }

    fn add_users(&mut self) {
        let domains = section::parse(&text(self.merge.here, DOMAINS_CFG)).unwrap_or_default();
        let realms: BTreeSet<&str> =
            domains.iter().map(|realm| realm.name.as_str()).chain([REALM, "pam"]).collect();
        let taken: BTreeSet<String> =
            self.ours.users.keys().map(|name| name.to_lowercase()).chain([ROOT.to_owned()]).collect();
        let (mut credentials, mut new) = (Credentials::new(self.merge), BTreeMap::new());
        let (theirs, mut used_realms) = (self.theirs, BTreeSet::new());
        for (name, user) in &theirs.users {
            if name == ROOT || self.ours.users.get(name) == Some(user) && credentials.has_same_password(name)
            {
                continue;
            }
            let realm = name.rsplit_once('@').map_or("", |(_, realm)| realm);
            let outcome = if full_name(name).as_ref() != Ok(name) {
                Err(INVALID)
            } else if taken.contains(&name.to_lowercase()) {
                Err(EXISTS)
            } else if self.is_mentioned(name) {
                Err(MENTIONED)
            } else if !realms.contains(realm) {
                Err("its realm does not exist here; add that with 'pveum realm add' first")
            } else {
                credentials.copy_user(name)
            };
            if self.report("user", name, outcome) {
                let change = UserChange {
                    enabled: Some(user.enabled),
                    expires: Some(user.expires),
                    first_name: Some(user.first_name.clone()),
                    last_name: Some(user.last_name.clone()),
                    email: Some(user.email.clone()),
                    comment: Some(user.comment.clone()),
                    has_keys: Some(user.has_keys),
                };
                new.insert(name.clone(), change);
                used_realms.insert(realm);
            }
        }
        for realm in used_realms {
            let [there, here] = [self.merge.source, self.merge.here]
                .map(|files| requires_factor(content(files, DOMAINS_CFG), realm));
            if there && !here {
                let warning = format!("realm '{realm}' requires a second factor on the source, but not here");
                self.merge.result.warnings.push(warning);
            }
        }
        credentials.write(self.merge);
        self.config.put_users(&new);
        self.subjects.extend(new.into_keys());
    }

    fn add_tokens(&mut self) {
        let (theirs, ours) = (self.theirs, self.ours);
        for (id, token) in &theirs.tokens {
            if ours.tokens.get(id) == Some(token) && has_same_secret(self.merge, id) {
                continue;
            }
            let user = owner(id);
            let outcome = if !self.subjects.contains(user) {
                Err("only the tokens of new users are copied")
            } else if id[user.len()..].strip_prefix('!').is_some_and(is_plain) {
                copy_token(self.merge, id)
            } else {
                Err(INVALID)
            };
            if self.report("token", id, outcome) {
                let change = TokenChange {
                    expires: Some(token.expires),
                    separates_privileges: Some(token.separates_privileges),
                    comment: Some(token.comment.clone()),
                };
                self.config.put_token(id, &change);
                self.subjects.insert(id.clone());
            }
        }
    }

    /// Splits the members of a new group or pool, reports those that are not new, and returns the others.
    fn new_members(
        &mut self,
        (kind, name): (&str, &str),
        all: &[String],
        is_new: fn(&Self, &str) -> bool,
    ) -> Vec<String> {
        let (new, old): (Vec<String>, Vec<String>) =
            all.iter().cloned().partition(|member| is_new(self, member));
        if !old.is_empty() {
            let cause = format!("only what this merge brings is added, not {}", listed(&old));
            self.merge.leave_out(&format!("members of {kind}"), name, cause);
        }
        new
    }

    fn add_groups(&mut self) {
        let (theirs, ours, mut members) = (self.theirs, self.ours, BTreeMap::new());
        for (name, group) in
            theirs.groups.iter().filter(|(name, group)| ours.groups.get(*name) != Some(*group))
        {
            let (subject, path) = (format!("@{name}"), format!("/access/groups/{name}"));
            let outcome = match name {
                _ if !is_plain(name) => Err(INVALID),
                _ if ours.groups.contains_key(name) => Err(EXISTS),
                _ if self.is_mentioned(&subject) || self.is_mentioned(&path) => Err(MENTIONED),
                _ => Ok(()),
            };
            if self.report("group", name, outcome) {
                let is_new =
                    |users: &Self, user: &str| users.subjects.contains(user) && full_name(user).is_ok();
                members.insert(name.clone(), self.new_members(("group", name), &group.members, is_new));
                self.config.put_group(name, Some(&group.comment));
                self.subjects.insert(subject);
            }
        }
        self.config.put_members(&members);
    }

    fn add_pools(&mut self) {
        let (theirs, ours) = (self.theirs, self.ours);
        // Adding a guest to a pool would take it out of another.
        let pooled = ours.pools.values().flat_map(|pool| {
            let guests = pool.vmids().map(|vmid| format!("/vms/{vmid}"));
            guests.chain(pool.storages.iter().map(|name| format!("/storage/{name}")))
        });
        for path in pooled {
            self.paths.remove(&path);
        }
        for (name, pool) in theirs.pools.iter().filter(|(name, pool)| ours.pools.get(*name) != Some(*pool)) {
            let path = format!("/pool/{name}");
            // Permissions propagate to nested pools.
            let is_related = |own: &String| is_below(own, name) || is_below(name, own);
            let outcome = match name {
                _ if !is_pool_name(name) => Err(INVALID),
                _ if ours.pools.contains_key(name) => Err(EXISTS),
                _ if ours.pools.keys().any(is_related) => {
                    Err("it would be nested with a pool that exists here")
                }
                _ if self.is_mentioned(&path) => Err(MENTIONED),
                _ => Ok(()),
            };
            if self.report("pool", name, outcome) {
                let is_guest = |users: &Self, vmid: &str| users.paths.contains(&format!("/vms/{vmid}"));
                let is_storage = |users: &Self, name: &str| users.paths.contains(&format!("/storage/{name}"));
                let guests = self.new_members(("pool", name), &pool.guests, is_guest);
                let guests: Vec<u32> = guests.iter().filter_map(|vmid| vmid.parse().ok()).collect();
                let storages = self.new_members(("pool", name), &pool.storages, is_storage);
                self.config.put_pool(name, Some(&pool.comment));
                self.config.add_members(name, &guests, &storages);
                self.paths.insert(path);
            }
        }
    }

    fn add_roles(&mut self) {
        let theirs = self.theirs;
        for (name, privileges) in &theirs.roles {
            let outcome = match self.ours.roles.get(name) {
                // A built-in role that either side has narrowed keeps its name; `disable_gainers` checks the effect.
                Some(own) if own == privileges || built_in_roles().any(|(known, _)| known == name) => {
                    self.roles.insert(name);
                    continue;
                }
                Some(_) => Err("it has other privileges here"),
                None if !is_plain(name) => Err(INVALID),
                None if self.is_mentioned(name) => Err(MENTIONED),
                None => Ok(()),
            };
            if self.report("role", name, outcome) {
                let names: Vec<String> =
                    privileges.iter().map(|privilege| privilege.name().to_owned()).collect();
                self.config.put_role(name, &names, false);
                self.roles.insert(name);
            }
        }
    }

    /// The part of an ACL line that concerns only new objects. The rest is reported.
    fn acl_entry(&mut self, line: &AclLine) -> Option<Record> {
        let keep = |all: &[String], is_kept: &dyn Fn(&str) -> bool| -> Vec<String> {
            all.iter().filter(|name| is_kept(name)).cloned().collect()
        };
        let kept = AclLine {
            propagates: line.propagates,
            paths: keep(&line.paths, &|path| self.paths.contains(path) && is_acl_path(path)),
            subjects: keep(&line.subjects, &|subject| self.subjects.contains(subject)),
            roles: keep(&line.roles, &|role| self.roles.contains(role)),
        };
        let phrase = |line: &AclLine| {
            format!(
                "permission {} on {} for {}",
                listed(&line.roles),
                listed(&line.paths),
                listed(&line.subjects)
            )
        };
        let is_empty = [&kept.paths, &kept.subjects, &kept.roles].iter().any(|names| names.is_empty());
        if kept != *line && !self.ours.acl().any(|own| own == line) {
            let part = if is_empty { "" } else { "part of the " };
            let cause = "it concerns more than this merge brings; grant it with 'pveum acl modify'";
            self.merge.result.left_out.push(format!("{part}{}: {cause}", phrase(line)));
        }
        if is_empty {
            return None;
        }
        self.merge.result.added.push(phrase(&kept));
        let [paths, subjects, roles] = [kept.paths, kept.subjects, kept.roles].map(|names| names.join(","));
        Some(Record::new(&["acl", if kept.propagates { "1" } else { "0" }, &paths, &subjects, &roles]))
    }

    /// Disables the new users who would have a privilege that they lack on the source, because a restriction was left out.
    fn disable_gainers(&mut self) {
        let (merged, mut disabled) = (AccessControl::of(&self.config), BTreeMap::new());
        for id in self.subjects.iter().filter(|id| !id.starts_with('@')) {
            let before = self.theirs.permissions(id);
            let Some((path, privilege)) = merged.permissions(id).excess(&before, &before) else { continue };
            let (user, privilege) = (owner(id), privilege.name());
            disabled.insert(user.to_owned(), UserChange { enabled: Some(false), ..UserChange::default() });
            self.merge.result.warnings.push(format!(
                "user '{user}' arrives disabled: '{id}' would have {privilege} on {path}, which the source denies"
            ));
        }
        self.config.put_users(&disabled);
    }
}
