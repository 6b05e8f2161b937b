//! Adding, changing and removing realms.

use std::collections::BTreeMap;

use quorate_daemon::status;
use quorate_formats::{
    access::{
        AccessControl, Permissions,
        Privilege::{PermissionsModify, RealmAllocate, SysAccessNetwork, SysAudit, SysModify},
    },
    credentials::secrets,
    paths::DOMAINS_CFG,
    settings::excerpt,
    syntax::section::{self, Section, SectionConfig},
    users::owner,
};
use quorate_proto::access::v1::{
    CreateRealmRequest, CreateRealmResponse, DeleteRealmRequest, DeleteRealmResponse, GetRealmRequest,
    GetRealmResponse, UpdateRealmRequest, UpdateRealmResponse,
};
use quorate_types::Reason;
use sha1::{Digest as _, Sha1};

use super::{
    Actor,
    edit::{Edit, edit, edit_unlogged},
};
use crate::{
    auth::sessions::content,
    error::Error,
    realms::{Kind, Realm, Realms, realm_of},
};

const REALMS_MAX: usize = 64;
/// Maximum length of a value, in bytes.
const VALUE_MAX: usize = 2048;
/// The keys that determine which server receives the realm's secret.
const DESTINATION: [&str; 8] =
    ["server1", "server2", "port", "mode", "secure", "verify", "capath", "issuer-url"];

/// The ACL path of a realm.
pub(super) fn realm_path(realm: &str) -> String {
    format!("/access/realm/{realm}")
}

pub(super) fn existing<'a>(realms: &'a Realms, id: &str) -> Result<&'a Realm, Error> {
    realms.get(id).ok_or_else(|| Error::EntryUnknown { kind: "realm", id: id.to_owned() })
}

fn digest(domains: &[u8], version: u64) -> String {
    data_encoding::HEXLOWER.encode(&Sha1::digest(secrets::digest_input(DOMAINS_CFG, domains, version)))
}

fn invalid(cause: String) -> Error {
    Error::invalid_field("settings", cause)
}

/// The realm after the changes, in which an empty value removes its key.
fn changed(before: &Realm, changes: &BTreeMap<String, String>) -> Result<Realm, Error> {
    let mut realm = before.clone();
    for (key, value) in changes {
        let value = if key == realm.kind.secret_key() { value } else { value.trim() };
        if value.is_empty() && (realm.settings.remove(key).is_some() || realm.kind.has(key)) {
            continue;
        }
        if !realm.kind.has(key) {
            return Err(invalid(format!(
                "a realm of type {} has no option '{}'",
                realm.kind.name(),
                excerpt(key)
            )));
        }
        if value.len() > VALUE_MAX || value.contains(char::is_control) {
            return Err(invalid(format!("invalid {key}: expected one line of at most {VALUE_MAX} bytes")));
        }
        realm.check_value(key, value).map_err(invalid)?;
        realm.settings.insert(key.clone(), value.to_owned());
    }
    // A stored realm without a mode uses no TLS, so the default is written: into a new realm, and in place of a removed choice.
    let has_mode = |realm: &Realm| realm.get("mode").or(realm.get("secure")).is_some();
    if realm.kind.is_directory() && !has_mode(&realm) && (before.settings.is_empty() || has_mode(before)) {
        realm.settings.insert("mode".to_owned(), "ldap+starttls".to_owned());
    }
    realm.check().map_err(invalid)?;
    Ok(realm)
}

/// Rewrites `domains.cfg`.
fn rewrite(edit: &mut Edit, change: impl FnOnce(&mut SectionConfig)) -> Result<(), Error> {
    // The error would quote the line, which can hold a secret.
    let broken = |error: section::SectionError| {
        invalid(format!("line {} of domains.cfg is invalid; repair it first", error.line))
    };
    let mut config = section::parse(&String::from_utf8_lossy(&edit.domains)).map_err(broken)?;
    change(&mut config);
    edit.domains = config.to_string().into();
    let after = Realms::parse(&edit.domains);
    for group in edit.access.groups.keys() {
        if let Some((old, new)) =
            edit.realms.owner_of(group).zip(after.owner_of(group)).filter(|(old, new)| old != new)
        {
            return Err(Error::EntryInUse(format!(
                "group '{group}' would pass from realm '{old}' to '{new}'; delete the group first"
            )));
        }
    }
    Ok(())
}

