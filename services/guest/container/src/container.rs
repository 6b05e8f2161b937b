//! The handle of a running container, and its persisted run state.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
};

use guest_core::container::log;
use guestd_host::{console::Slots, guard::fencing_failure, process::Process, run_dir};
use guestd_volumes::Node;
use parking_lot::Mutex;
use quorate_daemon::atomic_file::AtomicWrite;
use quorate_lxc::Volumes;
use quorate_state::Format;
use quorate_types::Vmid;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use crate::{error::Error, guard, launch, loop_device, mount_guard, stage};

/// The file with `RunState` in a container's run directory.
pub const RUN_STATE_FILE: &str = "container.json";

const UNKNOWN_STATE: &str = "its run state could not be read (reboot the container)";

/// The state that a restarted guestd needs in order to reattach.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RunState {
    /// When it was started, in seconds since 1970.
    pub(crate) started: u64,
    /// The image with its root.
    pub(crate) image: PathBuf,
    /// It was asked to shut down, and has time until then, in seconds since 1970.
    #[serde(rename = "ends_by")]
    pub(crate) shutdown_deadline: Option<u64>,
    /// The images that it has mounted exclusively, by key. Empty if a release without mount points started it.
    #[serde(default)]
    pub(crate) volumes: BTreeMap<String, PathBuf>,
    /// The CPUs that it is bound to.
    #[serde(default)]
    pub(crate) cpus: Vec<usize>,
    /// See [`late_writes`](crate::late_writes). `None` if a release without image locks started it.
    #[serde(default)]
    pub(crate) late_write_risks: Option<Vec<String>>,
    /// Why its guard may not [suspend](crate::suspension) it.
    #[serde(default)]
    pub(crate) unsuspendable_cause: Option<String>,
}

impl RunState {
    /// The state of a running container whose file cannot be read. Its images are unknown.
    pub(crate) fn unknown() -> Self {
        Self { late_write_risks: Some(vec![UNKNOWN_STATE.to_owned()]), ..Self::default() }
    }

    fn is_unknown(&self) -> bool {
        self.image.as_os_str().is_empty()
    }

    /// Waits until its images are no longer mounted.
    pub(crate) async fn wait_until_unmounted(&self, vmid: Vmid, directory: &Path) {
        loop_device::wait_while(vmid, &self.image, || mount_guard::is_mounting(vmid, directory)).await;
        // HA may have started it elsewhere, and nodes that share a host also share its loop devices.
        if let Some(volumes) = run_dir::retry_read(directory, || Volumes::load(directory)).await {
            return loop_device::wait_while(vmid, &self.image, || volumes.is_in_use()).await;
        }
        if self.is_unknown() {
            return;
        }
        for image in std::iter::once(&self.image).chain(self.volumes.values()) {
            loop_device::wait_until_detached(vmid, image).await;
        }
    }
}

/// A container that runs.
#[derive(Debug)]
pub struct Container {
    /// The guest.
    pub vmid: Vmid,
    /// Its monitor.
    pub process: Process,
    /// Its directory of small files.
    pub(crate) directory: PathBuf,
    /// What LXC knows its node by.
    pub(crate) lxc_path: PathBuf,
    /// See [`stage::directory`].
    stage: PathBuf,
    /// Cancelled when it is over and all of it is cleared away.
    pub cleaned_up: CancellationToken,
    /// Held by the clients of its console.
    pub consoles: Slots,
    pub(crate) run_state: Mutex<RunState>,
    /// The last result of [`quorate_lxc::Processes::extra_share`].
    pub(crate) extra_share: Mutex<Option<String>>,
    exit_expected: AtomicBool,
}

impl Container {
    pub(crate) fn new(node: &Node, vmid: Vmid, process: Process, run_state: RunState) -> Self {
        let container = Self {
            vmid,
            process,
            directory: node.guest_run_dir(vmid),
            lxc_path: launch::lxc_path(node),
            stage: stage::directory(node),
            cleaned_up: CancellationToken::new(),
            consoles: Slots::default(),
            exit_expected: AtomicBool::new(run_state.shutdown_deadline.is_some()),
            run_state: Mutex::new(run_state),
            extra_share: Mutex::default(),
        };
        container.scan_mounts();
        container
    }

    /// When it was started, in seconds since 1970.
    pub fn started(&self) -> u64 {
        self.run_state.lock().started
    }

    /// The MAC addresses that it was started with.
    pub fn mac_addresses(&self) -> std::io::Result<Vec<String>> {
        let settings = fs::read_to_string(quorate_lxc::ContainerFiles(&self.directory).settings())?;
        Ok(settings.lines().filter_map(|line| Some(line.split_once(".hwaddr = ")?.1.to_owned())).collect())
    }

    /// The images that it has mounted exclusively.
    pub fn images(&self) -> Vec<PathBuf> {
        let run_state = self.run_state.lock();
        run_state.volumes.values().chain([&run_state.image]).cloned().collect()
    }

