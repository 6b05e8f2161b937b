//! Backups through pipes, `pct mount` and `devN`, with real daemons. The pipelines are in `streams.sh`.

use kernel_tests::{
    pools::{start_udev, thin_pool, zfs_pool},
    program, require_vm, sh,
};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/block_storage/streams.sh");

#[test]
#[ignore = "needs a boot of its own; run-tests --long"]
fn long_guests_move_through_pipes_between_lvmthin_and_zfs() {
    require_vm();
    start_udev();
    thin_pool("pve", 256);
    zfs_pool("rpool", 512);
    let playground = format!("{} --dir /run/streams-node", program("playground").display());
    sh(&format!("modprobe ext4; {playground} up --nodes 1; {playground} exec hp1 -- '{SCRIPT}'"));
}
