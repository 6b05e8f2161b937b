//! Reads and writes the two files in the config store, always as a pair.

use quorate_client::{ConfigStore, Error, Transaction};
use quorate_daemon::status::plain;
use quorate_formats::{
    datacenter::DatacenterConfig,
    paths::{DATACENTER_CFG, USER_CFG},
    users::{Line, UserConfig},
};
use quorate_types::Reason;
use sha2::{Digest as _, Sha256};
use tonic::{Code, Status};

use crate::{
    config::Sources,
    schema::{PRIVATE_PATH, PUBLIC_PATH},
};

/// The files that make up [`Sources`].
pub(crate) const PATHS: [&str; 4] = [PUBLIC_PATH, PRIVATE_PATH, USER_CFG, DATACENTER_CFG];
/// Attempts of a read or a change while others write the files.
const ATTEMPTS: usize = 16;

pub(crate) struct Snapshot {
    pub(crate) sources: Sources,
    /// 0 for a missing file.
    pub(crate) public_version: u64,
    private_version: u64,
}

pub(crate) fn modified() -> Status {
    let message =
        format!("{PUBLIC_PATH} was modified concurrently (digest mismatch): read it again and retry");
    plain(Code::Aborted, Reason::DigestMismatch, message)
}

async fn get(store: &ConfigStore, path: &str) -> Result<(String, u64), Error> {
    Ok(store.get(path).await?.map(|file| (file.text(), file.version)).unwrap_or_default())
}

impl Snapshot {
    /// Reads the local replica, which needs no quorum.
    pub(crate) async fn read(store: &ConfigStore) -> Result<Self, Status> {
        let datacenter = DatacenterConfig::parse(&get(store, DATACENTER_CFG).await?.0);
        let users = UserConfig::parse(get(store, USER_CFG).await?.0.as_bytes());
        for _ in 0..ATTEMPTS {
            let (public, public_version) = get(store, PUBLIC_PATH).await?;
            let (private, private_version) = get(store, PRIVATE_PATH).await?;
            // Otherwise the secret for a new server could go to the old one.
            if get(store, PUBLIC_PATH).await?.1 == public_version {
                let email =
                    |line| if let Line::User(user) = line { Some((user.name, user.email)) } else { None };
                let emails = users.lines().filter_map(email).collect();
                let [email_from, http_proxy] =
                    ["email_from", "http_proxy"].map(|key| datacenter.get(key).map(str::to_owned));
                let sources = Sources { public, private, emails, email_from, http_proxy };
                return Ok(Self { sources, public_version, private_version });
            }
        }
        Err(modified())
    }

    /// Covers only the version of the private file: a hash of its content would let a reader guess passwords offline.
    pub(crate) fn digest(&self) -> String {
        data_encoding::HEXLOWER
            .encode(&Sha256::digest(format!("{} {}", self.private_version, self.sources.public)))
    }

    /// Replaces the files if neither has changed.
    pub(crate) async fn replace(&self, store: &ConfigStore, new: Sources) -> Result<(), Error> {
        let mut transaction = Transaction::default();
        transaction.put(PUBLIC_PATH, new.public, Some(self.public_version));
        // Written even if equal, so that the digest does not confirm a guessed password.
        if self.private_version != 0 || !new.private.is_empty() {
            store.ensure_dir("priv").await?;
            transaction.put(PRIVATE_PATH, new.private, Some(self.private_version));
        }
        store.transact(transaction).await?;
        Ok(())
    }
}
