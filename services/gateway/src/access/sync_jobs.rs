//! The jobs in `jobs.cfg` that synchronize a directory on a schedule: their editor and their scheduler.
//!
//! The scheduler stores nothing. A synchronization is idempotent, so it is harmless if two nodes run one event during a change of
//! the membership, and the next event makes up for one that no node has run.

use std::{sync::Arc, time::Duration};

use jiff::{Timestamp, tz::TimeZone};
use quorate_client::Contention;
use quorate_daemon::client::{DEADLINE, deadline};
use quorate_formats::{
    access::Privilege::{PermissionsModify, RealmAllocate, RealmAllocateUser, SysAudit, UserModify},
    jobs::{
        events::next_after,
        realm_sync::{KIND, SyncJob},
    },
    paths::JOBS_CFG,
    settings::excerpt,
    syntax::section::{self, Section, SectionConfig},
};
use quorate_proto::{
    access::v1 as api,
    quorum::v1::{GetStatusRequest, quorum_node::State, quorum_service_client::QuorumServiceClient},
};
use quorate_task::Spec;
use tonic::Status;

use super::{
    Actor,
    actor::GROUPS,
    realms::realm_path,
    sync::{self, directory},
};
use crate::{auth::login::Logins, error::Error, node::LocalNode};

/// How often the scheduler looks for due jobs, which is also the most that a run is late.
const TICK: Duration = Duration::from_secs(10);
/// Maximum length of an ID, in bytes.
const ID_MAX: usize = 64;
/// Maximum length of a value, in bytes.
const VALUE_MAX: usize = 512;

fn unknown(id: &str) -> Error {
    Error::EntryUnknown { kind: "realm-sync job", id: excerpt(id) }
}

fn parse(text: &str) -> Result<SectionConfig, Error> {
    section::parse(text)
        .map_err(|error| Error::invalid_field("settings", format!("{JOBS_CFG}: {error}; repair it first")))
}

/// The jobs in this node's replica.
async fn sections(node: &LocalNode) -> Result<Vec<Section>, Error> {
    let text = node.store.get(JOBS_CFG).await?.map(|file| file.text()).unwrap_or_default();
    Ok(parse(&text)?.iter().filter(|section| section.kind == KIND).cloned().collect())
}

/// The time of a job's first run after `time`, in Unix seconds.
fn next_run(job: &SyncJob, time: i64) -> Option<i64> {
    next_after(&job.schedule, time, &TimeZone::system()).filter(|_| job.is_enabled)
}

pub(super) async fn list(
    actor: &Actor,
    _: api::ListRealmSyncJobsRequest,
) -> Result<api::ListRealmSyncJobsResponse, Error> {
    let (accounts, mut jobs) = (actor.accounts().await?, Vec::new());
    for section in sections(&actor.logins.node).await? {
        if !actor.has_any(&realm_path(section.get("realm").unwrap_or_default()), &[RealmAllocate, SysAudit]) {
            continue;
        }
        let job = SyncJob::of(&section).and_then(|job| {
            directory(&accounts.realms, &job.realm).map_err(|error| error.to_string())?;
            Ok(job)
        });
        let next = job.as_ref().ok().and_then(|job| next_run(job, Timestamp::now().as_second()));
        jobs.push(api::RealmSyncJob {
            id: section.name,
            settings: section.settings.into_iter().rev().collect(),
            next_run: next.map(|seconds| prost_types::Timestamp { seconds, nanos: 0 }),
            problem: job.err().unwrap_or_default(),
        });
    }
    Ok(api::ListRealmSyncJobsResponse { jobs })
}

/// Changes the file by compare-and-swap. A job runs as root, without the check against privilege escalation that a user's own
/// synchronization passes, so the caller must be able to grant anything.
async fn change(
    actor: &Actor,
    message: String,
    edit: impl Fn(&mut SectionConfig) -> Result<(), Error>,
) -> Result<(), Error> {
    actor.require("/", PermissionsModify)?;
    actor.require(GROUPS, UserModify)?;
    let (node, mut contention) = (&actor.logins.node, Contention::default());
    loop {
        let (text, version) = node
            .store
            .get_linearizable(JOBS_CFG)
            .await?
            .map(|file| (file.text(), file.version))
            .unwrap_or_default();
        let mut file = parse(&text)?;
        edit(&mut file)?;
        match node.store.compare_and_swap(JOBS_CFG, file.to_string(), version).await {
            Err(error) if error.is_conflict() && contention.retry().await => {}
            Err(error) => return Err(error.into()),
            Ok(_) => break,
        }
    }
    node.log(&actor.log_name(), &message).await;
    Ok(())
}

