//! Finds what belongs or refers to a node that is being removed: its directory, join tokens, SSH keys and node lists.

use quorate_client::{ConfigStore, Transaction};
use quorate_formats::{
    credentials,
    guest::creation::{self, Creation},
    paths::{REPLICATION_CFG, TOKEN_CFG},
    ssh_keys::{self, KEY_FILES},
    syntax::section,
};
use quorate_pki::token::{TOKEN_DIRECTORY, TokenRecord};
use quorate_proto::config::v1::{Entry, EntryKind};
use quorate_types::Vmid;

use crate::{error::Result, lifecycle::guests, nodes::replication::Removal};

/// Section configs whose `nodes n1,n2:3` lists are edited.
const LISTING: [&str; 3] = ["storage.cfg", "ha/groups.cfg", "ha/rules.cfg"];
/// Files that are only searched, because the operator must decide: an empty node list means all nodes.
const NAMING: [&str; 7] =
    ["storage.cfg", "replication.cfg", "jobs.cfg", "datacenter.cfg", "vzdump.cron", "ha/", "sdn/"];
/// Upper bound on the files searched.
const NAMING_MAX: usize = 64;

/// The changes to the config store for one removal.
#[derive(Debug, Default)]
pub(super) struct References {
    /// The VMIDs of its guests.
    pub(super) vmids: Vec<Vmid>,
    /// Operations that withdraw its replicas and move its directory to the archive, in order.
    pub(super) moves: Transaction,
    /// Operations that delete its tokens, SSH keys and list entries.
    pub(super) credentials: Transaction,
    /// Descriptions of `credentials`.
    pub(super) steps: Vec<String>,
    /// Its guests, as `100 (n4)`.
    pub(super) guests: Vec<String>,
    /// The first guest's config, as `lxc/100.conf`.
    pub(super) guest_file: Option<String>,
    /// Files that still mention the node afterwards.
    pub(super) named_in: Vec<String>,
    /// The API tokens whose secrets were replicated to it in clear text.
    pub(super) exposed_tokens: Vec<String>,
}

impl References {
    /// Adds the end of the replication to the node. It comes first, so that it is part of the removal's transaction.
    pub(super) fn withdraw(&mut self, Removal { mut writes, jobs, kept_jobs, .. }: Removal) {
        writes.append(std::mem::take(&mut self.moves));
        self.moves = writes;
        if !jobs.is_empty() {
            self.steps.push(format!(
                "the replication jobs to it are deleted, which leaves their guests without that replica: {}",
                jobs.join(", ")
            ));
        }
        if !kept_jobs.is_empty() {
            self.steps.push(format!(
                "the synchronous jobs to it get a replica on another node while their VMs run: {}",
                kept_jobs.join(", ")
            ));
        }
        if !(jobs.is_empty() && kept_jobs.is_empty()) {
            self.named_in.retain(|path| path != REPLICATION_CFG);
        }
    }
}

/// Collects the references to the node `name`.
///
/// # Errors
/// A config store error.
pub(super) async fn of(
    store: &ConfigStore,
    name: &str,
    addresses: &[String],
    archive: &str,
) -> Result<References> {
    let entries = store.list_recursive(&format!("nodes/{name}")).await?;
    let mut references = References {
        guests: guests::of(&entries),
        guest_file: guests::first_file(&entries),
        ..References::default()
    };
    references.vmids = entries.iter().filter_map(|entry| vmid_of_config(&entry.path)).collect();
    if !entries.is_empty() {
        references.moves = moves(&entries, &format!("nodes/{name}"), &format!("{archive}/node"));
    }
    for path in KEY_FILES {
        let Some(file) = store.get(path).await? else { continue };
        if let Some((rest, dropped)) = ssh_keys::without(&file.text(), name, addresses) {
            references.credentials.put(path, rest, Some(file.version));
            references.steps.push(format!("{path}: {dropped} line(s) of '{name}' are removed"));
        }
    }
    for path in LISTING {
        let Some(file) = store.get(path).await? else { continue };
        if let Some(rest) = without(&file.text(), name) {
            references.credentials.put(path, rest, Some(file.version));
            references.steps.push(format!("{path}: '{name}' is removed from the node lists"));
        }
    }
    tokens(store, name, &mut references).await?;
    references.named_in = named_in(store, name).await?;
    let secrets = store.get(TOKEN_CFG).await?.map(|file| file.text()).unwrap_or_default();
    references.exposed_tokens =
        credentials::tokens::in_clear_text(&secrets).into_iter().map(str::to_owned).collect();
    Ok(references)
}

fn vmid_of_config(path: &str) -> Option<Vmid> {
    let (directory, file) = path.rsplit_once('/')?;
    file.strip_suffix(".conf")
        .filter(|_| directory.ends_with("/qemu-server") || directory.ends_with("/lxc"))?
        .parse()
        .ok()
}

/// Gives each of the removed node's guests a creation record unless it has one, so that its VMID is not offered again.
/// Its disks and archives may remain on shared storages.
pub(super) async fn retire_vmids(store: &ConfigStore, vmids: &[Vmid]) -> Result<()> {
    for vmid in vmids {
        store.ensure_dir(creation::DIRECTORY).await?;
        match store.put(&creation::path(*vmid), Creation::default().encode(), Some(0)).await {
            Err(error) if !error.is_conflict() => return Err(error.into()),
            _ => {}
        }
    }
    Ok(())
}

