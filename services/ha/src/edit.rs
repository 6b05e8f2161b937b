//! Read-modify-write of `ha/resources.cfg`, `ha/groups.cfg` and `ha/crm_commands`.

use ha_core::{Edit, manager};
use quorate_client::Contention;
use quorate_formats::{
    ha::{
        Groups, Resources, Sid, groups, resources,
        rules::{self, Rules},
    },
    syntax::section::SectionError,
};
use quorate_proto::ha::v1::Setting;
use sha1::{Digest as _, Sha1};

use crate::{
    error::{Error, Result},
    store::Store,
};

/// Commits the edits that `prepare` derives from the store's files. After a conflict, they are derived again.
pub(crate) async fn commit<F>(store: &Store, prepare: impl Fn() -> F) -> Result<()>
where
    F: Future<Output = Result<Vec<Edit>>>,
{
    let mut contention = Contention::default();
    loop {
        let edits = prepare().await?;
        match store.transact(&edits).await {
            Err(error) if error.is_conflict() && contention.retry().await => {}
            result => return result.map(drop),
        }
    }
}

/// Writes a file if it still has the `expected` version.
pub(crate) fn put(path: &str, text: String, expected: u64) -> Edit {
    Edit::Put { path: path.to_owned(), text, expected }
}

/// Replaces a file's text by `change(text)`, retrying on conflicts.
pub(crate) async fn update(store: &Store, path: &str, change: impl Fn(&str) -> Result<String>) -> Result<()> {
    let prepare = || async {
        let file = store.read(path).await?;
        let (text, expected) = file.as_ref().map_or(("", 0), |file| (&*file.text, file.version));
        Ok(vec![put(path, change(text)?, expected)])
    };
    commit(store, prepare).await
}

/// Removes a resource, and unless `keep_in_rules` takes it out of the rules in the same transaction.
pub(crate) async fn remove_resource(store: &Store, sid: Sid, keep_in_rules: bool) -> Result<()> {
    let prepare = || async {
        let file = store.read(resources::PATH).await?.ok_or(Error::UnknownResource(sid))?;
        let mut edits = vec![put(resources::PATH, without_resource(&file.text, sid)?, file.version)];
        if !keep_in_rules && let Some(file) = store.read(rules::PATH).await? {
            let mut rules = Rules::parse(&file.text).unwrap_or_else(|error| {
                quorate_task::warn(format!("{}, {error}; {sid} was not removed from the rules", rules::PATH));
                Rules::default()
            });
            if rules.remove_guest(sid.vmid()) {
                edits.push(put(rules::PATH, rules.print(), file.version));
            }
        }
        Ok(edits)
    };
    commit(store, prepare).await
}

/// The digest of a file's text.
pub(crate) fn digest(text: &str) -> String {
    data_encoding::HEXLOWER.encode(&Sha1::digest(text))
}

/// Rejects a text without the expected digest, unless that is empty.
pub(crate) fn check_digest(path: &'static str, text: &str, expected: &str) -> Result<()> {
    if expected.is_empty() || expected == digest(text) { Ok(()) } else { Err(Error::Changed(path)) }
}

/// Rejects a group that exists if `add` is true, and one that does not if it is false.
pub(crate) fn check_group_is_new(text: &str, name: &str, add: Option<bool>) -> Result<()> {
    let exists = Groups::parse(text).map_err(malformed(groups::PATH))?.get(name).is_some();
    match (add, exists) {
        (Some(true), true) => Err(Error::GroupExists(name.to_owned())),
        (Some(false), false) => Err(Error::UnknownGroup(name.to_owned())),
        _ => Ok(()),
    }
}

/// The error for a file that cannot be parsed.
pub(crate) fn malformed(path: &'static str) -> impl Fn(SectionError) -> Error {
    move |error| Error::MalformedConfig { path, error }
}

pub(crate) fn invalid(message: impl ToString) -> Error {
    Error::InvalidSetting(message.to_string())
}

/// Adds or changes a resource in the text of `ha/resources.cfg`.
pub(crate) fn set_resource(text: &str, sid: Sid, settings: &[Setting], add: bool) -> Result<String> {
    let mut resources = Resources::parse(text).map_err(malformed(resources::PATH))?;
    match (add, resources.section(sid).is_some()) {
        (true, true) => return Err(Error::ResourceExists(sid)),
        (false, false) => return Err(Error::UnknownResource(sid)),
        _ => {}
    }
    let section = resources.section_mut(sid);
    if add {
        section.set("state", "started");
    }
    for Setting { key, value } in settings {
        if !value.is_empty() {
            resources::check(key, value).map_err(invalid)?;
        }
        section.set(key, value);
    }
    Ok(resources.print())
}

