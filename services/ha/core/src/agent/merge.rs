//! The agent's split-brain recovery, after two histories of the config store have merged.
//!
//! A merge discards the writes of one side, even if that side has recovered guests after an override. The agent of that side
//! kills those guests, and does not renew while one is alive, so the guards kill them if that fails. With `two_node`, such a
//! merge follows any split, so no agent starts or migrates a guest for the takeover time after the nodes have met.

use std::collections::BTreeSet;

use crate::{files::Files, sid::Sid, status::agent_path, times::Moment};

/// This node's quorum.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Quorum {
    /// It has none, or that is unknown.
    None,
    /// Both nodes of a cluster with `two_node` are members.
    WholePair,
    /// Any other quorum.
    #[default]
    Other,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Merge {
    quorum: Quorum,
    /// Until then, the other node may still run guests that a merge has returned to this one.
    hold_end: Moment,
    /// The guests that this node owned in a discarded history.
    owned: BTreeSet<Sid>,
    /// They are watched until then: the snapshot that shows the loss may not have all configs yet.
    watch_end: Moment,
}

impl Merge {
    /// `end` is the takeover time from now.
    pub(super) fn set_quorum(&mut self, end: Moment, quorum: Quorum) {
        if std::mem::replace(&mut self.quorum, quorum) != quorum && quorum == Quorum::WholePair {
            self.hold_end = end;
        }
    }

    /// Within one history, the version of a node's file never falls. An empty store is no history.
    pub(super) fn compare(&mut self, end: Moment, node: &str, before: &Files, after: &Files) {
        let path = agent_path(node);
        if (1..before.version(&path)).contains(&after.version(&path)) {
            self.owned.extend(before.resources().keys().filter(|sid| before.owner(**sid) == Some(node)));
            self.watch_end = end;
        }
    }

    /// Whether a merge has given a guest of this node to another.
    pub(super) fn has_lost(&self, node: &str, sid: Sid, files: &Files) -> bool {
        self.owned.contains(&sid) && files.owner(sid).is_some_and(|owner| owner != node)
    }

    /// Call it only while no lost guest runs.
    pub(super) fn expire(&mut self, now: Moment) {
        if now >= self.watch_end {
            self.owned.clear();
        }
    }

    /// Whether a guest may be started or migrated.
    pub(super) fn may_launch(&self, now: Moment) -> bool {
        self.quorum != Quorum::None && now >= self.hold_end
    }

    pub(super) fn hold_end(&self) -> Moment {
        self.hold_end
    }
}
