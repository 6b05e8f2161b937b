//! The events that configd itself writes to the cluster log.

use std::{collections::BTreeSet, fmt, path::PathBuf};

use config_store_core::status::LogDraft;
use quorate_types::NodeId;

use super::Status;

/// An event for the cluster's operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LogEvent {
    /// This daemon started.
    Started,
    /// This node has quorum from now on.
    QuorumGained,
    /// This node has no quorum any more.
    QuorumLost,
    /// The membership changed.
    NodesChanged {
        /// Names of the nodes that joined.
        joined: Vec<String>,
        /// Names of the nodes that left.
        left: Vec<String>,
        /// Names of the nodes that are online now.
        online: Vec<String>,
    },
    /// The cluster's tree replaced this node's.
    Synchronized {
        /// The version before.
        from: u64,
        /// The version now.
        version: u64,
    },
    /// This node's store could not be read and was moved away; the cluster fills a new one.
    StoreDamaged {
        /// Path of the archived store.
        path: PathBuf,
    },
    /// The store that is in use is damaged.
    DamageFound {
        /// The affected file and the kind of corruption.
        damage: String,
    },
    /// The damaged store was rewritten from memory.
    StoreRewritten {
        /// Path of the archived store.
        kept: PathBuf,
    },
    /// datacenter.cfg was written with a validation error.
    DatacenterInvalid {
        /// The file, the key, the cause and the remedy.
        error: String,
    },
    /// This node's diverged writes were saved as a conflict copy.
    ConflictKept {
        /// The number of entries.
        entries: usize,
    },
    /// A corosync.conf was rolled back to the previous one.
    ConfRolledBack {
        /// `config_version` of the file that was rolled back.
        version: u64,
        /// The reason.
        reason: String,
    },
    /// This node's local corosync.conf was newer, and has replaced the store's.
    LocalConfPublished {
        /// Its `config_version`.
        version: u64,
        /// The members that it omits.
        dropped: Vec<String>,
    },
    /// An edit of the local corosync.conf was discarded.
    LocalConfReplaced {
        /// This node.
        node: String,
        /// `config_version` of the file that replaced it.
        by: u64,
        /// The reason.
        reason: String,
        /// Path of the copy of the edit.
        kept: PathBuf,
    },
}

impl LogEvent {
    /// The syslog priority: 3 (error) to 5 (notice) for events that need attention, otherwise 6 (info).
    fn priority(&self) -> u32 {
        match self {
            Self::StoreDamaged { .. } | Self::DamageFound { .. } => 3,
            Self::ConflictKept { .. } | Self::ConfRolledBack { .. } | Self::StoreRewritten { .. } => 4,
            Self::DatacenterInvalid { .. } | Self::LocalConfReplaced { .. } => 4,
            Self::LocalConfPublished { dropped, .. } if !dropped.is_empty() => 4,
            Self::QuorumLost | Self::LocalConfPublished { .. } => 5,
            Self::NodesChanged { left, .. } if !left.is_empty() => 5,
            _ => 6,
        }
    }
}

impl fmt::Display for LogEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Started => f.write_str("starting cluster log"),
            Self::QuorumGained => f.write_str("node has quorum"),
            Self::QuorumLost => f.write_str("node lost quorum"),
            Self::NodesChanged { joined, left, online } => {
                for (names, what) in [(joined, "joined"), (left, "left")] {
                    if !names.is_empty() {
                        write!(f, "{what}: {}; ", names.join(", "))?;
                    }
                }
                write!(f, "online: {}", online.join(", "))
            }
            Self::Synchronized { from, version } => {
                write!(
                    f,
                    "config store synchronized from the cluster to version {version}, from version {from}"
                )
            }
            Self::StoreDamaged { path } => {
                write!(
                    f,
                    "the corrupt store was archived as {} and is being resynchronized from the cluster",
                    path.display()
                )
            }
            Self::DatacenterInvalid { error } => f.write_str(error),
            Self::DamageFound { damage } => write!(f, "the store is corrupt: {damage}"),
            Self::StoreRewritten { kept } => {
                write!(f, "the store was rewritten; the corrupt one is archived as {}", kept.display())
            }
            Self::ConfRolledBack { version, reason } => {
                let back = version.saturating_add(1);
                write!(
                    f,
                    "corosync.conf of config_version {version} was rolled back: {reason}; the previous one is restored as version {back}"
                )
            }
            Self::LocalConfPublished { version, dropped } => {
                write!(
                    f,
                    "the newer local corosync.conf (config_version {version}) has replaced the cluster's"
                )?;
                if dropped.is_empty() {
                    return Ok(());
                }
                write!(
                    f,
                    "; it omits {}, which must stay powered off and still have the ring key",
                    dropped.join(", ")
                )
            }
            Self::LocalConfReplaced { node, by, reason, kept } => {
                let kept = kept.display();
                write!(
                    f,
                    "the local corosync.conf of {node} was rolled back to the cluster's config_version {by}: {reason}; it is kept as {kept}"
                )
            }
            Self::ConflictKept { entries } => {
                write!(
                    f,
                    "{entries} entries of a diverged history were saved as a conflict copy: see 'pvecm cfg conflicts' on this node"
                )
            }
        }
    }
}

impl Status {
    /// Writes an event to the cluster log.
    pub(crate) fn log_event(&self, event: &LogEvent) {
        let draft = LogDraft {
            ident: "root".to_owned(),
            tag: "cluster".to_owned(),
            pid: std::process::id(),
            priority: event.priority(),
            message: event.to_string(),
        };
        if let Err(error) = self.log(draft) {
            tracing::warn!(%error, "cannot write to the cluster log");
        }
    }

    /// Logs a membership change. Only the lowest of the nodes that stayed together does so.
    pub(super) fn log_membership_change(&self, own: Option<NodeId>, before: &[NodeId], now: &[NodeId]) {
        if !is_reporter(own, before, now) {
            return;
        }
        let name = |id: &NodeId| self.name_of(*id);
        let difference = |these: &[NodeId], those: &[NodeId]| -> Vec<String> {
            these.iter().filter(|id| !those.contains(id)).map(name).collect()
        };
        self.log_event(&LogEvent::NodesChanged {
            joined: difference(now, before),
            left: difference(before, now),
            online: now.iter().map(name).collect(),
        });
    }
}

fn is_reporter(own: Option<NodeId>, before: &[NodeId], now: &[NodeId]) -> bool {
    let stayed: BTreeSet<NodeId> = before.iter().filter(|id| now.contains(id)).copied().collect();
    own.is_some() && stayed.first().copied() == own
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(ids: &[u32]) -> Vec<NodeId> {
        ids.iter().map(|id| NodeId::new(*id).expect("not 0")).collect()
    }

    #[test]
    fn the_lowest_remaining_member_reports_the_change() {
        let reports = |own, before: &[u32], now: &[u32]| {
            is_reporter(ids(&[own]).first().copied(), &ids(before), &ids(now))
        };
        assert!(reports(2, &[2, 3], &[1, 2, 3]));
        assert!(!reports(3, &[2, 3], &[1, 2, 3]));
        assert!(!reports(1, &[], &[1, 2, 3]), "a joining node has no previous membership");
        assert!(reports(2, &[1, 2, 3], &[2, 3]));
        assert!(!reports(1, &[1, 2], &[]), "this node itself left");
    }

    #[test]
    fn joined_and_departed_nodes_are_named() {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let changed =
            LogEvent::NodesChanged { joined: names(&["c"]), left: names(&["b"]), online: names(&["a", "c"]) };
        assert_eq!(changed.to_string(), "joined: c; left: b; online: a, c");
    }
}
