//! A host shutdown during which systemd is slow.

use std::{collections::BTreeMap, fs, os::unix::fs::PermissionsExt as _};

use cluster_tests::Lab;
use guest_tests::{create, done, has_qemu, pid};

#[tokio::test(flavor = "multi_thread")]
async fn guests_are_shut_down_although_systemd_is_slow_to_report_the_reboot() {
    if !has_qemu() {
        return;
    }
    let programs = tempfile::tempdir().expect("a directory");
    let systemctl = programs.path().join("systemctl");
    fs::write(&systemctl, "#!/bin/sh\nsleep 3\necho '1 reboot.target start waiting'\n").expect("our file");
    fs::set_permissions(&systemctl, fs::Permissions::from_mode(0o755)).expect("our file");
    let path = format!("{}:{}", programs.path().display(), std::env::var("PATH").expect("a PATH"));
    let lab = Lab::nodes_with(1, BTreeMap::from([("PATH".to_owned(), path)])).await;
    lab.form().await;
    let node = lab.node(1);
    create(node, "100", &["--startup", "down=1"]).await;
    done(node, &["start", "100"]).await;
    let qemu = pid(node, "100").await;

    node.stop().await.expect("the daemons stop");

    let state = fs::read_to_string(format!("/proc/{qemu}/stat")).unwrap_or_default();
    assert!(state.is_empty() || state.contains(") Z "), "QEMU still runs: {state}");
}
