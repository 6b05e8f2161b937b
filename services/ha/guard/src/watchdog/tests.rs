//! The feeder's decisions, with a regular file as the device and real processes as guests. `integration/nodes/kernel` has the real drivers.

use std::{
    io::{BufRead as _, BufReader},
    process::{Child, Command, Stdio},
};

use quorate_formats::{guest::runtime::RuntimeFiles, ha::LocalLease};
use tempfile::TempDir;

use super::*;

const SOFTDOG: &str = "class/watchdog/watchdog0";
const IPMI: &str = "module/ipmi_watchdog/parameters";

fn at(seconds: u64) -> Moment {
    Duration::from_secs(seconds)
}

/// One directory that serves as `/dev`, `/sys` and `run/quorate`.
struct Host(TempDir);

impl Host {
    fn new(driver: &str, settings: &[(&str, &str)]) -> Self {
        let host = Self(tempfile::tempdir().unwrap());
        fs::create_dir_all(host.path(driver)).unwrap();
        for (name, value) in settings {
            fs::write(host.path(driver).join(name), format!("{value}\n")).unwrap();
        }
        fs::write(host.path("watchdog"), "").unwrap();
        host
    }

    fn softdog() -> Self {
        Self::new(SOFTDOG, &[("timeout", "10"), ("nowayout", "0")])
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn start(&self, now: Moment) -> io::Result<Feeder> {
        Feeder::start(self.0.path(), now, || Device::open_with(&self.path("watchdog"), self.0.path()))
    }

    fn lease(&self, epoch: u64, until: Moment) {
        let lease = LocalLease { until, epoch, ..LocalLease::default() };
        fs::write(self.path(LocalLease::FILE), lease.print()).unwrap();
    }

    /// Starts a process that passes for a QEMU, and that exits when the handle is dropped.
    fn guest(&self, vmid: u32, epoch: Option<u64>) -> Child {
        let directory = self.path(&format!("guests/{vmid}"));
        fs::create_dir_all(&directory).unwrap();
        let files = RuntimeFiles(&directory);
        let mut command = Command::new("sh");
        command.args(["-c", "echo; read line", &files.mark()]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut guest = command.spawn().unwrap();
        guest.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        fs::write(files.pid(), format!("{}\n", guest.id())).unwrap();
        if let Some(epoch) = epoch {
            fs::write(files.guard_epoch(), epoch.to_string()).unwrap();
        }
        guest
    }

    fn connect(&self, feeder: &mut Feeder) -> (UnixStream, Greeting) {
        let had = UnixStream::connect(self.path(SOCKET)).unwrap();
        feeder.serve();
        let mut line = String::new();
        BufReader::new(&had).read_line(&mut line).unwrap();
        (had, Greeting::parse(&line).unwrap())
    }

    fn written(&self) -> Vec<u8> {
        fs::read(self.path("watchdog")).unwrap()
    }

    /// Runs a step that must not be the last, and returns whether it fed the watchdog.
    fn feeds(&self, feeder: &mut Feeder, now: Moment) -> bool {
        let before = self.written().len();
        assert!(feeder.step(now, false));
        self.written().len() > before
    }
}

fn kill(mut guest: Child) {
    guest.kill().unwrap();
    guest.wait().unwrap();
}

/// Unlike a drop, this takes effect even while a child that another test is spawning has a copy of the descriptor.
fn close(had: &UnixStream) {
    had.shutdown(std::net::Shutdown::Both).unwrap();
}

#[test]
fn it_is_fed_except_while_a_guarded_guest_outlives_its_lease() {
    let host = Host::softdog();
    let mut feeder = host.start(at(1)).unwrap();
    let _had = host.connect(&mut feeder);
    assert!(host.feeds(&mut feeder, at(1)), "no lease and no guestd");

    host.lease(1, at(20));
    let (guarded, unguarded) = (host.guest(100, Some(1)), host.guest(101, None));
    assert!(host.feeds(&mut feeder, at(19)));
    assert!(!host.feeds(&mut feeder, at(20)));
    host.lease(2, at(40));
    assert!(!host.feeds(&mut feeder, at(30)), "the new lease is not the guest's");

    kill(guarded);
    assert!(host.feeds(&mut feeder, at(31)));
    assert!(host.feeds(&mut feeder, at(50)));
    kill(unguarded);
}

#[test]
fn it_is_not_fed_while_a_container_outlives_its_lease() {
    let host = Host::softdog();
    let mut feeder = host.start(at(1)).unwrap();
    let _had = host.connect(&mut feeder);
    host.lease(1, at(20));
    let directory = host.path("guests/100");
    fs::create_dir_all(&directory).unwrap();
    let files = quorate_lxc::ContainerFiles(&directory);
    let mut command = Command::new("sh");
    command
        .args(["-c", "echo; read line"])
        .arg(files.settings())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut monitor = command.spawn().unwrap();
    monitor.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
    fs::write(files.pid(), monitor.id().to_string()).unwrap();
    fs::write(RuntimeFiles(&directory).guard_epoch(), "1").unwrap();

    assert!(host.feeds(&mut feeder, at(19)));
    assert!(!host.feeds(&mut feeder, at(20)));
    kill(monitor);
    assert!(host.feeds(&mut feeder, at(21)));
}

#[test]
fn a_guest_counts_as_fenced_only_while_it_is_exempt_or_verified_to_be_frozen() {
    use crate::process::{Activity, Process};

    let host = Host::softdog();
    let mut feeder = host.start(at(1)).unwrap();
    let _had = host.connect(&mut feeder);
    host.lease(1, at(20));
    let (guest, directory) = (host.guest(100, Some(1)), host.path("guests/100"));
    let files = RuntimeFiles(&directory);
    let process = Process::open(&files.pid(), &files.mark()).unwrap().unwrap();
    while process.stop() != Activity::Stopped {
        std::thread::yield_now();
    }
    assert!(!host.feeds(&mut feeder, at(20)), "no guard has stopped it");
    fs::write(files.frozen(), "").unwrap();
    assert!(host.feeds(&mut feeder, at(21)));
    host.lease(2, at(40));
    assert!(host.feeds(&mut feeder, at(22)));
    process.signal(rustix::process::Signal::CONT);
    assert!(!host.feeds(&mut feeder, at(23)), "it runs again");

    let mut lease = LocalLease { until: at(40), epoch: 1, ..LocalLease::default() };
    lease.exempt.insert("100".parse().unwrap());
    fs::write(host.path(LocalLease::FILE), lease.print()).unwrap();
    assert!(host.feeds(&mut feeder, at(41)));
    (lease.until, lease.revoked) = (at(60), std::mem::take(&mut lease.exempt));
    fs::write(host.path(LocalLease::FILE), lease.print()).unwrap();
    assert!(!host.feeds(&mut feeder, at(42)), "it is revoked within a valid lease");
    kill(guest);
}

#[test]
fn an_unreadable_lease_counts_until_its_last_known_end() {
    let host = Host::softdog();
    host.lease(1, at(10));
    let guest = host.guest(100, Some(1));
    let mut feeder = host.start(at(1)).unwrap();
    fs::remove_file(host.path(LocalLease::FILE)).unwrap();
    fs::create_dir(host.path(LocalLease::FILE)).unwrap();
    assert!(host.feeds(&mut feeder, at(9)));
    assert!(!host.feeds(&mut feeder, at(10)));
    kill(guest);
}

#[test]
fn a_reused_pid_is_not_a_guest() {
    let host = Host::softdog();
    kill(host.guest(100, Some(1)));
    fs::write(host.path("guests/100/pid"), std::process::id().to_string()).unwrap();
    assert!(host.start(at(1)).is_ok());
}

#[test]
fn without_had_it_continues_until_the_lease_has_ended_and_the_guests_are_dead() {
    let host = Host::softdog();
    host.lease(1, at(20));
    let guest = host.guest(100, Some(1));
    let mut feeder = host.start(at(1)).unwrap();
    assert!(host.feeds(&mut feeder, at(19)));
    assert!(!host.feeds(&mut feeder, at(21)));

    kill(guest);
    assert!(!feeder.step(at(22), false));
    feeder.stop().unwrap();
    assert_eq!(host.written().last(), Some(&b'V'));
    assert!(!host.path(SOCKET).exists());
}

#[test]
fn nothing_postpones_or_cancels_a_reset_that_is_due() {
    let host = Host::softdog();
    host.lease(1, at(20));
    let guest = host.guest(100, Some(1));
    let mut feeder = host.start(at(1)).unwrap();
    let (mut had, _) = host.connect(&mut feeder);
    had.write_all(&[RELEASE]).unwrap();
    close(&had);
    assert!(!host.feeds(&mut feeder, at(21)));
    assert!(feeder.step(at(22), true));

    let successor = Feeder::start(host.0.path(), at(23), || panic!("the device was opened"));
    assert!(successor.err().unwrap().to_string().starts_with("guest 100 is still running"));
    kill(guest);
}

#[test]
fn had_can_release_it_and_sigterm_does_so_once_had_is_gone() {
    let host = Host::softdog();
    host.lease(1, at(20));
    let mut feeder = host.start(at(1)).unwrap();
    let (had, _) = host.connect(&mut feeder);
    assert!(feeder.step(at(2), true));
    close(&had);
    assert!(feeder.step(at(3), false));
    assert!(!feeder.step(at(4), true));

    let (mut had, _) = host.connect(&mut feeder);
    assert!(feeder.step(at(5), false));
    had.write_all(&[RELEASE]).unwrap();
    assert!(!feeder.step(at(6), false));
}

#[test]
fn with_nowayout_it_keeps_feeding() {
    let host = Host::new(IPMI, &[("timeout", "15"), ("nowayout", "Y"), ("action", "reset")]);
    let mut feeder = host.start(at(1)).unwrap();
    let (mut had, greeting) = host.connect(&mut feeder);
    assert_eq!(greeting, Greeting::Armed { timeout: at(15), device: host.path("watchdog") });
    had.write_all(&[RELEASE]).unwrap();
    close(&had);
    assert!(host.feeds(&mut feeder, at(2)) && host.feeds(&mut feeder, at(3)));
}

#[test]
fn an_unusable_watchdog_is_rejected_with_its_remedy() {
    let error = |host: Host| host.start(at(1)).err().unwrap().to_string();
    assert!(error(Host::new(SOFTDOG, &[("timeout", "2")])).contains("set at least 3 s"));
    assert!(error(Host::new(SOFTDOG, &[])).contains("watchdog0/timeout"));
    assert!(error(Host::new(IPMI, &[("timeout", "10"), ("action", "none")])).contains("action=reset"));
    let host = Host::softdog();
    fs::remove_file(host.path("watchdog")).unwrap();
    assert!(error(host).contains("softdog is loaded"));
}
