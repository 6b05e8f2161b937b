//! The rolling update: the I/O around [`update_core`], which makes all decisions.
//!
//! | module | holds |
//! |---|---|
//! | `service` | `UpdateService`: plans, and the operator's requests |
//! | `driver` | the loop that runs on every node, and the metrics |
//! | `observe` | the facts: health of the nodes, maintenance, the boot |
//! | `locks` | config locks that no task holds |
//! | `job` | update and reboot commands, in a process that outlives clusterd |
//! | `package` | the package file that the nodes copy and install |
//! | `task` | the task, which mirrors the stored log |
//! | `convert` | the record as gRPC messages |

mod convert;
mod driver;
pub mod job;
mod locks;
mod observe;
mod package;
mod service;
mod task;

use std::sync::Arc;

use quorate_client::File;
use quorate_daemon::Daemon;
use quorate_task::{Recorder, Task};
use quorate_types::Reason;
use update_core::{PATH, Record};

use crate::{
    LocalNode,
    error::{Error, Result},
    floating::Floating,
    read_cache,
};

/// This node's part in rolling updates. Cheap to clone.
#[derive(Clone)]
pub struct Updates {
    node: Arc<LocalNode>,
    recorder: Recorder,
    floating: Floating,
    jobs: job::Jobs,
    /// Why the last attempt to copy the update's package has failed.
    copy_failure: Arc<parking_lot::Mutex<Option<String>>>,
    metrics: driver::Metrics,
}

impl Updates {
    /// Registers the metrics; nothing runs yet.
    #[must_use]
    pub fn new(daemon: &Daemon, node: Arc<LocalNode>, recorder: Recorder, floating: Floating) -> Self {
        let jobs = job::Jobs::new(&node.root, daemon.manager.is_present());
        Self {
            node,
            recorder,
            floating,
            jobs,
            copy_failure: Arc::default(),
            metrics: driver::Metrics::register(daemon),
        }
    }

    /// Continues the tasks of rolling updates among the recovered ones, and returns the others.
    #[must_use]
    pub fn recover(&self, recovered: Vec<Task>) -> Vec<Task> {
        let (own, others): (Vec<_>, Vec<_>) =
            recovered.into_iter().partition(|it| it.upid().kind == task::TYPE);
        for task in own {
            self.mirror(task, None);
        }
        others
    }

    /// The cluster's latest record and its version. Needs quorum.
    async fn latest(&self) -> Result<Option<(Record, u64)>> {
        parse(self.node.store.get_linearizable(PATH).await?)
    }
}

/// The record in this node's replica.
pub(crate) async fn stored(node: &LocalNode) -> Result<Option<Record>> {
    Ok(parse(read_cache::get(&node.store, PATH).await?)?.map(|(record, _)| record))
}

fn parse(file: Option<File>) -> Result<Option<(Record, u64)>> {
    let Some(file) = file else { return Ok(None) };
    match Record::parse(&file.content) {
        Ok(record) => Ok(Some((record, file.version))),
        Err(quorate_state::Error::Newer(newer)) => Err(newer.into()),
        Err(quorate_state::Error::Invalid(error)) => {
            let message = format!(
                "{PATH} is damaged: {error}; delete it with 'pvecm cfg rm {PATH}', and check 'pvecm maintenance status'"
            );
            Err(Error::precondition(Reason::UpdateStateDamaged, message))
        }
    }
}

/// Whether an error is about the record's content, not about reaching the config store.
pub(crate) fn is_unusable(error: &Error) -> bool {
    matches!(error.reason(), Some(Reason::UpdateStateDamaged | Reason::StateFormatNewer))
}
