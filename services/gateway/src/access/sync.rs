//! Copies the users and groups of a directory into `user.cfg`.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    time::Duration,
};

use quorate_formats::{
    access::{AccessControl, Privilege},
    settings::{REALM_SYNC, excerpt},
    syntax::property,
};
use quorate_proto::access::v1::{SyncRealmRequest, SyncRealmResponse};
use quorate_task::Spec;

use super::{
    Actor,
    actor::GROUPS,
    edit,
    provision::{Plan, Planner},
    realms::{existing, realm_path},
};
use crate::{
    auth::ascii_name,
    error::Error,
    realms::{Realm, Realms, directory::Listing, worker::Job},
};

/// The type of the task that records a synchronization.
pub(super) const TASK: &str = "auth-realm-sync";
/// Deadline of a directory's listing.
const TIMEOUT: Duration = Duration::from_secs(120);

struct Options {
    users: bool,
    groups: bool,
    enables_new: bool,
    removes_entries: bool,
    removes_acl: bool,
    removes_properties: bool,
}

impl Options {
    fn of(realm: &Realm, given: &HashMap<String, String>) -> Result<Self, Error> {
        for (key, value) in given {
            let cause = match REALM_SYNC.rows.iter().find(|row| row.has_name(key)) {
                Some(row) if row.values.matches(value) => continue,
                Some(row) => format!("invalid {key} '{}': expected {}", excerpt(value), row.values),
                None => format!("unknown option '{}'", excerpt(key)),
            };
            return Err(Error::invalid_field("options", cause));
        }
        let explicit = |key: &str| given.get(key).map(String::as_str);
        let stored = |key: &str| property::find(realm.text("sync-defaults-options"), key);
        let get = |key: &str| explicit(key).or(stored(key));
        let removes = |item: &str, older: &str| {
            let has = |list: &str| list.split(';').any(|listed| listed == item);
            let choice =
                |list: Option<&str>, flag: Option<&str>| list.map(has).or(flag.and_then(property::boolean));
            choice(explicit("remove-vanished"), explicit(older))
                .or(choice(stored("remove-vanished"), stored(older)))
                == Some(true)
        };
        Ok(Self {
            users: get("scope") != Some("groups"),
            groups: get("scope") != Some("users"),
            enables_new: get("enable-new").and_then(property::boolean).unwrap_or(true),
            removes_entries: removes("entry", "full"),
            removes_acl: removes("acl", "purge"),
            removes_properties: removes("properties", "full"),
        })
    }
}

/// The full names of the directory's users. In a realm that ignores case, an existing user keeps its spelling.
fn full_names<'a>(planner: &mut Planner<'_>, listing: &'a Listing) -> BTreeMap<&'a String, String> {
    let (known, ignores_case) = (&planner.access.users, !planner.realm.flag("case-sensitive", true));
    let spellings = known.keys().filter(|user| ignores_case && planner.owns_user(user));
    let spellings: BTreeMap<String, &String> =
        spellings.map(|user| (user.to_ascii_lowercase(), user)).collect();
    let mut names = BTreeMap::new();
    for name in listing.users.keys() {
        let exact = format!("{name}@{}", planner.realm.name);
        let found = known
            .contains_key(&exact)
            .then_some(&exact)
            .or(spellings.get(&exact.to_ascii_lowercase()).copied());
        match found.cloned().or_else(|| planner.realm.user(name)) {
            Some(user) => drop(names.insert(name, user)),
            None => {
                planner.skip("user", name, "expected up to 64 letters, digits and '._-+|=@', with the realm")
            }
        }
    }
    names
}

