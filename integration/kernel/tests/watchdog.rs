//! `had` with a real watchdog driver, softdog.

use std::{
    fs,
    path::Path,
    process::{Child, Command},
};

use kernel_tests::{program, require_vm, sh, try_sh, wait_until};

const STATE: &str = "/sys/class/watchdog/watchdog0/state";

/// Starts `had` and waits until it has armed the watchdog and serves its socket.
fn start_had(root: &Path) -> Child {
    let log = root.join("had.log");
    let mut had = Command::new(program("had"));
    let had = had
        .arg("--root")
        .arg(root)
        .stderr(fs::File::create(&log).expect("TMPDIR is writable"))
        .spawn()
        .expect("had starts");
    wait_until("had has armed the watchdog", || {
        let is_armed = fs::read_to_string(STATE).expect("softdog is loaded") == "active\n";
        let is_serving = root.join("run/quorate/had.sock").exists();
        if is_armed && is_serving { Ok(()) } else { Err(fs::read_to_string(&log).unwrap_or_default()) }
    });
    had
}

#[test]
fn softdog_is_disarmed_when_had_stops_and_expires_when_had_is_killed() {
    require_vm();
    let root = tempfile::tempdir().unwrap();
    fs::create_dir_all(root.path().join("etc/quorate")).unwrap();
    let settings = "name = \"hp1\"\naddress = \"127.0.0.1\"\nwatchdog = \"/dev/watchdog\"\n";
    fs::write(root.path().join("etc/quorate/node.toml"), settings).unwrap();

    // With soft_noboot, expiry is only logged: other tests share this VM.
    sh("modprobe softdog soft_noboot=1 soft_margin=600");
    assert_eq!(fs::read_to_string(STATE).unwrap(), "inactive\n");
    let mut had = start_had(root.path());
    sh(&format!("kill -TERM {}", had.id()));
    let status = wait_until("had has stopped", || had.try_wait().unwrap().ok_or("it is running"));
    assert!(status.success(), "{status}");
    assert_eq!(fs::read_to_string(STATE).unwrap(), "inactive\n");

    sh("modprobe -r softdog; modprobe softdog soft_noboot=1 soft_margin=3");
    let mut had = start_had(root.path());
    had.kill().unwrap();
    had.wait().unwrap();
    wait_until("the watchdog has expired", || try_sh("dmesg | grep 'softdog: Triggered'"));
    assert_eq!(fs::read_to_string(STATE).unwrap(), "active\n");
}
