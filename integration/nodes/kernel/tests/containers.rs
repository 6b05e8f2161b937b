//! Real containers under guestd, with what build hosts lack: VLAN-aware bridges, cgroup 2 and online growth of ext4.

use kernel_tests::{program, require_vm, sh, try_sh};

const DIRECTORY: &str = "/run/containers-node";

#[test]
fn containers_get_their_vlans_and_limits_and_grow_while_running() {
    require_vm();
    let playground = format!("{} --dir {DIRECTORY}", program("playground").display());
    let pct = format!("{playground} exec hp1 -- pct");
    sh(&format!(
        "modprobe -a loop ext4 veth; ip link add cts0 up type bridge vlan_filtering 1; {playground} up --nodes 1
         cd $(mktemp -d); mkdir bin sbin dev proc sys; cp $(command -v busybox) bin; ln -s busybox bin/sh
         printf '#!/bin/sh\\nexec busybox sleep 1000\\n' >sbin/init; chmod 755 . sbin/init
         cache=$({playground} exec hp1 -- printenv QUORATE_ROOT)/var/lib/vz/template/cache
         mkdir -p $cache; tar -cf $cache/idle.tar ."
    ));
    let limits = "--memory 64 --swap 16 --cores 1 --cpulimit 0.5 --cpuunits 300";
    for (number, tag, more) in [(1, 10, limits), (2, 10, ""), (3, 20, "")] {
        sh(&format!(
            "{pct} create 80{number} local:vztmpl/idle.tar --rootfs 0.016 {more} --start \
             --net0 name=eth0,bridge=cts0,tag={tag},rate=1,ip=192.0.2.{number}/24"
        ));
    }

    let ping = |number: u8| try_sh(&format!("{pct} exec 801 -- busybox ping -c 1 -W 3 192.0.2.{number}"));
    ping(2).expect("it is in the same VLAN");
    assert!(ping(3).expect_err("it is in another VLAN").contains("0 packets received"));
    assert!(sh("tc class show dev veth801i0").contains("rate 8388Kbit"));
    let files = "memory.max memory.high memory.swap.max cpuset.cpus cpu.max cpu.weight";
    assert_eq!(
        sh(&format!("cd /sys/fs/cgroup/lxc.payload.801; cat {files}")),
        "67108864\n66584576\n16777216\n0\n50000 100000\n300"
    );
    for (limits, expected) in [
        (
            "--memory 128 --swap 32 --cpulimit 0.25 --cpuunits 200",
            "134217728\n133169152\n33554432\n0\n25000 100000\n200",
        ),
        ("--memory 32 --swap 0", "33554432\n33292288\n0\n0\n25000 100000\n200"),
    ] {
        sh(&format!("{pct} set 801 {limits}"));
        assert_eq!(sh(&format!("cd /sys/fs/cgroup/lxc.payload.801; cat {files}")), expected, "{limits}");
    }
    ping(2).expect("it has survived the lower limit");
    sh(&format!("{pct} resize 802 rootfs +48M; {pct} exec 802 -- busybox fallocate -l 30000000 /large"));

    sh(&format!("for id in 801 802 803; do {pct} stop $id; done; {playground} down; ip link delete cts0"));
}
