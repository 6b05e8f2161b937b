//! Merges `jobs.cfg`. A job is limited to the source's guests, because its retention would prune the backups of any other.

use std::collections::BTreeSet;

use quorate_formats::{
    access::AccessControl,
    paths::{JOBS_CFG, STORAGE_CFG, USER_CFG},
    storage::StorageConfig,
    syntax::{
        section::{self, Section},
        text::list,
    },
};

use crate::{Files, Merge, OBJECTS_MAX, content, text};

/// The keys that select a job's guests.
const SELECTION: [&str; 5] = ["all", "exclude", "node", "pool", "vmid"];
/// The keys that name a program or a directory of the host.
const HOST_KEYS: [&str; 2] = ["script", "dumpdir"];

pub(crate) fn merge(merge: &mut Merge<'_>) {
    let parse = |files: &Files, side: &str| {
        section::parse(&text(files, JOBS_CFG)).map_err(|error| format!("it is invalid {side}: {error}"))
    };
    let (theirs, mut ours) = match (parse(merge.source, "on the source"), parse(merge.here, "here")) {
        (Ok(theirs), Ok(ours)) => (theirs, ours),
        (Err(cause), _) | (_, Err(cause)) => return merge.leave_out("file", JOBS_CFG, cause),
    };
    if merge.exceeds(JOBS_CFG, theirs.len(), OBJECTS_MAX, "jobs") {
        return;
    }
    let access = AccessControl::parse(content(merge.source, USER_CFG));
    let storages = StorageConfig::parse(merge.current(STORAGE_CFG)).unwrap_or_default();
    let count = ours.len();
    for job in theirs.iter() {
        let outcome = match ours.iter().find(|own| own.name == job.name) {
            Some(own) if own.kind == job.kind && other_settings(own) == other_settings(job) => continue,
            Some(_) => Err("another job has this name here".to_owned()),
            None => translate(merge, job, &access, &storages),
        };
        match outcome {
            Ok(new) => {
                let guests = crate::listed(list(new.get("vmid").unwrap_or_default()));
                merge.add("job", &job.name, &format!(", for the guests {guests}"));
                ours.find_or_insert(|_| false, new);
            }
            Err(cause) => merge.leave_out("job", &job.name, cause),
        }
    }
    if ours.len() > count {
        merge.write(JOBS_CFG, ours.to_string());
    }
}

/// The settings that neither a merge nor the hold changes.
fn other_settings(job: &Section) -> BTreeSet<(&str, &str)> {
    job.entries().filter(|(key, _)| !SELECTION.contains(key) && *key != "enabled").collect()
}

fn translate(
    merge: &Merge<'_>,
    job: &Section,
    access: &AccessControl,
    storages: &StorageConfig,
) -> Result<Section, String> {
    if !matches!(job.kind.as_str(), "vzdump" | "snapshot") {
        return Err("only backup and snapshot jobs are copied".to_owned());
    }
    if job.entries().any(|(key, value)| {
        [job.name.as_str(), key, value].iter().any(|word| word.contains(char::is_control))
    }) {
        return Err("it contains a control character".to_owned());
    }
    if let Some(key) = HOST_KEYS.into_iter().find(|key| job.get(key).is_some()) {
        return Err(format!("its '{key}' names a path of the host; create the job by hand"));
    }
    if let Some(name) = job.get("storage").filter(|name| storages.get(name).is_none()) {
        return Err(format!("its storage {} does not exist here", crate::listed([name])));
    }
    let numbers = |key: &str| -> BTreeSet<u32> {
        list(job.get(key).unwrap_or_default()).filter_map(|vmid| vmid.parse().ok()).collect()
    };
    let (mut named, excluded) = (numbers("vmid"), numbers("exclude"));
    named.extend(
        job.get("pool").and_then(|name| access.pools.get(name)).into_iter().flat_map(|pool| pool.vmids()),
    );
    let selects_all = job.flag("all", false) || job.get("exclude").is_some();
    let selected = merge.arriving.iter().filter(|(vmid, node)| {
        job.get("node").is_none_or(|only| only == **node)
            && (named.contains(vmid) || selects_all)
            && !excluded.contains(vmid)
    });
    let vmids: Vec<String> = selected.map(|(vmid, _)| vmid.to_string()).collect();
    if vmids.is_empty() {
        return Err("it selects no guest that can be pulled".to_owned());
    }
    let mut new = Section::new(&job.kind, &job.name);
    new.settings =
        job.settings.iter().filter(|(key, _)| !SELECTION.contains(&key.as_str())).cloned().collect();
    new.set("vmid", &vmids.join(","));
    Ok(new)
}
