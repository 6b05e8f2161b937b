//! Chooses a saved config store, and compares it with this cluster. Changes nothing.

use std::{cmp::Reverse, collections::BTreeSet};

use clusterd_base::{NodeAccess, abridged};
use quorate_backup::{Backup, operation::List};
use quorate_config_backup::{
    Snapshot,
    saved::{self, Labels},
};
use quorate_formats::paths::RECOVERY;
use quorate_proto::{cluster::v1::RecoverySource, config::v1::get_status_response::State};
use quorate_state::Format;
use quorate_types::Reason;
use serde::{Deserialize, Serialize};
use tonic::Code;

use super::{
    super::backup,
    files::Successor,
    lost::{self, Lost},
    repository::Repository,
};
use crate::error::{Error, Result};

/// The most guests or repositories that a message names.
const NAMED_MAX: usize = 20;

/// The content of [`RECOVERY`]. It keeps a repeated recovery from undoing the changes that were made since the first.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    /// The repository of the config store that was restored.
    pub(super) repository: String,
}

impl Record {
    fn parse(content: &[u8]) -> Result<Self> {
        Format::V1.parse(RECOVERY, content).map_err(|error| {
            let message =
                format!("cannot read {RECOVERY}: {error}; delete it to restore the configuration again");
            Error::precondition(Reason::Archive, message)
        })
    }

    pub(super) fn encode(&self) -> String {
        serde_json::to_string(&Format::V1.marked(self)).expect("a string serializes")
    }
}

/// What a recovery has to do.
pub(super) struct Survey {
    pub(super) repository: Repository,
    /// The saved config store to use.
    pub(super) config: Backup,
    /// The others, newest first.
    pub(super) others: Vec<Backup>,
    /// No recovery has restored the configuration of that cluster yet.
    pub(super) restores_config: bool,
    /// The name of the backups' storage.
    pub(super) storage: String,
    /// The files to import.
    pub(super) files: Snapshot,
    /// This cluster's store.
    pub(super) current: Snapshot,
    pub(super) is_standalone: bool,
    pub(super) members: BTreeSet<String>,
    pub(super) guests: Vec<Lost>,
    pub(super) warnings: Vec<String>,
}

impl Survey {
    pub(super) async fn of(node: &NodeAccess, source: &RecoverySource) -> Result<Self> {
        let repository = Repository::new(node, source)?;
        let listing = repository.run(List::default()).await?;
        let mut warnings = Vec::from_iter(listing.faults.iter().map(|fault| fault.message.clone()));
        // A linearizable read brings this replica up to date.
        let record = node.store.get_linearizable(RECOVERY).await?;
        let restored =
            record.map(|file| Record::parse(&file.content)).transpose()?.map(|record| record.repository);
        let is_standalone = node.store.status().await?.state() == State::Standalone;
        let (header, current) = backup::snapshot(&node.store).await?;

        let own = saved::repository_of(&header, &current);
        let is_candidate = |name: &String| name.starts_with(saved::PREFIX) && Some(name) != own.as_ref();
        let mut others = listing.backups.clone();
        others.retain(|backup| is_candidate(&backup.reference.repository));
        others.sort_by_key(|backup| Reverse(backup.time));
        let Some(index) = choose(&others, &source.config_id, restored.as_deref()) else {
            let message = match warnings.first() {
                _ if !source.config_id.is_empty() => "no saved config store has this ID; --dry-run lists them".to_owned(),
                Some(fault) => format!("the repository has no readable config store of another cluster: {fault}"),
                None => "the repository has no config store of another cluster; to restore single guests, add it with \
                    'pvesm add restic'"
                    .to_owned(),
            };
            return Err(Error::new(Code::NotFound, Reason::Archive, message));
        };
        let config = others.remove(index);
        let restores_config = restored.as_ref() != Some(&config.reference.repository);
        let saved = repository.config_store(&config.reference).await?;

        let members = match node.cluster_conf().await {
            Some(conf) => conf.nodes.iter().map(|member| member.name.to_string()).collect(),
            None => BTreeSet::from([node.name.to_string()]),
        };
        let successor = Successor { store: &current, members: &members };
        let mut files = Snapshot::new();
        if restores_config {
            let has_directory = |path: &str| node.root.as_path().join(path.trim_start_matches('/')).is_dir();
            files = successor.adapt(saved.clone(), has_directory, &mut warnings)?;
        }
        let storage = successor.add_storage(&mut files, &Labels::of(&config.labels).storage, source)?;
        warnings.extend(successor.unknown_nodes(&files));

        let (guests, taken) = lost::guests(&saved, &current, &listing, &storage);
        if restores_config && !taken.is_empty() {
            let message = format!(
                "guests of this cluster have the VMIDs of lost ones, and would get their permissions, firewall rules and HA \
                 settings: {}; give them other VMIDs; nothing was changed",
                abridged(taken.iter(), NAMED_MAX)
            );
            return Err(Error::new(Code::AlreadyExists, Reason::GuestExists, message));
        }
        let unknown = lost::unknown_repositories(&guests, &listing, config.time);
        if restores_config && !unknown.is_empty() {
            warnings.push(format!(
                "these repositories have later backups of guests that the saved config store lacks: {}; restore them with \
                 qmrestore or 'pct restore' if they are of this cluster",
                abridged(unknown.iter(), NAMED_MAX)
            ));
        }
        Ok(Self {
            repository,
            config,
            others,
            restores_config,
            storage,
            files,
            current,
            is_standalone,
            members,
            guests,
            warnings,
        })
    }
}

/// The index of the copy with this `id`; or else of the last one of the `restored` cluster, or of the cluster that saved last.
/// The copies are sorted by time, newest first.
fn choose(copies: &[Backup], id: &str, restored: Option<&str>) -> Option<usize> {
    if !id.is_empty() {
        return copies.iter().position(|copy| copy.reference.id == id);
    }
    let last = |repository: &str| {
        let own = copies.iter().enumerate().filter(|(_, copy)| copy.reference.repository == repository);
        own.max_by_key(|(_, copy)| Labels::of(&copy.labels).order()).map(|(index, _)| index)
    };
    restored.and_then(last).or_else(|| last(&copies.first()?.reference.repository))
}

#[cfg(test)]
mod tests {
    use quorate_backup::BackupRef;

    use super::*;

    #[test]
    fn a_wrong_clock_does_not_select_an_old_copy_and_a_repetition_stays_with_its_cluster() {
        let copies =
            [("b", "early", 1), ("a", "other", 1), ("b", "late", 2)].map(|(repository, id, serial)| Backup {
                reference: BackupRef { repository: repository.to_owned(), id: id.to_owned() },
                snapshot: String::new(),
                time: 0,
                labels: Labels { serial, ..Labels::default() }.into_map(),
                disks: Vec::new(),
                bytes: 0,
            });
        assert_eq!(choose(&copies, "", None), Some(2));
        assert_eq!(choose(&copies, "", Some("a")), Some(1));
        assert_eq!(choose(&copies, "early", Some("a")), Some(0));
        assert_eq!(choose(&copies, "none", None), None);
    }

    #[test]
    fn version_1_of_the_record_is_read_and_written_and_a_newer_one_is_rejected() {
        let stored = include_str!("../../../tests/data/recovery-v1.json").trim();
        assert_eq!(Record::parse(stored.as_bytes()).unwrap().encode(), stored);
        Record::parse(stored.replace(":1,", ":2,").as_bytes()).unwrap_err();
    }
}
