//! `had`, its feeder, a guard and QEMU with real watchdog drivers: softdog, and ipmi_watchdog on QEMU's simulated BMC.
//!
//! There is no cluster and no guestd. The tests write the lease and the guest's run directory as those would.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    os::unix::net::UnixStream,
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::Duration,
};

use kernel_tests::{expect_reset, program, require_vm, sh, shares, try_sh, uptime, wait_until};
use quorate_formats::{guest::runtime::RuntimeFiles, ha::LocalLease};
use tempfile::TempDir;

/// The timeout with which the tests load a driver.
const TIMEOUT: Duration = Duration::from_secs(6);
/// The time that the guards are documented to need.
const GUARD_TIME: Duration = Duration::from_secs(2);
/// Takeover follows the announced lease, which includes the timeout, by this much.
const MARGIN: Duration = Duration::from_secs(3);
const SECOND: Duration = Duration::from_secs(1);

struct Node {
    root: TempDir,
}

impl Node {
    fn new() -> Self {
        let node = Self { root: tempfile::tempdir().expect("TMPDIR is writable") };
        sh(&format!("mkdir -p {} {}", node.path("etc/quorate").display(), node.guest().display()));
        node.configure("watchdog = \"/dev/watchdog\"\n");
        node
    }

    fn configure(&self, more: &str) {
        let settings = format!("name = \"hp1\"\naddress = \"127.0.0.1\"\n{more}");
        fs::write(self.path("etc/quorate/node.toml"), settings).expect("TMPDIR is writable");
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn guest(&self) -> PathBuf {
        self.path("run/quorate/guests/100")
    }

    /// Starts `had`, and waits until it logs this.
    fn start_had(&self, message: &str) -> Child {
        let log = self.path("had.log");
        let _ = fs::remove_file(&log);
        let mut had = Command::new(program("had"));
        had.arg("--root").arg(self.root.path()).stdout(Stdio::null());
        let had =
            had.stderr(fs::File::create(&log).expect("TMPDIR is writable")).spawn().expect("had starts");
        wait_until(&format!("had logs '{message}'"), || {
            let log = fs::read_to_string(&log).unwrap_or_default();
            if log.contains(message) { Ok(()) } else { Err(log) }
        });
        had
    }

    fn feeder(&self) -> Result<u32, &'static str> {
        let arguments = format!("{}\0--watchdog\0", self.root.path().display());
        let processes = fs::read_dir("/proc").expect("/proc is mounted").flatten();
        let mut pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
        let command = |pid: &u32| fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        pids.find(|pid| command(pid).contains(&arguments)).ok_or("there is no feeder")
    }

    fn wait_for_feeder_exit(&self) {
        wait_until("the feeder has exited", || self.feeder().err().ok_or("it is running"));
    }

    /// Lets the lease end after `left`, and returns that moment.
    fn lease(&self, left: Duration) -> Duration {
        self.lease_in(1, left)
    }

    /// Publishes that the guest was taken over.
    fn lose_lease(&self) {
        self.lease_in(2, Duration::ZERO);
    }

    fn lease_in(&self, epoch: u64, left: Duration) -> Duration {
        let lease = LocalLease { until: uptime() + left, epoch, ..LocalLease::default() };
        let (new, path) = (self.path("run/new-lease"), self.path("run/quorate").join(LocalLease::FILE));
        fs::write(&new, lease.print()).and_then(|()| fs::rename(&new, path)).expect("TMPDIR is writable");
        lease.until
    }

    /// Starts a QEMU and its guard under a long lease. Returns QEMU's PID and the guard.
    fn start_guest(&self) -> (u32, Child) {
        self.start_guest_with("")
    }

    fn start_guest_with(&self, more: &str) -> (u32, Child) {
        let directory = self.guest();
        sh(&format!("rm -f {}/*", directory.display()));
        let files = RuntimeFiles(&directory);
        let (pid, mark) = (files.pid(), files.mark());
        let options = "-machine none -nodefaults -display none -daemonize";
        sh(&format!("qemu-system-x86_64 {options} {more} -pidfile {} -qmp {mark}", pid.display()));
        self.lease(Duration::from_secs(500));
        fs::write(files.guard_epoch(), "1").expect("TMPDIR is writable");
        let mut guard = Command::new(program("quorate-guard"));
        guard
            .arg("--root")
            .arg(self.root.path())
            .arg(&directory)
            .args(["1", "--guest", "new"])
            .stdout(Stdio::piped());
        let mut guard = guard.spawn().expect("the guard starts");
        let line = BufReader::new(guard.stdout.take().expect("it is piped")).lines().next();
        assert_eq!(line.and_then(Result::ok).as_deref(), Some("armed"));
        (fs::read_to_string(pid).expect("QEMU runs").trim().parse().expect("a PID"), guard)
    }
}

