"""The tutorial on three containers, under the packaged units with their hardening.

The VM is emulated. integration/packaging/hosts runs the page with KVM, and with the VM's disk on NFS.
"""

import re
from pathlib import Path

import counter
from hosts import Container
from tutorial import Reader, Tutorial

FILTERED = ("membershipd", "quorumd", "configd", "clusterd", "gatewayd", "filterd", "migrationd", "had")


class Containers(Tutorial):
    def test_the_tutorial_leads_to_a_vm_that_survives_its_host(self):
        self.nodes = [Container(number, self.work) for number in (1, 2, 3)]
        self.boot(*self.nodes)
        self.reader = Reader(self.nodes, {})
        self.form_the_cluster()
        self.check_the_recommendations(self.nodes[0])
        self.check_the_sandboxes(self.nodes[0])
        self.create_the_vm()
        self.check_the_names_of_the_guest_units(self.nodes[0])
        self.protect_the_vm()
        self.migrate_the_vm(self.fail_over())
        self.back_up_the_vm()
        self.separate_the_networks()
        self.check_the_migration_network(self.nodes[1])
        self.check_a_replicated_vm(*self.nodes[:2])
        self.check_a_boot_with_all_networks(self.nodes[2])
        self.edit_corosync_conf()
        self.separate_the_third_node()
        self.check_the_journals()
        self.check_that_a_tighter_sandbox_is_noticed(self.nodes[0])

    def check_the_names_of_the_guest_units(self, node):
        """A glob for the daemons must not match the guest's scope or slice."""
        units = node.sh("systemctl list-units --plain --no-legend --type scope,slice 'quorate*' 'guest*'")
        self.assertEqual([line.split()[0] for line in units.splitlines()], ["guest-vm-100.scope", "guests.slice"])

    def check_the_migration_network(self, target):
        """This also leaves both copies on the first two nodes, so that the third can leave the cluster."""
        target.sh(f"ha-manager set vm:100 --replica {target.name}")
        target.wait_for(f"ha-manager status --verbose | grep -F 'replica vm:100 ({target.name}, current)'")
        received = "cat /sys/class/net/eth2/statistics/rx_bytes"
        before = int(target.sh(received))
        target.wait_for(f"qm migrate 100 {target.name} --online")
        self.wait_until_protected_on(target)
        self.check_the_vm(target)
        self.assertGreater(int(target.sh(received)) - before, counter.PAGES * 4096)

    def check_a_boot_with_all_networks(self, node):
        node.cut_power()
        node.power_on()
        node.wait_for_boot()
        node.wait_for("pvecm status | grep -E 'Nodes: +3$'")
        node.wait_for("nft list ruleset | grep -F 192.0.2.0/24")
        self.wait_until_protected_on(self.nodes[1])
        self.check_the_gateway(node)

    def check_a_replicated_vm(self, first, second):
        """The export outlives a restart of its unit."""

        def write(node, byte):
            for command in (f"write -q -P {byte} 1M 64k", "flush"):
                node.sh(f"qm monitor 300 'qemu-io -d virtio0/virtio-backend \"{command}\"'")

        def assert_holds(node, byte):
            node.sh(f"qemu-io -r -U -f raw -c 'read -P {byte} 1M 64k' /var/lib/vz/images/300/vm-300-disk-0.raw")

        first.sh("qm create 300 --memory 16 --vga none --kvm 0 --virtio0 local:0.004")
        first.sh(f"pvesr create-local-job 300-0 {second.name} --mode sync; qm start 300")
        first.sh("pvesr schedule-now 300-0 --wait")
        export = second.sh("cat /run/quorate/replicas/300/export.pid")
        for node in (first, second):
            node.sh("systemctl restart quorate-guestd")
            node.wait_for("qm list")
        write(first, 1)
        assert_holds(second, 1)
        self.assertEqual(second.sh("cat /run/quorate/replicas/300/export.pid"), export)
        self.assertIn("10.1.2.12", first.sh(f"qm migrate 300 {second.name} --online"))
        write(second, 2)
        assert_holds(first, 2)
        second.sh("qm stop 300; qm destroy 300")

    def edit_corosync_conf(self):
        """As in docs/guide/edit-corosync-conf.md. The daemons must be able to write the local copy."""
        edit = "sed 's/config_version: .*/config_version: 40/' /etc/pve/corosync.conf >/root/corosync.conf.new"
        self.nodes[0].sh(f"{edit}; pvecm cfg put corosync.conf /root/corosync.conf.new")
        for node in self.nodes:
            node.wait_for("grep 'config_version: 40' /etc/corosync/corosync.conf")

    def separate_the_third_node(self):
        """As in docs/guide/remove-node.md. The VM keeps running, and both sides are writable afterwards."""
        first, second, third = self.nodes
        key = first.sh("sha256sum /etc/corosync/authkey")
        first.sh("pvecm evacuate hp3")
        (owner,) = [node for node in (first, second) if re.search(r"100 .* running", node.sh("qm list"))]
        pid = owner.sh("cat /run/quorate/guests/100/pid")
        third.sh("pvecm separate --yes; ls /var/lib/quorate/before-separation-*.tar")
        first.wait_for("pvecm status | grep -E 'Nodes: +2$'")
        first.sh("pvecm delnode hp3")
        for node in (first, second):
            node.wait_for(f"test \"$(sha256sum /etc/corosync/authkey)\" != '{key.strip()}'")
        for node in (first, third):
            node.wait_for(f"echo {node.name} >/etc/pve/writer")
        second.wait_for("grep -x hp1 /etc/pve/writer")
        self.assertEqual(third.sh("cat /etc/pve/writer; test ! -e /etc/corosync/corosync.conf"), "hp3\n")
        self.check_the_vm(owner)
        self.assertEqual(owner.sh("cat /run/quorate/guests/100/pid"), pid)

    def check_the_recommendations(self, node):
        """With a mirror, apt would have installed what these hosts have in advance."""
        relations = node.sh("dpkg-query --show --showformat '${Depends}, ${Recommends}' quorate")
        preferred = {relation.split()[0] for relation in relations.split(",")}
        self.assertEqual(set(Path(__file__).with_name("packages").read_text().split()) - preferred, set())

    def check_the_sandboxes(self, node):
        """In a container, systemd silently omits the protections that it cannot set up."""

        def status(pid, field):
            return int(re.search(rf"{field}:\s+(\d+)", node.sh(f"cat /proc/{pid}/status"))[1])

        for daemon in FILTERED:
            pid = int(node.sh(f"systemctl show -P MainPID quorate-{daemon}"))
            self.assertEqual(status(pid, "NoNewPrivs"), 1, daemon)
            self.assertGreater(status(pid, "Seccomp_filters"), status(1, "Seccomp_filters"), daemon)
            if daemon != "configd":
                self.assertIn("Read-only", node.attempt(f"touch /proc/{pid}/root/etc/probe").stderr, daemon)

    def check_that_a_tighter_sandbox_is_noticed(self, node):
        """Without netlink, as in release 0.2.0, migrationd cannot find its address. The error names that cause."""
        families = "[Service]\nRestrictAddressFamilies=\nRestrictAddressFamilies=AF_UNIX AF_INET AF_INET6\n"
        node.write("/etc/systemd/system/quorate-migrationd.service.d/families.conf", families)
        node.sh("systemctl daemon-reload; systemctl restart quorate-migrationd")
        node.wait_for("qm migrate 101 hp2 2>&1 | tee /dev/stderr | grep 'Address family not supported'")
