//! The changes that a realm's provider may make to `user.cfg`: to users `NAME@REALM`, and to their membership in groups `NAME-REALM`.

use std::collections::{BTreeMap, BTreeSet};

use quorate_formats::{
    access::AccessControl,
    settings::excerpt,
    users::{UserChange, is_plain},
};
use serde_json::Value;

use super::{
    edit::{Edit, edit_unlogged},
    input,
};
use crate::{
    auth::login::Logins,
    error::Error,
    realms::{Realm, Realms, directory::Profile, realm_of},
};

/// Size in bytes up to which a provider can extend `user.cfg`. The rest of the file's 1 MiB stays free for administrators.
const FILE_MAX: usize = 768 << 10;
/// Maximum number of groups in the claim of one login.
const CLAIMED_MAX: usize = 1000;

/// Changes to `user.cfg`, computed without I/O.
#[derive(Default)]
pub(super) struct Plan {
    users: BTreeMap<String, UserChange>,
    members: BTreeMap<String, Vec<String>>,
    /// Users and `@groups` that are new.
    added: BTreeSet<String>,
    /// Users and `@groups` to remove.
    pub(super) removed: BTreeSet<String>,
    /// Users and `@groups` that lose their ACL entries.
    pub(super) withdrawn: BTreeSet<String>,
    pub(super) changes: Vec<String>,
    pub(super) warnings: Vec<String>,
}

/// Builds a [`Plan`] within the bounds of one realm.
pub(super) struct Planner<'a> {
    pub(super) access: &'a AccessControl,
    pub(super) realms: &'a Realms,
    pub(super) realm: &'a Realm,
    pub(super) plan: Plan,
}

impl Planner<'_> {
    pub(super) fn skip(&mut self, what: &str, name: &str, cause: &str) {
        self.plan.warnings.push(format!("skipped {what} {:?}: {cause}", excerpt(name)));
    }

    pub(super) fn owns_user(&self, user: &str) -> bool {
        realm_of(user) == self.realm.name
    }

    pub(super) fn owns_group(&self, group: &str) -> bool {
        self.realms.owner_of(group) == Some(self.realm.name.as_str())
    }

    /// Whether a group has members of another realm. A provider can only remove its own users from such a group.
    pub(super) fn is_shared(&self, group: &str) -> bool {
        self.members(group).iter().any(|user| !self.owns_user(user))
    }

    fn members(&self, group: &str) -> &[String] {
        self.access.groups.get(group).map_or(&[], |group| &group.members)
    }

    /// The full name for a provider's group.
    pub(super) fn group(&mut self, name: &str) -> Option<String> {
        let group = format!("{name}-{}", self.realm.name);
        let cause = match (is_plain(&group), self.owns_group(&group)) {
            (true, true) => return Some(group),
            (false, _) => "expected up to 64 letters, digits, '.', '_' or '-'",
            (true, false) => "it belongs to another realm",
        };
        self.skip("group", &group, cause);
        None
    }

    /// Adds a user, or updates the fields that the profile has.
    pub(super) fn put_user(&mut self, user: &str, mut profile: Profile, enables_new: bool) {
        let known = self.access.users.get(user);
        if let (None, Err(cause)) = (known, input::unambiguous(self.access, user)) {
            return self.skip("user", user, &cause);
        }
        if profile[2].take_if(|email| !email.is_empty() && !input::is_address(email)).is_some() {
            self.skip("the e-mail address of", user, "it is invalid");
        }
        let before = known.map(|line| [&line.first_name, &line.last_name, &line.email, &line.comment]);
        for (index, field) in profile.iter_mut().enumerate() {
            if field.take_if(|text| text.len() > input::TEXT_MAX).is_some() {
                self.skip("a value of", user, &format!("it has more than {} bytes", input::TEXT_MAX));
            }
            let text = field.take().map(|text| text.replace(char::is_control, " ").trim().to_owned());
            *field = text.filter(|text| before.is_none_or(|before| before[index] != text));
        }
        if known.is_none() || profile.iter().any(Option::is_some) {
            let ([first_name, last_name, email, comment], enabled) =
                (profile, known.is_none().then_some(enables_new));
            let change =
                UserChange { enabled, first_name, last_name, email, comment, ..UserChange::default() };
            self.plan.users.insert(user.to_owned(), change);
            self.plan.added.extend(known.is_none().then(|| user.to_owned()));
            self.plan.changes.push(format!("{} user {user}", if known.is_none() { "add" } else { "update" }));
        }
    }

    fn exists(&self, user: &str) -> bool {
        self.access.users.contains_key(user) || self.plan.added.contains(user)
    }

    /// Adds a group if it is missing, and sets its members of this realm.
    pub(super) fn put_group(&mut self, group: &str, mut wanted: BTreeSet<String>) {
        wanted.retain(|user| self.exists(user));
        let (mut members, left): (Vec<String>, Vec<String>) = self
            .members(group)
            .iter()
            .cloned()
            .partition(|user| wanted.remove(user) || !self.owns_user(user));
        if !wanted.is_empty() && self.is_shared(group) {
            self.skip("the new members of", group, "it has members of another realm");
            wanted.clear();
        }
        if !self.access.groups.contains_key(group) {
            self.plan.added.insert(format!("@{group}"));
            self.plan.changes.push(format!("add group {group}"));
        } else if wanted.is_empty() && left.is_empty() {
            return;
        }
        self.plan.changes.extend(left.iter().map(|user| format!("remove {user} from group {group}")));
        self.plan.changes.extend(wanted.iter().map(|user| format!("add {user} to group {group}")));
        members.extend(wanted);
        self.plan.members.insert(group.to_owned(), members);
    }

    /// The plan for a login with these claims.
    fn for_login(mut self, user: &str, claims: &Value) -> Result<Plan, Error> {
        let (access, realm) = (self.access, self.realm);
        if !self.exists(user) && realm.flag("autocreate", false) {
            let claim = |name: &str| claims[name].as_str().map(str::to_owned);
            self.put_user(user, [claim("given_name"), claim("family_name"), claim("email"), None], true);
        }
        let is_enabled = self.exists(user) && access.users.get(user).is_none_or(|line| line.enabled);
        if let Some(claim) = realm.get("groups-claim").filter(|_| is_enabled).map(|name| &claims[name]) {
            // Providers omit an empty list, and some send a single group as a string.
            let names = claim.as_array().map_or(std::slice::from_ref(claim), Vec::as_slice);
            if names.len() > CLAIMED_MAX {
                return Err(Error::OpenIdRejected(format!(
                    "the provider lists more than {CLAIMED_MAX} groups"
                )));
            }
            let mut claimed: BTreeSet<String> =
                names.iter().filter_map(|name| self.group(name.as_str()?)).collect();
            claimed
                .retain(|group| access.groups.contains_key(group) || realm.flag("groups-autocreate", false));
            let replaced = access
                .groups_of(user)
                .filter(|group| self.owns_group(group) && realm.flag("groups-overwrite", false));
            let replaced = replaced.map(str::to_owned).collect();
            for group in claimed.union(&replaced) {
                let others = self.members(group).iter().filter(|member| *member != user).cloned();
                let wanted = others.chain(claimed.contains(group).then(|| user.to_owned())).collect();
                self.put_group(group, wanted);
            }
        }
        // An entry of the same name may have been removed by hand.
        self.plan.withdrawn = self.plan.added.clone();
        Ok(self.plan)
    }
}

