//! `SshKeyService`: keeps this node's SSH keys in the shared files of Proxmox VE. Quorate itself does not use SSH.

mod local;

use std::{path::Path, time::Duration};

use prost_types::Any;
use quorate_client::Contention;
use quorate_daemon::{Root, caller};
use quorate_formats::ssh_keys::{self, AUTHORIZED_KEYS, KNOWN_HOSTS};
use quorate_proto::cluster::v1::{
    UpdateSshKeysRequest, UpdateSshKeysResponse, ssh_key_service_server::SshKeyService,
    update_ssh_keys_request::LocalFiles,
};
use serde::{Deserialize, Serialize};
use tonic::{Code, Request, Response, Status};

use crate::{
    error::{Error, Result},
    procedure::{Context, Procedure, Runner, Store, pack},
};

/// Time limit for publishing the keys after a create, join or adoption.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(10);

/// The gRPC service for SSH keys.
#[derive(Clone)]
pub struct SshKeys {
    runner: Runner,
    host: Host,
}

#[derive(Clone)]
struct Host {
    root: Root,
    name: String,
    store: Store,
}

impl SshKeys {
    /// The service of the node `name` under `root`.
    #[must_use]
    pub fn new(root: &Root, name: &str, runner: Runner) -> Self {
        Self { runner, host: Host { root: root.clone(), name: name.to_owned(), store: Store::new(root) } }
    }

    /// Resumes an interrupted update.
    pub fn resume(&self) {
        self.runner.resume::<Update>(&self.host);
    }
}

#[quorate_service_macro::service]
impl SshKeyService for SshKeys {
    async fn update_ssh_keys(
        &self,
        request: Request<UpdateSshKeysRequest>,
    ) -> Result<Response<UpdateSshKeysResponse>, Status> {
        let action = match LocalFiles::try_from(request.get_ref().local_files) {
            Ok(LocalFiles::Unspecified) => None,
            Ok(LocalFiles::Link) => Some(LocalAction::Link),
            Ok(LocalFiles::UnmergeKnownHosts) => Some(LocalAction::UnmergeKnownHosts),
            Err(error) => return Err(Error::invalid_parameter(format!("local_files: {error}")).into()),
        };
        let id = self.runner.start(Update { action }, self.host.clone(), caller::of(&request)).await?;
        Ok(Response::new(self.runner.wait(&id).await?))
    }
}

/// Publishes the keys of a node that has just entered a cluster. A failure does not fail that operation; it is returned as a
/// note for the user.
pub async fn publish_or_warn(root: &Root, node_name: &str, user: &str) -> Option<String> {
    let host = Host { root: root.clone(), name: node_name.to_owned(), store: Store::new(root).as_user(user) };
    let published = tokio::time::timeout(PUBLISH_TIMEOUT, host.publish(false)).await;
    let note =
        match published.unwrap_or_else(|_| Err(Error::without_reason(Code::DeadlineExceeded, "timed out"))) {
            Ok(notes) if notes.is_empty() => return None,
            Ok(notes) => notes.join("; "),
            Err(error) => format!(
                "cannot publish this node's SSH keys ({}); retry with 'pvecm updatecerts'",
                error.message()
            ),
        };
    tracing::warn!("{note}");
    Some(note)
}

/// The `ssh-keys` procedure. Every step is idempotent, so it resumes from the beginning.
#[derive(Debug, Serialize, Deserialize)]
struct Update {
    action: Option<LocalAction>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum LocalAction {
    Link,
    UnmergeKnownHosts,
}

impl Procedure for Update {
    const KIND: &'static str = "ssh-keys";
    type Env = Host;

    fn description(&self) -> String {
        "update the SSH keys of this node".to_owned()
    }

    /// Concurrent merges are safe; concurrent changes of the local files are not.
    fn locks(&self) -> Vec<String> {
        self.action.iter().map(|_| "ssh-files".to_owned()).collect()
    }

    async fn run(self, host: Host, context: Context) -> Result<Any> {
        let host = Host { store: host.store.for_procedure(&context).await?, ..host };
        let notes = host.publish(self.action == Some(LocalAction::Link)).await?;
        match self.action {
            Some(LocalAction::Link) => host.with_files(local::link).await??,
            Some(LocalAction::UnmergeKnownHosts) => _ = host.with_files(local::unmerge_known_hosts).await??,
            None => {}
        }
        Ok(pack("UpdateSshKeysResponse", &UpdateSshKeysResponse { notes }))
    }
}

impl Host {
    /// Merges this node's keys into the shared files, with `import` also all keys that may log in as root here. Returns notes
    /// for the user.
    async fn publish(&self, import: bool) -> Result<Vec<String>> {
        if !self.with_files(local::has_ssh).await? {
            return Ok(Vec::new());
        }
        let name = self.name.clone();
        let (user_keys, imported, host_keys, notes) = self
            .with_files(move |root| {
                let mut notes = Vec::new();
                let user_keys = local::user_keys(root, &name, &mut notes);
                let imported = if import { local::authorized_keys(root) } else { Ok(String::new()) };
                (user_keys, imported, local::host_keys(root), notes)
            })
            .await?;
        let imported = imported?;
        if !user_keys.is_empty() || !imported.is_empty() {
            self.merge(AUTHORIZED_KEYS, |text| ssh_keys::authorized(text, &self.name, &user_keys, &imported))
                .await?;
        }
        if !host_keys.is_empty() {
            let conf = self.store.conf().await?.conf;
            let addresses = conf.node_named(&self.name).into_iter().flat_map(|node| node.addresses.values());
            let hosts: Vec<String> = std::iter::once(&self.name).chain(addresses).cloned().collect();
            self.merge(KNOWN_HOSTS, |text| ssh_keys::known(text, &hosts, &host_keys)).await?;
        }
        Ok(notes)
    }

    /// Edits a shared file with compare-and-swap.
    async fn merge(&self, path: &str, edit: impl Fn(&str) -> String) -> Result<()> {
        let mut contention = Contention::default();
        loop {
            let (text, version) =
                self.store.read(path).await?.map(|file| (file.text(), file.version)).unwrap_or_default();
            let merged = edit(&text);
            if merged == text {
                return Ok(());
            }
            match self.store.put(path, merged, version).await {
                Err(error) if error.is_conflict() && contention.retry().await => {}
                result => return result,
            }
        }
    }

    async fn with_files<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&Path) -> T + Send + 'static,
    ) -> Result<T> {
        let root = self.root.clone();
        let result = tokio::task::spawn_blocking(move || operation(root.as_path())).await;
        result.map_err(|error| Error::internal(format!("cannot access the SSH files: {error}")))
    }
}
