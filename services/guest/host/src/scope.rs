//! A systemd scope for each guest, in `guests.slice`. Sources: systemd.scope(5), systemd.resource-control(5), and systemd's
//! "Control Group APIs and Delegation".
//!
//! A scope exists only while it has a process. So a placeholder opens it, the guest's processes join it before they allocate
//! memory, and the placeholder exits. Nothing is recorded or cleaned up: a guest's scope is found in `/proc`, and ends with it.
//! HA guards stay outside, where the guest's CPU limit cannot delay them.

use std::{
    ffi::OsStr,
    fs, io,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use guestd_volumes::Node;
use quorate_client::Priority;
use quorate_formats::guest::VmConfig;
use quorate_program::{Program, is_installed};
use quorate_types::{GuestKind, Vmid};
use tokio::{
    io::AsyncReadExt as _,
    process::{Child, Command},
};

/// The mount point of the cgroup hierarchies.
pub const CGROUP_ROOT: &str = "/sys/fs/cgroup";
const SLICE: &str = "guests.slice";
const SERVICE: &str = "quorate-guestd.service";
/// How long systemd may take to create a scope.
const OPEN_TIMEOUT: Duration = Duration::from_secs(20);
/// Joins the cgroups before `--`, and becomes the command after it.
const JOIN_SCRIPT: &str =
    r#"while [ "$1" != -- ]; do echo $$ >"$1/cgroup.procs" || exit; shift; done; shift; exec "$@""#;

/// A guest's share of the CPUs.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct CpuShare {
    /// The limit, in CPUs.
    pub limit: Option<f64>,
    /// The weight among the guests, as `cpu.weight`.
    pub weight: u64,
}

impl CpuShare {
    /// The kernel's default.
    pub const DEFAULT: Self = Self { limit: None, weight: 100 };
    const WEIGHT_MAX: u64 = 10_000;

    /// From `cpulimit` and `cpuunits`.
    pub fn of_vm(config: &VmConfig) -> Self {
        Self {
            limit: config
                .get("cpulimit")
                .and_then(|cpus| cpus.parse::<f64>().ok())
                .filter(|cpus| *cpus > 0.0),
            weight: config.number("cpuunits", Self::DEFAULT.weight).clamp(1, Self::WEIGHT_MAX),
        }
    }

    /// Only the weight, which a raw LXC line overrides. LXC sets the limit, where the container can see it.
    pub fn of_container(config: &VmConfig) -> Self {
        let raw = config.lxc_lines().filter(|(key, _)| *key == "lxc.cgroup2.cpu.weight").last();
        let weight = raw.and_then(|(_, weight)| weight.parse().ok()).unwrap_or(Self::of_vm(config).weight);
        Self { limit: None, weight: weight.clamp(1, Self::WEIGHT_MAX) }
    }

    fn properties(self) -> [String; 2] {
        // systemd 252 stores whole percents, so a finer quota would change at its next reload.
        let quota = self.limit.map(|cpus| format!("{}%", (cpus * 100.0).round().max(1.0)));
        [format!("CPUWeight={}", self.weight), format!("CPUQuota={}", quota.unwrap_or_default())]
    }
}

/// The name of a guest's scope, up to its suffix. `systemctl stop 'quorate*'` must match neither it nor the slice.
pub fn stem(kind: GuestKind, vmid: u32) -> String {
    match kind {
        GuestKind::Vm => format!("guest-vm-{vmid}"),
        GuestKind::Container => format!("guest-ct-{vmid}"),
    }
}

/// A guest's scope.
#[derive(Debug)]
pub struct Scope {
    unit: String,
    /// Its cgroup in each hierarchy in which systemd has created one.
    directories: Vec<PathBuf>,
}

impl Scope {
    /// The scope that a process is directly in, if any.
    pub fn of(pid: u32) -> io::Result<Option<Self>> {
        Ok(Self::parse(&fs::read_to_string(format!("/proc/{pid}/cgroup"))?, Path::new(CGROUP_ROOT)))
    }

    /// The scope that holds a container's cgroups, if any. `cgroups` is the content of `/proc/PID/cgroup`.
    pub fn around(cgroups: &str) -> Option<Self> {
        let scopes =
            cgroups.lines().filter_map(|line| Some(format!("{}.scope", line.split_once(".scope/")?.0)));
        Self::parse(&scopes.collect::<Vec<_>>().join("\n"), Path::new(CGROUP_ROOT))
    }

    /// Parses `/proc/PID/cgroup`. Hierarchies that are not mounted below `root` are left out.
    fn parse(cgroups: &str, root: &Path) -> Option<Self> {
        let locate = |line: &str| {
            let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
            let (parent, unit) = path.rsplit_once('/')?;
            let hierarchy = match controllers {
                "" if root.join("unified/cgroup.procs").exists() => "unified",
                _ => controllers.trim_start_matches("name="),
            };
            let directory = root.join(hierarchy).join(path);
            let is_ours = Path::new(parent).ends_with(SLICE) && directory.is_dir();
            is_ours.then(|| (unit.to_owned(), directory))
        };
        let (mut units, directories): (Vec<_>, Vec<_>) = cgroups.lines().filter_map(locate).unzip();
        Some(Self { unit: units.pop()?, directories })
    }