impl Plan {
    pub(super) fn apply(&self, edit: &mut Edit, realm: &Realm) -> Result<(), Error> {
        let unusable = |cause: String| Err(Error::RealmUnavailable { realm: realm.name.clone(), cause });
        if edit.realms.get(&realm.name) != Some(realm) {
            return unusable("its settings have changed meanwhile; retry".to_owned());
        }
        let size = edit.config.print().len();
        edit.remove_entries(&(&self.added | &self.removed));
        edit.config.remove_acl(&self.withdrawn);
        edit.config.put_users(&self.users);
        edit.config.put_members(&self.members);
        if edit.config.print().len() > size.max(FILE_MAX) {
            return unusable(format!(
                "user.cfg would exceed {} KiB; remove users, or narrow the realm's filters",
                FILE_MAX >> 10
            ));
        }
        // Losing a group or an ACL entry can also add privileges.
        let users = edit.access.users.keys().chain(self.users.keys());
        edit.affected = users.filter(|user| realm_of(user) == realm.name).cloned().collect();
        Ok(())
    }
}

/// Adds the user and updates its groups, as far as its OpenID realm allows. A login that changes nothing needs no quorum.
pub(crate) async fn at_login(
    logins: &Logins,
    realm: &Realm,
    user: &str,
    claims: &Value,
) -> Result<(), Error> {
    let plan_for = |access: &AccessControl, realms: &Realms| {
        Planner { access, realms, realm, plan: Plan::default() }.for_login(user, claims)
    };
    let accounts = logins.sessions.accounts().await?;
    let mut plan = plan_for(&accounts.access, &accounts.realms)?;
    if let Some(first) = plan.warnings.first() {
        tracing::warn!(user, count = plan.warnings.len(), first, "some claims were skipped");
    }
    if !plan.changes.is_empty() {
        edit_unlogged(logins, &mut |edit| {
            plan = plan_for(&edit.access, &edit.realms)?;
            plan.apply(edit, realm)
        })
        .await?;
        let first = plan.changes[..plan.changes.len().min(5)].join("; ");
        let message = format!("changes by the OpenID login ({}): {first}", plan.changes.len());
        logins.node.log(user, &message).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn changes(user: &str, groups: Value) -> Vec<String> {
        let realms = Realms::parse(
            b"ldap: eu-a.org\n\nopenid: a.org\n autocreate\n groups-claim g\n groups-autocreate\n groups-overwrite\n",
        );
        let access = AccessControl::parse(
            b"user:al@a.org:1:\nuser:off@a.org:0:\nuser:bo@a.org@pve:1:\ngroup:admins:al@a.org:\ngroup:ops-eu-a.org::\n\
              group:mixed-a.org:bo@a.org@pve,al@a.org:\n",
        );
        let planner = Planner {
            access: &access,
            realms: &realms,
            realm: realms.get("a.org").unwrap(),
            plan: Plan::default(),
        };
        planner.for_login(user, &json!({ "g": groups })).unwrap().changes
    }

    #[test]
    fn claims_change_only_the_realms_own_users_and_groups() {
        assert_eq!(
            changes("new@a.org", json!(["admins", "ops-eu", "mixed", "a:b", 7])),
            ["add user new@a.org", "add group admins-a.org", "add new@a.org to group admins-a.org"]
        );
        assert_eq!(changes("al@a.org", Value::Null), ["remove al@a.org from group mixed-a.org"]);
        for (user, group) in [("al@a.org", "mixed"), ("off@a.org", "new"), ("bo@a.org", "new")] {
            assert!(changes(user, group.into()).is_empty(), "{user}");
        }
    }
}
