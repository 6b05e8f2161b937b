//! Freezing and killing a container.
//!
//! The kernel ends all processes of a PID namespace with its init, which is a child of LXC's monitor. Killing only the monitor
//! is not enough, since an init can clear its parent-death signal. Killing only the init is not enough, since the monitor starts
//! a new one when the container reboots.

use std::{
    collections::BTreeSet,
    fs, io,
    os::fd::{AsRawFd as _, OwnedFd},
    path::{Path, PathBuf},
};

use rustix::{
    io::Errno,
    process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal},
};

use crate::{
    ContainerFiles,
    flush::{Flush, OpenShares},
    mounts,
};

/// The freezer of cgroup 1, whose frozen processes ignore SIGKILL until they are thawed. Those of cgroup 2 do not.
const FREEZER: &str = "/sys/fs/cgroup/freezer";
/// The flag of an exiting process in its `stat`. Source: `include/linux/sched.h` of Linux.
const PF_EXITING: u32 = 4;

/// A process, held by a pidfd, so that a signal never reaches another one with its PID.
#[derive(Debug)]
struct Process {
    pid: u32,
    descriptor: OwnedFd,
}

impl Process {
    /// `None` if no process has this number.
    fn open(pid: &str) -> io::Result<Option<Self>> {
        let number = pid.trim().parse::<i32>().ok().filter(|number| *number > 0);
        let Some(pid) = number.and_then(Pid::from_raw) else { return Ok(None) };
        match pidfd_open(pid, PidfdFlags::empty()) {
            // The last two mean that a thread of another process has reused the number.
            Err(Errno::SRCH | Errno::INVAL | Errno::NOENT) => Ok(None),
            opened => Ok(Some(Self { pid: pid.as_raw_nonzero().get().unsigned_abs(), descriptor: opened? })),
        }
    }

    /// The process that a PID file names, if it has one of these arguments.
    fn from_pid_file(path: &Path, marks: &[String]) -> io::Result<Option<Self>> {
        let pid = empty_if_gone(fs::read(path))?;
        let Some(process) = Self::open(&String::from_utf8_lossy(&pid))? else { return Ok(None) };
        let command = empty_if_gone(process.try_read("cmdline"))?;
        Ok(command.split('\0').any(|word| marks.iter().any(|mark| mark == word)).then_some(process))
    }

    /// One of its files in `/proc`; empty once it has been reaped.
    fn read(&self, name: &str) -> String {
        self.try_read(name).unwrap_or_default()
    }

    fn try_read(&self, name: &str) -> io::Result<String> {
        let content = fs::read(format!("/proc/{}/{name}", self.pid));
        let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", self.descriptor.as_raw_fd()));
        let is_reaped = info.is_ok_and(|info| info.lines().any(|line| line == "Pid:\t-1"));
        if is_reaped { Ok(String::new()) } else { Ok(String::from_utf8_lossy(&content?).into_owned()) }
    }

    /// A field of its `stat`, numbered as in proc(5).
    fn stat(&self, number: usize) -> Option<String> {
        stat_field(&self.read("stat"), number).map(str::to_owned)
    }

    /// Whether any of its threads has not exited. An init exits after all other processes of its namespace.
    fn is_alive(&self) -> bool {
        may_be_alive(self.try_read("stat"))
    }

    fn signal(&self, signal: Signal) {
        // It may have exited.
        let _ = pidfd_send_signal(&self.descriptor, signal);
    }
}

/// The result of a read; empty if the file or its process does not exist.
fn empty_if_gone<T: Default>(read: io::Result<T>) -> io::Result<T> {
    read.or_else(|error| match Errno::from_io_error(&error) {
        Some(Errno::NOENT | Errno::NOTDIR | Errno::SRCH) => Ok(T::default()),
        _ => Err(error),
    })
}

fn stat_field(stat: &str, number: usize) -> Option<&str> {
    stat.rsplit_once(") ")?.1.split(' ').nth(number - 3)
}

/// Interprets a read of a process's `stat`. An error such as `ENOMEM` does not show that it has exited.
fn may_be_alive(stat: io::Result<String>) -> bool {
    match stat {
        Ok(stat) => {
            stat_field(&stat, 3).is_some_and(|state| state != "Z" && state != "X")
                || stat_field(&stat, 20).is_some_and(|threads| threads != "0" && threads != "1")
        }
        Err(error) => !matches!(Errno::from_io_error(&error), Some(Errno::NOENT | Errno::SRCH)),
    }
}

/// The processes of a container.
#[derive(Debug)]
pub struct Processes {
    directory: PathBuf,
    monitor: Process,
    /// The init, and any hooks of LXC.
    children: Vec<Process>,
    shares: OpenShares,
}