fn signal(name: &str, pid: u32) {
    sh(&format!("kill -{name} {pid}"));
}

fn end(mut process: Child, name: &str) {
    signal(name, process.id());
    wait_until("the process has ended", || process.try_wait().expect("it is a child").ok_or("it is running"));
}

fn wait_past(moment: Duration) {
    wait_until("the time has come", || if uptime() > moment { Ok(()) } else { Err("it is too early") });
}

fn thread_states(pid: u32) -> String {
    sh(&format!("awk '$1 == \"State:\" {{ printf $2 }}' /proc/{pid}/task/*/status"))
}

fn locked_kib(pid: u32) -> u64 {
    sh(&format!("awk '$1 == \"VmLck:\" {{ print $2 }}' /proc/{pid}/status")).parse().expect("a number")
}

/// The timestamp of the first kernel message that contains `text`.
fn logged_at(text: &str) -> Result<f64, String> {
    let log = try_sh("dmesg")?;
    let line = log.lines().find(|line| line.contains(text)).ok_or("it is not in the kernel's log")?;
    let seconds = line.split(['[', ']']).nth(1).and_then(|seconds| seconds.trim().parse().ok());
    seconds.ok_or_else(|| format!("no timestamp in '{line}'"))
}

/// Everything short of a surviving guest. Ends with the watchdog disarmed.
fn survive_all_but_a_failed_guard(node: &Node) {
    // guestd never starts, and the feeder crashes.
    let had = node.start_had("watchdog armed");
    let first = node.feeder().expect("had has started it");
    signal("KILL", first);
    let killed = uptime();
    let (qemu, mut guard) = node.start_guest();
    wait_past(killed + TIMEOUT + SECOND);
    let feeder = node.feeder().expect("had has replaced it");
    assert_ne!(feeder, first);
    assert!(locked_kib(feeder) > 0 && locked_kib(guard.id()) > 0);

    // had crashes, and its successor takes the feeder over. Then the lease ends, and the guard does its work.
    end(had, "KILL");
    let had = node.start_had("watchdog armed");
    assert_eq!(node.feeder(), Ok(feeder));
    wait_past(node.lease(SECOND) + TIMEOUT + SECOND);
    assert!(thread_states(qemu).chars().all(|state| state == 'T'), "{}", thread_states(qemu));
    end(had, "KILL");
    node.lose_lease();
    assert!(guard.wait().expect("it is a child").success());
    node.wait_for_feeder_exit();
}

#[test]
fn softdog_expires_only_after_a_guard_has_failed_and_before_the_takeover() {
    require_vm();
    let state = || fs::read_to_string("/sys/class/watchdog/watchdog0/state").unwrap();
    // With soft_noboot, expiry is only logged: other tests share this VM.
    sh(&format!("modprobe softdog soft_noboot=1 soft_margin={}", TIMEOUT.as_secs()));
    let node = Node::new();
    survive_all_but_a_failed_guard(&node);
    assert_eq!(state(), "inactive\n");
    assert!(logged_at("softdog: Triggered").is_err(), "{}", sh("dmesg | tail"));

    let had = node.start_had("watchdog armed");
    assert_eq!(state(), "active\n");
    let (_, mut guard) = node.start_guest();
    signal("STOP", guard.id());
    signal("STOP", had.id());
    let ended = node.lease(Duration::ZERO);
    fs::write("/dev/kmsg", "the lease has ended\n").unwrap();
    // As systemd does with a daemon that hangs.
    wait_past(ended + TIMEOUT - SECOND * 2);
    end(had, "KILL");
    let expired = wait_until("the watchdog has expired", || logged_at("softdog: Triggered"));
    let delay = Duration::from_secs_f64(expired - logged_at("the lease has ended").unwrap());
    assert!(delay > GUARD_TIME && delay < TIMEOUT + MARGIN, "{delay:?}");

    node.lose_lease();
    signal("CONT", guard.id());
    guard.wait().unwrap();
    node.wait_for_feeder_exit();
}

