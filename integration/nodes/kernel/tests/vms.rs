//! Real VMs under guestd, with what build hosts lack: VLAN-aware bridges, cgroup 2 and huge pages.

use std::fs;

use kernel_tests::{program, require_vm, sh, try_sh, wait_until};

const DIRECTORY: &str = "/run/vms-node";

fn qm(arguments: &str) -> String {
    sh(&format!("{} --dir {DIRECTORY} exec hp1 -- qm {arguments}", program("playground").display()))
}

/// Makes VM 70N broadcast frames from its NIC.
fn broadcast(number: u8) {
    let arguments = r#"{"initial":1,"max":1,"rounds":1,"step":1}"#;
    qm(&format!(r#"monitor 70{number} --qmp '{{"execute":"announce-self","arguments":{arguments}}}'"#));
}

/// Whether a frame from one VM's MAC address has passed the NIC of another.
fn has_heard(listener: u8, sender: u8) -> Result<(), &'static str> {
    let frames = fs::read(format!("{DIRECTORY}/70{listener}.pcap")).expect("QEMU has created it");
    if frames.windows(6).any(|bytes| bytes == [2, 0xaa, 0xbb, 0xcc, 0, sender]) {
        Ok(())
    } else {
        Err("no frame")
    }
}

fn nic(number: u8, tag: u16) -> String {
    format!("--net0 rtl8139=02:AA:BB:CC:00:0{number},bridge=vms0,tag={tag}")
}

#[test]
fn vms_in_different_vlans_cannot_reach_each_other_and_get_their_weights_and_huge_pages() {
    require_vm();
    let playground = format!("{} --dir {DIRECTORY}", program("playground").display());
    sh(&format!("ip link add vms0 up type bridge vlan_filtering 1; {playground} up --nodes 1"));
    // Firmware that halts at once: emulation within emulation is slow.
    fs::write(format!("{DIRECTORY}/halt.rom"), [0xf4; 65_536]).unwrap();
    for (number, tag, more) in [(1, 10, ""), (2, 20, "--cpuunits 300"), (3, 10, "--numa 1 --hugepages 2")] {
        let args = format!(
            "-bios {DIRECTORY}/halt.rom -object filter-dump,id=dump,netdev=net0,file={DIRECTORY}/70{number}.pcap"
        );
        qm(&format!(
            "create 70{number} --memory 16 --kvm 0 --vga none {} {more} --args '{args}' --start",
            nic(number, tag)
        ));
    }

    // A broadcast reaches all ports at once, so the VM that hears it shows that the other one has had its chance.
    broadcast(2);
    broadcast(1);
    wait_until("the VM in the same VLAN hears it", || has_heard(3, 1));
    assert!(has_heard(2, 2).is_ok(), "it has sent");
    assert!([(2, 1), (1, 2), (3, 2)].iter().all(|(listener, sender)| has_heard(*listener, *sender).is_err()));

    qm(&format!("set 703 {} --cpulimit 1.5", nic(3, 20)));
    broadcast(3);
    wait_until("the VM in its new VLAN hears it", || has_heard(2, 3));
    assert!(has_heard(1, 3).is_err());

    let cgroups = "/sys/fs/cgroup/quorate.vms";
    assert_eq!(sh(&format!("cat {cgroups}/70?.*/cpu.weight")), "100\n300\n100");
    assert_eq!(sh(&format!("cat {cgroups}/703.*/cpu.max")), "150000 100000");
    let pool = "cd /sys/kernel/mm/hugepages/hugepages-2048kB; cat nr_hugepages free_hugepages";
    assert_eq!(sh(pool), "8\n0");

    (1..=3).for_each(|number| drop(qm(&format!("stop 70{number}"))));
    assert_eq!(sh(pool), "0\n0");
    assert!(try_sh(&format!("ls -d {cgroups}/70?.*")).is_err());
    sh(&format!("{playground} down; ip link delete vms0"));
}