impl Processes {
    /// Finds the container that has this run directory; `None` if its monitor is not running.
    ///
    /// # Errors
    /// The lookup has failed, so the container may be running.
    pub fn open(directory: &Path) -> io::Result<Option<Self>> {
        let files = ContainerFiles(directory);
        let Some(monitor) = Process::from_pid_file(&files.pid(), &files.monitor_marks())? else {
            return Ok(None);
        };
        let mut processes = Self {
            directory: directory.to_owned(),
            monitor,
            children: Vec::new(),
            shares: OpenShares::default(),
        };
        processes.find_children()?;
        Ok(Some(processes))
    }

    /// The monitor's `mountinfo`.
    pub(crate) fn mounts(&self) -> String {
        self.monitor.read("mountinfo")
    }

    /// Looks for a new init. One that is known is still found after the death of the monitor.
    pub fn refresh(&mut self) {
        // After a failure, the known children stay, and the next call looks again.
        let _ = self.find_children();
    }

    fn find_children(&mut self) -> io::Result<()> {
        self.children.retain(Process::is_alive);
        let parent = self.monitor.pid.to_string();
        let pids = empty_if_gone(self.monitor.try_read(&format!("task/{parent}/children")))?;
        let mut result = Ok(());
        for pid in pids.split_whitespace() {
            // One failure must not hide the other children from a kill.
            result = result.and(self.add_child(pid, &parent));
        }
        result
    }

    fn add_child(&mut self, pid: &str, parent: &str) -> io::Result<()> {
        if self.children.iter().all(|known| known.pid.to_string() != pid)
            && let Some(child) = Process::open(pid)?
            && stat_field(&empty_if_gone(child.try_read("stat"))?, 4) == Some(parent)
            && child.is_alive()
        {
            self.children.push(child);
        }
        Ok(())
    }

    /// Whether the monitor is alive.
    #[must_use]
    pub fn has_monitor(&self) -> bool {
        self.monitor.is_alive()
    }