    /// The keys and images of the volumes with file system errors, such as the aborted journal that turns one read-only.
    pub fn damaged_volumes(&self) -> Vec<(String, PathBuf)> {
        let volumes = self.run_state.lock().volumes.clone();
        let points: Vec<PathBuf> =
            volumes.keys().map(|key| stage::volume_directory(&self.stage, key)).collect();
        let errors = Volumes::recorded_errors(&self.directory, &points).unwrap_or_else(|error| {
            tracing::warn!(vmid = self.vmid.get(), %error, "cannot check the container's volumes for errors");
            Vec::new()
        });
        volumes.into_iter().zip(errors).filter_map(|(volume, count)| (count > 0).then_some(volume)).collect()
    }

    /// An image that can no longer be read through its loop device, although its storage works. Blocking.
    pub fn stale_image(&self) -> io::Result<Option<PathBuf>> {
        for device in Volumes::load(&self.directory)?.map(|volumes| volumes.devices()).unwrap_or_default() {
            let name = device.file_name().unwrap_or_default();
            let backing =
                fs::read_to_string(Path::new("/sys/class/block").join(name).join("loop/backing_file"));
            let Some(image) = quorate_open_images::present(backing)? else { continue };
            let image = PathBuf::from(image.trim_end_matches('\n'));
            // The mounted file system keeps the first block in the device's cache.
            let held = fs::File::options().read(true).custom_flags(nix::libc::O_DIRECT).open(&device)?;
            if quorate_open_images::is_stale(&held, &image) {
                return Ok(Some(image));
            }
        }
        Ok(None)
    }

    /// The key under which it has an image mounted, if it has.
    pub fn key_of(&self, image: &Path) -> Result<Option<String>, Error> {
        let run_state = self.run_state.lock();
        if run_state.is_unknown() {
            return Err(Error::container(self.vmid, "rootfs")(UNKNOWN_STATE.to_owned()));
        }
        if run_state.volumes.is_empty() && run_state.image == image {
            let reason = "an earlier release started the container; reboot it first".to_owned();
            return Err(Error::container(self.vmid, "rootfs")(reason));
        }
        Ok(run_state.volumes.iter().find(|(_, path)| *path == image).map(|(key, _)| key.clone()))
    }

    /// The arguments of nsenter(1) for the namespace in which its file systems are mounted.
    pub fn nsenter_arguments(&self) -> [String; 2] {
        [format!("--target={}", self.process.pid()), "--mount".to_owned()]
    }

    /// Records the CPUs that it is bound to.
    pub(crate) fn set_cpus(&self, cpus: Vec<usize>) -> Result<(), Error> {
        let mut run_state = self.run_state.lock();
        run_state.cpus = cpus;
        // The file may be intact, and is the only record of the container's images.
        if run_state.is_unknown() { Ok(()) } else { save_run_state(&self.directory, &run_state) }
    }

    /// Until when it may shut down, in seconds since 1970; `None`: nobody has asked it to.
    pub fn shutdown_deadline(&self) -> Option<u64> {
        self.run_state.lock().shutdown_deadline
    }

    /// Takes note of that, for the next guestd as well.
    pub(crate) fn set_shutdown_deadline(&self, shutdown_deadline: Option<u64>) {
        let mut run_state = self.run_state.lock();
        run_state.shutdown_deadline = shutdown_deadline;
        self.exit_expected.store(shutdown_deadline.is_some(), Ordering::Relaxed);
        // The file may be intact, and is the only record of the container's images.
        if run_state.is_unknown() {
            tracing::warn!(vmid = self.vmid.get(), "not saving the shutdown deadline: {UNKNOWN_STATE}");
            return;
        }
        // Its directory is cleared away with it, and it may be over at this moment.
        if let Err(error) = save_run_state(&self.directory, &run_state)
            && self.directory.join(RUN_STATE_FILE).exists()
        {
            let error = quorate_daemon::telemetry::chain(&error);
            tracing::warn!(
                vmid = self.vmid.get(),
                error,
                "cannot save the container's shutdown deadline; a restart of guestd will lose it"
            );
        }
    }

    /// Waits until it has exited and its volumes are released. Returns the cause, unless the exit was requested.
    pub async fn ended(&self) -> Option<String> {
        let (vmid, run_state) = (self.vmid, self.run_state.lock().clone());
        self.process.exited().await;
        run_state.wait_until_unmounted(vmid, &self.directory).await;
        guard::retire(&self.directory).await;
        let was_expected = self.exit_expected.load(Ordering::Relaxed);
        let output = fs::read(self.directory.join(launch::LOG)).unwrap_or_default();
        let failure = log::failure(&String::from_utf8_lossy(&output)).filter(|_| !was_expected);
        let failure = failure.map(|why| format!("the container exited unexpectedly: {why}"));
        fencing_failure(&self.directory).or(failure)
    }
}

/// Writes the run state atomically.
pub(crate) fn save_run_state(directory: &Path, run_state: &RunState) -> Result<(), Error> {
    let path = directory.join(RUN_STATE_FILE);
    let text = serde_json::to_vec(&Format::V1.marked(run_state))
        .expect("numbers and a path that came from text are JSON");
    AtomicWrite::new().no_sync().write(&path, text).map_err(Error::file(path))
}

/// What was written down; `None` if there is no container.
pub(crate) fn load_run_state(directory: &Path) -> io::Result<Option<RunState>> {
    let bytes = quorate_daemon::if_found(fs::read(directory.join(RUN_STATE_FILE)))?;
    Ok(bytes.map(|bytes| serde_json::from_slice(&bytes)).transpose()?)
}
