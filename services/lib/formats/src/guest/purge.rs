//! Removes a guest from the cluster-wide files that name it, for `destroy --purge`.

use quorate_types::Vmid;

use crate::{
    ha::rules::Rules,
    paths::{HA_RESOURCES, HA_RULES, JOBS_CFG as JOBS, REPLICATION_CFG as REPLICATION},
    syntax::{
        section::{self, Section, SectionError},
        text,
    },
};

/// The files, relative to `/etc/pve`.
pub const FILES: [&str; 4] = [HA_RESOURCES, HA_RULES, JOBS, REPLICATION];

/// The VMIDs that the jobs of a `jobs.cfg` exclude, each with its job. An invalid file runs no job, and so excludes none.
#[must_use]
pub fn excluded_from_jobs(content: &str) -> Vec<(u32, String)> {
    let Ok(config) = section::parse(content) else { return Vec::new() };
    let mut found = Vec::new();
    for job in config.iter() {
        let items = text::list(job.get("exclude").unwrap_or_default());
        found.extend(items.filter_map(|item| Some((item.parse().ok()?, job.name.clone()))));
    }
    found
}

/// One of the [`FILES`] without a guest; `None` if it does not name the guest. A job or rule that is left with too few guests is removed.
///
/// # Errors
/// [`SectionError`].
pub fn without_guest(path: &str, content: &str, vmid: Vmid) -> Result<Option<String>, SectionError> {
    if path == HA_RULES {
        let mut rules = Rules::parse(content)?;
        return Ok(rules.remove_guest(vmid.get()).then(|| rules.print()));
    }
    let mut config = section::parse(content)?;
    let (before, id) = (config.clone(), vmid.to_string());
    // `100`, `vm:100` or `ct:100`.
    let is_guest = |item: &str| item.rsplit(':').next() == Some(id.as_str());
    let (members, lists): (&str, &[&str]) = match path {
        JOBS => ("vmid", &["vmid", "exclude"]),
        _ => ("", &[]),
    };
    config.remove_matching(|section: &Section| match path {
        HA_RESOURCES => section.name == id,
        // A replication job is named `VMID-NUMBER`.
        REPLICATION => section.name.split('-').next() == Some(id.as_str()),
        _ => section
            .get(members)
            .is_some_and(|list| text::list(list).any(is_guest) && text::list(list).all(is_guest)),
    });
    for section in config.iter_mut() {
        for key in lists {
            let list = section.get(key).unwrap_or_default().to_owned();
            if text::list(&list).any(is_guest) {
                section.set(
                    key,
                    &text::list(&list).filter(|item| !is_guest(item)).collect::<Vec<_>>().join(","),
                );
                // `exclude` alone also selects all other guests.
                if *key == "exclude" && section.get(key).is_none() {
                    section.set("all", "1");
                }
            }
        }
    }
    Ok((config != before).then(|| config.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_leaves_every_list_and_takes_its_own_sections_along() {
        let purged = |path, content| without_guest(path, content, Vmid::try_from(100).unwrap()).unwrap();
        for (path, before, after) in [
            (HA_RESOURCES, "vm: 100\n\tstate stopped\n\nvm: 1000\n", "vm: 1000\n"),
            (REPLICATION, "local: 100-0\n\nlocal: 1000-0\n", "local: 1000-0\n"),
            (
                HA_RULES,
                "node-affinity: a\n\tresources vm:100,ct:101\n\nresource-affinity: b\n\tresources vm:100,ct:101\n",
                "node-affinity: a\n\tresources ct:101\n",
            ),
            (
                JOBS,
                "vzdump: a\n\tvmid 100\n\nvzdump: b\n\tvmid 1000,100\n\nvzdump: c\n\tall 1\n\texclude 100\n",
                "vzdump: b\n\tvmid 1000\n\nvzdump: c\n\tall 1\n",
            ),
            (
                JOBS,
                "vzdump: a\n\texclude 100\n\nvzdump: b\n\tall 0\n\texclude 100\n\nvzdump: c\n\texclude 100,101\n",
                "vzdump: a\n\tall 1\n\nvzdump: b\n\tall 1\n\nvzdump: c\n\texclude 101\n",
            ),
        ] {
            assert_eq!(purged(path, before).as_deref(), Some(after));
            assert_eq!(purged(path, after), None);
        }
    }
}