    /// Whether any process of the container is alive.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        self.has_monitor() || self.children.iter().any(Process::is_alive)
    }

    /// Kills all processes of the container, including frozen ones, and does not wait for them.
    pub fn kill(&mut self) {
        self.refresh();
        let cgroups: BTreeSet<PathBuf> =
            self.children.iter().filter_map(|child| freezer_cgroup(&child.read("cgroup"))).collect();
        for process in self.children.iter().chain([&self.monitor]) {
            process.signal(Signal::KILL);
        }
        for cgroup in cgroups {
            kill_and_thaw(&cgroup);
        }
    }

    /// Opens its shares in the background, so that [`Self::fence`] waits for none that has nothing to write.
    pub fn open_shares(&mut self) {
        if let Some(init) = self.init().map(|init| init.pid) {
            // The flush opens what is missing.
            let _ = self.shares.update(self.monitor.pid, init);
        }
    }

    /// Kills the container for fencing. Its root volume stays in use until its cached writes to shares and devices are done.
    ///
    /// # Errors
    /// If nothing waits for those writes. The container is killed all the same.
    pub fn fence(&mut self) -> io::Result<()> {
        let flushing = self.begin_flush();
        self.kill();
        self.thaw_file_systems();
        flushing
    }

    fn begin_flush(&self) -> io::Result<()> {
        // Only the first call finds the monitor.
        let Some(copy) = Self::open(&self.directory)? else { return Ok(()) };
        let flush =
            match Flush::prepare(copy.monitor.pid, copy.init().map(|init| init.pid), self.shares.clone()) {
                // The monitor is exiting.
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                prepared => prepared?,
            };
        std::thread::Builder::new()
            .name("flush".to_owned())
            .spawn(move || flush.run(|| copy.is_alive()))
            .map(drop)
    }

    /// Whether it has an init that is not exiting. It has none while it boots, reboots or stops.
    #[must_use]
    pub fn has_init(&self) -> bool {
        self.init().is_some_and(|init| freezer_control(&init.read("cgroup"), true).is_some())
    }

    /// The child that is not exiting and has its own PID namespace, unlike a hook.
    fn init(&self) -> Option<&Process> {
        self.children.iter().find(|child| {
            let flags = child.stat(9).and_then(|flags| flags.parse::<u32>().ok());
            flags.is_some_and(|flags| flags & PF_EXITING == 0)
                && child
                    .read("status")
                    .lines()
                    .any(|line| line.starts_with("NSpid:") && line.ends_with("\t1"))
        })
    }

    /// The type of a network file system that it has mounted itself, even read-only.
    #[must_use]
    pub fn own_network_mount(&self) -> Option<String> {
        let monitor = self.mounts();
        self.mount_tables()
            .iter()
            .find_map(|table| mounts::own_network_mount(table, &monitor))
            .map(str::to_owned)
    }

    /// The type of a writable file system besides its volumes that another node may reach, whoever has mounted it.
    #[must_use]
    pub fn extra_share(&self) -> Option<String> {
        let (monitor, host) = (self.mounts(), mounts::read("self").ok()?);
        let tables = if monitor.is_empty() { Vec::new() } else { self.mount_tables() };
        tables.iter().find_map(|table| mounts::extra_share(table, &monitor, &host)).map(str::to_owned)
    }

    /// The `mountinfo` of its init, and of each nested mount namespace that can have further shares.
    fn mount_tables(&self) -> Vec<String> {
        let Some(init) = self.init() else { return Vec::new() };
        let namespace = |pid: &str, kind: &str| fs::read_link(format!("/proc/{pid}/ns/{kind}")).ok();
        let (pid, mut tables) = (init.pid.to_string(), vec![init.read("mountinfo")]);
        // In a user namespace, neither a device nor a share can be mounted.
        if namespace(&pid, "user") != namespace("self", "user") {
            return tables;
        }
        // A table omits the mounts outside its process's root.
        let view = |pid: &str| namespace(pid, "mnt").zip(fs::read_link(format!("/proc/{pid}/root")).ok());
        let mut seen = BTreeSet::from([view(&pid), None]);
        let control = freezer_control(&init.read("cgroup"), true);
        for cgroup in control.iter().filter_map(|(file, _)| file.parent()).flat_map(cgroup_tree) {
            let pids = fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default();
            let first = pids.lines().filter(|pid| seen.insert(view(pid)));
            tables.extend(first.filter_map(|pid| mounts::read(pid).ok()));
        }
        tables
    }

    /// Whether its processes are frozen. One that waits in the kernel freezes before it returns from there.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        let state = self.control(true).and_then(|(path, _)| fs::read_to_string(path));
        state.is_ok_and(|state| matches!(state.trim(), "1" | "FREEZING" | "FROZEN"))
    }

    /// Whether a guard has suspended it, and it still is frozen.
    #[must_use]
    pub fn is_silenced(&self) -> bool {
        ContainerFiles(&self.directory).silenced().exists() && self.is_frozen()
    }

    /// Freezes or thaws all processes of the container. Only a guard may call this; others use [`Self::set_paused`].
    ///
    /// # Errors
    /// If its cgroup cannot be found or written.
    pub fn set_frozen(&self, frozen: bool) -> io::Result<()> {
        let (path, value) = self.control(frozen)?;
        fs::write(path, value)
    }

    /// Like [`Self::set_frozen`], but a suspended container thaws only when its guard resumes it.
    ///
    /// # Errors
    /// If its cgroup or its run directory cannot be written.
    pub fn set_paused(&self, paused: bool) -> io::Result<()> {
        let files = ContainerFiles(&self.directory);
        if paused {
            let marked = fs::write(files.paused(), "");
            return self.set_frozen(true).and(marked);
        }
        // In this order, and the guard in the opposite one, at least one of them thaws it.
        let _ = fs::remove_file(files.paused());
        if files.silenced().exists() { Ok(()) } else { self.set_frozen(false) }
    }

    fn control(&self, frozen: bool) -> io::Result<(PathBuf, &'static str)> {
        let control = self.children.iter().find_map(|child| freezer_control(&child.read("cgroup"), frozen));
        control.ok_or_else(|| io::Error::other("it has no cgroup named lxc.payload"))
    }

    /// Thaws file systems that are frozen for a copy. Until then, no process that writes to them can die, and they stay mounted.
    pub fn thaw_file_systems(&self) {
        let path = ContainerFiles(&self.directory).freezer_pid();
        if let Ok(Some(helper)) = Process::from_pid_file(&path, &[path.to_string_lossy().into_owned()]) {
            helper.signal(Signal::TERM);
        }
    }
}

/// The container's topmost cgroup in the freezer, given the `cgroup` file of one of its processes.
fn freezer_cgroup(cgroups: &str) -> Option<PathBuf> {
    let (_, path) = cgroups.lines().find_map(|line| line.split_once(":freezer:/"))?;
    payload_cgroup(FREEZER, path)
}

fn payload_cgroup(root: &str, path: &str) -> Option<PathBuf> {
    let depth = path.split('/').position(|name| name.starts_with("lxc.payload"))?;
    Some(std::iter::once(root).chain(path.split('/').take(depth + 1)).collect())
}

/// The file and the value that freeze or thaw the container, with either version of cgroups.
fn freezer_control(cgroups: &str, frozen: bool) -> Option<(PathBuf, &'static str)> {
    if let Some(cgroup) = freezer_cgroup(cgroups) {
        return Some((cgroup.join("freezer.state"), if frozen { "FROZEN" } else { "THAWED" }));
    }
    let cgroup =
        payload_cgroup("/sys/fs/cgroup", cgroups.lines().find_map(|line| line.strip_prefix("0::/"))?)?;
    Some((cgroup.join("cgroup.freeze"), if frozen { "1" } else { "0" }))
}

