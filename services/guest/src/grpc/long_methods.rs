//! The methods of guestd that are tasks, and the type and object of each.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use prost::Message;
use quorate_formats::{guest::advice, jobs::NOTIFICATION_KEYS};
use quorate_proto::guest::v1::{self as api, GuestType};
use quorate_task::{Methods, Spec, Style, Task};
use quorate_types::{GuestKind, Vmid};
use tonic::Status;

use crate::{
    guests::Guests,
    ops::{configure::boot_disk, create::vmid},
};

/// How long a task waits for the type of its guest.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The table of long methods.
pub(crate) struct LongMethods(pub(crate) Arc<Guests>);

/// The field that all requests for a guest share.
#[derive(Message)]
struct ForGuest {
    #[prost(uint32, tag = "1")]
    vmid: u32,
}

fn decode<M: Message + Default>(message: &Bytes) -> Option<M> {
    M::decode(message.clone()).ok()
}

/// The task types of a method whose request starts with a VMID: for a VM, and for a container.
fn types(method: &str) -> Option<[&'static str; 2]> {
    Some(match method {
        "GuestService/Create" => ["qmcreate", "vzcreate"],
        "GuestService/SetConfig" => ["qmconfig", "vzconfig"],
        "GuestService/Start" => ["qmstart", "vzstart"],
        "GuestService/Stop" => ["qmstop", "vzstop"],
        "GuestService/Shutdown" => ["qmshutdown", "vzshutdown"],
        "GuestService/Reboot" => ["qmreboot", "vzreboot"],
        "GuestService/Reset" => ["qmreset"; 2],
        "GuestService/SuspendGuest" => ["qmpause"; 2],
        "GuestService/ResumeGuest" => ["qmresume"; 2],
        "GuestService/ResizeDisk" => ["resize"; 2],
        "GuestService/CreateSnapshot" => ["qmsnapshot", "vzsnapshot"],
        "GuestService/DeleteSnapshot" => ["qmdelsnapshot", "vzdelsnapshot"],
        "GuestService/RollbackSnapshot" => ["qmrollback", "vzrollback"],
        "GuestService/Destroy" => ["qmdestroy", "vzdestroy"],
        "GuestService/ConvertToTemplate" => ["qmtemplate", "vztemplate"],
        "GuestService/Unlock" => ["qmunlock", "vzunlock"],
        "BackupService/Backup" => ["vzdump"; 2],
        "BackupService/Restore" => ["qmrestore"; 2],
        "BackupService/RestoreDisk" => ["qmrestoredisk"; 2],
        "BackupService/CloneGuest" => ["qmclone"; 2],
        "BackupService/ImportDisk" => ["qmimport"; 2],
        "BackupService/MoveDisk" => ["qmmove", "move_volume"],
        "ConsoleService/CheckConsole" => ["vncproxy"; 2],
        "ContainerService/CloneContainer" => ["vzclone"; 2],
        "ContainerService/RestoreContainer" => ["vzrestore"; 2],
        "ReplicationJobService/VerifyReplica" => ["replverify"; 2],
        "ReplicationJobService/PromoteReplica" => ["replpromote"; 2],
        _ => return None,
    })
}

/// The first line of a task's log. It names keys but no values, which may be secret.
fn summary(method: &str, request: &Bytes) -> Option<String> {
    Some(match method {
        "GuestService/SetConfig" => {
            let request: api::SetConfigRequest = decode(request)?;
            let set = request.entries.iter().map(|entry| format!("set {}", entry.key));
            let deleted = request.delete.iter().map(|key| format!("delete {key}"));
            set.chain(deleted).collect::<Vec<_>>().join(", ")
        }
        "GuestService/CreateSnapshot" => {
            format!("snapshot '{}'", decode::<api::CreateSnapshotRequest>(request)?.name)
        }
        "GuestService/DeleteSnapshot" => {
            format!("snapshot '{}'", decode::<api::DeleteSnapshotRequest>(request)?.name)
        }
        "GuestService/RollbackSnapshot" => {
            format!("snapshot '{}'", decode::<api::RollbackSnapshotRequest>(request)?.name)
        }
        "GuestService/ResizeDisk" => {
            let request: api::ResizeDiskRequest = decode(request)?;
            format!("{}: size {}", request.disk, request.size)
        }
        _ => return None,
    })
}

/// Marks a backup's task for a notification of its result.
fn notifying(spec: Spec, settings: Vec<api::ConfigEntry>) -> Spec {
    let settings = settings.into_iter().filter(|entry| NOTIFICATION_KEYS.contains(&entry.key.as_str()));
    Spec { notify: Some(settings.map(|entry| (entry.key, entry.value)).collect()), ..spec }
}

