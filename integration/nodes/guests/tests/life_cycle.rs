//! One node, real QEMU: from `qm create` to `qm destroy`, and through the ends of guestd and of QEMU.

use std::{
    collections::BTreeMap,
    os::unix::fs::{FileExt as _, PermissionsExt as _},
    path::Path,
    time::Instant,
};

use cluster_tests::{Lab, cli, wait};
use guest_tests::{counted, counts, create, done, has_qemu, pid, printed, qm, refused, status, status_is};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

/// Code of a boot sector that obeys the power button, which the guest that counts does not. ACPI's registers are at port 0x600.
pub(crate) const OBEYS: [&[u8]; 4] = [
    // Enables the button: 0x100 to PM1_EN.
    &[0xba, 0x02, 0x06, 0xb8, 0x00, 0x01, 0xef],
    // Prints `R`.
    &[0xba, 0xf8, 0x03, 0xb0, b'R', 0xee],
    // Halts until PM1_STS has 0x100.
    &[0xba, 0x00, 0x06, 0xfb, 0xf4, 0xed, 0xf6, 0xc4, 0x01, 0x74, 0xf8],
    // Switches off: 0x2000 to PM1_CNT.
    &[0xba, 0x04, 0x06, 0xb8, 0x00, 0x20, 0xef, 0xeb, 0xfe],
];

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_is_made_started_changed_stopped_and_removed() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    create(node, "100", &["--onboot", "1", "--startup", "order=1,up=2"]).await;
    let config = done(node, &["config", "100"]).await;
    assert!(
        config.contains("onboot: 1\n") && config.contains("virtio0: local:100/vm-100-disk-0.raw,size=11M\n"),
        "{config}"
    );
    assert_eq!(cli::done(node, &["cfg", "get", "nodes/hp1/qemu-server/100.conf"]).await, config);
    refused(node, &["create", "100", "--memory", "16"], "GUEST_EXISTS").await;
    refused(node, &["create", "101", "--memroy", "16"], "KEY_INVALID").await;
    refused(node, &["start", "101"], "GUEST_UNKNOWN").await;

    let began = Instant::now();
    done(node, &["start", "100"]).await;
    println!("qm start: {} ms", began.elapsed().as_millis());
    assert_eq!(status(node, "100").await, "running");
    assert!(counted(node, "100", 5).await >= 5);
    refused(node, &["start", "100"], "GUEST_RUNNING").await;
    refused(node, &["destroy", "100"], "GUEST_RUNNING").await;
    let list = done(node, &["list"]).await;
    assert!(
        list.lines().nth(1).is_some_and(|line| line.contains("counter") && line.contains("running")),
        "{list}"
    );
    assert!(done(node, &["monitor", "100", "info", "status"]).await.contains("running"));

    done(node, &["set", "100", "--memory", "32", "--name", "renamed"]).await;
    let current = done(node, &["config", "100", "--current"]).await;
    assert!(current.contains("memory: 16\n") && current.contains("name: renamed\n"), "{current}");
    assert!(done(node, &["config", "100"]).await.contains("memory: 32\n"), "what waits is shown");

    refused(node, &["--timeout", "500ms", "shutdown", "100"], "SHUTDOWN_TIMEOUT").await;
    done(node, &["--timeout", "500ms", "shutdown", "100", "--forceStop"]).await;
    assert_eq!(status(node, "100").await, "stopped");
    done(node, &["wait", "100"]).await;
    done(node, &["start", "100"]).await;
    assert!(done(node, &["config", "100", "--current"]).await.contains("memory: 32\n"), "it took effect");
    done(node, &["stop", "100"]).await;

    let disk = node.root().as_path().join("var/lib/vz/images/100/vm-100-disk-0.raw");
    let file = std::fs::OpenOptions::new().write(true).open(&disk).expect("a disk");
    file.write_all_at(&OBEYS.concat(), 0).expect("it can be written");
    done(node, &["start", "100"]).await;
    let is_listening = async || {
        let said = printed(node, "100");
        if said.contains('R') { Ok(()) } else { Err(said) }
    };
    wait::until("the guest looks at its power button", is_listening).await;
    done(node, &["sendkey", "100", "shift-a"]).await;
    refused(node, &["sendkey", "100", "nokey"], "MONITOR_REFUSED").await;
    refused(node, &["guest", "cmd", "100", "ping"], "AGENT_FAILED").await;

    // A reboot applies pending changes, and leaves the guest running if they would not start.
    let process = pid(node, "100").await;
    refused(node, &["set", "100", "--vcpus", "2"], "KEY_INVALID").await;
    done(node, &["set", "100", "--vcpus", "1"]).await;
    let path = "nodes/hp1/qemu-server/100.conf";
    let config = cli::done(node, &["cfg", "get", path]).await;
    cli::put(node, path, &config.replace("vcpus: 1", "vcpus: 2")).await;
    done(node, &["set", "100", "--agent", "1"]).await;
    refused(node, &["reboot", "100"], "CONFIG_MALFORMED").await;
    assert_eq!(pid(node, "100").await, process);
    done(node, &["set", "100", "--delete", "vcpus"]).await;
    done(node, &["reboot", "100"]).await;
    assert!(done(node, &["config", "100", "--current"]).await.contains("agent: 1\n"));
    wait::until("the guest looks at its power button again", is_listening).await;
    // No agent responds, so the power button is pressed.
    done(node, &["shutdown", "100"]).await;
    let told = done(node, &["status", "100"]).await;
    assert!(told.starts_with("status: stopped") && !told.contains("failure"), "{told}");

    assert_eq!(done(node, &["destroy", "100"]).await, "deleted local:100/vm-100-disk-0.raw\n");
    assert!(!disk.exists());
    assert_eq!(done(node, &["list"]).await, "");
    assert!(!qm(node, &["config", "100"]).await.ok);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shutdown_that_a_stop_overrules_is_cancelled() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    cli::put(node, "storage.cfg", "dir: local\n\tpath /var/lib/vz\n\tcontent images,snippets\n").await;
    create(node, "100", &[]).await;
    // The hookscript shows that the shutdown has begun. The guest that counts then ignores it.
    let (snippets, begun) =
        (node.root().as_path().join("var/lib/vz/snippets"), node.root().as_path().join("begun"));
    std::fs::create_dir_all(&snippets).unwrap();
    let script = format!("#!/bin/sh\n[ \"$2\" != pre-stop ] || touch {}\n", begun.display());
    std::fs::write(snippets.join("hook"), script).unwrap();
    std::fs::set_permissions(snippets.join("hook"), std::fs::Permissions::from_mode(0o755)).unwrap();
    done(node, &["set", "100", "--hookscript", "local:snippets/hook"]).await;
    done(node, &["start", "100"]).await;
    let stop = async {
        wait::until("the shutdown", async || begun.metadata().map(drop).map_err(|error| error.to_string()))
            .await;
        done(node, &["stop", "100"]).await;
    };
    let (said, ()) = tokio::join!(qm(node, &["shutdown", "100", "--timeout", "600"]), stop);
    assert!(!said.ok && said.err.contains("the shutdown of guest 100 was cancelled by a stop"), "{said:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_outlives_its_daemon_and_its_own_end_is_told() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    create(node, "100", &[]).await;
    done(node, &["start", "100"]).await;
    counted(node, "100", 3).await;
    let guest = pid(node, "100").await;

    let daemon = node.pid("guestd");
    node.kill(Some("guestd")).await.expect("guestd runs");
    wait::until("a new guestd", async || match node.pid("guestd") {
        Some(new) if Some(new) != daemon => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    status_is(node, "100", "running").await;
    assert_eq!(pid(node, "100").await, guest, "the same process");
    let before = counted(node, "100", 3).await;
    done(node, &["monitor", "100", "info", "status"]).await;

    kill(Pid::from_raw(guest), Signal::SIGKILL).expect("it runs");
    status_is(node, "100", "stopped").await;
    let told = done(node, &["status", "100"]).await;
    assert!(told.contains("failure: QEMU exited unexpectedly"), "{told}");
    wait::until("an entry of the cluster log", async || {
        let log = cli::done(node, &["log"]).await;
        if log.contains("guest 100: QEMU exited unexpectedly") { Ok(()) } else { Err(log) }
    })
    .await;
    assert!(counts(node, "100").len() >= before);
    done(node, &["start", "100"]).await;
    assert_eq!(status(node, "100").await, "running");
    assert!(!done(node, &["status", "100"]).await.contains("failure"), "that was the last one");
}

/// Puts a `systemctl` first into the path of a node, that says what the file `jobs` beside it does.
fn service_manager(directory: &Path) -> BTreeMap<String, String> {
    let program = directory.join("systemctl");
    std::fs::write(&program, format!("#!/bin/sh\ncat '{}/jobs'\n", directory.display()))
        .expect("it can be written");
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).expect("it is ours");
    let path = std::env::var("PATH").unwrap_or_default();
    let path = format!("{}:{path}", directory.display());
    BTreeMap::from([("PATH".to_owned(), path), ("QUORATE_LOG".to_owned(), "info,guestd=debug".to_owned())])
}

#[tokio::test(flavor = "multi_thread")]
async fn when_the_host_reboots_its_guests_are_shut_down_in_reverse_order_and_not_when_only_daemons_stop() {
    if !has_qemu() {
        return;
    }
    let manager = tempfile::tempdir().expect("a directory");
    let lab = Lab::nodes_with(1, service_manager(manager.path())).await;
    lab.form().await;
    let node = lab.node(1);
    for (vmid, startup) in [("100", "order=1,down=1"), ("101", "order=2,down=1"), ("102", "down=1")] {
        create(node, vmid, &["--startup", startup]).await;
        done(node, &["start", vmid]).await;
    }
    let pids = [pid(node, "100").await, pid(node, "101").await, pid(node, "102").await];

    node.stop().await.expect("the daemons stop");
    node.start().await.expect("the daemons start");
    for (vmid, before) in ["100", "101", "102"].into_iter().zip(pids) {
        status_is(node, vmid, "running").await;
        assert_eq!(pid(node, vmid).await, before, "it was left alone");
    }

    done(node, &["set", "101", "--onboot", "1"]).await;
    std::fs::write(manager.path().join("jobs"), "12 reboot.target start waiting\n")
        .expect("it can be written");
    node.stop().await.expect("the daemons stop");
    for pid in pids {
        // Whoever inherited it may not have taken note of its end yet.
        let state = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        assert!(state.is_empty() || state.contains(") Z "), "it runs on: {state}");
    }
    let log = std::fs::read_to_string(node.log("guestd")).expect("guestd has a log");
    let end_of = |vmid: &str| {
        let ended =
            |line: &&str| line.contains("stopped it by force") && line.contains(&format!("vmid={vmid}"));
        log.lines().position(|line| ended(&line)).unwrap_or_else(|| panic!("no end of {vmid}: {log}"))
    };
    assert!(end_of("102") < end_of("101") && end_of("101") < end_of("100"), "{log}");
    assert_eq!(log.matches("POWERDOWN").count(), 3, "each was asked: {log}");

    std::fs::remove_file(manager.path().join("jobs")).expect("it is there");
    node.start().await.expect("the host is back");
    // As after a soft reboot, nobody has emptied `run/`.
    status_is(node, "101", "running").await;
    status_is(node, "100", "stopped").await;
    assert!(!done(node, &["status", "100"]).await.contains("failure"), "nothing went wrong");
    done(node, &["start", "100"]).await;
}
