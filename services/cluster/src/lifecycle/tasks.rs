//! The methods of `ClusterService` that are tasks, and what becomes of those tasks when clusterd restarts.

use bytes::Bytes;
use prost::Message;
use quorate_proto::gateway::v1 as api;
use quorate_task::{Methods, Recorder, Spec, Style, Task};
use tonic::Status;

use super::{
    join::{self, journal::JoinJournal},
    separate::{self, journal::SeparationJournal},
};
use crate::{LocalNode, lifecycle::journal::Journal as _};

const CREATE: &str = "ClusterService/CreateCluster";
const JOIN: &str = "ClusterService/JoinCluster";
const REMOVE: &str = "ClusterService/RemoveNode";
const SEPARATE: &str = "ClusterService/SeparateNode";

// The types of the journaled operations, which are also their resume keys.
const JOIN_TYPE: &str = "clusterjoin";
const SEPARATE_TYPE: &str = "clusterseparate";

/// The table of long methods.
pub(crate) struct LongMethods;

fn decode<M: Message + Default>(message: Bytes) -> Option<M> {
    M::decode(message).ok()
}

fn resumable(kind: &str) -> Spec {
    Spec { resume_key: kind.to_owned(), ..Spec::new(kind, "") }
}

/// Logs what a response reports.
fn report(method: &str, task: &Task, response: Bytes) -> Option<()> {
    let (lines, warnings) = match method {
        CREATE => (Vec::new(), decode::<api::CreateClusterResponse>(response)?.warnings),
        JOIN => {
            let step: api::JoinClusterResponse = decode(response)?;
            (vec![step.message], step.warnings)
        }
        REMOVE => {
            let removed: api::RemoveNodeResponse = decode(response)?;
            ([removed.steps, removed.hints].concat(), Vec::new())
        }
        SEPARATE => {
            let separated: api::SeparateNodeResponse = decode(response)?;
            ([separated.steps, separated.hints].concat(), separated.warnings)
        }
        _ => return None,
    };
    lines.iter().for_each(|line| task.log(line));
    warnings.iter().for_each(|warning| task.warn(warning));
    Some(())
}

#[tonic::async_trait]
impl Methods for LongMethods {
    fn style(&self, method: &str) -> Option<Style> {
        [CREATE, JOIN, REMOVE, SEPARATE].contains(&method).then_some(Style::Detached)
    }

    /// A dry run is not a task. Nothing of a join's request is recorded, as it has a token or a password.
    async fn describe(&self, method: &str, request: Bytes) -> Option<Spec> {
        let (is_dry_run, spec) = match method {
            CREATE => {
                let request: api::CreateClusterRequest = decode(request)?;
                (request.validate_only, Spec::new("clustercreate", request.cluster_name))
            }
            JOIN => (decode::<api::JoinClusterRequest>(request)?.validate_only, resumable(JOIN_TYPE)),
            REMOVE => {
                let request: api::RemoveNodeRequest = decode(request)?;
                (request.validate_only, Spec::new("clusterdelnode", request.node))
            }
            SEPARATE => {
                (decode::<api::SeparateNodeRequest>(request)?.validate_only, resumable(SEPARATE_TYPE))
            }
            _ => return None,
        };
        (!is_dry_run).then_some(spec)
    }

    fn observe(&self, method: &str, task: &Task, response: Bytes) -> Result<(), Status> {
        report(method, task, response);
        Ok(())
    }
}

/// Whether [`resume`] is responsible for this recovered task.
pub(crate) fn is_journaled(task: &Task) -> bool {
    [JOIN_TYPE, SEPARATE_TYPE].contains(&task.resume_key().as_str())
}

/// Resumes an interrupted separation or join, as part of its task. A task that has no journal fails.
pub(crate) async fn resume(node: &LocalNode, recorder: &Recorder, mut tasks: Vec<Task>) {
    let (root, shutdown) = (&node.root, &node.shutdown);
    // The oldest of a type: a later one was about to be rejected as busy.
    let mut take = |kind: &str, has_journal: bool| {
        let at = tasks.iter().position(|task| has_journal && task.resume_key() == kind)?;
        Some(tasks.remove(at))
    };
    let separation = take(SEPARATE_TYPE, matches!(SeparationJournal::read(root), Ok(Some(_))));
    let joining = take(JOIN_TYPE, matches!(JoinJournal::read(root), Ok(Some(_))));
    let interrupted = recorder.interrupted("check 'pvecm status' before you retry");
    for task in tasks {
        task.finish(Err(&interrupted)).await;
    }

    within(separation.as_ref(), separate::journal::resume(node, shutdown.clone())).await;
    let is_separated = matches!(SeparationJournal::read(root), Ok(None));
    end(node, separation, is_separated, &interrupted).await;

    within(joining.as_ref(), join::journal::resume(node, shutdown.clone())).await;
    let is_joined = matches!(JoinJournal::read(root), Ok(None)) && node.local_conf().is_some();
    end(node, joining, is_joined, &interrupted).await;
}

async fn within(task: Option<&Task>, work: impl Future<Output = ()>) {
    let Some(task) = task else { return work.await };
    task.log("resuming after a restart of clusterd");
    task.scope(work).await;
}

/// A task that the shutdown has cut short is left for the next run.
async fn end(node: &LocalNode, task: Option<Task>, is_complete: bool, interrupted: &Status) {
    if let Some(task) = task.filter(|_| is_complete || !node.shutdown.is_cancelled()) {
        task.finish(if is_complete { Ok(()) } else { Err(interrupted) }).await;
    }
}
