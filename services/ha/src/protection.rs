//! Gathers the inputs of the guests' [verdicts](ha_core::verdict), and remembers since when each guest has lacked protection.

use std::{collections::BTreeMap, sync::Arc};

use ha_core::{
    Sid,
    verdict::{Protection, Situation, Verdict},
};
use parking_lot::Mutex;
use quorate_daemon::clock;
use quorate_proto::ha::v1::{self as api, protection::State};
use tokio::sync::watch;

use crate::{
    fencing,
    mirror::Snapshot,
    status::{StatusView, time},
};

/// The most guests that the warnings of one response name.
const WARNINGS_MAX: usize = 20;

/// The source of [`Report`]s; cheap to clone.
#[derive(Clone)]
pub(crate) struct Assessor {
    views: watch::Receiver<StatusView>,
    /// When each guest was first seen without protection, in Unix seconds.
    noticed: Arc<Mutex<BTreeMap<Sid, u64>>>,
}

/// The verdicts on all resources, and their inputs.
pub(crate) struct Report {
    pub(crate) view: StatusView,
    /// That of the view, with what replication may assume of the cluster.
    pub(crate) snapshot: Snapshot,
    unplaced: Arc<BTreeMap<u32, String>>,
    pub(crate) verdicts: BTreeMap<Sid, Verdict>,
}

impl Assessor {
    pub(crate) fn new(views: watch::Receiver<StatusView>) -> Self {
        Self { views, noticed: Arc::default() }
    }

    /// The current verdicts, given the guests that have no place in the failover plans.
    pub(crate) fn report(&self, unplaced: Arc<BTreeMap<u32, String>>) -> Report {
        let view = self.views.borrow().clone();
        self.assess(view, unplaced, clock::now())
    }

    pub(crate) fn assess(&self, view: StatusView, unplaced: Arc<BTreeMap<u32, String>>, now: u64) -> Report {
        let inventory = view.snapshot.inventory.in_cluster(view.cluster.replication);
        let snapshot = Snapshot { inventory, ..Snapshot::clone(&view.snapshot) };
        let mut report = Report { view, snapshot, unplaced, verdicts: BTreeMap::new() };
        let mut noticed = self.noticed.lock();
        let before = std::mem::take(&mut *noticed);
        let situation = report.situation();
        let verdict = |&sid: &Sid| {
            let mut verdict = situation.verdict(sid, fencing::exemption(&fencing::of(&report.snapshot, sid)));
            let first = before.get(&sid).copied();
            if verdict.protection.is_lacking() {
                let first = *noticed.entry(sid).insert_entry(first.unwrap_or(now)).get();
                verdict.since = verdict.since.or(Some(first));
            } else if verdict.protection == Protection::Unknown {
                noticed.extend(first.map(|first| (sid, first)));
            }
            (sid, verdict)
        };
        let verdicts = report.snapshot.files.resources().keys().map(verdict).collect();
        report.verdicts = verdicts;
        report
    }
}

impl Report {
    pub(crate) fn situation(&self) -> Situation<'_> {
        let cluster = &self.view.cluster;
        Situation {
            files: &self.snapshot.files,
            inventory: &self.snapshot.inventory,
            is_quorate: cluster.quorate,
            is_two_node: cluster.is_two_node,
            nodes: &cluster.nodes,
            members: &cluster.members,
            health: &self.view.health,
            quorum_loss: &cluster.quorum_loss,
            unplaced: &self.unplaced,
        }
    }

    /// A sentence for each guest that needs an administrator, on `node` or, if that is empty, on any.
    pub(crate) fn warnings(&self, node: &str) -> Vec<String> {
        let mut all = self.verdicts.iter().filter(|(sid, verdict)| {
            matches!(verdict.protection, Protection::Unprotected(_) | Protection::Blocked | Protection::Error)
                && (node.is_empty() || self.snapshot.files.owner(**sid) == Some(node))
        });
        let warning =
            |(sid, verdict): (&Sid, &Verdict)| format!("{}; {}", sentence(*sid, verdict), verdict.remedy);
        let mut warnings: Vec<String> = all.by_ref().take(WARNINGS_MAX).map(warning).collect();
        let more = all.count();
        warnings.extend(
            (more > 0).then(|| format!("{more} more guests are not protected; see 'ha-manager status'")),
        );
        warnings
    }
}

/// A verdict without its remedy.
pub(crate) fn sentence(sid: Sid, verdict: &Verdict) -> String {
    let state = if verdict.protection == Protection::Error {
        "in the error state"
    } else {
        verdict.protection.word()
    };
    let since = verdict.since.and_then(time).map(|since| format!(" since {since}")).unwrap_or_default();
    format!("{sid} is {state}{since}: {}", verdict.reason)
}

/// A verdict as an API message.
pub(crate) fn message(verdict: &Verdict) -> api::Protection {
    let state = match verdict.protection {
        Protection::Protected => State::Protected,
        Protection::Unprotected(_) => State::Unprotected,
        Protection::Pending => State::Pending,
        Protection::Recovering => State::Recovering,
        Protection::Blocked => State::Blocked,
        Protection::Error => State::Error,
        Protection::Stopped => State::Stopped,
        Protection::Ignored => State::Ignored,
        Protection::Unknown => State::Unknown,
    };
    api::Protection {
        state: state.into(),
        since: verdict.since.and_then(time),
        reason: verdict.reason.clone(),
        remedy: verdict.remedy.clone(),
    }
}
