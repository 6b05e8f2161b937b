//! Support for the tests that run as root on Debian's kernel, in the VM that `integration/nodes/kernel/run-tests` boots.
//!
//! All tests but the long ones share one boot and run concurrently, so each uses its own names for devices, namespaces and cgroups.

pub mod pools;
pub mod shares;

use std::{
    fmt::Display,
    fs::{self, File},
    io::{Read as _, Seek as _},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

/// The deadline of [`wait_until`]: generous, for emulation on a loaded host.
pub const DEADLINE: Duration = Duration::from_secs(180);

/// The first line of every test.
///
/// # Panics
/// Outside the VM, where the test would change the host's devices, modules and mounts.
#[track_caller]
pub fn require_vm() {
    let command_line = fs::read_to_string("/proc/cmdline").unwrap_or_default();
    let is_vm = command_line.split_whitespace().any(|word| word == "quorate.vm=1");
    assert!(
        is_vm,
        "this test runs only in the kernel test VM; use integration/nodes/kernel/run-tests [FILTER]"
    );
}

/// Runs a script with `sh -eu` and returns its standard output, trimmed.
///
/// # Panics
/// If the script fails.
#[track_caller]
pub fn sh(script: &str) -> String {
    expect_success(script, try_sh(script))
}

/// Like [`sh`], for a script that may fail.
///
/// # Errors
/// The exit status and output of a script that failed.
pub fn try_sh(script: &str) -> Result<String, String> {
    run(Command::new("sh"), script)
}

fn run(mut shell: Command, script: &str) -> Result<String, String> {
    require_vm();
    // Files, not pipes: a daemon that the script starts would keep a pipe open.
    let [stdout, stderr] = [(); 2].map(|()| tempfile::tempfile().expect("TMPDIR is writable"));
    let share = |file: &File| file.try_clone().expect("a file descriptor is free");
    shell.args(["-euc", script]).stdin(Stdio::null()).stdout(share(&stdout)).stderr(share(&stderr));
    let status = shell.status().expect("the shell starts");
    let [stdout, stderr] = [stdout, stderr].map(|mut file| {
        let mut bytes = Vec::new();
        file.rewind().and_then(|()| file.read_to_end(&mut bytes)).expect("the output is readable");
        String::from_utf8_lossy(&bytes).trim().to_owned()
    });
    if status.success() { Ok(stdout) } else { Err(format!("{status}\n{stdout}\n{stderr}")) }
}

#[track_caller]
fn expect_success(script: &str, result: Result<String, String>) -> String {
    match result {
        Ok(output) => output,
        Err(failure) => panic!("script failed:\n{script}\n{failure}"),
    }
}

/// Polls until `probe` returns `Ok`.
///
/// # Panics
/// After [`DEADLINE`], with the last error.
#[track_caller]
pub fn wait_until<T, E: Display>(condition: &str, probe: impl FnMut() -> Result<T, E>) -> T {
    test_support::wait::blocking(condition, DEADLINE, probe)
}

/// The time since boot, which is the clock of HA leases.
#[must_use]
pub fn uptime() -> Duration {
    nix::time::ClockId::CLOCK_BOOTTIME.now().expect("Linux has this clock").into()
}

/// Ends a long test that passes by a reset of its VM. `run-tests --long` treats any earlier reset as a failure.
///
/// # Panics
/// If the VM still runs at `deadline`, an [`uptime`].
pub fn expect_reset(deadline: Duration) -> ! {
    println!("expecting a reset");
    wait_until("the deadline has passed", || if uptime() < deadline { Err("it has not") } else { Ok(()) });
    panic!("the VM was not reset in time");
}

/// The path of one of our programs: in `QUORATE_BIN_DIR`, or else in the target directory of the running test.
#[must_use]
pub fn program(name: &str) -> PathBuf {
    let directory = std::env::var_os("QUORATE_BIN_DIR").map(PathBuf::from).unwrap_or_else(|| {
        let test = std::env::current_exe().expect("/proc is mounted");
        test.ancestors().nth(5).expect("tests are in PROFILE/build/CRATE/HASH/out").to_owned()
    });
    let path = directory.join(name);
    assert!(path.exists(), "{} does not exist; run make programs", path.display());
    path
}

/// A named network namespace with its loopback interface up. Dropping it deletes it.
#[derive(Debug)]
pub struct Namespace {
    name: String,
}

impl Namespace {
    /// Creates the namespace. The name must be unique among all tests.
    #[must_use]
    #[track_caller]
    pub fn new(name: &str) -> Self {
        sh(&format!("ip netns add {name}; ip -n {name} link set lo up"));
        Self { name: name.to_owned() }
    }

    /// The name, as `ip netns` knows it.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The file to open for `setns`.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        Path::new("/run/netns").join(&self.name)
    }

    /// A command that runs in the namespace.
    #[must_use]
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.name, program]);
        command
    }

    /// [`sh`] in the namespace.
    #[track_caller]
    pub fn sh(&self, script: &str) -> String {
        expect_success(script, self.try_sh(script))
    }

    /// [`try_sh`] in the namespace.
    ///
    /// # Errors
    /// The exit status and output of a script that failed.
    pub fn try_sh(&self, script: &str) -> Result<String, String> {
        run(self.command("sh"), script)
    }

    /// Connects two namespaces with a veth pair, and sets both ends up.
    #[track_caller]
    pub fn connect(&self, interface: &str, peer: &Self, peer_interface: &str) {
        let (own, peer) = (&self.name, &peer.name);
        sh(&format!(
            "ip -n {own} link add {interface} up type veth peer name {peer_interface} netns {peer}
             ip -n {peer} link set {peer_interface} up"
        ));
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        if let Err(failure) = try_sh(&format!("ip netns delete {}", self.name)) {
            eprintln!("cannot delete namespace {}: {failure}", self.name);
        }
    }
}