/// A real reset, for a QEMU with a thread that no signal can end.
fn reset_for_an_unkillable_guest() {
    let node = Node::new();
    survive_all_but_a_failed_guard(&node);
    wait_past(uptime() + TIMEOUT + SECOND);

    // Removing the watchdog from node.toml disarms it, although a guest runs.
    let had = node.start_had("watchdog armed");
    let (qemu, guard) = node.start_guest();
    end(had, "KILL");
    node.configure("");
    end(node.start_had("watchdog disarmed"), "KILL");
    node.wait_for_feeder_exit();
    wait_past(uptime() + TIMEOUT + SECOND);

    node.configure("watchdog = \"/dev/watchdog\"\n");
    let had = node.start_had("watchdog armed");
    // The freezer of cgroup 1 holds back even SIGKILL. The main thread becomes a zombie.
    sh(&format!(
        "mkdir /run/freezer; mount -t cgroup -o freezer freezer /run/freezer; mkdir /run/freezer/stuck
         ls /proc/{qemu}/task | grep -vx {qemu} | head -n 1 >/run/freezer/stuck/tasks
         echo FROZEN >/run/freezer/stuck/freezer.state"
    ));
    let ended = node.lease(SECOND);
    wait_past(ended + GUARD_TIME);
    let status = fs::read_to_string(format!("/proc/{qemu}/status")).expect("QEMU is not reaped");
    assert!(status.contains("zombie"), "{status}");
    let _running = (had, guard);
    expect_reset(ended + TIMEOUT + MARGIN);
}

#[test]
#[ignore = "resets its VM; run-tests --long"]
fn long_softdog_resets_the_host_for_an_unkillable_guest_and_for_nothing_else() {
    sh(&format!("modprobe softdog soft_margin={}", TIMEOUT.as_secs()));
    reset_for_an_unkillable_guest();
}

#[test]
#[ignore = "resets its VM; run-tests --long"]
fn long_a_bmc_resets_the_host_for_an_unkillable_guest_and_for_nothing_else() {
    sh(&format!("modprobe ipmi_si; modprobe ipmi_watchdog timeout={}", TIMEOUT.as_secs()));
    wait_until("the driver has found the BMC", || try_sh("test -c /dev/watchdog"));
    reset_for_an_unkillable_guest();
}

