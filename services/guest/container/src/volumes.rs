//! A container's volumes: locating, formatting and freezing them.

use std::{
    ffi::OsStr,
    os::unix::fs::chown,
    path::{Path, PathBuf},
    process::Stdio,
};

use guest_core::container::IdMap;
use guestd_host::Error as HostError;
use guestd_volumes::{Error as VolumeError, Storages, blocking, tracking::tracked};
use quorate_formats::guest::{
    container::{Mount, ROOTFS, Source},
    keys::KeyError,
};
use quorate_program::{NO_DEADLINE, Program};
use quorate_types::Vmid;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    process::{Child, Command},
};

use crate::{
    Containers,
    error::Error,
    stage::{self, Located},
};

/// Freezes the file systems in its arguments, and thaws them when its input ends, which also happens if guestd dies. `$0` is
/// its PID file, by which an HA guard makes it thaw them early.
const FREEZE_SCRIPT: &str = r#"
trap 'for directory; do fsfreeze --unfreeze "$directory" 2>/dev/null; done' EXIT
trap 'exit 1' HUP INT PIPE TERM
echo $$ >"$0"
for directory; do fsfreeze --freeze "$directory" || exit; done
echo
read -r line
"#;

/// Stops a container's processes, and lets them continue when its input ends, which also happens if guestd dies. It leaves a
/// suspended container to its guard, as [`quorate_lxc::Processes::set_paused`] does.
const PAUSE_SCRIPT: &str = r#"
trap 'rm -f "$PAUSED"; [ -e "$SILENCED" ] || lxc-unfreeze "$@"' EXIT
trap exit HUP INT PIPE TERM
: >"$PAUSED"
lxc-freeze "$@" || exit
echo
read -r line
"#;

/// An empty file or device that takes the copy of an image.
pub struct Destination {
    /// Its path.
    pub path: PathBuf,
    /// It reads as zeroes.
    pub is_zeroed: bool,
}

impl Containers {
    /// Finds the sources of these file systems on this node.
    pub async fn locate_mounts(&self, vmid: Vmid, mounts: Vec<Mount>) -> Result<Vec<Located>, Error> {
        let mut located = Vec::new();
        for mount in mounts {
            let key = mount.key.clone();
            let failed = Error::container(vmid, &key);
            let path = match &mount.source {
                Source::Volume(volume) => {
                    self.volumes.volume_path(volume).await.map_err(HostError::about_key(&key))?
                }
                Source::New { .. } => {
                    return Err(Error::setting(vmid)(KeyError::new(&key, "its volume was never allocated")));
                }
                Source::Directory(path) => {
                    let path = PathBuf::from(path);
                    let place = self.storages.place(&path).await;
                    place
                        .io(move || Ok(stage::open_host_directory(&path).map(|_| path)))
                        .await?
                        .map_err(failed)?
                }
                Source::Device(path) if Path::new(path).exists() => path.into(),
                Source::Device(path) => {
                    return Err(failed(format!("the device {path} does not exist on this node")));
                }
            };
            located.push(Located { mount, path });
        }
        Ok(located)
    }

    /// A newly allocated raw volume as the target of [`Self::copy_images`].
    pub async fn destination(&self, new: &Located) -> Result<Destination, Error> {
        let is_zeroed = match new.mount.volume() {
            Some(volume) => {
                self.storages.with_plugin(volume, |plugin, _| Ok(plugin.zeroes_new_volumes())).await?
            }
            None => false,
        };
        Ok(Destination { path: new.path.clone(), is_zeroed })
    }

    /// Freezes those images that the container has mounted, until the returned process is waited for or dropped.
    pub async fn freeze(&self, vmid: Vmid, images: &[Located]) -> Result<Option<Child>, Error> {
        let (container, mut directories) = (self.get(vmid), Vec::new());
        for from in images.iter().filter(|from| !from.mount.is_read_only) {
            match container.as_ref().map(|container| container.key_of(&from.path)).transpose()?.flatten() {
                Some(key) => {
                    directories.push(stage::volume_directory(&stage::directory(&self.storages.node), &key))
                }
                None => stage::check_unused(&self.storages, vmid, std::slice::from_ref(from)).await?,
            }
        }
        let Some(container) = container.filter(|_| !directories.is_empty()) else { return Ok(None) };
        let failed =
            |why: String| Error::container(vmid, ROOTFS)(format!("cannot freeze the file systems: {why}"));
        // Within the namespace, the helper keeps the mounts reachable even if the container exits.
        let mut command = Command::new("nsenter");
        let pid_file = container.freezer_pid();
        command
            .args(container.nsenter_arguments())
            .args(["sh", "-c", FREEZE_SCRIPT])
            .arg(pid_file)
            .args(directories);
        start_helper(command, "nsenter").await.map(Some).map_err(failed)
    }