/// A realm's administrator can log in as any of its users, in any of its groups, and so must hold all their privileges.
fn require_control(edit: &Edit, actor: &Actor, realm: &str) -> Result<(), Error> {
    if actor.grants_anything() {
        return Ok(());
    }
    let is_own = |id: &String| realm_of(owner(id)) == realm;
    let is_reachable = |subject: &String| match subject.strip_prefix('@') {
        None => is_own(subject),
        Some(group) => {
            edit.realms.owner_of(group) == Some(realm)
                || edit.access.groups.get(group).is_some_and(|group| group.members.iter().any(is_own))
        }
    };
    // Each entry is evaluated for a user of its own, because the provider can evade a group that narrows it.
    let (mut text, mut probes, unique) = (edit.config.print(), Vec::new(), rand::random::<u64>());
    for line in edit.access.acl().filter(|line| line.subjects.iter().any(is_reachable)) {
        let (probe, paths, roles) =
            (format!("{}@{unique}", probes.len()), line.paths.join(","), line.roles.join(","));
        text.extend(
            format!("\nuser:{probe}:1:\nacl:{}:{paths}:{probe}:{roles}:\n", u8::from(line.propagates))
                .bytes(),
        );
        probes.push(probe);
    }
    let access = AccessControl::parse(&text);
    let covered = probes
        .iter()
        .try_for_each(|probe| actor.require_gains(&access.permissions(probe), &Permissions::none()));
    covered.map_err(|error| {
        error.context(format!("the users or groups of realm '{realm}' have more privileges than the caller"))
    })
}

/// Checks the settings that have effects outside the realm. Both versions include their secret.
fn authorize(actor: &Actor, before: &Realm, after: &Realm, is_secret_given: bool) -> Result<(), Error> {
    let differs = |key: &str| before.get(key) != after.get(key);
    let is_redirected = DESTINATION.into_iter().any(differs);
    let is_public =
        |path: &str| std::path::Path::new(path).starts_with("/etc/ssl/certs") && !path.contains("..");
    let uses_host_file = differs("capath") && !after.get("capath").is_none_or(is_public)
        || after.get("cert").is_some() && (is_redirected || differs("cert") || differs("certkey"));
    if uses_host_file && actor.id().is_some() {
        return Err(
            actor.denied("root on a node, for a client certificate or a 'capath' outside /etc/ssl/certs")
        );
    }
    // The default realm receives the passwords of users who overlook it.
    if before.flag("default", false) != after.flag("default", false) || after.kind.is_built_in() {
        actor.require("/", PermissionsModify)?;
    }
    if ["server1", "server2", "port", "issuer-url"].into_iter().any(differs) && !actor.grants_anything() {
        actor.require_any("/", &[SysAccessNetwork, SysModify])?;
    }
    let secret = after.kind.secret_key();
    if is_redirected && after.get(secret).is_some() && !is_secret_given && !actor.grants_anything() {
        return Err(invalid(format!("a change of the server or its verification requires '{secret}' again")));
    }
    Ok(())
}

fn conflict() -> Error {
    let message = "domains.cfg has changed since it was read; read it again and retry";
    Error::Upstream(status::plain(tonic::Code::Aborted, Reason::DigestMismatch, message))
}

/// Writes a realm without its secret. A new default replaces the old one.
fn put(config: &mut SectionConfig, realm: &Realm) {
    if realm.flag("default", false) {
        config.iter_mut().filter(|other| other.name != realm.name).for_each(|other| other.set("default", ""));
    }
    let is_own = |section: &Section| section.name == realm.name && section.kind == realm.kind.name();
    config.find_or_insert(is_own, Section::new(realm.kind.name(), &realm.name));
    for section in config.iter_mut().filter(|section| is_own(section)) {
        let old: Vec<String> = section.entries().map(|(key, _)| key.to_owned()).collect();
        old.iter().chain(realm.settings.keys()).for_each(|key| section.set(key, realm.text(key)));
        section.set(realm.kind.secret_key(), "");
    }
}

/// Applies a request to `stored`, which is empty for a new realm.
async fn save(actor: &Actor, stored: &Realm, is_new: bool, request: UpdateRealmRequest) -> Result<(), Error> {
    let (id, secret) = (&stored.name, stored.kind.secret_key());
    if let Some(key) = request.delete.iter().find(|key| request.settings.contains_key(*key)) {
        return Err(invalid(format!("cannot both set and delete '{}'", excerpt(key))));
    }
    let changes: BTreeMap<_, _> =
        request.delete.into_iter().map(|key| (key, String::new())).chain(request.settings).collect();
    let before = actor.logins.providers.with_secret(stored).await?;
    let after = changed(&before, &changes)?;
    if !is_new && before.get("username-claim") != after.get("username-claim") {
        return Err(invalid(
            "'username-claim' cannot be changed: users could get the names of others".to_owned(),
        ));
    }
    authorize(actor, &before, &after, changes.contains_key(secret))?;
    if request.check_connection {
        // Only a caller who may make the change can use the stored secret.
        edit_unlogged(&actor.logins, &mut |edit| require_control(edit, actor, id)).await?;
        actor.logins.providers.check(&after).await?;
    }
    edit(actor, &mut |edit| {
        if edit.realms.get(id) != (!is_new).then_some(stored)
            || !request.digest.is_empty() && request.digest != digest(&edit.domains, edit.domains_version)
        {
            return Err(conflict());
        }
        require_control(edit, actor, id)?;
        rewrite(edit, |config| put(config, &after))?;
        if changes.contains_key(secret) || stored.get(secret).is_some() {
            edit.realm_secret =
                Some((after.secret_paths(), after.get(secret).map(|text| format!("{text}\n"))));
        }
        Ok(format!("realm {id} was {}", if is_new { "added" } else { "updated" }))
    })
    .await
    .map(drop)
}

