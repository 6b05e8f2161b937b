//! A new container: a number, an image with a file system, and the files of a template in it.

use std::{path::Path, process::Stdio, sync::Arc, time::Duration};

use guest_core::container::{FIRST_ID, IDS, Template, TemplateError};
use quorate_client::Priority;
use quorate_formats::{
    guest::{
        VmConfig, VolumeId,
        container::{Root, keys},
        drive::Medium,
        volume::Format,
    },
    syntax::property,
};
use quorate_proto::guest::v1::ConfigEntry;
use quorate_types::{GuestKind, Vmid};
use tokio::process::Command;

use crate::{
    config_change::{SIZE_ALIGNMENT, THOUSANDTH_GIB, resolve_container_value},
    error::Error,
    guests::{Guests, LoadedConfig},
    task::{ProgressSink, Task, UndoRecord},
};

/// The root of a container for which nobody names one. Source: `pct create`.
const DEFAULT_ROOTFS: &str = "local:4";
/// How long a template may take to be unpacked.
const UNPACK_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// Makes a file system in an image ($1) that belongs to a user and group ($2), mounts it at a directory ($3) and unpacks a template
/// ($4) in it, with what follows as the command for that. The mount is seen by these processes alone, and gone with them.
const UNPACK_SCRIPT: &str = r#"
image="$1" owner="$2" directory="$3" template="$4"
shift 4
mkfs.ext4 -q -F -E "root_owner=$owner:$owner" "$image"
mount -t ext4 -o loop "$image" "$directory"
cd "$directory"
"$@" <"$template"
cd /
umount "$directory"
"#;
/// Files of devices are LXC's to make, and other users than root may not.
const UNPACK: [&str; 9] = [
    "tar",
    "--extract",
    "--file=-",
    "--preserve-permissions",
    "--numeric-owner",
    "--sparse",
    "--anchored",
    "--exclude=./dev/*",
    "--exclude=dev/*",
];
/// Attributes of files that count in a container.
const ATTRIBUTES: [&str; 4] =
    ["--acls", "--xattrs", "--xattrs-include=user.*", "--xattrs-include=security.capability"];

impl Guests {
    /// Makes a container.
    pub(crate) async fn create_container(
        self: &Arc<Self>,
        vmid: Vmid,
        entries: &[ConfigEntry],
        template: &str,
    ) -> Result<(), Error> {
        entries.iter().try_for_each(|entry| keys::check(&entry.key, &entry.value))?;
        let bad = |why: TemplateError| Error::InvalidField { field: "template", reason: why.to_string() };
        let template: Template = template.parse().map_err(bad)?;
        let archive = self.template_path(&template).await?;
        let task = Task::begin(self, vmid, ProgressSink::new(|_| {}))?;
        let placeholder = self.reserve_container(&task, vmid).await?;
        let mut undo = UndoRecord::AbortCreate { volumes: Vec::new(), is_new: true };
        let created = match self.create_rootfs(&task, vmid, entries, (&template, &archive), &mut undo).await {
            Ok(config) => self.save_config(vmid, &placeholder, config.to_string()).await,
            Err(error) => Err(error),
        };
        if let Err(error) = created {
            task.undo(undo).await;
            return Err(error);
        }
        task.commit();
        self.cluster_log(Priority::Info, format!("guest {vmid} was created from {}", archive.display()))
            .await;
        Ok(())
    }

    /// Takes a number that nobody has.
    async fn reserve_container(&self, task: &Task, vmid: Vmid) -> Result<LoadedConfig, Error> {
        let _guest_lock = self.lock_guest(vmid).await;
        if let Some(placement) = self.placement(vmid).await? {
            return Err(Error::GuestExists { vmid: vmid.get(), node: placement.node });
        }
        task.record_undo(&UndoRecord::AbortCreate { volumes: Vec::new(), is_new: true })?;
        let kind = GuestKind::Container;
        let mut config = VmConfig::default();
        config.set("lock", "create");
        // configd rejects a VMID that any node uses, so the first writer wins.
        match self.store.create(&self.config_path(kind, vmid), config.to_string()).await {
            Ok(version) => {
                self.notify_changed(vmid);
                let text = config.to_string().into_bytes().into();
                Ok(LoadedConfig { kind, config, text, version })
            }
            Err(error) => {
                task.commit();
                Err(self.create_conflict(vmid, error).await)
            }
        }
    }

    /// Makes the image, and gives the configuration that names it.
    async fn create_rootfs(
        &self,
        task: &Task,
        vmid: Vmid,
        entries: &[ConfigEntry],
        (template, archive): (&Template, &Path),
        undo: &mut UndoRecord,
    ) -> Result<VmConfig, Error> {
        let mut config = VmConfig::default();
        for ConfigEntry { key, value } in entries {
            config.set(key, &resolve_container_value(key, value)?);
        }
        let bad = |reason| Error::InvalidSetting { vmid: vmid.get(), key: "rootfs".to_owned(), reason };
        let root = Root::parse(config.get("rootfs").unwrap_or(DEFAULT_ROOTFS)).map_err(bad)?;
        let Medium::New { storage, size } = &root.medium else {
            return Err(bad("a new container needs a new volume: expected STORAGE:SIZE".to_owned()));
        };
        let bytes = (size * THOUSANDTH_GIB).next_multiple_of(SIZE_ALIGNMENT);
        self.check_content(storage, GuestKind::Container).await?;
        let volume = self.allocate(storage, vmid, bytes, Some(Format::Raw), "").await?;
        if let UndoRecord::AbortCreate { volumes, .. } = undo {
            volumes.push(volume.volume_id.clone());
        }
        task.record_undo(undo)?;
        let id: VolumeId = volume.volume_id.parse()?;
        let directory = self.run_dir().join(format!("{vmid}-root"));
        std::fs::create_dir_all(&directory).map_err(Error::file(&directory))?;
        let filled = unpack_template(
            &id,
            Path::new(&volume.path),
            &directory,
            template,
            archive,
            config.flag("unprivileged"),
        )
        .await;
        let _ = std::fs::remove_dir(&directory);
        filled?;
        config.set("rootfs", &root.on(id, Some(&property::print_size(bytes))).to_string());
        Ok(config)
    }
}

/// Makes a file system in an image, with the files of a template.
async fn unpack_template(
    volume: &VolumeId,
    image: &Path,
    directory: &Path,
    template: &Template,
    archive: &Path,
    is_unprivileged: bool,
) -> Result<(), Error> {
    let failed = |reason: String| Error::VolumeFailed { volume: volume.to_string(), reason };
    let owner = if is_unprivileged { FIRST_ID } else { 0 };
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-eu", "-c", UNPACK_SCRIPT, "sh"]);
    command.arg(image).arg(owner.to_string()).arg(directory).arg(archive);
    if is_unprivileged {
        // Unpacked by the container's own root, the files are its own.
        let ids = |kind| format!("{kind}:0:{FIRST_ID}:{IDS}");
        command.args(["lxc-usernsexec", "-m", &ids('u'), "-m", &ids('g'), "--"]);
    }
    command.args(UNPACK).args(ATTRIBUTES).args(template.packed);
    command.stdin(Stdio::null()).stdout(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(UNPACK_TIMEOUT, command.output()).await;
    let output = output.map_err(|_| failed("unpacking the template timed out".to_owned()))?;
    let output = output.map_err(|error| failed(format!("cannot run unshare: {error}")))?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(failed(format!("cannot unpack {}: {}", archive.display(), stderr.trim())))
}
