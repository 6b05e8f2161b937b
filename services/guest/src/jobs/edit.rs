//! Adding, changing and deleting the jobs in `jobs.cfg`. Its other sections and its comments are kept.

use quorate_client::Priority;
use quorate_formats::{
    access::Privilege::DatastoreAllocate,
    jobs::{self, COPY_TO, Kind},
    settings::excerpt,
    syntax::{
        property,
        section::{self, Section},
    },
};
use quorate_proto::guest::v1::{ConfigEntry, SetBackupJobRequest, SetBackupJobResponse};

use super::view::pool_members;
use crate::{
    checks::{access::Access, privileges},
    error::Error,
    guests::{Guests, job_file::change_jobs},
    ops::backup::{copy, plan::ROOT_KEYS},
};

/// The keys of each way to select guests.
const SELECTORS: [&[&str]; 3] = [&["vmid"], &["pool"], &["all", "exclude"]];

/// Creates or changes a job.
pub(crate) async fn set_job(
    guests: &Guests,
    kind: Kind,
    mut request: SetBackupJobRequest,
    access: Access,
) -> Result<SetBackupJobResponse, Error> {
    if request.add && kind == Kind::Snapshot {
        // An earlier release would not run the job for its guests, and would delete its state for all others.
        let status = guests.store.status().await?;
        if status.cluster_level < jobs::SNAPSHOT_LEVEL {
            let reason = format!("it needs all nodes upgraded: {}", status.level_note);
            return Err(Error::JobInvalid { kind, id: excerpt(&request.id), reason });
        }
    } else if request.add && request.id.is_empty() {
        request.id = format!("backup-{:08x}-{:04x}", rand::random::<u32>(), rand::random::<u16>());
    }
    for ConfigEntry { key, value } in request.entries.iter().filter(|entry| !entry.value.is_empty()) {
        match key.as_str() {
            "storage" if kind == Kind::Backup => drop(guests.storages.storage_entry(value).await?),
            "pool" => drop(pool_members(guests, value).await?),
            _ => {}
        }
    }
    let storages = guests.storages.storage_config().await?;
    let permissions = if access == Access::Full { None } else { Some(privileges::current(guests).await?) };
    let change = |text: &str| {
        let text = set(text, kind, &request, access)?;
        // The gateway sees only the request, which need not name the job's second storage.
        let file = section::parse(&text).map_err(Error::JobConfig)?;
        let job = file.iter().find(|job| job.kind == kind.section() && job.name == request.id);
        if let Some(job) = job.filter(|job| job.flag("enabled", true))
            && let Some((first, second)) = job.get("storage").zip(job.get(COPY_TO))
        {
            let path = privileges::storage_path(second);
            if permissions.as_ref().is_some_and(|own| !own.has(&path, DatastoreAllocate)) {
                let remedy = "ask the administrator of that storage";
                return Err(privileges::missing("a job with a copy", &path, DatastoreAllocate, remedy));
            }
            copy::check_storages(&storages, [first, second])?;
        }
        Ok::<_, Error>(text)
    };
    change_jobs(guests, &request.digest, change).await?;
    let findings = request.entries.iter().filter(|entry| !entry.value.is_empty());
    let findings = findings.flat_map(|entry| kind.schema().keys.check(&entry.key, &entry.value));
    let warnings: Vec<String> = findings.map(|finding| finding.to_string()).collect();
    let (id, verb) = (request.id, if request.add { "added" } else { "changed" });
    guests.cluster_log(Priority::Info, format!("{kind} job '{id}' was {verb}")).await;
    if !warnings.is_empty() {
        guests.cluster_log(Priority::Warning, format!("{kind} job '{id}': {}", warnings.join("; "))).await;
    }
    Ok(SetBackupJobResponse { id, warnings })
}

/// Deletes a job.
pub(crate) async fn delete_job(guests: &Guests, kind: Kind, id: &str) -> Result<(), Error> {
    let remove = |text: &str| {
        let mut file = section::parse(text).map_err(Error::JobConfig)?;
        match file.remove_matching(|section| section.kind == kind.section() && section.name == id) {
            true => Ok(file.to_string()),
            false => Err(Error::JobUnknown(kind, excerpt(id))),
        }
    };
    change_jobs(guests, "", remove).await?;
    guests.cluster_log(Priority::Info, format!("{kind} job '{id}' was deleted")).await;
    Ok(())
}