pub(super) async fn get(actor: &Actor, request: GetRealmRequest) -> Result<GetRealmResponse, Error> {
    let file = actor.logins.node.store.get(DOMAINS_CFG).await?;
    let (version, domains) = (file.as_ref().map_or(0, |file| file.version), content(file));
    let realms = Realms::parse(&secrets::masked(DOMAINS_CFG, &domains));
    let realm = existing(&realms, &request.id)?;
    let mut response = GetRealmResponse { realm: Some(realms.wire(realm)), ..Default::default() };
    if actor.has_any(&realm_path(&request.id), &[RealmAllocate, SysAudit]) {
        response.settings.extend(realm.settings.clone());
        response.settings.retain(|key, _| realm.kind.has(key) && key != realm.kind.secret_key());
        response.digest = digest(&domains, version);
    }
    Ok(response)
}

pub(super) async fn create(actor: &Actor, request: CreateRealmRequest) -> Result<CreateRealmResponse, Error> {
    let CreateRealmRequest { id, r#type, settings, check_connection } = request;
    actor.require(&realm_path(&id), RealmAllocate)?;
    // A realm named `admins` owns every present and future group `*-admins`.
    actor.require("/", PermissionsModify)?;
    let accounts = actor.accounts().await?;
    if accounts.realms.get(&id).is_some() {
        return Err(Error::EntryExists { kind: "realm", id });
    }
    if !Realm::is_name(&id) {
        let message = "expected 2 to 32 letters, digits, '.', '_' or '-', beginning with a letter";
        return Err(Error::invalid_field("realm", message));
    }
    if accounts.realms.iter().count() >= REALMS_MAX {
        let message = format!("there are already {REALMS_MAX} realms; delete one");
        return Err(Error::invalid_field("realm", message));
    }
    let kind = Kind::parse(&r#type).filter(|kind| !kind.is_built_in());
    let kind = kind.ok_or_else(|| Error::invalid_field("type", "expected ldap, ad or openid"))?;
    let request = UpdateRealmRequest { settings, check_connection, ..Default::default() };
    save(actor, &Realm::new(&id, kind), true, request).await.map(|()| CreateRealmResponse {})
}

pub(super) async fn update(actor: &Actor, request: UpdateRealmRequest) -> Result<UpdateRealmResponse, Error> {
    actor.require(&realm_path(&request.id), RealmAllocate)?;
    let accounts = actor.accounts().await?;
    save(actor, existing(&accounts.realms, &request.id)?, false, request).await?;
    Ok(UpdateRealmResponse {})
}

pub(super) async fn delete(actor: &Actor, request: DeleteRealmRequest) -> Result<DeleteRealmResponse, Error> {
    let id = request.id;
    actor.require(&realm_path(&id), RealmAllocate)?;
    edit(actor, &mut |edit| {
        let realm = existing(&edit.realms, &id)?;
        if realm.kind.is_built_in() {
            return Err(Error::invalid_field("realm", format!("'{id}' is built in and cannot be removed")));
        }
        require_control(edit, actor, &id)?;
        edit.realm_secret = Some((realm.secret_paths(), None));
        rewrite(edit, |config| _ = config.remove_matching(|section| section.name == id))?;
        Ok(format!("realm {id} was removed"))
    })
    .await?;
    Ok(DeleteRealmResponse {})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_gets_starttls_unless_it_has_always_had_no_mode_or_one_is_chosen() {
        let change = |realm: &Realm, text: &str| {
            let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
            changed(realm, &pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()).unwrap()
        };
        let add = |more: &str| {
            change(&Realm::new("corp", Kind::Ad), &format!("server1=dc domain=a.example {more}"))
        };
        assert_eq!(add("").get("mode"), Some("ldap+starttls"));
        assert_eq!(add("mode=ldap").get("mode"), Some("ldap"));
        assert_eq!(add("secure=1").get("mode"), None);
        assert_eq!(change(&add("mode=ldaps"), "mode=").get("mode"), Some("ldap+starttls"));
        assert_eq!(change(&add("secure=1"), "secure=").get("mode"), Some("ldap+starttls"));

        let stored = Realms::parse(b"ad: corp\n\tserver1 dc\n\tdomain a.example\n");
        assert_eq!(change(stored.get("corp").unwrap(), "comment=a").get("mode"), None);
    }
}