/// Removes a resource from the text of `ha/resources.cfg`.
fn without_resource(text: &str, sid: Sid) -> Result<String> {
    let mut resources = Resources::parse(text).map_err(malformed(resources::PATH))?;
    if resources.remove(sid) { Ok(resources.print()) } else { Err(Error::UnknownResource(sid)) }
}

/// Adds or changes a group in the text of `ha/groups.cfg`.
pub(crate) fn set_group(text: &str, name: &str, settings: &[Setting]) -> Result<String> {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    if name.is_empty() || !name.bytes().all(plain) {
        return Err(invalid(format!("invalid group name '{name}': expected letters, digits, '-' and '_'")));
    }
    let mut groups = Groups::parse(text).map_err(malformed(groups::PATH))?;
    let section = groups.section_mut(name);
    for Setting { key, value } in settings {
        let flag = ["", "0", "1"].contains(&value.as_str());
        match key.as_str() {
            "nodes" | "comment" if !value.contains(['\n', '\r']) => {}
            "restricted" | "nofailback" if flag => {}
            "restricted" | "nofailback" => {
                return Err(invalid(format!("invalid value '{value}' for {key}: expected 0 or 1")));
            }
            _ => {
                return Err(invalid(format!(
                    "invalid group option '{key}': expected nodes, restricted, nofailback or comment, with a single-line value"
                )));
            }
        }
        section.set(key, value);
    }
    if section.get("nodes").is_none() {
        return Err(invalid(format!("group '{name}' needs a node list, such as 'hp1:2,hp2'")));
    }
    Ok(groups.print())
}

/// Removes an unused group from the text of `ha/groups.cfg`.
pub(crate) fn remove_group(text: &str, name: &str, resources: &Resources) -> Result<String> {
    let uses = resources.all().into_iter().find(|(_, resource)| resource.group.as_deref() == Some(name));
    if let Some((sid, _)) = uses {
        return Err(Error::GroupInUse { group: name.to_owned(), sid });
    }
    let mut groups = Groups::parse(text).map_err(malformed(groups::PATH))?;
    if groups.remove(name) { Ok(groups.print()) } else { Err(Error::UnknownGroup(name.to_owned())) }
}

/// Checks that the group named in the settings exists.
pub(crate) fn check_group(groups: &str, settings: &[Setting]) -> Result<()> {
    let groups = Groups::parse(groups).map_err(malformed(groups::PATH))?;
    let wanted = settings.iter().find(|setting| setting.key == "group" && !setting.value.is_empty());
    match wanted.filter(|wanted| groups.get(&wanted.value).is_none()) {
        Some(wanted) => Err(Error::UnknownGroup(wanted.value.clone())),
        None => Ok(()),
    }
}

/// Appends a command for the manager to `ha/crm_commands`.
pub(crate) async fn add_command(store: &Store, command: manager::Command) -> Result<()> {
    update(store, manager::COMMANDS, |text| Ok(format!("{text}{command}\n"))).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn setting(key: &str, value: &str) -> Setting {
        Setting { key: key.to_owned(), value: value.to_owned() }
    }

    fn reason(result: Result<String>) -> String {
        quorate_daemon::status::reason(&result.unwrap_err().into()).unwrap().reason
    }

    #[test]
    fn a_guest_is_added_once_and_changed_afterwards() {
        let sid = "100".parse().unwrap();
        let added = set_resource("", sid, &[setting("max_restart", "2")], true).unwrap();
        assert_eq!(added, "vm: 100\n\tstate started\n\tmax_restart 2\n");
        assert_eq!(reason(set_resource(&added, sid, &[], true)), "HA_RESOURCE_EXISTS");
        assert_eq!(reason(set_resource("", sid, &[], false)), "HA_RESOURCE_UNKNOWN");
        assert_eq!(reason(set_resource(&added, sid, &[setting("state", "on")], false)), "HA_SETTING_INVALID");
        let changed = set_resource(&added, sid, &[setting("max_restart", "")], false).unwrap();
        assert_eq!(changed, "vm: 100\n\tstate started\n");
    }

    #[test]
    fn a_group_that_is_in_use_stays() {
        let groups = set_group("", "web", &[setting("nodes", "hp1:2,hp2")]).unwrap();
        let resources = Resources::parse("vm: 100\n\tgroup web\n").unwrap();
        assert_eq!(reason(remove_group(&groups, "web", &resources)), "HA_GROUP_IN_USE");
        assert_eq!(remove_group(&groups, "web", &Resources::default()).unwrap(), "");
        assert_eq!(reason(set_group("", "web", &[])), "HA_SETTING_INVALID");
        assert!(check_group(&groups, &[setting("group", "db")]).is_err());
    }
}