/// Creates the target directories, renames the files, and deletes the source directories, deepest first.
fn moves(entries: &[Entry], from: &str, to: &str) -> Transaction {
    let mut moves = Transaction::default();
    let target = |path: &str| format!("{to}{}", &path[from.len()..]);
    let (mut directories, files): (Vec<_>, Vec<_>) = entries
        .iter()
        .map(|entry| (&entry.path, entry.kind()))
        .partition(|(_, kind)| *kind == EntryKind::Directory);
    directories.sort();
    moves.mkdir(to);
    directories.iter().for_each(|(path, _)| moves.mkdir(target(path)));
    files.iter().for_each(|(path, _)| moves.rename(path.as_str(), target(path)));
    directories.iter().rev().for_each(|(path, _)| moves.delete(path.as_str(), None));
    moves.delete(from, None);
    moves
}

async fn tokens(store: &ConfigStore, name: &str, references: &mut References) -> Result<()> {
    for entry in store
        .list_recursive(TOKEN_DIRECTORY)
        .await?
        .into_iter()
        .filter(|entry| entry.kind() == EntryKind::File)
    {
        let Some(file) = store.get(&entry.path).await? else { continue };
        let its = TokenRecord::from_json(&file.content).is_ok_and(|token| token.node_name == name);
        if its {
            references.credentials.delete(entry.path, Some(file.version));
            references.steps.push(format!("a join token for '{name}' is revoked"));
        }
    }
    Ok(())
}

/// The files that mention the node, apart from the node lists that a removal edits.
pub(crate) async fn named_in(store: &ConfigStore, name: &str) -> Result<Vec<String>> {
    let is_naming =
        |path: &str| NAMING.iter().any(|one| path == *one || one.ends_with('/') && path.starts_with(one));
    let files = store.list_recursive("").await?.into_iter();
    let files = files.filter(|entry| entry.kind() == EntryKind::File && is_naming(&entry.path));
    // had ends the maintenance of a node that is no longer in the cluster.
    let files = files.filter(|entry| entry.path != quorate_formats::ha::maintenance::PATH);
    let mut found = Vec::new();
    for entry in files.take(NAMING_MAX) {
        let file = store.get(&entry.path).await?;
        let Some(text) = file.map(|file| file.text()) else { continue };
        let left = if LISTING.contains(&entry.path.as_str()) { without(&text, name) } else { None };
        if names(left.as_ref().unwrap_or(&text), name) {
            found.push(entry.path);
        }
    }
    Ok(found)
}

/// Removes the node from each `nodes` list unless it is the only entry, since no list means all nodes. `None` if nothing
/// changes or the file is invalid; the operator is then asked to review it.
fn without(text: &str, name: &str) -> Option<String> {
    let mut config = section::parse(text).ok()?;
    section::remove_node(&mut config, name).then(|| config.to_string())
}

/// Whether `text` contains `name` as a whole word.
fn names(text: &str, name: &str) -> bool {
    text.split(|c: char| !(c.is_ascii_alphanumeric() || c == '-' || c == '.')).any(|word| word == name)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_name_is_found_as_a_word_only() {
        assert!(names("dir: local\n\tnodes n1,n4\n", "n4"));
        assert!(!names("nodes n1,n40,xn4,n4-b", "n4"));
    }

    #[test]
    fn a_node_goes_from_lists_but_never_empties_one() {
        let storages = "dir: a\n\tnodes n1,n4\n\tpath /a\n\ndir: b\n\tnodes n4\n";
        let rest = without(storages, "n4").unwrap();
        assert_eq!(rest, "dir: a\n\tnodes n1\n\tpath /a\n\ndir: b\n\tnodes n4\n");
        assert_eq!(without(&rest, "n4"), None);
        assert_eq!(
            without("group: g\n\tnodes n4:2,n1:1,n40\n", "n4").unwrap(),
            "group: g\n\tnodes n1:1,n40\n"
        );
        assert_eq!(without("dir: a\n\tpath /n4,n1\n", "n4"), None);
    }

    #[test]
    fn a_directory_is_moved_whole_and_the_old_one_deleted_from_below() {
        let entry =
            |path: &str, kind: EntryKind| Entry { path: path.into(), kind: kind.into(), ..Entry::default() };
        let entries = [
            entry("nodes/n4/gateway", EntryKind::File),
            entry("nodes/n4/lxc", EntryKind::Directory),
            entry("nodes/n4/lxc/100.conf", EntryKind::File),
        ];
        let moves = format!("{:?}", moves(&entries, "nodes/n4", "a/node"));
        let places = [
            r#"Mkdir { path: "a/node" }"#,
            r#"Mkdir { path: "a/node/lxc" }"#,
            r#"from: "nodes/n4/lxc/100.conf", to: "a/node/lxc/100.conf""#,
            r#"Delete { path: "nodes/n4/lxc""#,
            r#"Delete { path: "nodes/n4","#,
        ]
        .map(|part| moves.find(part).unwrap_or_else(|| panic!("{part} is not in {moves}")));
        assert!(places.is_sorted(), "{moves}");
    }

    proptest! {
        #[test]
        fn no_text_makes_the_reader_panic(text in "\\PC{0,60}", name in "[a-z0-9-]{1,8}") {
            let _ = (names(&text, &name), without(&text, &name));
        }
    }
}
