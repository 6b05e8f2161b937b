//! Merges the configuration of another cluster into that of a cluster that is in use, for `pvecm pull --config`. No I/O.
//!
//! The source is untrusted, so a merge only adds. It changes no object that exists here, gives no existing user a privilege, and
//! gives no new user a privilege on an existing object. Whatever would do so is left out and named. clusterd's restore commits
//! the result, and holds the jobs.
//!
//! | module | merges |
//! |---|---|
//! | [`storages`] | `storage.cfg` and the storages' secrets; every storage arrives disabled |
//! | `users`, `credentials` | `user.cfg`; the passwords, token secrets and second factors of new users |
//! | [`firewall`] | aliases, IP sets, security groups and the guests' files; the cluster's rules arrive disabled |
//! | `jobs` | backup and snapshot jobs, limited to the source's guests |

mod credentials;
pub mod firewall;
mod jobs;
pub mod storages;
#[cfg(test)]
mod tests;
mod users;

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
};

use quorate_formats::{
    firewall::file::Kind,
    paths::{DOMAINS_CFG, GuestPath, JOBS_CFG, SHADOW_CFG, STORAGE_CFG, TFA_CFG, TOKEN_CFG, USER_CFG},
    settings::excerpt,
};

/// The most storages, jobs, tokens, groups, pools or roles that are merged. Each is one pass over its file.
const OBJECTS_MAX: usize = 1000;

/// The files of a cluster, by their path below `/etc/pve`.
pub type Files = BTreeMap<String, Vec<u8>>;

/// The result of a merge.
#[derive(Default)]
pub struct Merged {
    /// The new content of the files that change. Some hold secrets.
    pub files: Files,
    /// The objects that are added, one phrase each.
    pub added: Vec<String>,
    /// The objects that are left out, each with the cause.
    pub left_out: Vec<String>,
    /// The risks of running both clusters.
    pub warnings: Vec<String>,
}

impl std::fmt::Debug for Merged {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Merged").field("paths", &self.files.keys()).finish_non_exhaustive()
    }
}

/// Whether a merge reads a file, on either side. Of a guest's configuration it needs only the path.
#[must_use]
pub fn is_input(path: &str) -> bool {
    [STORAGE_CFG, USER_CFG, DOMAINS_CFG, JOBS_CFG, SHADOW_CFG, TOKEN_CFG, TFA_CFG].contains(&path)
        || GuestPath::parse(path).is_some()
        || Kind::of(path).is_some()
        || storages::is_secret(path)
}

/// Adds to the files `here` what they lack of those of the `source`.
#[must_use]
pub fn merge(source: &Files, here: &Files) -> Merged {
    let (theirs, ours) = (guests(source), guests(here));
    let arriving = theirs.iter().filter(|(vmid, _)| !ours.contains_key(vmid));
    let arriving = arriving.map(|(vmid, node)| (*vmid, *node)).collect();
    let mut merge = Merge { source, here, arriving, result: Merged::default() };
    for vmid in theirs.keys().filter(|vmid| ours.contains_key(vmid)) {
        let cause = "its VMID is in use here, so it gets no pool, permissions, firewall rules or jobs; on a shared storage, \
                     either cluster could delete the other's volumes and backups with this VMID";
        merge.leave_out("guest", &vmid.to_string(), cause);
    }
    let new_storages = storages::merge(&mut merge);
    users::merge(&mut merge, &new_storages);
    firewall::merge(&mut merge);
    jobs::merge(&mut merge);
    merge.result
}

/// The node of each guest.
fn guests(files: &Files) -> BTreeMap<u32, &str> {
    let all = files.keys().filter_map(|path| GuestPath::parse(path));
    all.map(|guest| (guest.vmid.get(), guest.node)).collect()
}

/// A file's content; empty if it is missing.
#[must_use]
pub fn content<'a>(files: &'a Files, path: &str) -> &'a [u8] {
    files.get(path).map_or(&[], Vec::as_slice)
}

/// A file's text; empty if it is missing.
#[must_use]
pub fn text<'a>(files: &'a Files, path: &str) -> Cow<'a, str> {
    String::from_utf8_lossy(content(files, path))
}

/// A merge in progress.
struct Merge<'a> {
    source: &'a Files,
    here: &'a Files,
    /// The source's guests whose VMIDs are free here, each with its node.
    arriving: BTreeMap<u32, &'a str>,
    result: Merged,
}

impl Merge<'_> {
    /// A file's content with the changes so far.
    fn current(&self, path: &str) -> &[u8] {
        self.result.files.get(path).map_or_else(|| content(self.here, path), Vec::as_slice)
    }

    fn write(&mut self, path: &str, content: impl Into<Vec<u8>>) {
        self.result.files.insert(path.to_owned(), content.into());
    }

    fn add(&mut self, kind: &str, name: &str, remark: &str) {
        self.result.added.push(format!("{kind} '{}'{remark}", excerpt(name)));
    }

    fn leave_out(&mut self, kind: &str, name: &str, cause: impl Display) {
        self.result.left_out.push(format!("{kind} '{}': {cause}", excerpt(name)));
    }

    /// Leaves a file out if it has more than `limit` objects of a kind, and returns whether it has.
    fn exceeds(&mut self, path: &str, count: usize, limit: usize, kind: &str) -> bool {
        if count > limit {
            self.leave_out("file", path, format_args!("it has {count} {kind}, and the limit is {limit}"));
        }
        count > limit
    }
}

/// Names for a message, shortened.
#[must_use]
pub fn listed<T: Display>(names: impl IntoIterator<Item = T>) -> String {
    const SHOWN_MAX: usize = 8;
    let names: BTreeSet<String> = names.into_iter().map(|name| excerpt(&name.to_string())).collect();
    let shown = names.iter().take(SHOWN_MAX).map(String::as_str).collect::<Vec<_>>().join(", ");
    if names.len() > SHOWN_MAX { format!("{shown} and {} more", names.len() - SHOWN_MAX) } else { shown }
}