    /// Stops the processes of a running container, until the returned process is waited for or dropped.
    pub async fn pause(&self, vmid: Vmid) -> Result<Option<Child>, Error> {
        let Some(container) = self.get(vmid) else { return Ok(None) };
        let failed =
            |why: String| Error::container(vmid, ROOTFS)(format!("cannot pause the container: {why}"));
        let mut command = Command::new("sh");
        command
            .args(["-c", PAUSE_SCRIPT, "sh", "-n"])
            .arg(vmid.to_string())
            .arg("-P")
            .arg(&container.lxc_path);
        // Unlike LXC's other tools, these two fail without the container's configuration.
        let files = quorate_lxc::ContainerFiles(&container.directory);
        command
            .arg("--rcfile")
            .arg(files.settings())
            .env("PAUSED", files.paused())
            .env("SILENCED", files.silenced());
        start_helper(command, "sh").await.map(Some).map_err(failed)
    }
}

/// Starts a script that holds a state until its input ends, and waits for the line by which it reports that state.
pub(crate) async fn start_helper(mut command: Command, name: &str) -> Result<Child, String> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
    let mut helper = command.spawn().map_err(|error| format!("cannot run {name}: {error}"))?;
    if helper.stdout.as_mut().expect("it is piped").read_u8().await.is_ok() {
        return Ok(helper);
    }
    let stderr = helper.wait_with_output().await.map(|output| output.stderr).unwrap_or_default();
    Err(String::from_utf8_lossy(&stderr).trim().to_owned())
}

/// Ends a freeze. Fails if it has ended already, because a copy that was made meanwhile is inconsistent.
pub async fn thaw(vmid: Vmid, mut freezer: Child) -> Result<(), Error> {
    let asked = freezer.stdin.as_mut().expect("it is piped").write_all(b"\n").await;
    if freezer.wait().await.is_ok_and(|status| status.success()) && asked.is_ok() {
        return Ok(());
    }
    let reason = "its file systems were thawed during the copy, as happens when an HA lease expires; retry";
    Err(Error::container(vmid, ROOTFS)(reason.to_owned()))
}

/// The copy or snapshot of a mounted image is marked as in use, which would delay its first mount.
pub async fn clear_mount_mark(image: &Path) {
    // An image without multiple mount protection has no mark to clear.
    let _ = run("tune2fs", &["-f".as_ref(), "-E".as_ref(), "clear_mmp".as_ref(), image.as_os_str()]).await;
}

/// Creates the file system of a new volume. Multiple mount protection keeps two nodes from mounting it at once.
pub async fn format(storages: &Storages, new: &Located, ids: &IdMap) -> Result<(), Error> {
    if new.is_subvolume() {
        let (path, uid, gid) = (new.path.clone(), ids.root_uid, ids.root_gid);
        return blocking(move || chown(path, Some(uid), Some(gid))).await.map_err(Error::file(&new.path));
    }
    let owner = format!("root_owner={}:{}", ids.root_uid, ids.root_gid);
    let options = ["-q", "-F", "-O", "mmp", "-E", owner.as_str()].map(OsStr::new);
    let arguments = [&options[..], &[new.path.as_os_str()]].concat();
    let formatted = storages.place_of(&new.path).await.watch(run("mkfs.ext4", &arguments)).await?;
    // It does not name the cause of every failed write.
    formatted
        .map_err(|reason| volume_failed(&new.mount, format!("{reason}; check the free space of its storage")))
}

/// The error for a program that failed on the volume of a line.
pub fn volume_failed(mount: &Mount, reason: String) -> Error {
    let volume = mount.volume().map(ToString::to_string).unwrap_or_default();
    HostError::about_key(&mount.key)(VolumeError::VolumeFailed { volume, reason }).into()
}

/// Runs a program whose duration grows with the size of a volume. Dropping the future kills it.
pub async fn run(program: &str, arguments: &[&OsStr]) -> Result<(), String> {
    let package = match program {
        "cp" | "dd" | "sync" => "coreutils",
        "losetup" | "nsenter" => "util-linux",
        _ => "e2fsprogs",
    };
    let mut output =
        tracked(Program::new(program, package).args(arguments).deadline(NO_DEADLINE)).output().await?;
    // e2fsck prints its findings on standard output.
    output.stderr.insert_str(0, &output.stdout);
    Ok(output.success().map(drop)?)
}