/// Applies a request to the file, and returns the job.
fn edited(file: &mut SectionConfig, request: &api::SetRealmSyncJobRequest) -> Result<SyncJob, Error> {
    let (id, invalid) = (&request.id, |cause: String| Error::invalid_field("settings", cause));
    let is_own = |section: &Section| section.kind == KIND && section.name == *id;
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
    if !request.add {
        file.iter().find(|section| is_own(section)).ok_or_else(|| unknown(id))?;
    } else if id.is_empty() || id.len() > ID_MAX || !id.chars().all(is_plain) {
        return Err(Error::invalid_field(
            "id",
            format!("expected 1 to {ID_MAX} letters, digits, '.', '_' or '-'"),
        ));
    } else if file.iter().any(|section| section.name == *id) {
        return Err(Error::EntryExists { kind: "job", id: id.clone() });
    }
    let section = file.find_or_insert(is_own, Section::new(KIND, id));
    for (key, value) in request.settings.iter().collect::<std::collections::BTreeMap<_, _>>() {
        if value.len() > VALUE_MAX || value.contains(char::is_control) {
            return Err(invalid(format!(
                "invalid {}: expected one line of at most {VALUE_MAX} bytes",
                excerpt(key)
            )));
        }
        section.set(key, value.trim());
    }
    SyncJob::of(section).map_err(invalid)
}

pub(super) async fn set(
    actor: &Actor,
    request: api::SetRealmSyncJobRequest,
) -> Result<api::SetRealmSyncJobResponse, Error> {
    let accounts = actor.accounts().await?;
    let message =
        format!("realm-sync job {} was {}", request.id, if request.add { "added" } else { "updated" });
    let edit = |file: &mut SectionConfig| {
        let job = edited(file, &request)?;
        actor.require(&realm_path(&job.realm), RealmAllocateUser)?;
        directory(&accounts.realms, &job.realm).map(drop)
    };
    change(actor, message, edit).await.map(|()| api::SetRealmSyncJobResponse {})
}

pub(super) async fn delete(
    actor: &Actor,
    request: api::DeleteRealmSyncJobRequest,
) -> Result<api::DeleteRealmSyncJobResponse, Error> {
    let id = request.id;
    let edit = |file: &mut SectionConfig| {
        file.remove_matching(|section| section.kind == KIND && section.name == id)
            .then_some(())
            .ok_or_else(|| unknown(&id))
    };
    change(actor, format!("realm-sync job {id} was removed"), edit)
        .await
        .map(|()| api::DeleteRealmSyncJobResponse {})
}

/// Whether this node runs the jobs: it can write, and no member has a lower node ID.
async fn is_runner(node: &LocalNode) -> bool {
    let mut quorum = QuorumServiceClient::new(node.daemons.channel("quorumd"));
    let status = quorum.get_status(deadline(GetStatusRequest::default(), DEADLINE)).await;
    // A node outside a cluster has no members.
    let status = status.ok().and_then(|response| response.into_inner().status).unwrap_or_default();
    !status.nodes.iter().any(|other| other.state() == State::Member && other.node_id < status.node_id)
        && node.store.is_writable().await
}

/// Runs the jobs that have an event after `since` and up to `now`. A failure is recorded as a failed task.
async fn run_due(logins: &Arc<Logins>, since: i64, now: i64) -> Result<(), Error> {
    let sections = sections(&logins.node).await?;
    let jobs = sections.iter().filter_map(|section| SyncJob::of(section).ok());
    let due: Vec<SyncJob> = jobs.filter(|job| next_run(job, since).is_some_and(|time| time <= now)).collect();
    if due.is_empty() || !is_runner(&logins.node).await {
        return Ok(());
    }
    for SyncJob { realm, options, .. } in due {
        let request = api::SyncRealmRequest {
            id: realm.clone(),
            options: options.into_iter().collect(),
            dry_run: false,
        };
        if let Err(error) = sync::run(&Actor::root(logins, "SyncRealm"), request).await {
            let status = Status::from(error);
            let task = logins.recorder.begin(Spec::new(sync::TASK, realm), quorate_task::ROOT).await;
            task.finish(Err(&status)).await;
        }
    }
    Ok(())
}

/// Runs the jobs at their times. It never returns.
pub(crate) async fn schedule(logins: Arc<Logins>) {
    let mut since = Timestamp::now().as_second();
    loop {
        tokio::time::sleep(TICK).await;
        let now = Timestamp::now().as_second();
        match run_due(&logins, since, now).await {
            Ok(()) => since = now,
            // The events stay due until the file can be read. `pvecm doctor` reports both causes: configd and the file's syntax.
            Err(error) => tracing::debug!(%error, "cannot read the realm-sync jobs"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_edit_keeps_other_jobs_and_cannot_take_their_id_or_add_lines() {
        let mut file = parse("vzdump: nightly\n\tall 1\n").unwrap();
        let mut set = |id: &str, add, settings: &[(&str, &str)]| {
            let settings =
                settings.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
            let mut copy = file.clone();
            let is_valid =
                edited(&mut copy, &api::SetRealmSyncJobRequest { id: id.to_owned(), settings, add }).is_ok();
            if is_valid {
                file = copy;
            }
            is_valid
        };
        let job = [("realm", "corp"), ("schedule", "daily"), ("scope", "users")];
        assert!(!set("nightly", true, &job) && !set("nightly", false, &job) && !set("a b", true, &job));
        assert!(set("a", true, &job) && !set("a", true, &job));
        assert!(!set("a", false, &[("comment", "a\n\tscope both")]) && !set("a", false, &[("a\n", "b")]));
        assert!(!set("a", false, &[("schedule", "")]) && set("a", false, &[("scope", "")]));
        let text = file.to_string();
        assert!(
            text.starts_with("vzdump: nightly\n\tall 1\n")
                && text.contains("realm corp")
                && !text.contains("scope"),
            "{text}"
        );
    }
}
