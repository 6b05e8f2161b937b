"""The tutorial on three emulated hosts, with a KVM guest whose disk is on an NFS server instead of a replica.

With QUORATE_QDEVICE=1, a QDevice on the caller replaces the third host.
"""

import os
import subprocess
import time

from emulated import Emulated
from hosts import SUBNET
from tutorial import NETWORK_BY_HAND, Reader, Tutorial, sections

# Loading its AppArmor profiles is the slowest step of the boot.
WITHOUT_LXC = "systemd.mask=lxc.service"
# Loading these modules takes seconds, which would count towards the deadline of the first mount.
NODE_OPTIONS = f"{WITHOUT_LXC} modules_load=nfsv4"
# Four emulated hosts on two cores pause for longer than the default timers and the quarantine's probes allow.
CREATE = r"""pvecm create lab --timeout 2m
pvecm cfg get corosync.conf >/root/corosync.conf
sed -i 's/token: 1000$/token: 5000\n  quorate_fast_detection: no/' /root/corosync.conf
sed -i 's/config_version: 1$/config_version: 2/' /root/corosync.conf
pvecm cfg put corosync.conf /root/corosync.conf
grep 'token: 5000' /etc/corosync/corosync.conf"""
UNIT_TIMERS = "[Service]\nWatchdogSec=60s\nTimeoutStartSec=5min\n"
SEPARATION = sections()["Separate the networks"][0][1]
SUBSTITUTIONS = {
    **NETWORK_BY_HAND,
    "pvecm create lab": CREATE,
    "pvecm add 192.0.2.11": "pvecm add 10.1.1.11",
    "local:0,": "nas:0,",
    "local:cloudinit": "nas:cloudinit",
    # Only its last line is left to do.
    SEPARATION: SEPARATION.splitlines()[-1],
}
EXPORT = """apt-get install -y nfs-kernel-server
mkdir -p /srv/vm
echo '/srv/vm -rw,no_root_squash,no_subtree_check 192.0.2.11 192.0.2.12 192.0.2.13' >>/etc/exports
systemctl restart nfs-server"""


class Cluster(Tutorial):
    disk = "/mnt/pve/nas/images/100/vm-100-disk-0.raw"

    def test_a_kvm_guest_migrates_and_is_recovered_from_nfs_after_a_power_failure(self):
        has_qdevice = os.environ.get("QUORATE_QDEVICE") == "1"
        numbers = (1, 2) if has_qdevice else (1, 2, 3)
        self.nodes = [Emulated(number, self.work, 2048, NODE_OPTIONS) for number in numbers]
        self.nas = Emulated(0, self.work, 512, WITHOUT_LXC)
        began = time.monotonic()
        self.boot(self.nas, *self.nodes)
        print(f"the hosts have booted in {time.monotonic() - began:.0f} s")
        for node in self.nodes:
            node.write("/etc/systemd/system/quorate-.service.d/emulated.conf", UNIT_TIMERS)
        self.reader = Reader(self.nodes, SUBSTITUTIONS)
        self.form_the_cluster()
        if has_qdevice:
            self.add_a_qdevice()
        self.add_the_nfs_server()
        self.create_the_vm()
        self.protect_the_vm()
        self.migrate_the_vm(self.fail_over())
        self.back_up_the_vm()
        self.separate_the_networks()
        self.check_the_journals()

    def add_the_nfs_server(self):
        self.nas.sh(EXPORT)
        self.nodes[0].sh("pvesm add nfs nas --server 192.0.2.10 --export /srv/vm --content images")
        # A listing does not wait for the first probe of a slow storage.
        self.nodes[0].wait_for("pvesm status | grep '^nas .* active'")

    def add_a_qdevice(self):
        address = f"{SUBNET}.1"
        files = f"lock_file={self.work}/qnetd.pid,local_socket_file={self.work}/qnetd.sock"
        with (self.nas.logs.parent / "qnetd.log").open("wb") as log:
            command = ["corosync-qnetd", "-f", "-d", "-4", "-l", address, "-s", "off", "-S", files]
            server = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.addCleanup(server.wait)
        self.addCleanup(server.kill)
        self.nodes[0].sh(f"pvecm qdevice setup {address} --insecure --timeout 2m")
        for node in self.nodes:
            node.wait_for("pvecm status | tee /dev/stderr | grep -E 'Total votes: +3'")

    def check_the_vm(self, node):
        files = node.sh("ls -l /proc/$(cat /run/quorate/guests/100/pid)/fd")
        for name in ("kvm-vcpu", "/dev/vhost-net", self.disk):
            self.assertIn(name, files)
        self.assertEqual(node.sh("findmnt --noheadings --output FSTYPE /mnt/pve/nas"), "nfs4\n")
        return super().check_the_vm(node)
