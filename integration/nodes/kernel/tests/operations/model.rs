//! Random sequences of operations on each type of storage: see `integration/nodes/guests/disk_model`.

use std::process::Command;

use kernel_tests::{
    pools::{thin_pool, zfs_pool},
    sh,
    shares::nfs_section,
};

use super::{Cluster, LOCAL, THIN, ZFS, cluster, start_ceph};

fn run_model(cluster: &Cluster, section: &str) {
    cluster.put("storage.cfg", &format!("{LOCAL}{section}"));
    let python = concat!("env -C '", env!("CARGO_MANIFEST_DIR"), "/../guests' python3 -B -m disk_model");
    let (program, directory) = (cluster.program.display(), cluster.directory.display());
    let options = std::env::var("QUORATE_MODEL").unwrap_or_default();
    let line = format!(
        "exec {program} --dir {directory} exec hp1 -- {python} --dir {directory} --storage s --containers \
         --emulated --patience 300 {options}"
    );
    // It inherits the output, so that a run that is cut off shows its last step.
    let status = Command::new("sh").args(["-c", &line]).status().expect("sh starts");
    // The logs end with the VM.
    let logs = format!("tail -n 100 {directory}/hp?/var/log/quorate/guestd.log; dmesg | tail -n 40");
    assert!(status.success(), "the model has failed: {status}\n{}", sh(&logs));
}

#[test]
#[ignore = "takes hours; run-tests --long"]
fn long_no_data_is_lost_on_lvmthin() {
    let cluster = cluster(1);
    thin_pool("pve", 1024);
    run_model(&cluster, &format!("lvmthin: s\n{THIN}"));
}

#[test]
#[ignore = "takes hours; run-tests --long"]
fn long_no_data_is_lost_on_zfs() {
    let cluster = cluster(1);
    zfs_pool("tank", 1024);
    run_model(&cluster, &format!("zfspool: s\n{ZFS}"));
}

#[test]
#[ignore = "takes hours; run-tests --long"]
fn long_no_data_is_lost_on_nfs() {
    run_model(&cluster(2), &nfs_section("s"));
}

#[test]
#[ignore = "takes hours; run-tests --long"]
fn long_no_data_is_lost_on_ceph() {
    let cluster = cluster(2);
    let Some(ceph) = start_ceph(&cluster) else { return };
    run_model(&cluster, &ceph.section("s"));
}
