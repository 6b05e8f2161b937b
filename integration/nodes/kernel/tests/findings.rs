//! The findings of a thin pool appear when it fills, and clear with their printed remedies.

use kernel_tests::{
    pools::{lvm, volume_group},
    program, require_vm, try_sh, wait_until,
};

/// Each ID with the script that causes it.
const ROWS: [(&str, &str); 2] = [
    ("STORAGE_NEARLY_FULL", "dd if=/dev/zero of=/dev/pve/filler bs=1M count=60 oflag=direct"),
    // Each thin device takes a block of metadata. Creating hundreds with LVM would take too long.
    (
        "THIN_METADATA_NEARLY_FULL",
        r#"id=1000
           while [ $((100 * $(dmsetup status pve-data-tpool | cut -d' ' -f5))) -lt 82 ]; do
               for _ in 1 2 3 4 5 6 7 8; do id=$((id + 1)); dmsetup message pve-data-tpool 0 "create_thin $id"; done
           done"#,
    ),
];

fn playground(arguments: &str) -> Result<String, String> {
    try_sh(&format!("timeout 120 {} --dir /run/findings {arguments}", program("playground").display()))
}

/// Waits until the report of doctor has or lacks a finding of the storage, while that is online.
fn report(id: &str, is_expected: bool) -> String {
    wait_until(&format!("{id} is reported: {is_expected}"), || {
        let report = playground("exec hp1 -- pvecm doctor -o json || true")?;
        let is_complete = report.contains("warnings")
            && !report.contains("STORAGE_OFFLINE")
            && !report.contains("CHECK_FAILED");
        let is_reported = report.contains("storage:thin");
        if is_complete && is_reported == is_expected { Ok(report) } else { Err(report) }
    })
}

#[test]
#[ignore = "needs a boot of its own; run-tests --long"]
fn long_a_filling_thin_pool_is_reported_until_it_is_extended() {
    require_vm();
    volume_group("pve", 1024);
    lvm("modprobe dm_thin_pool; lvcreate --size 64M --poolmetadatasize 4M --thinpool data pve
         lvcreate -V 64M -n filler --thinpool pve/data");
    playground("up --nodes 1").unwrap();
    playground("exec hp1 -- pvecm create lab").unwrap();
    playground("exec hp1 -- pvesm add lvmthin thin --vgname pve --thinpool data").unwrap();
    for (id, fault) in ROWS {
        report(id, false);
        lvm(fault);
        let found = report(id, true);
        assert!(found.contains(id), "{found}");
        lvm(found.split('\'').find(|quoted| quoted.starts_with("lvextend ")).expect("a command"));
        report(id, false);
    }
}
