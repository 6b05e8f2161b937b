"""Ansible, and proxmoxer with the requests of bpg's Terraform provider, prepare network changes for root."""

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

from hosts import Container, Lab
from proxmoxer import ProxmoxAPI, ResourceException
from wait import PATIENCE_SECONDS


class FromClients(Lab):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        host = cls.host = Container(1, cls.work)
        host.write("/etc/quorate/node.toml", f'name = "{host.name}"\naddress = "{host.address}"\n')
        cls.boot(host)
        # ifupdown2 sets an MTU through sysfs. This directory has only the container's interfaces.
        host.sh("net=/sys/devices/virtual/net; mount --bind $net $net; mount -o remount,rw $net")
        host.sh("dpkg --install /quorate.deb")
        host.wait_for("pvecm create lab")
        cls.ca = cls.work / "ca.pem"
        cls.ca.write_text(host.sh("cat /etc/pve/pve-root-ca.pem"))
        host.sh("pveum role add Network --privs Sys.Audit,Sys.Modify")
        cls.secret, cls.node = cls.connect("admin@pve", "Network")

    @classmethod
    def connect(cls, user, role):
        """The secret and the client of a new token with a role on the node only."""
        cls.host.sh(f"pveum user add {user}; pveum acl modify /nodes/hp1 --users {user} --roles {role}")
        secret = json.loads(cls.host.sh(f"pveum user token add {user} test --privsep 0 --output-format json"))["value"]
        token = {"user": user, "token_name": "test", "token_value": secret}
        return secret, ProxmoxAPI(cls.host.address, verify_ssl=str(cls.ca), timeout=PATIENCE_SECONDS, **token).nodes.hp1

    def apply(self, options=""):
        self.host.sh(f"pvesh set /nodes/hp1/network {options}")

    def reads(self, name, expected):
        (entry,) = (one for one in self.node.network.get() if one["iface"] == name)
        self.assertEqual({key: entry.get(key) for key in expected}, expected)

    def ansible(self, fails=False, **arguments):
        """Runs the module, and returns whether it changed something, or its output if it `fails`."""
        arguments |= {"node": "hp1", "api_host": self.host.address, "api_user": "admin@pve", "validate_certs": True}
        arguments |= {"api_token_id": "test", "api_token_secret": self.secret, "api_timeout": PATIENCE_SECONDS}
        command = ["ansible", "localhost", "-m", "community.proxmox.proxmox_node_network", "-a", json.dumps(arguments)]
        command += ["-e", f"ansible_python_interpreter={sys.executable}"]
        environment = {**os.environ, "REQUESTS_CA_BUNDLE": str(self.ca), "LC_ALL": "C.UTF-8"}
        result = subprocess.run(command, env=environment, input="", capture_output=True, text=True, check=False)
        self.assertEqual(result.returncode != 0, fails, result.stdout + result.stderr)
        return result.stdout + result.stderr if fails else "| CHANGED" in result.stdout

    def test_ansible_changes_nothing_the_second_time(self):
        bridge = {"iface": "vmbr5", "iface_type": "bridge", "bridge_ports": "eth1", "cidr": "10.1.1.11/24"}
        bridge |= {"autostart": True, "bridge_vlan_aware": False, "comments": "Storage"}
        self.assertTrue(self.ansible(**bridge))
        self.assertIn("only root can apply", self.ansible(state="apply", fails=True))
        self.apply()
        self.assertTrue(self.ansible(**bridge, mtu=1400))
        self.apply()
        self.assertEqual(self.host.sh("cat /sys/class/net/vmbr5/mtu"), "1400\n")
        self.assertEqual([self.ansible(**bridge, mtu=1400), self.ansible(state="apply")], [False, False])
        self.assertTrue(self.ansible(state="absent", iface="vmbr5"))
        self.apply()
        self.assertNotIn("vmbr5", self.host.sh("ls /sys/class/net"))

    def test_a_change_under_a_running_guest_needs_an_acceptance(self):
        self.node.network.post(iface="vmbr6", type="bridge", autostart=1)
        self.apply()
        self.host.sh("qm create 100 --memory 16 --vga none --kvm 0 --net0 virtio,bridge=vmbr6; qm start 100")
        self.node.network.vmbr6.put(type="bridge", cidr="10.6.0.1/24")
        rejection = self.host.sh("pvesh set /nodes/hp1/network 2>&1 || true")
        self.assertRegex(rejection, r"running guests \(100\).*accept-interruption")
        self.apply("--accept-interruption 1")
        self.assertIn("vmbr6", self.host.sh("ip -brief address show to 10.6.0.1"))
        self.host.sh("qm stop 100; qm destroy 100")
        self.node.network.vmbr6.delete()
        self.apply()

    def test_terraform_manages_bridges_in_parallel(self):
        def life_cycle(number):
            name = f"vmbr{number}"
            sent = {"iface": name, "type": "bridge", "autostart": 1, "mtu": "1400", "cidr": f"10.9.{number}.1/24"}
            expected = sent | {"comments": "Lab\n", "gateway": None, "bridge_vlan_aware": None}
            self.node.network.post(**sent, comments="Lab")
            self.reads(name, expected)
            self.apply()
            self.reads(name, expected | {"active": 1})
            self.node.network(name).put(iface=name, type="bridge", delete=["cidr", "mtu"])
            self.reads(name, {"cidr": None, "method": "manual"})
            self.node.network(name).delete()
            self.apply()
            self.assertNotIn(name, self.host.sh("ls /sys/class/net"))

        with ThreadPoolExecutor() as pool:
            list(pool.map(life_cycle, (1, 2, 3)))
        self.apply()

    def test_pending_bonds_and_vlans_read_back_as_written(self):
        before = self.node.network.get()
        for sent in (
            {"iface": "bond0", "type": "bond", "slaves": "eth1 eth2", "bond_mode": "802.3ad"},
            {"iface": "vmbr7", "type": "bridge", "bridge_ports": "bond0", "bridge_vlan_aware": 1, "bridge_vids": "2-9"},
            {"iface": "lab", "type": "vlan", "vlan-id": "5", "vlan-raw-device": "vmbr7", "cidr6": "fd00::1/64"},
        ):
            self.node.network.post(**sent)
            self.reads(sent["iface"], sent | {"autostart": None, "active": None})
        self.node.network.lab.put(type="vlan", address="10.5.0.1", netmask="255.255.0.0")
        self.reads("lab", {"cidr": "10.5.0.1/16", "netmask": "16"})
        self.node.network.delete()
        self.assertEqual(self.node.network.get(), before)

    def test_invalid_and_unauthorized_requests_change_nothing(self):
        network, (_, auditor) = self.node.network, self.connect("auditor@pve", "PVEAuditor")
        before, bridge = network.get(), {"iface": "vmbr9", "type": "bridge"}
        for call, sent, error in (
            (network.post, bridge | {"post-up": "true"}, "^400"),
            (network.post, bridge | {"bridge_ports": "eth1\npost-up /bin/true"}, "^400"),
            (network.post, bridge | {"address": "10.0.0.1"}, "required with address"),
            (network.post, bridge | {"ovs_ports": "eth1"}, "^501"),
            (network.post, bridge | {"iface": "eth0"}, "interface already exists"),
            (network.vmbr9.delete, {}, "interface does not exist"),
            (network.put, {}, "^403.*only root"),
            (auditor.network.post, bridge, "^403"),
            (auditor.network.put, {}, "^403"),
            (auditor.network.delete, {}, "^403"),
        ):
            with self.subTest(sent), self.assertRaisesRegex(ResourceException, error):
                call(**sent)
        self.assertEqual(auditor.network.get(), before)
