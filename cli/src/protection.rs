//! Waits until running VMs have a current synchronous replica again, after a migration or a drain. The copies do not depend on this.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    time::{Duration, Instant},
};

use quorate_proto::guest::v1::{
    GetStatusRequest, ListReplicationJobsRequest, ReplicationJob, ReplicationMode, ReplicationState,
    replication_job_service_client::ReplicationJobServiceClient,
};
use tonic::{Code, Status};

use crate::{
    client::Client,
    error::Error,
    exit::Exit,
    output::{note, warn},
};

/// The pause between two queries doubles from the first of these to the second, because most waits are short.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(20);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(300);
/// The wait ends when nothing has been copied for this long. had moves a replica off a drained node after 10 s, if it can.
const IDLE_MAX: Duration = Duration::from_secs(30);
/// After this many failed attempts, another one does not prolong the wait.
const FAILURES_MAX: u32 = 3;

/// What has just happened.
#[derive(Debug, Clone, Copy)]
pub(crate) enum After<'a> {
    /// This VM has migrated.
    Migration(u32),
    /// This node is drained, so a replica there protects nothing.
    Drain(&'a str),
}

/// Returns when the VMs are protected, or warns of those that are not about to be. Only Ctrl-C makes it fail.
pub(crate) async fn await_replicas(after: After<'_>, client: &Client) -> Result<(), Error> {
    let result = tokio::select! {
        result = poll(after, client) => result,
        _ = tokio::signal::ctrl_c() => {
            note("the copies continue; see 'pvesr status'");
            return Err(Error::Reported(Exit::Failed));
        }
    };
    // A user who may not see the jobs has none to wait for.
    let is_hidden = |status: &Status| matches!(status.code(), Code::PermissionDenied | Code::Unimplemented);
    if let Some(status) = result.err().filter(|status| !is_hidden(status)) {
        warn(format!("cannot check the replicas ({}); see 'pvesr status'", status.message()));
    }
    Ok(())
}

async fn poll(after: After<'_>, client: &Client) -> Result<(), Status> {
    let vmid = match after {
        After::Migration(vmid) => vmid,
        After::Drain(_) => 0,
    };
    let mut service = ReplicationJobServiceClient::new(client.channel())
        .max_decoding_message_size(crate::pvesm::RESPONSE_MAX);
    let (mut runs, mut last_copy) = (BTreeMap::new(), Instant::now());
    let mut pause = POLL_INTERVAL_MIN;
    loop {
        let request =
            client.with_new_deadline().request(ListReplicationJobsRequest { vmid, local_only: false });
        let jobs = service.list_replication_jobs(request).await?.into_inner().jobs;
        let mut waiting = Vec::new();
        for job in &jobs {
            let Some(cause) = lack(job, after) else { continue };
            if !job.source_unreachable
                && let Entry::Vacant(entry) = runs.entry(job.vmid)
                && *entry.insert(is_running(job.vmid, client).await?)
            {
                note(format!(
                    "waiting until guest {} is protected again; Ctrl-C ends only the wait",
                    job.vmid
                ));
            }
            if runs.get(&job.vmid) == Some(&true) {
                waiting.push(format!("guest {} is not protected: {cause}; see 'pvesr status'", job.vmid));
                if job.state() == ReplicationState::Syncing && job.failures < FAILURES_MAX {
                    last_copy = Instant::now();
                }
            }
        }
        if waiting.is_empty() || last_copy.elapsed() > IDLE_MAX {
            waiting.iter().for_each(warn);
            return Ok(());
        }
        tokio::time::sleep(pause).await;
        pause = POLL_INTERVAL_MAX.min(2 * pause);
    }
}

/// Why an active synchronous job does not protect its VM, as a clause.
fn lack(job: &ReplicationJob, after: After<'_>) -> Option<String> {
    let target = &job.target;
    match job.state() {
        _ if job.mode() != ReplicationMode::Sync => None,
        ReplicationState::Disabled | ReplicationState::Removing => None,
        _ if matches!(after, After::Drain(node) if node == target.as_str()) => {
            Some(format!("no other node has taken its replica from node '{target}'"))
        }
        ReplicationState::Current => None,
        _ => Some(format!("its replica on node '{target}' is not current")),
    }
}

async fn is_running(vmid: u32, client: &Client) -> Result<bool, Status> {
    let request = client.with_new_deadline().request(GetStatusRequest { vmid, ..Default::default() });
    Ok(client.guests().get_status(request).await?.into_inner().status.is_some_and(|status| status.pid != 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_current_replica_outside_the_drained_node_ends_the_wait_of_an_active_job() {
        use ReplicationMode::{Scheduled, Sync};
        use ReplicationState::{Current, Disabled, Stale, Syncing};
        for (mode, state, after, waits) in [
            (Sync, Current, After::Migration(100), false),
            (Sync, Stale, After::Migration(100), true),
            (Sync, Current, After::Drain("hp2"), true),
            (Sync, Syncing, After::Drain("hp1"), true),
            (Sync, Current, After::Drain("hp1"), false),
            (Sync, Disabled, After::Drain("hp2"), false),
            (Scheduled, Syncing, After::Drain("hp2"), false),
        ] {
            let target = "hp2".to_owned();
            let job = ReplicationJob { mode: mode.into(), state: state.into(), target, ..Default::default() };
            assert_eq!(lack(&job, after).is_some(), waits, "{job:?}, {after:?}");
        }
    }
}
