//! `pvesm add`, `set` and `remove`: changes of `storage.cfg` and of the storages' secrets.

use bytes::Bytes;
use quorate_client::{Contention, File, Priority, Transaction};
use quorate_daemon::telemetry::chain;
use quorate_formats::{
    guest::references,
    jobs,
    paths::{JOBS_CFG, STORAGE_CFG},
    storage::{
        StorageConfig, StorageKind,
        edit::{self, Change, EditError},
        restic,
    },
};
use quorate_proto::guest::v1::{ConfigEntry, GetStorageConfigResponse, StorageDefinition};

use crate::{Error, Storages, digest};

/// The keyring that a Ceph cluster of Proxmox VE keeps for its administrator.
const CEPH_ADMIN_KEYRING: &str = "priv/ceph.client.admin.keyring";
/// The most guests that a warning names.
const NAMED_MAX: usize = 20;

/// Paths of secrets, each with its content or `None` if it is absent.
type Secrets = Vec<(String, Option<Bytes>)>;

const ABSENT: File = File { content: Bytes::new(), version: 0 };

fn digest_of(file: &File) -> String {
    digest(&quorate_formats::credentials::secrets::digest_input(STORAGE_CFG, &file.content, file.version))
}

impl Storages {
    /// The definitions of all storages.
    pub async fn storage_definitions(&self) -> Result<GetStorageConfigResponse, Error> {
        let file = self.node.store.get(STORAGE_CFG).await?.unwrap_or(ABSENT);
        let config = StorageConfig::parse(&file.content)?;
        let storages = config.all().iter().map(|storage| {
            let entries = storage.settings.clone().into_iter().map(|(key, value)| ConfigEntry { key, value });
            StorageDefinition {
                name: storage.name.clone(),
                r#type: storage.kind.clone(),
                entries: entries.collect(),
            }
        });
        Ok(GetStorageConfigResponse { storages: storages.collect(), digest: digest_of(&file) })
    }

