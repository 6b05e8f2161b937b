//! The config store as procedures use it: linearizable reads, and writes that its history attributes to the caller.

use std::time::Duration;

use corosync_conf::{ClusterConf, Tree};
use quorate_client::{ConfigStore, File, Transaction};
use quorate_daemon::{Root, caller::CALLER_HEADER, client::deadline};
use quorate_proto::config::v1::{PutRequest, TransactRequest, TransactResponse, get_status_response::State};
use quorate_types::Reason;
use serde::{Deserialize, Serialize};
use tonic::Request;

use super::Context;
use crate::{
    COROSYNC_CONF,
    conf::CurrentConf,
    error::{Error, Result},
};

const WRITE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a resumed and cancelled procedure still waits for the store.
const CANCEL_GRACE: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A client of the local configd.
#[derive(Clone)]
pub struct Store {
    client: ConfigStore,
    /// Absent if only a client was given.
    root: Option<Root>,
    user: String,
}

/// A compare-and-swap of `corosync.conf`. It is journaled before it is sent, and is safe to repeat.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfWrite {
    /// The version of the file that it replaces.
    pub replaces: u64,
    /// The new content.
    pub text: String,
    /// `totem.config_version` in the new content.
    pub config_version: u64,
}

impl Store {
    /// The store of the node under `root`.
    #[must_use]
    pub fn new(root: &Root) -> Self {
        let explained = {
            let root = root.clone();
            move |status| quorate_client::unavailable::explained(&root, "configd", status)
        };
        Self { root: Some(root.clone()), ..ConfigStore::local(root).with_error_hook(explained).into() }
    }

    /// The same store, with writes attributed to `user`.
    #[must_use]
    pub fn as_user(&self, user: &str) -> Self {
        Self { user: user.to_owned(), ..self.clone() }
    }

    /// The same store in the name of a procedure's caller. A resumed procedure first waits until the replica is in sync with
    /// its cluster; local mode does not count.
    ///
    /// # Errors
    /// `PROCEDURE_CANCELLED` if the procedure is cancelled during that wait, or may no longer resume.
    pub async fn for_procedure(&self, context: &Context) -> Result<Self> {
        if context.is_resumed() {
            let in_sync = async {
                while !self.client.status().await.is_ok_and(|status| status.state() == State::Synchronised) {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            };
            let give_up = async {
                context.cancelled().await;
                // A procedure that was cancelled before the restart still needs the store for its rollback.
                tokio::time::sleep(CANCEL_GRACE).await;
            };
            tokio::select! {
                () = in_sync => context.check_resumable()?,
                error = context.expired() => return Err(error),
                () = give_up => return Err(Error::cancelled()),
            }
        }
        Ok(self.as_user(context.user()))
    }

    /// Waits until the store accepts writes. After a reboot that takes until the node has quorum.
    pub async fn wait_ready(&self) {
        while !self.client.status().await.is_ok_and(|status| quorate_client::is_writable(&status)) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Reads a file; `None` if it does not exist.
    ///
    /// # Errors
    /// configd's.
    pub async fn read(&self, path: &str) -> Result<Option<File>> {
        Ok(self.client.get_linearizable(path).await?)
    }

    /// Reads and validates `corosync.conf`.
    ///
    /// # Errors
    /// configd's; `NOT_CLUSTERED`; `INVALID_PARAMETERS` if the file is invalid.
    pub async fn conf(&self) -> Result<CurrentConf> {
        let file = self.read(COROSYNC_CONF).await?.ok_or_else(not_clustered)?;
        let invalid =
            |error: &dyn std::fmt::Display| Error::invalid_parameter(format!("{COROSYNC_CONF}: {error}"));
        let tree = Tree::parse(&file.text()).map_err(|error| invalid(&error))?;
        let conf = ClusterConf::from_tree(&tree).map_err(|error| invalid(&error))?;
        Ok(CurrentConf { file_version: file.version, tree, conf })
    }

    /// [`crate::copies::require_same`], after a check for quorum.
    ///
    /// # Errors
    /// `CONF_DIFFERS`; configd's.
    pub async fn require_same_conf(&self, what: &str) -> Result<()> {
        self.read(COROSYNC_CONF).await?;
        crate::copies::require_same(&self.client, self.root.as_ref(), what, None).await
    }

    /// [`crate::copies::wait_for_trial`].
    ///
    /// # Errors
    /// `CONF_ROLLED_BACK`; configd's.
    pub async fn wait_for_conf_trial(&self, what: &str, config_version: u64, limit: Duration) -> Result<()> {
        crate::copies::wait_for_trial(&self.client, what, config_version, limit).await
    }

    /// Writes a file if it has the expected version (0: does not exist). Its directory must exist.
    ///
    /// # Errors
    /// configd's.
    pub async fn put(&self, path: &str, content: String, expected: u64) -> Result<()> {
        let put = PutRequest {
            path: path.to_owned(),
            content: content.into(),
            expected_version: Some(expected),
            ..PutRequest::default()
        };
        self.client.config_client().put(self.request(put)).await?;
        Ok(())
    }

    /// Commits a transaction.
    ///
    /// # Errors
    /// configd's.
    pub async fn transact(&self, transaction: impl Into<Transaction>) -> Result<TransactResponse> {
        let operations = transaction.into().into_operations();
        let request = self.request(TransactRequest { operations, ..TransactRequest::default() });
        Ok(self.client.config_client().transact(request).await?.into_inner())
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = deadline(message, WRITE_TIMEOUT);
        if let Ok(user) = self.user.parse() {
            request.metadata_mut().insert(CALLER_HEADER, user);
        }
        request
    }

    /// Commits `write` together with `others`. Succeeds as well if an earlier attempt has committed it.
    ///
    /// # Errors
    /// configd's; `VERSION_MISMATCH` if another writer has replaced the file.
    pub async fn write_conf(&self, write: &ConfWrite, mut others: Transaction) -> Result<()> {
        others.put(COROSYNC_CONF, write.text.clone(), Some(write.replaces));
        let Err(error) = self.transact(others).await else { return Ok(()) };
        match self.read(COROSYNC_CONF).await {
            Ok(Some(file)) if file.content == write.text.as_bytes() => Ok(()),
            // The conflict might be with the earlier attempt, so it is not a final result.
            Err(unknown) if !error.is_transient() => Err(unknown),
            _ => Err(error),
        }
    }
}

impl From<ConfigStore> for Store {
    fn from(client: ConfigStore) -> Self {
        Self { client, root: None, user: String::new() }
    }
}

fn not_clustered() -> Error {
    let next = "pvecm create NAME, or pvecm add ADDRESS --token TOKEN";
    Error::precondition(Reason::NotClustered, "this node is not in a cluster").with_remedy(next)
}
