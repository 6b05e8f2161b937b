//! Tools that outlive guestd. Each holds a `flock` on a file in `run/quorate/guest-tools/` until it exits.
//!
//! `e2fsck` and `resize2fs` rewrite a stopped guest's volume in place, and damage it if they are killed. Their output goes to the
//! file `VMID`, and the next guestd keeps the guest lock while they run.
//!
//! The storage tools get their files from [`quorate_storage::tracking`]. Their guest may be running, so they delay only those
//! who wait for [`Orphans`].

use std::{
    ffi::OsStr,
    fs::{self, File, TryLockError},
    io,
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::Duration,
};

use guestd_host::run_dir;
use parking_lot::Mutex;
use quorate_formats::guest::VolumeId;
use quorate_storage::tracking::Orphan;
use quorate_types::Vmid;
use tokio::{
    process::Command,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{error::VolumeError, registry::Guests};

/// Interval between checks of an earlier guestd's tool. A blocking wait would delay the exit of this one.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a request waits for such a tool. It is well below the deadline of migrationd's requests.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The most lines of output in a message.
const MESSAGE_LINES: usize = 4;

/// The tools of an earlier guestd: the guests whose volumes each names, and a token that is cancelled at its exit.
#[derive(Default)]
pub(crate) struct Orphans(Mutex<Vec<(Vec<Vmid>, CancellationToken)>>);

impl Orphans {
    /// Waits until none works on a volume of these guests. This has no deadline, so no request may depend on it.
    pub(crate) async fn wait_for(&self, is_wanted: impl Fn(Vmid) -> bool) {
        let all = self.0.lock().clone();
        for (vmids, exited) in all {
            if vmids.into_iter().any(&is_wanted) {
                exited.cancelled().await;
            }
        }
    }

    /// Waits until none works on a volume of this guest; [`VolumeError::ToolRunning`] after [`WAIT_TIMEOUT`].
    pub(crate) async fn wait_briefly(&self, vmid: Vmid) -> Result<(), VolumeError> {
        let exited = timeout(WAIT_TIMEOUT, self.wait_for(move |owner| owner == vmid)).await;
        exited.map_err(|_elapsed| VolumeError::ToolRunning(vmid.get()))
    }

    /// Waits briefly until these volumes may be deleted. A tool finds its volume by name, which a deletion frees for the next.
    pub(crate) async fn wait_to_free(&self, volumes: &[VolumeId]) -> Result<(), VolumeError> {
        for volume in volumes {
            let Some(vmid) = volume.owner() else { continue };
            self.wait_briefly(vmid).await?;
        }
        Ok(())
    }

    /// Watches a tool, and removes its file when it has exited.
    fn watch(&self, orphan: Orphan, path: PathBuf) {
        if !orphan.is_running() {
            let _ = fs::remove_file(path);
            return;
        }
        let (pid, command, exited) = (orphan.pid, orphan.command_line(), CancellationToken::new());
        tracing::info!(pid, command, "waiting for the storage tool of an interrupted operation");
        self.0.lock().push((orphan.vmids.clone(), exited.clone()));
        tokio::spawn(async move {
            while orphan.is_running() {
                sleep(POLL_INTERVAL).await;
            }
            tracing::info!(pid, "the storage tool has exited");
            let _ = fs::remove_file(path);
            exited.cancel();
        });
    }
}

/// The directory of the tools' files.
pub(crate) fn directory(guests: &Guests) -> PathBuf {
    guests.root.run_dir().join("guest-tools")
}

/// Runs a tool to its end, even if the future is dropped. The caller holds the guest lock.
pub(crate) async fn run(
    guests: &Guests,
    vmid: Vmid,
    program: &str,
    arguments: &[&OsStr],
) -> Result<(), String> {
    let path = directory(guests).join(vmid.to_string());
    let status = execute(&path, program, arguments).await;
    let output = fs::read(&path).unwrap_or_default();
    let _ = fs::remove_file(&path);
    let status = status.map_err(|error| format!("cannot run {program}: {error}"))?;
    // e2fsck reports with 1 that it has repaired the file system.
    if status.success() || program == "e2fsck" && status.code() == Some(1) {
        return Ok(());
    }
    let output = String::from_utf8_lossy(&output);
    let lines: Vec<&str> = output.lines().filter(|line| !line.is_empty()).collect();
    Err(format!("{program} failed: {}", lines[lines.len().saturating_sub(MESSAGE_LINES)..].join("; ")))
}

async fn execute(path: &Path, program: &str, arguments: &[&OsStr]) -> io::Result<ExitStatus> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    // With a pipe, the tool's first message after guestd's exit would kill it.
    let output = File::create(path)?;
    output.try_lock()?;
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).process_group(0);
    command.status().await
}