#[test]
#[ignore = "stops the NFS server; run-tests --long"]
fn long_a_vm_that_hangs_on_nfs_is_frozen_without_a_reset_and_continues() {
    const IMAGES: &str = "/run/nas/100";
    const SCOPE: &str = "/sys/fs/cgroup/guests.slice/guest-vm-100.scope";
    require_vm();
    shares::start_nfs();
    sh(&format!(
        "modprobe softdog soft_noboot=1 soft_margin={}
         mkdir -p /run/nas {SCOPE}; mount -t nfs4 127.0.0.1:/ /run/nas
         mkdir {IMAGES}; qemu-img create -q -f qcow2 {IMAGES}/a.qcow2 1M",
        TIMEOUT.as_secs()
    ));
    let node = Node::new();
    let had = node.start_had("watchdog armed");
    let disk = format!("-blockdev qcow2,node-name=a,file.driver=file,file.filename={IMAGES}/a.qcow2");
    let (qemu, mut guard) = node.start_guest_with(&disk);
    let cause = || fs::read_to_string(RuntimeFiles(&node.guest()).kill_cause()).unwrap_or_default();

    // The open blocks the main thread, to which the kernel would deliver a SIGSTOP for the process.
    shares::stop_nfs();
    let mut qmp = UnixStream::connect(RuntimeFiles(&node.guest()).qmp()).unwrap();
    let missing = format!(r#"{{"driver":"file","node-name":"b","filename":"{IMAGES}/b"}}"#);
    write!(qmp, r#"{{"execute":"qmp_capabilities"}}{{"execute":"blockdev-add","arguments":{missing}}}"#)
        .unwrap();
    wait_until("the main thread hangs", || try_sh(&format!("grep nfs /proc/{qemu}/stack")));
    wait_past(node.lease(SECOND) + TIMEOUT + MARGIN);
    assert_eq!(thread_states(qemu).replace('T', ""), "D", "{}", cause());
    node.lease(Duration::from_secs(500));
    shares::resume_nfs();
    assert!(BufReader::new(&qmp).lines().any(|line| line.unwrap().contains("No such file")));

    // Another client revokes the next suspension.
    node.lease(Duration::ZERO);
    let note = format!("{}/100/.a.qcow2.suspended-100", shares::NFS_ROOT);
    wait_until("the guard has killed QEMU", || {
        // This fails while the server recalls the delegation of the note.
        let _ = try_sh(&format!("truncate --no-create -s 1 {note}"));
        guard.try_wait().unwrap().ok_or("it runs")
    });
    assert!(cause().ends_with("another node has taken it over"), "{}", cause());

    // The locks are free. As systemd stops a scope: a QEMU that handled the signal would remove its PID file.
    let (qemu, mut guard) = node.start_guest_with(&disk);
    fs::write(format!("{SCOPE}/cgroup.procs"), qemu.to_string()).unwrap();
    node.lease(Duration::ZERO);
    wait_until("the scope is frozen", || try_sh(&format!("grep -x 'frozen 1' {SCOPE}/cgroup.events")));
    node.lease(Duration::from_secs(500));
    wait_until("the scope is thawed", || try_sh(&format!("grep -x 'frozen 0' {SCOPE}/cgroup.events")));
    node.lease(Duration::ZERO);
    wait_until("the scope is frozen", || try_sh(&format!("grep -x 'frozen 1' {SCOPE}/cgroup.events")));
    sh(&format!("kill -TERM {qemu}; kill -CONT {qemu} || :"));
    guard.wait().unwrap();
    assert!(cause().contains("SIGTERM") && RuntimeFiles(&node.guest()).pid().exists(), "{}", cause());
    assert!(logged_at("softdog: Triggered").is_err());
    end(had, "KILL");
}

#[test]
#[ignore = "lets the watchdog expire; run-tests --long"]
fn long_the_watchdog_expires_for_cached_writes_to_a_stalled_device() {
    require_vm();
    sh(&format!(
        "modprobe softdog soft_noboot=1 soft_margin={}; modprobe -a dm-mod dm-zero
         dmsetup create san --table '0 2048 zero'",
        TIMEOUT.as_secs()
    ));
    let node = Node::new();
    let had = node.start_had("watchdog armed");
    let (qemu, _guard) = node.start_guest_with("-blockdev host_device,node-name=a,filename=/dev/dm-0");
    let write = || sh("dd if=/dev/urandom of=/dev/dm-0 bs=64k count=1");
    write();
    wait_past(node.lease(SECOND) + TIMEOUT + MARGIN);
    assert!(logged_at("softdog: Triggered").is_err(), "a finished write-back is harmless");
    node.lease(Duration::from_secs(500));
    wait_until("it has resumed", || (!thread_states(qemu).contains('T')).then_some(()).ok_or("it is frozen"));

    sh("dmsetup suspend --nolockfs --noflush san");
    write();
    let ended = node.lease(SECOND);
    wait_past(ended + GUARD_TIME);
    // No process shows those writes.
    signal("KILL", qemu);
    wait_past(ended + TIMEOUT + MARGIN);
    let expired = logged_at("softdog: Triggered");
    sh("dmsetup resume san");
    end(had, "KILL");
    expired.expect("the writes would arrive after a takeover");
}

/// Lets the lease end while a device holds an asynchronous write back, which no thread of QEMU waits for.
fn expire_for_a_write_in_flight(has_crashed: bool) {
    require_vm();
    sh(&format!(
        "modprobe softdog soft_noboot=1 soft_margin={}; modprobe -a dm-mod dm-zero
         dmsetup create san --table '0 2048 zero'; dmsetup create lv --table '0 2048 linear /dev/dm-0 0'",
        TIMEOUT.as_secs()
    ));
    let node = Node::new();
    let had = node.start_had("watchdog armed");
    let disk = "-drive if=none,id=a,format=raw,file=/dev/dm-1,cache=none,aio=native,auto-read-only=off";
    let (qemu, _guard) = node.start_guest_with(disk);
    sh("dmsetup suspend --nolockfs --noflush san");
    wait_past(node.lease(SECOND) + TIMEOUT + MARGIN);
    assert!(logged_at("softdog: Triggered").is_err(), "an idle disk is harmless");
    node.lease(Duration::from_secs(500));
    wait_until("it has resumed", || (!thread_states(qemu).contains('T')).then_some(()).ok_or("it is frozen"));

    let mut qmp = UnixStream::connect(RuntimeFiles(&node.guest()).qmp()).expect("QEMU listens");
    let commands = r#"{"execute":"qmp_capabilities"}
        {"execute":"human-monitor-command","arguments":{"command-line":"qemu-io a \"aio_write 0 64k\""}}"#;
    qmp.write_all(commands.as_bytes()).expect("QEMU reads");
    wait_until("the write is in flight", || try_sh("grep ' 1$' /sys/class/block/dm-1/inflight"));
    if has_crashed {
        signal("KILL", qemu);
    }
    wait_past(node.lease(SECOND) + TIMEOUT + MARGIN);
    let expired = logged_at("softdog: Triggered");
    sh("dmsetup resume san");
    end(had, "KILL");
    expired.expect("the write would arrive after a takeover");
}

#[test]
#[ignore = "lets the watchdog expire; run-tests --long"]
fn long_the_watchdog_expires_for_a_direct_write_of_a_frozen_vm() {
    expire_for_a_write_in_flight(false);
}

#[test]
#[ignore = "lets the watchdog expire; run-tests --long"]
fn long_the_watchdog_expires_for_a_direct_write_of_a_crashed_vm() {
    expire_for_a_write_in_flight(true);
}