impl LongMethods {
    /// A request need not state the type of an existing guest, so it is looked up.
    async fn is_container(&self, vmid: u32) -> Option<bool> {
        let vmid = Vmid::try_from(vmid).ok()?;
        if self.0.is_running(vmid) {
            return Some(self.0.containers.get(vmid).is_some());
        }
        let loaded = tokio::time::timeout(LOOKUP_TIMEOUT, self.0.load_config(vmid)).await;
        Some(loaded.ok()?.ok()?.kind == GuestKind::Container)
    }

    async fn describe_guest(&self, method: &str, request: Bytes) -> Option<Spec> {
        let ([vm, container], ForGuest { vmid }) = (types(method)?, decode(&request)?);
        let is_container = match method {
            "GuestService/Create" => decode::<api::CreateRequest>(&request)?.r#type() == GuestType::Container,
            _ => vm != container && self.is_container(vmid).await == Some(true),
        };
        let id = if vmid == 0 { String::new() } else { vmid.to_string() };
        let summary = summary(method, &request).unwrap_or_default();
        Some(Spec { summary, ..Spec::new(if is_container { container } else { vm }, id) })
    }
}

#[tonic::async_trait]
impl Methods for LongMethods {
    fn style(&self, method: &str) -> Option<Style> {
        match method {
            // The commands document that Ctrl-C cancels these, and all it does is close the connection.
            "GuestService/Create"
            | "GuestService/SetConfig"
            | "CatalogService/DownloadImage"
            | "ContentService/DownloadContent" => Some(Style::CancelledWithCaller),
            "GuestService/Shutdown" => Some(Style::Abortable),
            "ContentService/UploadContent" => Some(Style::Upload),
            "GuestService/StartAll"
            | "GuestService/StopAll"
            | "ArchiveService/CheckBackups"
            | "ArchiveService/PruneArchives"
            | "BackupJobService/RunBackupJob"
            | "ContentService/DeleteContent" => Some(Style::Detached),
            _ => types(method).map(|_| Style::Detached),
        }
    }

    async fn describe(&self, method: &str, request: Bytes) -> Option<Spec> {
        Some(match method {
            "GuestService/StartAll" => Spec::new("startall", ""),
            "GuestService/StopAll" => Spec::new("stopall", ""),
            "ContentService/UploadContent" => Spec::new("imgcopy", ""),
            "ContentService/DownloadContent" => Spec::new(
                "download",
                decode::<api::DownloadContentRequest>(&request)?.file.unwrap_or_default().filename,
            ),
            "CatalogService/DownloadImage" => {
                Spec::new("download", decode::<api::DownloadImageRequest>(&request)?.name)
            }
            "ContentService/DeleteContent" => {
                let volume = decode::<api::DeleteContentRequest>(&request)?.volume_id;
                let storage = volume.split(':').next().unwrap_or_default();
                Spec { summary: format!("deleting {volume}"), ..Spec::new("imgdel", storage) }
            }
            "ArchiveService/CheckBackups" => {
                Spec::new(guestd_backup::checks::TASK, decode::<api::CheckBackupsRequest>(&request)?.storage)
            }
            "ArchiveService/PruneArchives" => {
                let options = decode::<api::PruneArchivesRequest>(&request)?.options;
                Spec::new("prunebackups", options.unwrap_or_default().storage)
            }
            "BackupJobService/RunBackupJob" => {
                let job: api::RunBackupJobRequest = decode(&request)?;
                let spec = match job.vmids[..] {
                    [vmid] => Spec::new("vzdump", vmid),
                    _ => Spec::new("vzdump", ""),
                };
                notifying(spec, [job.hints, job.options.unwrap_or_default().notification].concat())
            }
            "BackupService/Backup" => {
                let settings = decode::<api::BackupRequest>(&request)?.notification;
                notifying(self.describe_guest(method, request).await?, settings)
            }
            _ => return self.describe_guest(method, request).await,
        })
    }

    fn observe(&self, method: &str, task: &Task, response: Bytes) -> Result<(), Status> {
        let warnings = match method {
            "GuestService/Create" => decode(&response).map(|response: api::CreateResponse| response.warnings),
            "GuestService/Start" => decode(&response).map(|response: api::StartResponse| response.warnings),
            "GuestService/Reboot" => decode(&response).map(|response: api::RebootResponse| response.warnings),
            "GuestService/SetConfig" => {
                decode(&response).map(|response: api::SetConfigResponse| response.warnings)
            }
            "ReplicationJobService/PromoteReplica" => {
                decode(&response).map(|response: api::PromoteReplicaResponse| response.warnings)
            }
            _ => None,
        };
        for warning in warnings.iter().flatten() {
            // Clients compare the exit status with `OK`, which these guests had in earlier releases.
            match advice::is_advice(warning) || boot_disk::is_advice(warning) || vmid::is_advice(warning) {
                true => task.log(&format!("NOTICE: {warning}")),
                false => task.warn(warning),
            }
        }
        if method == "GuestService/Shutdown"
            && decode::<api::ShutdownResponse>(&response).is_some_and(|one| one.forced)
        {
            task.log("the shutdown timed out; the guest was stopped by force");
        }
        Ok(())
    }
}