fn plan(mut planner: Planner<'_>, listing: &Listing, options: &Options) -> Result<Plan, Error> {
    let (access, names) = (planner.access, full_names(&mut planner, listing));
    if names.is_empty() && access.users.keys().any(|user| planner.owns_user(user)) {
        let cause =
            "the directory lists no user, so nothing was changed; check 'bind_dn', 'base_dn' and 'filter'";
        return Err(Error::RealmUnavailable { realm: planner.realm.name.clone(), cause: cause.to_owned() });
    }
    let mut vanished = Vec::new();
    if options.users {
        for (name, user) in &names {
            let profile = listing.users[*name]
                .clone()
                .map(|field| field.or(options.removes_properties.then(String::new)));
            planner.put_user(user, profile, options.enables_new);
        }
        let listed: BTreeSet<&String> = names.values().collect();
        vanished.extend(
            access.users.keys().filter(|user| planner.owns_user(user) && !listed.contains(user)).cloned(),
        );
    }
    if options.groups {
        let mut unlisted: BTreeSet<&str> =
            access.groups.keys().map(String::as_str).filter(|group| planner.owns_group(group)).collect();
        for (name, members) in &listing.groups {
            let Some(group) = planner.group(name) else { continue };
            unlisted.remove(group.as_str());
            planner.put_group(&group, members.iter().filter_map(|name| names.get(name).cloned()).collect());
        }
        for group in unlisted {
            if !planner.is_shared(group) {
                vanished.push(format!("@{group}"));
            } else if options.removes_entries || options.removes_acl {
                planner.put_group(group, BTreeSet::new());
            }
        }
    }
    let (mut plan, granted) =
        (planner.plan, access.acl().flat_map(|line| &line.subjects).collect::<BTreeSet<_>>());
    for subject in vanished {
        let label = subject
            .strip_prefix('@')
            .map_or_else(|| format!("user {subject}"), |group| format!("group {group}"));
        if options.removes_acl && granted.contains(&subject) {
            plan.changes.push(format!("remove the ACL entries of {label}"));
            plan.withdrawn.insert(subject.clone());
        }
        if options.removes_entries {
            plan.changes.push(format!("remove {label}"));
            plan.removed.insert(subject);
        }
    }
    plan.warnings.extend_from_slice(&listing.warnings);
    Ok(plan)
}

/// A realm that can be synchronized.
pub(super) fn directory<'a>(realms: &'a Realms, id: &str) -> Result<&'a Realm, Error> {
    let realm = Some(existing(realms, id)?).filter(|realm| realm.kind.is_directory());
    realm.ok_or_else(|| Error::invalid_field("realm", "only realms of type ldap and ad can be synchronized"))
}

pub(super) async fn run(actor: &Actor, request: SyncRealmRequest) -> Result<SyncRealmResponse, Error> {
    actor.require(&realm_path(&request.id), Privilege::RealmAllocateUser)?;
    actor.require(GROUPS, Privilege::UserModify)?;
    let accounts = actor.accounts().await?;
    let (realm, providers) = (directory(&accounts.realms, &request.id)?, &actor.logins.providers);
    let options = Options::of(realm, &request.options)?;
    let job = Job::List { realm: providers.with_secret(realm).await?, with_groups: options.groups };
    let listing = providers.limit(&format!("sync {}", realm.name), TIMEOUT, providers.workers.run(job)).await;
    let listing: Listing = listing.map_err(|failure| failure.of(realm))?;
    let plan_for = |access: &AccessControl, realms: &Realms| {
        plan(Planner { access, realms, realm, plan: Plan::default() }, &listing, &options)
    };
    let current = actor.accounts().await?;
    let mut plan = plan_for(&current.access, &current.realms)?;
    if !request.dry_run && !plan.changes.is_empty() {
        edit(actor, &mut |edit| {
            plan = plan_for(&edit.access, &edit.realms)?;
            plan.apply(edit, realm)?;
            Ok(format!("realm {} was synchronized; changes: {}", realm.name, plan.changes.len()))
        })
        .await?;
    }
    let spec = Spec::new(if request.dry_run { "auth-realm-sync-test" } else { TASK }, &realm.name);
    let (recorder, user) =
        (actor.logins.recorder.clone(), ascii_name(actor.id().unwrap_or(quorate_task::ROOT)).into_owned());
    // Spawned, so that a cancelled call leaves no unfinished task.
    let recorded = tokio::spawn(async move {
        let task = recorder.begin(spec, &user).await;
        // Every Active Directory has names that are skipped, and clients take a task's warnings for a failure.
        plan.warnings.iter().chain(&plan.changes).for_each(|line| task.log(line));
        task.finish(Ok(())).await;
        SyncRealmResponse { changes: plan.changes, warnings: plan.warnings, upid: task.upid().to_string() }
    });
    recorded.await.map_err(|error| Error::Internal(error.to_string()))
}
