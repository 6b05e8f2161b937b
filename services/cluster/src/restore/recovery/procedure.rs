//! The steps of a recovery. The journal holds the request, with its secrets in the procedure's input.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use clusterd_base::NodeAccess;
use futures_util::future::join_all;
use prost::Message as _;
use prost_types::Any;
use quorate_client::Transaction;
use quorate_config_backup::{paths::vmid, saved::Labels};
use quorate_formats::{
    guest::VmConfig,
    paths::{RECOVERY, guest_config},
};
use quorate_proto::cluster::v1::{RecoveryResult, RecoverySource, RestoreResult};
use quorate_types::{Reason, Vmid};
use serde::{Deserialize, Serialize};
use tonic::Code;

use super::{
    super::{
        apply::Restore,
        hold::Hold,
        plan::{Plan, Selection},
    },
    LOCK,
    files::put,
    guest::Restorer,
    lost::Lost,
    placement::{self, Place},
    repository::Repository,
    survey::{Record, Survey},
};
use crate::{
    error::{Error, Result},
    procedure::{self, Context, Procedure, Runner, Store},
};

/// How many backups are opened at a time.
const READERS: usize = 8;
/// A guest's restore can take hours, and a procedure that has not saved lately does not resume.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// The configurations in the backups of the guests that are to be restored.
pub(super) type Configs = BTreeMap<Vmid, VmConfig>;

/// The journaled state of a recovery.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Recovery {
    /// The address of the backups.
    pub(super) repository: String,
    /// The storage for guests without their own; may be empty.
    pub(super) storage: String,
}

/// The resources of a recovery.
#[derive(Clone)]
pub(super) struct Env {
    pub(super) node: Arc<NodeAccess>,
    pub(super) runner: Runner,
}

impl Procedure for Recovery {
    const KIND: &'static str = "recovery";
    type Env = Env;

    fn description(&self) -> String {
        format!("recover a lost cluster from {}", self.repository)
    }

    fn locks(&self) -> Vec<String> {
        vec![LOCK.to_owned()]
    }

    async fn run(self, env: Env, context: Context) -> Result<Any> {
        let store = Store::from(env.node.store.clone()).as_user(context.user());
        if context.is_resumed() {
            tokio::select! {
                () = store.wait_ready() => {}
                () = context.cancelled() => {}
                _ = context.expired() => {}
            }
            context.check_resumable()?;
            context.check_not_cancelled()?;
        }
        let mut recovering = Box::pin(self.recover(&env, &store, &context));
        loop {
            context.save(&self).await?;
            if let Ok(result) = tokio::time::timeout(SAVE_INTERVAL, &mut recovering).await {
                return Ok(procedure::pack("RecoveryResult", &result?));
            }
        }
    }
}

impl Recovery {
    async fn recover(&self, env: &Env, store: &Store, context: &Context) -> Result<RecoveryResult> {
        let source = RecoverySource::decode(context.input().await?).map_err(Error::internal)?;
        // An interrupted import resumes by itself, and the survey then finds what is left.
        for (id, _) in env.runner.running::<Restore>() {
            let _ = env.runner.wait::<RestoreResult>(&id).await;
        }
        let mut survey = Survey::of(&env.node, &source).await?;
        survey.warnings.iter().for_each(|warning| context.warn(warning));
        let configs = read_configs(&survey.repository, &mut survey.guests, context).await?;
        import(env, store, context, &mut survey, &configs).await?;

        let restorer = Restorer { node: &env.node, store, context };
        // This also keeps the VMIDs of the guests that cannot be restored from being offered to new ones.
        for guest in &survey.guests {
            restorer.claim(guest).await?;
        }
        let mut places = placement::plan(&env.node, context, &mut survey, &configs, &self.storage).await?;
        let mut queues: BTreeMap<String, Vec<(&mut Lost, Place)>> = BTreeMap::new();
        for guest in &mut survey.guests {
            if let Some(place) = places.remove(&guest.vmid) {
                queues.entry(place.node.clone()).or_default().push((guest, place));
            }
        }
        let mut nodes = Vec::new();
        for queue in queues.into_values() {
            nodes.push(restorer.restore_all(queue));
        }
        join_all(nodes).await;
        context
            .check_not_cancelled()
            .map_err(|error| error.outcome("repeat the command for the other guests"))?;
        Ok(RecoveryResult { guests: survey.guests.into_iter().map(|guest| guest.report).collect() })
    }
}

/// Reads the configuration in the backup of each pending guest. A guest fails if that is impossible.
async fn read_configs(repository: &Repository, guests: &mut [Lost], context: &Context) -> Result<Configs> {
    let mut configs = Configs::new();
    for batch in guests.chunks_mut(READERS) {
        context.check_not_cancelled()?;
        let mut reads = Vec::new();
        for guest in batch {
            reads.push(read_config(repository, guest));
        }
        configs.extend(join_all(reads).await.into_iter().flatten());
    }
    Ok(configs)
}

async fn read_config(repository: &Repository, guest: &mut Lost) -> Option<(Vmid, VmConfig)> {
    let backup = guest.backup.as_ref().filter(|_| guest.is_pending())?.reference.clone();
    match repository.guest_config(guest.kind, &backup).await {
        Ok(config) => Some((guest.vmid, config)),
        Err(error) => {
            guest.fail(format!("cannot read its backup: {}", error.message()));
            None
        }
    }
}

/// Writes the survey's files, and holds the settings that would start the guests with these `configs`.
async fn import(
    env: &Env,
    store: &Store,
    context: &Context,
    survey: &mut Survey,
    configs: &Configs,
) -> Result<()> {
    let (mut files, standalone) = (std::mem::take(&mut survey.files), survey.is_standalone);
    // The hold sees the guests as if their configurations were imported too.
    for guest in &survey.guests {
        if let Some(config) = configs.get(&guest.vmid) {
            put(
                &mut files,
                &guest_config(env.node.name.as_str(), guest.kind, guest.vmid),
                config.to_string(),
            );
        }
    }
    let mut selection = Selection { standalone, ..Selection::default() };
    let (_, warnings) = Hold::apply(&mut files, &survey.current, &mut selection)?;
    warnings.into_iter().for_each(|warning| context.warn(warning));
    files.retain(|path, _| vmid(path).is_none());
    let plan = Plan::of(&files, &survey.current, &selection);
    if !plan.conflicts.is_empty() {
        let message = "the saved config store conflicts with /etc/pve; nothing was changed";
        return Err(
            Error::new(Code::FailedPrecondition, Reason::Conflicts, message).with_lines(plan.conflicts)
        );
    }
    if !plan.changes.is_empty() {
        let (restore, input) = Restore::of(&plan, &survey.current, standalone);
        let (client, user) = (env.node.store.clone(), context.user().to_owned());
        let id = env.runner.start_with_input(restore, client, user, input).await?;
        env.runner.wait::<RestoreResult>(&id).await?;
    }
    if survey.restores_config {
        let record = Record { repository: survey.config.reference.repository.clone() };
        let mut transaction = Transaction::default();
        transaction.put(RECOVERY, record.encode(), None);
        env.node.store.ensure_dir("priv/quorate").await?;
        store.transact(transaction).await?;
        let cluster = Labels::of(&survey.config.labels).cluster;
        context.step(format!("restored the configuration of '{}'", cluster.escape_debug()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_of_the_state_is_read() {
        let recovery: Recovery =
            serde_json::from_str(r#"{"repository":"/vault","storage":"local"}"#).unwrap();
        assert_eq!(recovery, Recovery { repository: "/vault".to_owned(), storage: "local".to_owned() });
    }
}