    /// Rejects a share that would have no effect: without the cpu controller, systemd accepts and ignores it.
    pub fn check(&self, share: CpuShare) -> Result<(), String> {
        let has = |file: &str| self.directories.iter().any(|directory| directory.join(file).exists());
        if share == CpuShare::DEFAULT || has("cpu.weight") || has("cpu.shares") {
            return Ok(());
        }
        Err(format!("the cgroup of {} has no cpu controller", self.unit))
    }

    /// Changes the share through systemd, which would undo a direct write at its next reload.
    pub async fn set(&self, share: CpuShare) -> Result<(), String> {
        self.check(share)?;
        let [weight, quota] = share.properties();
        Program::new("systemctl", "systemd")
            .args(["set-property", "--runtime", &self.unit, &weight, &quota])
            .run()
            .await?;
        Ok(())
    }
}

/// The scope of a guest that is starting, held open by its placeholder. Empty where guests get no scopes.
#[derive(Debug, Default)]
pub struct NewScope(Option<(Scope, Child)>);

impl NewScope {
    /// Creates the scope if guestd runs in its unit. A failure is logged, and does not keep the guest from starting.
    pub async fn open(node: &Node, kind: GuestKind, vmid: Vmid, share: CpuShare) -> Self {
        let opening = async {
            if node.root.as_path() != Path::new("/") || !is_in_unit()? {
                return Ok(Self::default());
            }
            let stem = stem(kind, vmid.get());
            match Self::create(&stem, kind, vmid, share).await {
                // The last run's scope may not be collected yet, or hold a process that is stuck in I/O.
                Err(error) => {
                    tracing::info!(vmid = vmid.get(), %error, "retrying the scope under another name");
                    let unique = format!("{stem}-{:08x}", rand::random::<u32>());
                    Self::create(&unique, kind, vmid, share).await
                }
                created => created,
            }
        };
        let cause = match tokio::time::timeout(OPEN_TIMEOUT, opening).await {
            Ok(Ok(opened)) => return opened,
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("systemd did not respond within {} s", OPEN_TIMEOUT.as_secs()),
        };
        let message = format!("guest {vmid} starts without a systemd scope, outside {SLICE}: {cause}");
        tracing::warn!(vmid = vmid.get(), "{message}");
        node.cluster_log(Priority::Warning, message).await;
        Self::default()
    }

    async fn create(name: &str, kind: GuestKind, vmid: Vmid, share: CpuShare) -> io::Result<Self> {
        let mut command = Command::new("systemd-run");
        command.args(["--scope", "--quiet", "--collect", "--slice", SLICE, "--unit", name]);
        command.arg(format!("--description=Quorate: guest {vmid}"));
        // Units stop in reverse order: at a host shutdown, the scope outlasts guestd, which outlasts had.
        command.arg(format!("--property=Before={SERVICE}"));
        // Delegation also keeps systemd from stopping the scope after an OOM kill in it.
        command.args([
            "--property=Delegate=yes",
            "--property=TasksMax=infinity",
            "--property=TimeoutStopSec=20s",
        ]);
        command.args(share.properties().map(|property| format!("--property={property}")));
        // The placeholder reports that it runs, and exits with guestd at the latest.
        command.args(["--", "sh", "-c", "echo; read -r line"]).env_remove("NOTIFY_SOCKET");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let mut placeholder =
            command.spawn().map_err(|error| io::Error::other(format!("cannot run systemd-run: {error}")))?;
        let pid = placeholder.id().expect("it has not been waited for");
        if placeholder.stdout.as_mut().expect("it is piped").read_u8().await.is_err() {
            let stderr = placeholder.wait_with_output().await?.stderr;
            return Err(io::Error::other(format!(
                "systemd-run failed: {}",
                String::from_utf8_lossy(&stderr).trim()
            )));
        }
        let scope = Scope::of(pid)?.ok_or_else(|| io::Error::other(format!("{name}.scope has no cgroup")))?;
        if kind == GuestKind::Container {
            // cgroup 2 enables controllers for LXC's cgroups only if their parent has no process of its own.
            for directory in scope.directories.iter().filter(|one| one.join("cgroup.controllers").exists()) {
                let leaf = directory.join("placeholder");
                fs::create_dir_all(&leaf)?;
                fs::write(leaf.join("cgroup.procs"), pid.to_string())?;
            }
        }
        Ok(Self(Some((scope, placeholder))))
    }