/// The text of the file after a request.
fn set(text: &str, kind: Kind, request: &SetBackupJobRequest, access: Access) -> Result<String, Error> {
    let id = request.id.as_str();
    let invalid = |reason: String| Error::JobInvalid { kind, id: excerpt(id), reason };
    let mut file = section::parse(text).map_err(Error::JobConfig)?;
    let is_job = |section: &Section| section.kind == kind.section() && section.name == id;
    if !request.add && !file.iter().any(is_job) {
        return Err(Error::JobUnknown(kind, excerpt(id)));
    }
    if request.add && file.iter().any(|section| section.name == id) {
        return Err(Error::JobExists(excerpt(id)));
    }
    if request.add
        && (id.is_empty() || !id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte)))
    {
        return Err(invalid("invalid ID: expected letters, digits, '-' and '_'".to_owned()));
    }
    let section = file.find_or_insert(is_job, Section::new(kind.section(), id));
    let selects = |keys: &[&str]| {
        request.entries.iter().any(|ConfigEntry { key, value }| {
            keys.contains(&key.as_str()) && !value.is_empty() && property::boolean(value) != Some(false)
        })
    };
    if SELECTORS.into_iter().any(selects) {
        for key in SELECTORS.into_iter().filter(|keys| !selects(keys)).flatten() {
            section.set(key, "");
        }
    }
    for ConfigEntry { key, value } in &request.entries {
        if !(kind.schema().keys.knows(key) || (value.is_empty() && section.get(key).is_some())) {
            return Err(invalid(format!("'{}' is not a setting of a {kind} job", excerpt(key))));
        }
        if value.contains(char::is_control) {
            return Err(invalid(format!("'{key}' must be one line without control characters")));
        }
        section.set(key, value);
    }
    if let Some(key) = ROOT_KEYS.into_iter().find(|key| section.get(key).is_some()) {
        access.require_root(key, "only root can change a backup job that names a host path")?;
    }
    let text = file.to_string();
    let definitions = jobs::parse(text.as_bytes()).map_err(Error::JobConfig)?;
    // A job that was already invalid can still be disabled.
    let checked = definitions.into_iter().find(|job| job.id == id && (request.add || job.is_enabled));
    match checked.and_then(|definition| definition.job.err()) {
        Some(reason) => Err(invalid(reason)),
        None => Ok(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(text: &str, request: &SetBackupJobRequest, access: Access) -> Result<String, Error> {
        super::set(text, Kind::Backup, request, access)
    }

    fn request(id: &str, add: bool, entries: &str) -> SetBackupJobRequest {
        let pairs = entries.split(';').filter_map(|pair| pair.split_once('='));
        let entries =
            pairs.map(|(key, value)| ConfigEntry { key: key.into(), value: value.into() }).collect();
        SetBackupJobRequest { id: id.to_owned(), entries, add, digest: String::new() }
    }

    #[test]
    fn a_new_selection_replaces_the_old_one_and_the_rest_stays() {
        let before = "# kept\nvzdump: a\n\tschedule daily\n\tall 1\n\texclude 101\n";
        let after = set(before, &request("a", false, "vmid=100,102"), Access::Session).unwrap();
        assert_eq!(after, "# kept\nvzdump: a\n\tschedule daily\n\tvmid 100,102\n");
    }

    #[test]
    fn a_rejected_change_has_its_reason() {
        let file =
            "vzdump: usb\n\tschedule daily\n\tall 1\n\tdumpdir /mnt\n\nvzdump: broken\n\nsnapshot: snap\n";
        for (id, add, entries, reason) in [
            ("usb", true, "schedule=daily;all=1", "JOB_EXISTS"),
            ("a", false, "all=1", "JOB_UNKNOWN"),
            ("snap", true, "schedule=daily;all=1", "JOB_EXISTS"),
            ("snap", false, "all=1", "JOB_UNKNOWN"),
            ("a b", true, "schedule=daily;all=1", "JOB_INVALID"),
            ("a", true, "schedule=25:00;all=1;enabled=0", "JOB_INVALID"),
            ("a", true, "schedule=daily;all=1;vmid=100", "JOB_INVALID"),
            ("a", true, "schedule=daily;all=1;storag=b", "JOB_INVALID"),
            ("a", true, "schedule=daily;all=1;comment=a\n\tdumpdir /etc", "JOB_INVALID"),
            ("a", true, "schedule=daily;all=1;dumpdir=/etc", "OPERATOR_ONLY"),
            ("usb", false, "maxfiles=1", "OPERATOR_ONLY"),
        ] {
            let status = set(file, &request(id, add, entries), Access::Session).unwrap_err().into();
            assert_eq!(quorate_daemon::status::reason(&status).unwrap().reason, reason, "{entries}");
        }
        assert!(set(file, &request("usb", false, "maxfiles=1"), Access::Full).is_ok());
        assert!(set(file, &request("broken", false, "enabled=0"), Access::Session).is_ok());
    }
}
