//! A guest's lines in `user.cfg`. They change in the transaction that completes or deletes its configuration, so a failed create
//! grants nothing, and the next guest with a VMID inherits no permissions.

use quorate_client::Transaction;
use quorate_daemon::status;
use quorate_formats::{paths::USER_CFG, settings::excerpt, users::UserConfig};
use quorate_types::{Reason, Vmid};
use tokio::sync::Mutex;
use tonic::Code;

use super::Guests;
use crate::error::Error;

/// The most writes of other nodes that one transaction may lose to.
const ATTEMPTS_MAX: usize = 200;
/// Queues this daemon's edits, which would otherwise invalidate each other.
static EDITS: Mutex<()> = Mutex::const_new(());

fn unknown(pool: &str) -> Error {
    let message = format!("pool '{}' does not exist; create it with 'pveum pool add'", excerpt(pool));
    status::error(Code::NotFound, Reason::PoolUnknown, message, [("pool", excerpt(pool))]).into()
}

impl Guests {
    /// Rejects a pool that does not exist. An empty name stands for none.
    pub(crate) async fn check_pool(&self, pool: &str) -> Result<(), Error> {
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
    ) -> Result<(), Error> {
        let join = |users: &mut UserConfig| {
            users.add_to_pool(pool, vmid.get()).then_some(true).ok_or_else(|| unknown(pool))
        };
        self.transact_with_users(transaction, join).await
    }

    /// Commits `transaction`, and with it removes the guest from its pool and drops the ACL entries on its path.
    pub(crate) async fn drop_permissions(&self, transaction: Transaction, vmid: Vmid) -> Result<(), Error> {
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
    ) -> Result<(), Error> {
        let _turn = EDITS.lock().await;
        let (mut users, mut version) = self.users().await?;
        for _ in 0..ATTEMPTS_MAX {
            let mut transaction = base.clone();
            if edit(&mut users)? {
                transaction.put(USER_CFG, users.print(), Some(version));
            }
            let Err(error) = self.store.transact(transaction).await else { return Ok(()) };
            if !error.is_conflict() {
                return Err(error.into());
            }
            let tried = version;
            (users, version) = self.users().await?;
            if version == tried {
                return Err(error.into());
            }
        }
        Err(Error::Unavailable("user.cfg is being changed continuously; retry".to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::guest::v1::CreateRequest;

    use super::*;
    use crate::{
        checks::access::Access,
        ops::create::{create_as, destroy},
        testing::{FakeStore, guests},
    };

    #[tokio::test]
    async fn a_guest_joins_its_pool_only_if_it_is_created_and_leaves_no_permission_behind() {
        let configd = FakeStore::default();
        let others = "acl:1:/vms/1000:a@pve:PVEVMUser:\n";
        configd.put(USER_CFG, format!("pool:dev::::\n{others}acl:1:/vms/100:a@pve:PVEVMUser:\n"));
        let (_root, guests) = guests("hp1", &configd);
        let (vmid, running) = (Vmid::try_from(100).unwrap(), tokio_util::sync::CancellationToken::new());
        let users = || configd.text(USER_CFG).unwrap();

        let create = |vmid: u32, pool: &str| {
            let request = CreateRequest { vmid, pool: pool.to_owned(), ..Default::default() };
            create_as(&guests, Access::Full, request, &running)
        };

        let error = create(100, "typo").await.unwrap_err();
        assert!(status::has_reason(&error.into(), Reason::PoolUnknown));
        assert!(configd.text("nodes/hp1/qemu-server/100.conf").is_none());

        configd.put("nodes/hp2/qemu-server/101.conf", "memory: 16\n");
        create(101, "dev").await.unwrap_err();
        create(100, "dev").await.unwrap();
        assert!(users().starts_with("pool:dev::100::\n"), "{}", users());

        destroy::destroy(&guests, vmid, false, crate::admit::Caller::USER, false).await.unwrap();
        assert_eq!(users(), format!("pool:dev::::\n{others}"));
    }
}