/// A cgroup and those below it, parents first.
fn cgroup_tree(top: &Path) -> Vec<PathBuf> {
    let (mut pending, mut cgroups) = (vec![top.to_owned()], Vec::new());
    while let Some(cgroup) = pending.pop() {
        let entries = fs::read_dir(&cgroup).into_iter().flatten().flatten();
        let below = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        pending.extend(below.map(|entry| entry.path()));
        cgroups.push(cgroup);
    }
    cgroups
}

/// Thaws a cgroup and those below it, which the container may have frozen itself. Their processes are killed first, as they would
/// otherwise run until the init has exited.
fn kill_and_thaw(top: &Path) {
    let cgroups = cgroup_tree(top);
    for cgroup in &cgroups {
        let pids = fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default();
        for process in pids.lines().filter_map(|pid| Process::open(pid).ok()?) {
            // The PID may have been reused.
            if freezer_cgroup(&process.read("cgroup")).as_deref() == Some(top) {
                process.signal(Signal::KILL);
            }
        }
    }
    for cgroup in cgroups {
        let _ = fs::write(cgroup.join("freezer.state"), "THAWED");
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::Read as _,
        process::{Child, Command, Stdio},
    };

    use super::*;

    /// A process that passes for a monitor, with a child that would survive it. Both hold its standard output open.
    fn monitor(directory: &Path) -> Child {
        let files = ContainerFiles(directory);
        let mut command = Command::new("sh");
        command.args(["-c", "sleep 600 & echo; wait"]).arg(files.settings()).stdout(Stdio::piped());
        let mut monitor = command.spawn().unwrap();
        monitor.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        fs::write(files.pid(), monitor.id().to_string()).unwrap();
        monitor
    }

    #[test]
    fn a_process_that_cannot_be_inspected_has_not_exited() {
        let errors = [Errno::NOMEM, Errno::MFILE, Errno::NOENT, Errno::SRCH];
        assert_eq!(errors.map(|errno| may_be_alive(Err(errno.into()))), [true, true, false, false]);
    }

    #[test]
    fn only_the_cgroup_of_a_container_is_frozen() {
        let file = PathBuf::from("/sys/fs/cgroup/a.scope/lxc.payload.101/cgroup.freeze");
        assert_eq!(freezer_control("0::/a.scope/lxc.payload.101/init.scope\n", true), Some((file, "1")));
        assert_eq!(freezer_control("6:freezer:/\n0::/lxc.monitor.101\n", true), None);
    }

    #[test]
    fn an_init_is_killed_with_its_monitor_or_after_it() {
        for is_orphan in [false, true] {
            let directory = tempfile::tempdir().unwrap();
            let mut monitor = monitor(directory.path());
            let mut processes = Processes::open(directory.path()).unwrap().unwrap();
            if is_orphan {
                monitor.kill().unwrap();
                monitor.wait().unwrap();
            }
            assert_eq!((processes.has_monitor(), processes.is_alive()), (!is_orphan, true));
            processes.kill();
            // Returns once both have closed the pipe.
            assert!(monitor.wait_with_output().unwrap().stdout.is_empty());
            while processes.is_alive() {
                std::thread::yield_now();
            }
            assert!(Processes::open(directory.path()).unwrap().is_none());
        }
    }

    #[test]
    fn a_reused_pid_is_not_mistaken_for_the_monitor() {
        let directory = tempfile::tempdir().unwrap();
        for pid in [std::process::id().to_string().as_str(), "0", "-1", ""] {
            fs::write(ContainerFiles(directory.path()).pid(), pid).unwrap();
            assert!(Processes::open(directory.path()).unwrap().is_none(), "{pid}");
        }
    }

    #[test]
    fn a_failed_lookup_is_not_taken_for_an_exit() {
        let directory = tempfile::tempdir().unwrap();
        assert!(Processes::open(directory.path()).unwrap().is_none());
        fs::create_dir(ContainerFiles(directory.path()).pid()).unwrap();
        assert!(Processes::open(directory.path()).is_err());
    }

    #[test]
    fn only_the_cgroup_of_the_container_is_thawed() {
        let found = freezer_cgroup("7:pids:/x\n6:freezer:/a/lxc.payload.100-1/init.scope\n0::/\n");
        assert_eq!(found.unwrap(), Path::new("/sys/fs/cgroup/freezer/a/lxc.payload.100-1"));
        for other in ["6:freezer:/\n", "6:freezer:/lxc.monitor.100\n", "0::/lxc.payload.100\n"] {
            assert_eq!(freezer_cgroup(other), None, "{other}");
        }
    }
}
