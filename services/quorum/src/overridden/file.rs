//! Keeps an override across restarts of quorumd within one boot, since HA guests depend on its quorum.

use std::{
    collections::BTreeSet,
    fs,
    path::PathBuf,
    time::{Instant, SystemTime},
};

use quorate_daemon::{
    Root,
    atomic_file::{self, AtomicWrite},
    host_power,
};
use quorate_state::Format;
use serde::{Deserialize, Serialize};

use super::Overridden;
use crate::config::Role;

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    boot: String,
    cluster: String,
    votes: u32,
    since: SystemTime,
    ends: Option<SystemTime>,
    members: BTreeSet<u32>,
    #[serde(default)]
    participants: BTreeSet<u32>,
}

/// `run/quorate/quorum-override.json`.
pub(crate) struct OverrideFile {
    path: PathBuf,
    boot: String,
    stored: Option<Record>,
}

impl OverrideFile {
    /// An unreadable file holds no override.
    pub(crate) fn open(root: &Root) -> Self {
        let path = root.run_dir().join("quorum-override.json");
        let stored = fs::read(&path).ok().and_then(|content| Format::V1.parse(path.display(), &content).ok());
        Self { path, boot: host_power::boot_id(root), stored }
    }

    /// The previous daemon's override, suspended until the next ring.
    pub(crate) fn restore(&self, cluster: Option<&str>, configured: u32) -> Option<Overridden> {
        let applies =
            |it: &&Record| it.boot == self.boot && Some(&*it.cluster) == cluster && it.votes < configured;
        let Record { votes, since, ends, members, participants, .. } =
            self.stored.as_ref().filter(applies)?;
        let ends = match *ends {
            Some(end) => {
                Some((Instant::now().checked_add(end.duration_since(SystemTime::now()).ok()?)?, end))
            }
            None => None,
        };
        let mut restored = Overridden {
            since: *since,
            ends,
            members: members.clone(),
            participants: participants.clone(),
            ..Overridden::new(*votes, None)
        };
        restored.suspend();
        Some(restored)
    }

    /// Stores the current override, if it has changed.
    pub(crate) fn store(&mut self, role: &Role, current: Option<&Overridden>) {
        let record = current.zip(role.cluster()).map(|(current, cluster)| Record {
            boot: self.boot.clone(),
            cluster: cluster.to_owned(),
            votes: current.votes,
            since: current.since,
            ends: current.ends.map(|(_, end)| end),
            members: current.members.clone(),
            participants: current.participants.clone(),
        });
        if record == self.stored {
            return;
        }
        let written = match &record {
            Some(record) => serde_json::to_vec(&Format::V1.marked(record))
                .map_err(Into::into)
                .and_then(|content| AtomicWrite::new().no_sync().write(&self.path, content)),
            None => atomic_file::remove(&self.path),
        };
        match written {
            Ok(()) => self.stored = record,
            Err(error) => tracing::error!(%error, path = %self.path.display(), "cannot record the override"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_override_is_restored_only_in_its_boot_and_cluster_and_before_its_end() {
        let restored = |boot: &str, cluster, configured, ends| {
            let record =
                Format::V1.parse("fixture", include_bytes!("../../tests/data/override-v1.json")).unwrap();
            let file = OverrideFile {
                path: PathBuf::new(),
                boot: boot.to_owned(),
                stored: Some(Record { ends, ..record }),
            };
            file.restore(Some(cluster), configured).map(|it| it.votes())
        };
        assert_eq!(restored("b", "demo", 3, None), Some(1));
        assert_eq!(restored("c", "demo", 3, None), None);
        assert_eq!(restored("b", "other", 3, None), None);
        assert_eq!(restored("b", "demo", 1, None), None);
        assert_eq!(restored("b", "demo", 3, Some(SystemTime::UNIX_EPOCH)), None);
    }
}
