//! The backup from which a VM runs: the worker that serves its disks, and its protection against pruning.
//!
//! That worker outlives guestd, as the VM does, and ends by itself once nothing has used it for a while.

use std::{
    fs::DirBuilder,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use guestd_registry::{Error, Registry};
use guestd_volumes::{
    Vault,
    content::vault::{PROTECTED, Stored},
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use quorate_backup::{
    Event, Running, Worker,
    operation::{Relabel, Serve},
};
use quorate_daemon::{
    client::{DEADLINE, deadline},
    telemetry::chain,
};
use quorate_formats::{
    content::FileId,
    guest::{
        VmConfig,
        live_restore::{self, LiveRestore},
    },
};
use quorate_proto::config::v1::GetGuestPropertiesRequest;
use quorate_storage::served;
use quorate_types::Vmid;
use tokio::{net::UnixStream, sync::Mutex, time::sleep};

/// How long a worker waits for a connection. It exceeds the time of a `pre-start` hook.
const IDLE_SECONDS: u64 = 330;
/// The start of the label `protected` while restores need a backup. Their VMIDs follow.
const MARK: &str = "restore ";
/// Held while a worker is started or ended. A second one would take the socket from the first, and an end would miss one that
/// does not listen yet.
static WORKERS: Mutex<()> = Mutex::const_new(());
/// The interval at which [`keep`] looks for the worker.
const KEEP_INTERVAL: Duration = Duration::from_secs(3);

/// A backup on a `restic` storage, by its volume ID.
pub async fn find(registry: &Registry, archive: &str) -> Result<(Vault, Stored), Error> {
    let unsuitable = || Error::InvalidField {
        field: "archive",
        reason: format!(
            "'{}' is not a backup on a restic storage, and an archive can only be restored as a whole",
            quorate_formats::settings::excerpt(archive)
        ),
    };
    let id: FileId = archive.parse().map_err(|_| unsuitable())?;
    let vault = registry.storages.vault(id.storage()).await?.ok_or_else(unsuitable)?;
    let stored = vault.find(&id).await?;
    Ok((vault, stored))
}

/// Starts a worker, and returns once it accepts connections.
pub(crate) async fn start(vault: &Vault, serve: Serve) -> Result<Running<Serve>, Error> {
    let ready = async {
        let mut worker = Worker::default().start(&vault.target, serve).await?;
        while let Some(event) = worker.event().await {
            if event == Event::Ready {
                return Ok(worker);
            }
        }
        worker.finish(drop).await?;
        Err(quorate_backup::ErrorKind::Host.error("the backup worker has ended early"))
    };
    Ok(vault.storage.watch(Box::pin(ready)).await?.map_err(|error| vault.failed(error))?)
}

/// The backup of one VM.
pub struct Served {
    /// The socket of its worker.
    pub socket: PathBuf,
    vmid: Vmid,
    vault: Vault,
    stored: Stored,
}

impl Served {
    /// This backup, for that VM.
    pub fn new(registry: &Registry, vmid: Vmid, vault: Vault, stored: Stored) -> Self {
        let socket = served::socket(registry.root.as_path(), vmid, &stored.backup.reference.id);
        Self { socket, vmid, vault, stored }
    }

    /// The backup that the configuration of a VM names, if it does.
    pub async fn of(registry: &Registry, vmid: Vmid, config: &VmConfig) -> Result<Option<Self>, Error> {
        let Some(restore) = LiveRestore::of(config) else { return Ok(None) };
        let (vault, stored) = find(registry, &restore.archive).await?;
        Ok(Some(Self::new(registry, vmid, vault, stored)))
    }

    /// Starts the worker unless it runs.
    pub async fn serve(&self) -> Result<(), Error> {
        let _workers = WORKERS.lock().await;
        self.serve_locked().await
    }

    /// The same for a caller that holds [`WORKERS`].
    async fn serve_locked(&self) -> Result<(), Error> {
        if UnixStream::connect(&self.socket).await.is_ok() {
            return Ok(());
        }
        let directory = self.socket.parent().unwrap_or(Path::new("/"));
        DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(Error::file(directory))?;
        let (backup, socket) = (self.stored.backup.reference.clone(), self.socket.clone());
        let worker = start(&self.vault, Serve { backup, socket, idle_seconds: Some(IDLE_SECONDS) }).await?;
        let vmid = self.vmid.get();
        tokio::spawn(worker.finish(move |event| {
            if let Event::Warning(cause) = event {
                tracing::warn!(vmid, cause, "cannot read the backup from which the VM runs");
            }
        }));
        Ok(())
    }

    /// Ends the worker, which would keep the repository from being pruned.
    pub async fn end(&self) {
        let _workers = WORKERS.lock().await;
        let peer = UnixStream::connect(&self.socket).await.and_then(|stream| stream.peer_cred());
        if let Some(pid) = peer.ok().and_then(|peer| peer.pid()).filter(|pid| *pid > 0) {
            // It may have ended by itself.
            let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
        }
    }

    /// Adds the VM to the restores for which the backup is protected, or removes it. An administrator's protection stays as it is.
    async fn set_protection(&self, registry: &Registry, is_needed: bool) -> Result<(), Error> {
        let (_, latest) = find(registry, &self.vault.volume_id(self.stored.name)).await?;
        let before = latest.backup.labels.get(PROTECTED);
        let Some(listed) = before.map_or(Some(""), |value| value.strip_prefix(MARK)) else { return Ok(()) };
        let own = self.vmid.to_string();
        let mut vmids = Vec::from_iter(listed.split_whitespace().filter(|vmid| *vmid != own));
        vmids.extend(is_needed.then_some(own.as_str()));
        let value = (!vmids.is_empty()).then(|| format!("{MARK}{}", vmids.join(" ")));
        if value.as_ref() != before {
            let labels = [(PROTECTED.to_owned(), value)].into();
            self.vault.run(Relabel { backup: latest.backup.reference, labels }).await?;
        }
        Ok(())
    }

    /// Keeps any cluster from pruning the backup while the VM is down.
    pub async fn protect(&self, registry: &Registry) -> Result<(), Error> {
        self.set_protection(registry, true).await
    }
}

/// Ends the worker and the protection of the backup that a VM has needed while it had this configuration. Returns a warning.
///
/// The configuration without the backup must be committed, or [`revive`] would replace the worker.
pub async fn release(registry: &Registry, vmid: Vmid, former: &VmConfig) -> Option<String> {
    let released = async {
        let Some(backup) = Served::of(registry, vmid, former).await? else { return Ok(()) };
        backup.end().await;
        backup.set_protection(registry, false).await
    };
    let error = Box::pin(released).await.err()?;
    Some(format!("the backup of its live restore may still be protected from pruning: {}", chain(&error)))
}

/// Replaces the worker of a running VM, if that has died.
pub async fn revive(registry: &Registry, vmid: Vmid) -> Result<(), Error> {
    for socket in sockets(registry) {
        if served::owner(&socket) == Some(vmid) && UnixStream::connect(socket).await.is_ok() {
            return Ok(());
        }
    }
    let config = registry.load_vm_config(vmid).await?.config;
    let Some(backup) = Served::of(registry, vmid, &config).await? else { return Ok(()) };
    // The configuration is read again under the lock, so a `release` either has its commit seen here, or ends the new worker.
    let _workers = WORKERS.lock().await;
    let archive = |config: &VmConfig| LiveRestore::of(config).map(|restore| restore.archive);
    if archive(&registry.load_vm_config(vmid).await?.config) != archive(&config) {
        return Ok(());
    }
    backup.serve_locked().await
}

/// Replaces a worker that dies, until the future is dropped. Reads wait meanwhile.
pub async fn keep(registry: &Registry, vmid: Vmid) -> std::convert::Infallible {
    loop {
        sleep(KEEP_INTERVAL).await;
        if let Err(error) = Box::pin(revive(registry, vmid)).await {
            tracing::warn!(vmid = vmid.get(), error = chain(&error), "cannot serve the backup");
        }
    }
}

fn sockets(registry: &Registry) -> std::vec::IntoIter<PathBuf> {
    let entries = std::fs::read_dir(served::directory(registry.root.as_path())).into_iter().flatten();
    Vec::from_iter(entries.flatten().map(|entry| entry.path())).into_iter()
}

/// The VMs of the cluster that still need a backup, whether or not they run.
pub async fn guests(registry: &Registry) -> Result<Vec<Vmid>, tonic::Status> {
    let request = GetGuestPropertiesRequest { vmid: 0, properties: vec![live_restore::KEY.to_owned()] };
    let found = registry.store.status_client().get_guest_properties(deadline(request, DEADLINE)).await?;
    Ok(found.into_inner().guests.iter().filter_map(|guest| Vmid::try_from(guest.vmid).ok()).collect())
}