/// Finds the tools of an earlier guestd, and takes the lock of each guest that one still resizes. Call it before serving.
pub(crate) async fn reattach_all(guests: &Guests) {
    for entry in run_dir::entries(&directory(guests)).await {
        let path = entry.path();
        if let Some(orphan) = run_dir::retry_read(&path, || Orphan::open(&path)).await {
            guests.orphans.watch(orphan, path);
            continue;
        }
        let vmid = entry.file_name().to_str().and_then(|name| name.parse::<Vmid>().ok());
        let Some(vmid) = vmid else { continue };
        let open = || match File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            opened => opened.map(Some),
        };
        let Some(file) = run_dir::retry_read(&path, open).await else { continue };
        let guest_lock = guests.lock_guest(vmid).await;
        tracing::info!(vmid = vmid.get(), "waiting for the file system tool of an interrupted resize");
        let exited = CancellationToken::new();
        guests.orphans.0.lock().push((vec![vmid], exited.clone()));
        tokio::spawn(async move {
            while matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
                sleep(POLL_INTERVAL).await;
            }
            let output = fs::read_to_string(&path).unwrap_or_default();
            tracing::info!(vmid = vmid.get(), output = output.trim(), "the file system tool has exited");
            let _ = fs::remove_file(path);
            drop(guest_lock);
            exited.cancel();
        });
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, future::join_all};
    use quorate_proto::guest::v1 as api;
    use quorate_storage::tracking::Mark;
    use test_support::wait;

    use super::*;
    use crate::{
        checks::access::Access,
        engine::recovery,
        error::Error,
        ops::{
            create,
            disk::{free::delete_content, unlink},
            migrate::source::release_source,
            snapshot,
        },
        testing::{FakeStore, guests},
    };

    const DEADLINE: Duration = Duration::from_secs(120);

    #[tokio::test]
    async fn a_storage_tool_of_an_earlier_guestd_is_awaited_without_the_guest_lock() {
        let configd = FakeStore::default();
        let (_root, guests) = guests("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", "exec sleep 600", "pve/vm-100-disk-0"]).kill_on_drop(true);
        let mut mark = Mark::attach_in(&directory(&guests), command.as_std_mut());
        let mut child = command.spawn().unwrap();
        mark.started(child.id().unwrap());
        // Only the tool has the lock now.
        drop(command);

        reattach_all(&guests).await;

        assert!(guests.try_lock_guest(vmid).is_some());
        timeout(DEADLINE, guests.orphans.wait_for(|owner| owner != vmid)).await.unwrap();
        assert!(timeout(POLL_INTERVAL * 3, guests.orphans.wait_for(|owner| owner == vmid)).await.is_err());
        child.kill().await.unwrap();
        timeout(DEADLINE, guests.orphans.wait_for(|owner| owner == vmid)).await.unwrap();
        assert_eq!(fs::read_dir(directory(&guests)).unwrap().count(), 0);
    }

    #[tokio::test]
    async fn a_template_is_destroyed_with_the_base_image_that_an_orphan_is_renaming() {
        let configd = FakeStore::default();
        let (_root, guests) = guests("hp1", &configd);
        let (vmid, exited) = (Vmid::try_from(100).unwrap(), CancellationToken::new());
        let volume = guests.volumes.allocate("local", vmid, 512, None, "").await.unwrap();
        configd.put("nodes/hp1/qemu-server/100.conf", format!("scsi0: {}\ntemplate: 1\n", volume.volume_id));
        guests.orphans.0.lock().push((vec![vmid], exited.clone()));

        let mut destroy =
            Box::pin(create::destroy::destroy(&guests, vmid, false, crate::admit::Caller::USER, false));
        assert!(timeout(POLL_INTERVAL * 3, &mut destroy).await.is_err());
        let base = Path::new(&volume.path).with_file_name("base-100-disk-0.raw");
        fs::rename(&volume.path, &base).unwrap();
        exited.cancel();

        timeout(DEADLINE, destroy).await.unwrap().unwrap();
        assert!(!base.exists());
    }

    #[tokio::test]
    async fn the_name_of_a_volume_is_freed_only_after_the_orphans_of_its_guest_have_exited() {
        for is_destroyed in [true, false] {
            let configd = FakeStore::default();
            let (_root, guests) = guests("hp1", &configd);
            let (vmid, exited) = (Vmid::try_from(100).unwrap(), CancellationToken::new());
            let volume = guests.volumes.allocate("local", vmid, 512, None, "").await.unwrap();
            let text = format!("lock: rollback\nunused0: {}\n", volume.volume_id);
            configd.put("nodes/hp1/qemu-server/100.conf", text);
            guests.orphans.0.lock().push((vec![vmid], exited.clone()));

            let keys = ["unused0".to_owned()];
            let mut deletion = Box::pin(async {
                if is_destroyed {
                    create::destroy::destroy(&guests, vmid, false, crate::admit::Caller::user(true), false)
                        .await
                        .map(drop)
                } else {
                    unlink::delete_unused(&guests, vmid, &keys, "", crate::admit::Caller::user(true))
                        .await
                        .map(drop)
                }
            });
            assert!(timeout(POLL_INTERVAL * 10, &mut deletion).await.is_err());
            assert!(Path::new(&volume.path).exists());
            exited.cancel();

            timeout(DEADLINE, deletion).await.unwrap().unwrap();
            assert!(!Path::new(&volume.path).exists());
        }
    }

    #[tokio::test]
    async fn a_hung_tool_rejects_the_commands_that_wait_for_it_before_any_change() {
        let configd = FakeStore::default();
        let (_root, guests) = guests("hp1", &configd);
        let [vmid, resized] = [100, 101].map(|vmid| Vmid::try_from(vmid).unwrap());
        let volume = guests.volumes.allocate("local", vmid, 512, None, "").await.unwrap();
        let text = format!("scsi0: {}\ntemplate: 1\n", volume.volume_id);
        configd.put("nodes/hp1/qemu-server/100.conf", text.clone());
        guests.orphans.0.lock().push((vec![vmid], CancellationToken::new()));
        fs::create_dir_all(directory(&guests)).unwrap();
        let resize = File::create(directory(&guests).join("101")).unwrap();
        resize.try_lock().unwrap();
        reattach_all(&guests).await;
        let mut change = api::SetConfigRequest { delete: vec!["scsi0".to_owned()], ..Default::default() };
        change.set_volume_deletion(api::VolumeDeletion::All);

        let commands = join_all([
            create::destroy(&guests, vmid, api::DestroyRequest::default()).map(Result::err).boxed(),
            create::destroy(&guests, resized, api::DestroyRequest::default()).map(Result::err).boxed(),
            snapshot::delete(&guests, vmid, api::DeleteSnapshotRequest::default(), Access::Full)
                .map(Result::err)
                .boxed(),
            snapshot::roll_back(&guests, vmid, api::RollbackSnapshotRequest::default())
                .map(Result::err)
                .boxed(),
            unlink::volumes_to_delete(&guests, vmid, &mut change).map(Result::err).boxed(),
        ]);

        for error in timeout(DEADLINE, commands).await.unwrap() {
            assert!(matches!(error, Some(Error::Volume(VolumeError::ToolRunning(_)))), "{error:?}");
        }
        assert_eq!(guests.load_latest_config(vmid).await.unwrap().text, text);
        assert!(Path::new(&volume.path).exists());
    }

    #[tokio::test]
    async fn a_released_volume_is_a_pending_deletion_until_a_hung_tool_exits() {
        let configd = FakeStore::default();
        let (_root, guests) = guests("hp1", &configd);
        let (vmid, exited) = (Vmid::try_from(100).unwrap(), CancellationToken::new());
        let volume = guests.volumes.allocate("local", vmid, 512, None, "").await.unwrap();
        configd.put("nodes/hp1/qemu-server/100.conf", format!("unused0: {}\n", volume.volume_id));
        guests.orphans.0.lock().push((vec![vmid], exited.clone()));
        tokio::spawn(recovery::run(guests.clone(), CancellationToken::new()));

        let keys = ["unused0".to_owned()];
        let deletion = Box::pin(unlink::delete_unused(&guests, vmid, &keys, "", crate::admit::Caller::USER));
        let result = timeout(DEADLINE, deletion).await.unwrap();

        assert!(matches!(result, Err(Error::Volume(VolumeError::ToolRunning(100)))), "{result:?}");
        let deleted = async || if Path::new(&volume.path).exists() { Err("it exists") } else { Ok(()) };
        wait::poll("the deletion", POLL_INTERVAL * 10, deleted).await.unwrap_err();
        guests.volumes.check_attachable(&volume.volume_id.parse().unwrap()).await.unwrap_err();
        assert!(!guests.tasks.is_busy(vmid) && guests.try_lock_guest(vmid).is_some());
        exited.cancel();
        wait::poll("the deletion", DEADLINE, deleted).await.unwrap();
    }

    #[tokio::test]
    async fn an_operator_and_a_migration_free_no_volume_while_an_orphan_of_its_guest_runs() {
        let configd = FakeStore::default();
        let (_root, guests) = guests("hp1", &configd);
        let (vmid, exited) = (Vmid::try_from(100).unwrap(), CancellationToken::new());
        let stray = guests.volumes.allocate("local", vmid, 512, None, "").await.unwrap();
        let moved = guests.volumes.allocate("local", vmid, 512, None, "").await.unwrap();
        guests.orphans.0.lock().push((vec![vmid], exited.clone()));
        let ids = std::slice::from_ref(&moved.volume_id);
        let free = || Box::pin(delete_content(&guests, &stray.volume_id, false, Access::Full));
        let release = || Box::pin(release_source(&guests, vmid, "m-1", true, ids));
        let exist = || [&stray, &moved].map(|volume| Path::new(&volume.path).exists());

        let (freed, released) = tokio::join!(free(), release());
        assert!(matches!(freed, Err(Error::Volume(VolumeError::ToolRunning(100)))), "{freed:?}");
        assert_eq!(released.unwrap().1, [format!("{}: {}", moved.volume_id, VolumeError::ToolRunning(100))]);
        assert_eq!(exist(), [true, true]);

        exited.cancel();
        free().await.unwrap();
        assert!(release().await.unwrap().1.is_empty());
        assert_eq!(exist(), [false, false]);
    }

    #[tokio::test]
    async fn an_abandoned_tool_completes_and_keeps_its_guest_locked_until_then() {
        let configd = FakeStore::default();
        let (root, guests) = guests("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        let [gate, done] = ["gate", "done"].map(|name| root.path().join(name));
        let script = r#": >"$0"; while [ -e "$0" ]; do sleep 0.05; done; echo message && : >"$1""#;
        let arguments = [OsStr::new("-c"), OsStr::new(script), gate.as_os_str(), done.as_os_str()];
        let started = wait::poll("the tool", DEADLINE, async || gate.metadata().map(drop));
        tokio::select! {
            ended = run(&guests, vmid, "sh", &arguments) => panic!("it has ended early: {ended:?}"),
            waited = started => waited.unwrap(),
        }

        reattach_all(&guests).await;
        assert!(timeout(POLL_INTERVAL * 3, guests.lock_guest(vmid)).await.is_err());
        assert!(guests.try_lock_guest(Vmid::try_from(101).unwrap()).is_some());
        fs::remove_file(&gate).unwrap();
        let _guest_lock = timeout(DEADLINE, guests.lock_guest(vmid)).await.unwrap();
        assert!(done.exists());

        let arguments = ["-c", "echo one; echo two >&2; exit 1"].map(OsStr::new);
        assert_eq!(run(&guests, vmid, "sh", &arguments).await.unwrap_err(), "sh failed: one; two");
        assert_eq!(fs::read_dir(directory(&guests)).unwrap().count(), 0);
    }
}
