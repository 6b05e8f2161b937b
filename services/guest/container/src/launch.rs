//! Starting LXC, and finding again what an earlier guestd has started.

use std::{
    fs::{self, OpenOptions},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use guest_core::container::{self, Host, IdMap, log, setup};
use guestd_host::{
    guard::check_lease,
    process::{self, Process},
    program::Program,
    run_dir,
    scope::{CpuShare, NewScope},
};
use guestd_volumes::Node;
use nix::{
    sched::{CpuSet, sched_getaffinity},
    unistd::Pid,
};
use quorate_daemon::clock::now;
use quorate_formats::guest::{VmConfig, container::Mount};
use quorate_lxc::ContainerFiles;
use quorate_types::{GuestKind, Vmid};
use tokio::process::Command;

use crate::{
    Container, Containers,
    container::{RunState, load_run_state, save_run_state},
    devices,
    error::Error,
    guard, image_lock, late_writes, limits, mknod,
    mount_guard::MountGuard,
    network,
    stage::{self, Located, Stage},
    suspension,
};

/// The program.
const LXC_START: &str = "lxc-start";
/// What LXC says, in a container's directory.
pub(crate) const LOG: &str = "lxc.log";
/// How long it may take until the container's first process runs.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// LXC's default seccomp policy, a deny list.
const SECCOMP: &str = "/usr/share/lxc/config/common.seccomp";
/// Pause between two looks for what is being started.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Decides between the thread that boots a mounted container and the caller that gives up on a hung storage.
#[derive(Clone, Default)]
struct Claim(Arc<AtomicBool>);

impl Claim {
    /// `true` for the first of them.
    fn take(&self) -> bool {
        !self.0.swap(true, Ordering::SeqCst)
    }
}

/// Checks that this node can run a container, and returns its file systems and what else it gets.
pub async fn plan(
    containers: &Containers,
    vmid: Vmid,
    config: &VmConfig,
) -> Result<(Vec<Located>, Host), Error> {
    container::check(vmid, config).map_err(Error::setting(vmid))?;
    let located = containers.locate_mounts(vmid, Mount::all(config).map_err(Error::setting(vmid))?).await?;
    let has_cgroup1 = has_cgroup1();
    let host = Host {
        rootfs: stage::directory(&containers.storages.node).join("root"),
        directory: containers.storages.node.guest_run_dir(vmid),
        has_cgroup1,
        cgroup: None,
        cpus: container::choose_cpus(config, &available_cpus(has_cgroup1), &[]),
        mtus: network::check(vmid, config).await?,
        has_network_files: false,
        devices: devices::find(vmid, config, &stage::directory(&containers.storages.node))?,
        mknod_socket: mknod::socket(&containers.storages.node),
    };
    container::settings(vmid, config, &host).map_err(Error::setting(vmid))?;
    Ok((located, host))
}

/// Whether the node's controllers are those of cgroup 1.
pub(crate) fn has_cgroup1() -> bool {
    !Path::new("/sys/fs/cgroup/cgroup.controllers").exists()
}

/// The CPUs that containers can be bound to; none without the cpuset controller.
pub(crate) fn available_cpus(has_cgroup1: bool) -> Vec<usize> {
    let file = if has_cgroup1 {
        "/sys/fs/cgroup/cpuset/cpuset.cpus"
    } else {
        "/sys/fs/cgroup/cpuset.cpus.effective"
    };
    let own = sched_getaffinity(Pid::from_raw(0)).ok().filter(|_| Path::new(file).exists());
    (0..CpuSet::count()).filter(|cpu| own.is_some_and(|own| own.is_set(*cpu) == Ok(true))).collect()
}

/// Starts a container by its [`plan`], under a guard if it has the epoch of an HA lease. Also returns the problems of its set-up.
/// Under HA, nothing is mounted before `admit` has accepted the start's risk of late writes. `late_writer` is a fenced node that
/// relies on its image locks.
///
/// # Errors
/// [`Error`]; nothing is left of it then.
pub async fn launch<F: Future<Output = Result<(), Error>>>(
    containers: &Containers,
    vmid: Vmid,
    config: &VmConfig,
    (located, mut host): (Vec<Located>, Host),
    defaults: setup::NodeDefaults,
    (guard_epoch, late_writer): (Option<u64>, Option<&str>),
    admit: impl FnOnce(Option<String>) -> F,
) -> Result<(Container, Vec<String>), Error> {
    let (storages, node) = (&containers.storages, &containers.storages.node);
    stage::check_unused(storages, vmid, &located).await?;
    stage::check_writable(storages, vmid, &located).await?;
    let ids = IdMap::of(config).map_err(Error::setting(vmid))?;
    if container::emulates_mknod(config) {
        containers.mknod.start(node)?;
    }
    let shared = guard::shared_volumes(&storages.storage_config().await?, &located);
    let mut lockings = image_lock::plan(storages, &located).await?;
    if guard_epoch.is_none() {
        lockings.values_mut().for_each(image_lock::Locking::forgo_if_losable);
    }
    let mut risks = late_writes::risks(containers, (vmid, config), &located, &lockings).await?;
    for disk in host.devices.iter().filter(|one| one.is_block && one.device.is_writable) {
        risks.push(format!("{} is a device of the host, which is not locked", disk.device.key));
    }
    let suspendable = suspension::plan(storages, (vmid, config), &located, &lockings, &risks).await?;
    if let Some(writer) = late_writer
        && let Some(key) = late_writes::unseen_lock(containers, &located, &lockings).await?
    {
        return Err(Error::UnseenLock { vmid: vmid.get(), key, node: writer.to_owned() });
    }
    let risk = risks.first().filter(|_| guard_epoch.is_some()).cloned();
    let is_at_risk = risk.is_some();
    admit(risk).await?;
    let available = available_cpus(host.has_cgroup1);
    let reserved = containers.reserve_cpus(vmid, |taken| container::choose_cpus(config, &available, taken));
    host.cpus.clone_from(&reserved.cpus);
    let exclusive = located.iter().filter(|one| one.is_exclusive());
    let run_state = RunState {
        started: now(),
        image: located[0].path.clone(),
        shutdown_deadline: None,
        volumes: exclusive.map(|one| (one.mount.key.clone(), one.path.clone())).collect(),
        cpus: host.cpus.clone(),
        late_write_risks: Some(risks),
        unsuspendable_cause: suspendable.as_ref().err().cloned(),
    };
    let scope = open_scope(node, vmid, config).await;
    host.cgroup = scope.cgroup();
    let directory = host.directory.clone();
    run_dir::create(&directory)?;
    // A mount also fails if the other node unmounts during its wait, which removes the mark.
    let marked =
        if guard_epoch.is_some() { guard::mounted_elsewhere(storages, &run_state).await } else { None };
    let (claim, began) = (Claim::default(), Instant::now());
    let starting = async {
        save_run_state(&directory, &run_state)?;
        if let Ok(record) = &suspendable {
            record.save(&directory).map_err(Error::file(&directory))?;
        }
        network::prepare(vmid, config, &directory).await?;
        let (config, root, lxc_path) = (config.clone(), node.root.clone(), lxc_path(node));
        let (claim, init_systems) = (claim.clone(), containers.init_systems.clone());
        let work = move |stage: &Stage| {
            // The start has been given up, and nothing would supervise this container.
            if !claim.take() {
                return Err(Error::Abandoned(vmid.get()));
            }
            init_systems.detect(vmid, &stage.root_volume_files()?);
            // The mounts may have taken longer than a lease lasts.
            guard_epoch.map_or(Ok(()), |epoch| check_lease(&root, vmid, epoch))?;
            boot(stage, &config, &defaults, host, &lxc_path, guard_epoch.is_some())
        };
        // This task keeps it until the container has its guard.
        let new_guard = |epoch| {
            MountGuard::new(&node.root, (vmid, &directory), epoch, shared, is_at_risk)
                .following_fence(late_writer.is_some())
        };
        let mount_guard = guard_epoch.map(new_guard).map(Arc::new);
        let purpose = mount_guard.clone().map_or(stage::Purpose::General, stage::Purpose::Guarded);
        let entered = stage::enter(storages, vmid, &located, lockings, ids, purpose, work);
        match guard_epoch {
            Some(epoch) => guard::start_guarded(node, vmid, &run_state, epoch, entered).await,
            None => entered.await,
        }
    };
    let started = {
        let mut starting = std::pin::pin!(starting);
        let watched = storages.watch_storages(stage::storages_of(&located), &mut starting).await;
        match watched {
            Ok(started) => started,
            Err(hung) if !is_at_risk && claim.take() => {
                run_dir::clean(&directory);
                return Err(hung.into());
            }
            // It is mounted, or is replaying a journal without a lock, so it must keep its lease.
            Err(hung) => {
                tracing::warn!(vmid = vmid.get(), error = %hung, "the container's start waits for its storage");
                starting.await
            }
        }
    };
    match started {
        Ok((process, problems)) => Ok((Container::new(node, vmid, process, run_state), problems)),
        Err(error) => {
            if let Some(process) = find(&directory).await {
                guard::fence(&directory);
                let _ = process.kill();
                process.exited().await;
            }
            run_state.wait_until_unmounted(vmid, &directory).await;
            guard::retire(&directory).await;
            run_dir::clean(&directory);
            // HA waits for such a volume: no other node could mount it either.
            if guard_epoch.is_some()
                && began.elapsed() > guard::MMP_WAIT
                && let Some(key) = guard::mounted_elsewhere(storages, &run_state).await.or(marked)
            {
                return Err(Error::MountedElsewhere { vmid: vmid.get(), key });
            }
            Err(network::failure(vmid, config, &directory).unwrap_or(error))
        }
    }
}

/// The container's scope, unless its raw LXC lines place its cgroups.
async fn open_scope(node: &Node, vmid: Vmid, config: &VmConfig) -> NewScope {
    if config.lxc_lines().any(|(key, _)| key.starts_with("lxc.cgroup.dir") || key == "lxc.cgroup.relative") {
        return NewScope::default();
    }
    NewScope::open(node, GuestKind::Container, vmid, CpuShare::of_container(config)).await
}

/// Writes the container's files and LXC's, and starts LXC in the stage's namespace. Returns the monitor, and the problems of the
/// set-up.
fn boot(
    stage: &Stage,
    config: &VmConfig,
    node: &setup::NodeDefaults,
    mut host: Host,
    lxc_path: &Path,
    is_guarded: bool,
) -> Result<(Process, Vec<String>), Error> {
    let outcome = setup::at_start(&mut stage.root_volume_files()?, stage.vmid, config, node);
    host.has_network_files = outcome.has_network_files;
    let write = |path: PathBuf, text: String| fs::write(&path, text).map_err(Error::file(path));
    host.devices.iter().try_for_each(|one| devices::create(one).map_err(Error::file(&one.copy)))?;
    if let Some(rules) = container::seccomp_rules(config) {
        let policy = fs::read_to_string(SECCOMP).map_err(Error::file(SECCOMP))?;
        write(host.directory.join("seccomp"), format!("{}\n[all]\n{rules}", policy.trim_end()))?;
    }
    let mut settings = container::settings(stage.vmid, config, &host).map_err(Error::setting(stage.vmid))?;
    // The hooks come last, so that no `lxc.*` line clears them.
    settings += &limits::install_hook(&host.directory)?;
    if is_guarded {
        settings += &guard::install_hook(&host.directory)?;
    }
    write(ContainerFiles(&host.directory).settings(), settings)?;
    let process = tokio::runtime::Handle::current().block_on(start(stage.vmid, lxc_path, &host.directory))?;
    Ok((process, outcome.problems))
}

async fn start(vmid: Vmid, lxc_path: &Path, directory: &Path) -> Result<Process, Error> {
    let failed = |reason: String| Error::Lxc { vmid: vmid.get(), reason };
    let path = directory.join("stderr.log");
    let stderr = OpenOptions::new().create(true).append(true).mode(0o600).open(&path);
    let stderr = stderr.map_err(Error::file(&path))?;
    let mut command = lxc(LXC_START, vmid, lxc_path);
    let files = ContainerFiles(directory);
    command.arg("-f").arg(files.settings()).arg("-p").arg(files.pid());
    // At this level, and no higher one, it says how the container's first process ended.
    command.arg("-o").arg(directory.join(LOG)).args(["-l", "DEBUG", "-d"]);
    command.current_dir("/").stdin(Stdio::null()).stdout(Stdio::null()).stderr(stderr).kill_on_drop(true);
    let ended = match tokio::time::timeout(START_TIMEOUT, command.status()).await {
        Ok(Ok(status)) => status,
        Ok(Err(error)) => {
            return Err(failed(format!("cannot run {LXC_START}: {error}; is the package lxc installed?")));
        }
        Err(_) => {
            return Err(failed(format!("the container did not start within {} s", START_TIMEOUT.as_secs())));
        }
    };
    let output = || {
        let log = fs::read(directory.join(LOG)).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let stderr = fs::read_to_string(&path).unwrap_or_default();
        log::first_error(&log).or(stderr.lines().next()).unwrap_or("no error output").to_owned()
    };
    if !ended.success() {
        let cause = output();
        // The kernel has AppArmor enabled, and Debian's lxc only recommends its tools.
        let remedy =
            cause.contains("apparmor_parser not available").then_some("; install the package apparmor");
        return Err(failed(cause + remedy.unwrap_or_default()));
    }
    find(directory).await.ok_or_else(|| failed(format!("the container exited immediately: {}", output())))
}

/// The directory by which LXC tells this node's containers from those of another node on the same machine: `/run`. Nothing of them
/// lies there, but the users of unprivileged ones must be able to look into it, which they are not with the directories of daemons.
pub(crate) fn lxc_path(node: &Node) -> PathBuf {
    node.root.as_path().join("run")
}

/// A program of LXC's, for a container of the node with this place.
pub(crate) fn lxc(program: &str, vmid: Vmid, lxc_path: &Path) -> Command {
    let mut command = Command::new(program);
    command.arg("-n").arg(vmid.to_string()).arg("-P").arg(lxc_path);
    command
}

/// The monitor of the container with this run directory.
pub(crate) async fn find(directory: &Path) -> Option<Process> {
    let files = ContainerFiles(directory);
    for mark in files.monitor_marks() {
        if let Some(monitor) = Process::find(&files.pid(), &mark).await {
            return Some(monitor);
        }
    }
    None
}

/// Waits for a container that was being started when the daemon before this one died: soon its monitor has written down its number.
async fn wait_for_pid_file(vmid: Vmid, directory: &Path) {
    let settings = ContainerFiles(directory).settings();
    let written = async {
        while find(directory).await.is_none() && process::any_has_argument(&settings.to_string_lossy()) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    if tokio::time::timeout(START_TIMEOUT, written).await.is_err() {
        tracing::error!(
            vmid = vmid.get(),
            "timed out waiting for an interrupted container start to complete"
        );
    }
}

/// A container that an earlier guestd has started.
pub enum Found {
    /// It still runs.
    Running(Box<Container>),
    /// It has exited since.
    Exited(Remains),
}

/// The mounts, guard and files of a container that has exited.
pub struct Remains {
    vmid: Vmid,
    directory: PathBuf,
    run_state: RunState,
}

impl Remains {
    /// Waits until its volumes are released, and removes the rest.
    pub async fn clean_up(self) {
        self.run_state.wait_until_unmounted(self.vmid, &self.directory).await;
        guard::retire(&self.directory).await;
        run_dir::clean(&self.directory);
    }
}

/// The container in a guest's run directory, if there is one.
pub async fn reattach(node: &Node, vmid: Vmid) -> Option<Found> {
    let directory = node.guest_run_dir(vmid);
    let mut loaded = load_run_state(&directory);
    if loaded.is_err() {
        // The lookup outlasts a shortage of descriptors or memory, after which the file may be readable.
        find(&directory).await;
        loaded = load_run_state(&directory);
    }
    let run_state = match loaded {
        Ok(run_state) => run_state?,
        Err(error) => {
            tracing::error!(vmid = vmid.get(), %error, "cannot read the container's run state");
            // A running container must not count as stopped. Without one, the directory may be a VM's, and is left alone.
            find(&directory).await?;
            RunState::unknown()
        }
    };
    wait_for_pid_file(vmid, &directory).await;
    let Some(process) = find(&directory).await else {
        return Some(Found::Exited(Remains { vmid, directory, run_state }));
    };
    tracing::info!(vmid = vmid.get(), pid = process.pid(), "reattached to running container");
    Some(Found::Running(Box::new(Container::new(node, vmid, process, run_state))))
}

/// The version of the installed LXC.
pub async fn lxc_version() -> Option<String> {
    static PROGRAM: Program = Program::new(LXC_START, version);
    PROGRAM.version().await
}

/// The version of LXC in what `lxc-start --version` says.
fn version(output: &str) -> Option<String> {
    let word = output.split_whitespace().next()?;
    word.starts_with(|c: char| c.is_ascii_digit()).then(|| word.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lxc_version_is_the_first_word() {
        assert_eq!(version("5.0.2\n").as_deref(), Some("5.0.2"));
        assert_eq!(version("lxc-start: not found"), None);
        assert_eq!(version(""), None);
    }
}