    /// Defines a storage, and takes that back unless this node can activate it. Returns the warnings.
    pub async fn add_storage(&self, storage: StorageDefinition) -> Result<Vec<String>, Error> {
        let StorageDefinition { name, r#type: kind, entries } = storage;
        let mut settings = pairs(entries);
        let has = |key: &str| settings.iter().any(|(found, _)| found == key);
        if StorageKind::of(&kind) == StorageKind::Rbd
            && !has("monhost")
            && !has("keyring")
            && !has("username")
            && let Some(keyring) = self.node.store.get(CEPH_ADMIN_KEYRING).await?
        {
            settings.push(("keyring".to_owned(), keyring.text()));
        }
        let (warnings, earlier) = self.change_storage(&name, Change::Add(&kind, &settings), "", None).await?;
        if self.storage_entry(&name).await?.is_for(&self.node.name)
            && let Err(error) = self.check_usable(&name).await
        {
            let cause = match error {
                Error::StorageUnusable { reason, .. } | Error::StorageHung { reason, .. } => reason,
                other => chain(&other),
            };
            let outcome = match self.change_storage(&name, Change::Remove, "", Some(earlier)).await {
                Ok(_) => "it was not added; to add it all the same, use --disable 1 or --nodes".to_owned(),
                Err(error) => format!("it could not be removed from storage.cfg again: {}", chain(&error)),
            };
            return Err(Error::StorageUnusable { name, reason: format!("{cause}; {outcome}") });
        }
        self.node.cluster_log(Priority::Info, format!("storage '{name}' was added")).await;
        Ok(warnings)
    }

    async fn check_usable(&self, name: &str) -> Result<(), Error> {
        self.storage(name).await?.call(|plugin| plugin.status().map(drop)).await?;
        match self.vault(name).await? {
            Some(vault) => vault.connect().await,
            None => Ok(()),
        }
    }

    /// Changes and deletes settings. Returns the warnings.
    pub async fn update_storage(
        &self,
        name: &str,
        entries: Vec<ConfigEntry>,
        delete: Vec<String>,
        expected_digest: &str,
    ) -> Result<Vec<String>, Error> {
        let mut settings = pairs(entries);
        settings.extend(delete.into_iter().map(|key| (key, String::new())));
        if settings.is_empty() {
            return Err(Error::InvalidField {
                field: "entries",
                reason: "expected a setting to change or delete".to_owned(),
            });
        }
        let (warnings, _) = self.change_storage(name, Change::Set(&settings), expected_digest, None).await?;
        let keys: Vec<&str> = settings.iter().map(|(key, _)| key.as_str()).collect();
        self.node
            .cluster_log(Priority::Info, format!("storage '{name}' was changed: {}", keys.join(", ")))
            .await;
        Ok(warnings)
    }

    /// Removes a definition. Returns warnings about what still refers to it.
    pub async fn remove_storage(&self, name: &str) -> Result<Vec<String>, Error> {
        let mut warnings = self.users_of_storage(name).await?;
        warnings.extend(self.keep_password(name).await?);
        self.change_storage(name, Change::Remove, "", None).await?;
        self.node.cluster_log(Priority::Info, format!("storage '{name}' was removed")).await;
        Ok(warnings)
    }

    /// Copies the password of a `restic` storage that is about to be removed, because its backups are lost with the last copy.
    async fn keep_password(&self, name: &str) -> Result<Option<String>, Error> {
        let is_restic = self.storage_entry(name).await.is_ok_and(|entry| entry.kind() == StorageKind::Restic);
        let path = restic::password_path(name);
        let Some(file) = self.node.store.get(&path).await?.filter(|_| is_restic) else { return Ok(None) };
        let kept = format!("{path}.removed-{}", file.version);
        self.node.store.put(&kept, file.content, None).await?;
        Ok(Some(format!(
            "the backups on '{name}' still need their password, which is kept in /etc/pve/{kept}"
        )))
    }

    async fn users_of_storage(&self, name: &str) -> Result<Vec<String>, Error> {
        let mut users = Vec::new();
        for (vmid, placement) in self.node.placements().await? {
            let Some(file) = self.node.store.get(&placement.config_path(vmid)).await? else { continue };
            if references::in_file(&file.content).iter().any(|reference| reference.storage() == Some(name)) {
                users.push(vmid.to_string());
            }
        }
        let mut warnings = Vec::new();
        if !users.is_empty() {
            let (count, more) = (users.len(), if users.len() > NAMED_MAX { ", ..." } else { "" });
            users.truncate(NAMED_MAX);
            warnings
                .push(format!("{count} guest(s) still have volumes on '{name}': {}{more}", users.join(", ")));
        }
        let content = self.node.store.get(JOBS_CFG).await?.map(|file| file.content).unwrap_or_default();
        let mut definitions = jobs::parse(&content).unwrap_or_default();
        definitions.retain(|definition| {
            definition.job.as_ref().is_ok_and(|job| job.backup().is_some_and(|it| it.storage == name))
        });
        warnings.extend(
            definitions.iter().map(|job| format!("backup job '{}' still writes to '{name}'", job.id)),
        );
        Ok(warnings)
    }

    /// Commits a change and its secrets, or `restored` in their place, as one transaction. Returns the warnings, and the secrets
    /// as they were before.
    async fn change_storage(
        &self,
        name: &str,
        change: Change<'_>,
        expected_digest: &str,
        restored: Option<Secrets>,
    ) -> Result<(Vec<String>, Secrets), Error> {
        let mut contention = Contention::default();
        loop {
            let file = self.node.store.get_linearizable(STORAGE_CFG).await?.unwrap_or(ABSENT);
            if !expected_digest.is_empty() && expected_digest != digest_of(&file) {
                return Err(Error::StorageConfigChanged);
            }
            let edited = edit::edit(&file.content, name, change).map_err(|error| rejected(name, error))?;
            let secrets = edited.secrets.into_iter().map(|(path, content)| (path, content.map(Bytes::from)));
            let (mut transaction, mut earlier) = (Transaction::default(), Secrets::new());
            transaction.put(STORAGE_CFG, edited.text, Some(file.version));
            for (path, content) in restored.clone().unwrap_or_else(|| secrets.collect()) {
                let old = self.node.store.get(&path).await?;
                match (content, &old) {
                    (Some(content), _) => {
                        self.node
                            .store
                            .ensure_dir(path.rsplit_once('/').map_or("", |(parent, _)| parent))
                            .await?;
                        transaction.put(&path, content, Some(old.as_ref().map_or(0, |old| old.version)));
                    }
                    (None, Some(old)) => transaction.delete(&path, Some(old.version)),
                    (None, None) => {}
                }
                earlier.push((path, old.map(|old| old.content)));
            }
            match self.node.store.transact(transaction).await {
                Ok(_) => return Ok((edited.warnings, earlier)),
                Err(error) if error.is_conflict() && contention.retry().await => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

fn pairs(entries: Vec<ConfigEntry>) -> Vec<(String, String)> {
    entries.into_iter().map(|entry| (entry.key, entry.value)).collect()
}

fn rejected(name: &str, error: EditError) -> Error {
    let name = quorate_formats::settings::excerpt(name);
    match error {
        EditError::File(error) => error.into(),
        EditError::Exists => Error::StorageExists(name),
        EditError::Unknown => Error::StorageUnknown(name),
        EditError::Invalid(reason) => Error::StorageInvalid { name, reason },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(text: &str) -> Vec<ConfigEntry> {
        let pairs = text.split(';').filter_map(|pair| pair.split_once(' '));
        pairs.map(|(key, value)| ConfigEntry { key: key.to_owned(), value: value.to_owned() }).collect()
    }

    #[tokio::test]
    async fn the_password_of_encrypted_backups_outlives_their_storage() {
        let configd = crate::testing::FakeStore::default();
        configd.put("storage.cfg", "restic: vault\n\trepository /vault\n");
        configd.put("priv/storage/vault.pw", "password=secret\n");
        let (_root, storages) = crate::testing::storages("hp1", &configd);
        let warnings = storages.remove_storage("vault").await.unwrap();
        let kept = warnings[0].split_once("/etc/pve/").unwrap().1;
        assert_eq!(configd.text(kept).unwrap(), "password=secret\n");
        assert_eq!(configd.text("priv/storage/vault.pw"), None);
    }

    #[tokio::test]
    async fn a_storage_that_cannot_be_activated_is_taken_back_with_its_secret() {
        let configd = crate::testing::FakeStore::default();
        configd.put("priv/storage/smb.pw", "password=earlier\n");
        let (_root, storages) = crate::testing::storages("hp1", &configd);
        // Without a server, the share is the administrator's to mount.
        let smb = |settings| StorageDefinition {
            name: "smb".into(),
            r#type: "cifs".into(),
            entries: entries(settings),
        };

        let error = storages.add_storage(smb("password new")).await.unwrap_err().to_string();
        assert!(error.contains("it was not added"), "{error}");
        assert_eq!(configd.text("storage.cfg").unwrap(), "");
        assert_eq!(configd.text("priv/storage/smb.pw").unwrap(), "password=earlier\n");

        storages.add_storage(smb("password new;nodes hp2")).await.unwrap();
        assert_eq!(configd.text("priv/storage/smb.pw").unwrap(), "password=new\n");
        let seen = storages.storage_definitions().await.unwrap();
        assert_eq!(seen.storages[0], smb("nodes hp2"));
        storages
            .update_storage("smb", entries("disable 1"), vec!["nodes".into()], &seen.digest)
            .await
            .unwrap();
        let stale = storages.update_storage("smb", entries("disable 0"), Vec::new(), &seen.digest).await;
        assert!(matches!(stale, Err(Error::StorageConfigChanged)));
        assert_eq!(configd.text("storage.cfg").unwrap(), "cifs: smb\n\tdisable 1\n");

        configd.put("nodes/hp2/qemu-server/100.conf", "scsi0: smb:100/vm-100-disk-0.raw\n");
        assert_eq!(
            storages.remove_storage("smb").await.unwrap(),
            ["1 guest(s) still have volumes on 'smb': 100"]
        );
        assert_eq!(configd.text("priv/storage/smb.pw"), None);
    }
}
