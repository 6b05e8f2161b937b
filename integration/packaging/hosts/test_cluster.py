"""The tutorial on three emulated hosts and an NFS server, with a KVM guest."""

from emulated import Emulated
from tutorial import Reader, Tutorial

# Loading its AppArmor profiles is the slowest step of the boot.
WITHOUT_LXC = "systemd.mask=lxc.service"
# Four emulated hosts on two cores pause for longer than the default token timeout.
CREATE = """pvecm create lab --timeout 2m
sed -i 's/token: 1000$/token: 10000/; s/config_version: 1$/config_version: 2/' /etc/pve/corosync.conf
until grep -q 'token: 10000' /etc/corosync/corosync.conf; do sleep 1; done"""


class Cluster(Tutorial):
    def test_a_kvm_guest_migrates_and_is_recovered_from_nfs_after_a_power_failure(self):
        self.nodes = [Emulated(number, self.work, 2048, WITHOUT_LXC) for number in (1, 2, 3)]
        self.nas = Emulated(0, self.work, 512, WITHOUT_LXC)
        self.boot(self.nas, *self.nodes)
        self.reader = Reader([self.nas, *self.nodes], {"pvecm create lab": CREATE})
        self.form_the_cluster()
        self.create_the_vm()
        self.migrate_the_vm()
        self.back_up_the_vm()
        self.fail_over()
        self.check_the_journals()

    def check_the_vm(self, node):
        files = node.sh("ls -l /proc/$(cat /run/quorate/guests/100/pid)/fd")
        for name in ("kvm-vcpu", "/dev/vhost-net", "/mnt/pve/nas/images/100/vm-100-disk-0.raw"):
            self.assertIn(name, files)
        self.assertEqual(node.sh("findmnt --noheadings --output FSTYPE /mnt/pve/nas"), "nfs4\n")
        return super().check_the_vm(node)