    /// A command that runs in a VM's scope.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        // A missing program is to fail in `spawn`, where the caller names its package.
        let Some((scope, _)) = self.0.as_ref().filter(|_| is_installed(program.as_ref())) else {
            return Command::new(program);
        };
        let mut command = Command::new("sh");
        command.args(["-c", JOIN_SCRIPT, "sh"]).args(&scope.directories).arg("--").arg(program);
        command
    }

    /// The parent of a container's cgroups, for `lxc.cgroup.dir`.
    pub fn cgroup(&self) -> Option<String> {
        self.0.as_ref().map(|(scope, _)| format!("{SLICE}/{}", scope.unit))
    }
}

/// Whether this is the guestd that scopes are ordered against. At a host shutdown, systemd would not wait for any other.
fn is_in_unit() -> io::Result<bool> {
    Ok(fs::read_to_string("/proc/self/cgroup")?.lines().any(|line| Path::new(line).ends_with(SERVICE)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATH: &str = "guests.slice/guest-vm-100.scope";

    fn hierarchies(names: &[&str]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for name in names {
            fs::create_dir_all(root.path().join(name).join(PATH)).unwrap();
            fs::write(root.path().join(name).join("cgroup.procs"), "").unwrap();
        }
        root
    }

    #[test]
    fn vms_and_containers_are_weighed_on_one_scale() {
        let config = |text: &str| VmConfig::parse(text.as_bytes()).unwrap();
        for (text, weight, quota) in [
            ("memory: 16\n", "CPUWeight=100", "CPUQuota="),
            ("cpulimit: 0\ncpuunits: 262144\n", "CPUWeight=10000", "CPUQuota="),
            ("cpulimit: 1.1\ncpuunits: 300\n", "CPUWeight=300", "CPUQuota=110%"),
            ("cpulimit: 0.001\n", "CPUWeight=100", "CPUQuota=1%"),
        ] {
            assert_eq!(CpuShare::of_vm(&config(text)).properties(), [weight, quota]);
            assert_eq!(CpuShare::of_container(&config(text)).properties(), [weight, "CPUQuota="]);
        }
        assert_eq!(CpuShare::of_container(&config("cpuunits: 300\nlxc.cgroup2.cpu.weight: 7\n")).weight, 7);
    }

    #[test]
    fn a_scope_is_found_in_every_mounted_hierarchy() {
        let hybrid = format!("3:freezer:/\n2:cpu,cpuacct:/{PATH}\n1:name=systemd:/{PATH}\n0::/{PATH}\n");
        for mounted in [&[""][..], &["cpu,cpuacct", "systemd", "unified"], &["systemd"]] {
            let root = hierarchies(mounted);
            let scope = Scope::parse(&hybrid, root.path()).unwrap();
            let expected: Vec<_> = mounted.iter().map(|name| root.path().join(name).join(PATH)).collect();
            assert_eq!((scope.unit.as_str(), scope.directories), ("guest-vm-100.scope", expected));
        }
    }

    #[test]
    fn a_guest_of_an_earlier_release_has_no_scope() {
        let root = hierarchies(&[""]);
        for path in ["", "system.slice/quorate-guestd.service", "quorate.vms/100.7"] {
            fs::create_dir_all(root.path().join(path)).unwrap();
            assert!(Scope::parse(&format!("0::/{path}\n"), root.path()).is_none(), "{path}");
        }
    }

    #[test]
    fn a_limit_needs_the_cpu_controller() {
        let root = hierarchies(&[""]);
        let scope = Scope::parse(&format!("0::/{PATH}\n"), root.path()).unwrap();
        let limited = CpuShare { limit: Some(1.0), ..CpuShare::DEFAULT };
        assert!(scope.check(CpuShare::DEFAULT).is_ok() && scope.check(limited).is_err());
        fs::write(root.path().join(PATH).join("cpu.weight"), "100").unwrap();
        assert_eq!(scope.check(limited), Ok(()));
    }

    #[tokio::test]
    async fn a_command_joins_the_scope_and_keeps_its_arguments() {
        let root = hierarchies(&["cpu", "systemd"]);
        let scope = Scope::parse(&format!("2:cpu:/{PATH}\n1:name=systemd:/{PATH}\n"), root.path()).unwrap();
        let directories = scope.directories.clone();
        let scope = NewScope(Some((scope, Command::new("true").spawn().unwrap())));

        let mut command = scope.command("printf");
        let child = command.args(["%s|", "--", "$HOME *", ""]).stdout(Stdio::piped()).spawn().unwrap();
        let pid = child.id().unwrap();

        assert_eq!(child.wait_with_output().await.unwrap().stdout, b"--|$HOME *||");
        for directory in directories {
            assert_eq!(fs::read_to_string(directory.join("cgroup.procs")).unwrap(), format!("{pid}\n"));
        }
        assert_eq!(scope.command("no-such-program").spawn().unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
