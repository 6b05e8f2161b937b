//! A guest's lines in `user.cfg`. They change in the transaction that completes or deletes its configuration, so a failed create
//! grants nothing, and the next guest with a VMID inherits no permissions.

use quorate_client::{Contention, Transaction};
use quorate_daemon::status;
use quorate_formats::{paths::USER_CFG, settings::excerpt, users::UserConfig};
use quorate_types::{Reason, Vmid};
use tokio::sync::Mutex;
use tonic::Code;

use crate::Registry;
use crate::error::Error;

/// Queues this daemon's edits, which would otherwise invalidate each other.
static EDITS: Mutex<()> = Mutex::const_new(());

fn unknown(pool: &str) -> Error {
    let message = format!("pool '{}' does not exist; create it with 'pveum pool add'", excerpt(pool));
    status::error(Code::NotFound, Reason::PoolUnknown, message, [("pool", excerpt(pool))]).into()
}

impl Registry {
    /// Rejects a pool that does not exist. An empty name stands for none.
    pub async fn check_pool(&self, pool: &str) -> Result<(), Error> {
        if pool.is_empty() {
            return Ok(());
        }
        self.users().await?.0.pool(pool).map(drop).ok_or_else(|| unknown(pool))
    }

    /// Commits `transaction`, and with it adds the guest to a pool.
    pub(crate) async fn join_pool(
        &self,
        transaction: Transaction,
        vmid: Vmid,
        pool: &str,
    ) -> Result<u64, Error> {
        let join = |users: &mut UserConfig| {
            users.add_to_pool(pool, vmid.get()).then_some(true).ok_or_else(|| unknown(pool))
        };
        self.transact_with_users(transaction, join).await
    }

    /// Commits `transaction`, and with it removes the guest from its pool and drops the ACL entries on its path.
    pub(crate) async fn drop_permissions(&self, transaction: Transaction, vmid: Vmid) -> Result<u64, Error> {
        self.transact_with_users(transaction, |users| Ok(users.remove_guest(vmid.get()))).await
    }

    /// The file and its version, which is 0 if it does not exist.
    async fn users(&self) -> Result<(UserConfig, u64), Error> {
        let file = self.store.get_linearizable(USER_CFG).await?;
        let (content, version) = file.map(|file| (file.content, file.version)).unwrap_or_default();
        Ok((UserConfig::parse(&content), version))
    }

    /// `edit` returns whether it has changed the file.
    async fn transact_with_users(
        &self,
        base: Transaction,
        edit: impl Fn(&mut UserConfig) -> Result<bool, Error>,
    ) -> Result<u64, Error> {
        let _turn = EDITS.lock().await;
        let (mut users, mut version) = self.users().await?;
        let mut contention = Contention::default();
        loop {
            let mut transaction = base.clone();
            if edit(&mut users)? {
                transaction.put(USER_CFG, users.print(), Some(version));
            }
            let error = match self.store.transact(transaction).await {
                Err(error) if error.is_conflict() && contention.retry().await => error,
                result => return Ok(result?.version),
            };
            let tried = version;
            (users, version) = self.users().await?;
            if version == tried {
                return Err(error.into());
            }
        }
    }
}
