"""Ansible's community.proxmox: the inventory, and plays run with a token that is limited to one pool."""

import json
import os
import re
import unittest
from secrets import token_hex

from lab import HERE, LAB, by_token, guests, on, remember, secrets
from nodes import run
from proxmoxer import ResourceException

TOKEN = "alice@pve!ansible"
SETTINGS = {
    "ANSIBLE_CONFIG": str(HERE / "ansible/ansible.cfg"),
    "ANSIBLE_COLLECTIONS_PATH": os.environ["CLIENTS"],
    "ANSIBLE_HOME": str(LAB / "ansible"),
    "ANSIBLE_REMOTE_TMP": str(LAB / "ansible/remote"),
    "LC_ALL": "C.UTF-8",
}


def play(name, token=TOKEN, status=0, **variables):
    """Runs a playbook; returns the number of changed tasks per host, and the output."""
    variables = {"guest_password": secrets()["guest password"], "secret_file": str(LAB / "token"), **variables}
    output = run(
        *("ansible-playbook", HERE / "ansible" / name, "--extra-vars", json.dumps(variables)),
        status=status,
        PROXMOX_HOST="hp1",
        PROXMOX_TOKEN_ID=token,
        PROXMOX_TOKEN_SECRET=secrets()[token],
        PROXMOX_CA_PATH=str(LAB / "ca.pem"),
        PROXMOX_API_TIMEOUT="60",
        **SETTINGS,
    )
    return {host: int(count) for host, count in re.findall(r"^(\w+) +: ok=\d+ +changed=(\d+)", output, re.M)}, output


class Inventory(unittest.TestCase):
    def test_the_inventory_has_nodes_groups_and_facts(self):
        listed = run(
            *("ansible-inventory", "--inventory", HERE / "ansible/lab.proxmox.yml", "--list"),
            PROXMOX_USER="monitor@pve",
            PROXMOX_PASSWORD=secrets()["monitor@pve"],
            **SETTINGS,
        )
        inventory = json.loads(listed, object_hook=lambda value: value.get("__ansible_unsafe", value))
        self.assertEqual(sorted(inventory["proxmox_nodes"]["hosts"]), ["hp1", "hp2"])
        self.assertIn("bystander", inventory["proxmox_hp1_qemu"]["hosts"])
        self.assertIn("neighbor", inventory["proxmox_hp1_lxc"]["hosts"])
        self.assertLessEqual({"bystander", "neighbor"}, set(inventory["proxmox_all_running"]["hosts"]))
        self.assertNotIn("fact_gathering_failed", listed)
        hosts = inventory["_meta"]["hostvars"]
        self.assertRegex(hosts["hp2"]["ansible_host"], r"^\d+\.\d+\.\d+\.2$")
        self.assertEqual(hosts["bystander"]["proxmox_tags_parsed"], ["prod"])
        self.assertEqual(hosts["bystander"]["proxmox_net0"]["bridge"], "vmbr0")
        self.assertEqual(hosts["bystander"]["proxmox_qmpstatus"], "running")
        self.assertIn("192.0.2.5/24", [nic.get("inet") for nic in hosts["neighbor"]["proxmox_lxc_interfaces"]])


class Pool(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.admin = by_token()
        remember("guest password", token_hex(12))
        play("access.yml", "admin@pve!tests")
        remember(TOKEN, (LAB / "token").read_text())

    def expect(self, name, changed, **options):
        seen, output = play(name, **options)
        self.assertEqual(seen, changed, output)

    def test_the_access_play_changes_nothing_when_run_again(self):
        self.expect("access.yml", {"vm": 0}, token="admin@pve!tests")

    def test_the_token_runs_the_plays_on_its_pool_under_its_own_name(self):
        self.expect("deploy.yml", {"vm": 9, "container": 7})
        seen = guests(by_token(TOKEN))
        self.assertEqual(
            {vmid: (guest["node"], guest["status"], guest["pool"]) for vmid, guest in seen.items()},
            {
                200: ("hp1", "stopped", "dev"),
                201: ("hp2", "running", "dev"),
                210: ("hp1", "stopped", "dev"),
                211: ("hp2", "running", "dev"),
            },
        )
        for tool, vmid, memory in (("qm", 201, 24), ("pct", 211, 48)):
            self.assertIn("status: running\n", on("hp2", f"{tool} status {vmid}"))
            self.assertIn(f"memory: {memory}\n", on("hp2", f"{tool} config {vmid}"))
            self.assertIn("deployed", on("hp2", f"{tool} listsnapshot {vmid}"))
            self.assertTrue(list((LAB / "shared/dump").glob(f"vzdump-*-{vmid}-*")))

        tasks = {task["upid"] for task in self.admin.cluster.tasks.get()}
        self.expect("deploy.yml", {"vm": 0, "container": 0})
        self.assertEqual({task["upid"] for task in self.admin.cluster.tasks.get()}, tasks)

        self.expect("remove.yml", {"vm": 2, "container": 1})
        self.expect("remove.yml", {"vm": 0, "container": 0})
        self.assertEqual(self.admin.pools.get(poolid="dev")[0]["members"], [])
        self.assertEqual(list((LAB / "shared/images").glob("2??/*")), [])

        tasks = [task for task in self.admin.cluster.tasks.get() if task.get("id") in ("200", "201", "210", "211")]
        self.assertEqual({(task["user"], task["status"]) for task in tasks}, {(TOKEN, "OK")}, tasks)
        kinds = {
            f"{kind}{verb}" for kind in ("qm", "vz") for verb in ("create", "clone", "start", "snapshot", "destroy")
        }
        self.assertLessEqual(kinds | {"qmigrate", "vzmigrate", "vzdump"}, {task["type"] for task in tasks})
        log = [entry for entry in self.admin.cluster.log.get(max=1000) if re.search(r"\b2[01][01]\b", entry["msg"])]
        self.assertEqual({entry["user"] for entry in log}, {TOKEN}, log)

    def test_the_token_reaches_nothing_outside_its_pool(self):
        on("hp1", "pveum pool add other")
        before = on("hp1", "qm config 100"), on("hp1", "pct config 101"), set(guests(self.admin))
        changed, output = play("deploy.yml", status=2, pool="other")
        self.assertEqual(changed, {"vm": 0, "container": 0})
        self.assertEqual(output.count("403 Forbidden: Permission check failed"), 4, output)

        alice = by_token(TOKEN, "hp2")
        self.assertFalse({100, 101} & set(guests(alice)))
        node = alice.nodes("hp1")
        self.assertEqual(node.qemu.get() + node.lxc.get(), [])
        self.assertLessEqual({task["user"] for task in alice.cluster.tasks.get()}, {TOKEN})
        self.assertNotIn(alice.cluster.nextid.get(), ("100", "101"))
        calls = {
            "create outside a pool": lambda: node.qemu.post(vmid=220),
            "use another storage": lambda: node.qemu.post(vmid=220, pool="dev", virtio0="local:0.01"),
            "use another bridge": lambda: node.qemu.post(vmid=220, pool="dev", net0="virtio,bridge=vmbr1"),
            "move a guest into the pool": lambda: alice.pools.put(poolid="dev", vms=100),
            "grant a role": lambda: alice.access.acl.put(path="/vms", users="alice@pve", roles="Developer"),
        }
        for vmid, guest in ((100, node.qemu(100)), (101, node.lxc(101))):
            calls |= {
                f"read {vmid}": guest.config.get,
                f"configure {vmid}": lambda guest=guest: guest.config.put(memory=64),
                f"clone {vmid}": lambda guest=guest: guest.clone.post(newid=220, pool="dev", storage="shared", full=1),
                f"stop {vmid}": guest.status.stop.post,
                f"snapshot {vmid}": lambda guest=guest: guest.snapshot.post(snapname="foreign"),
                f"migrate {vmid}": lambda guest=guest: guest.migrate.post(target="hp2"),
                f"back up {vmid}": lambda vmid=vmid: node.vzdump.post(vmid=vmid, storage="shared"),
                f"delete {vmid}": guest.delete,
            }
        for name, call in calls.items():
            with self.subTest(name):
                with self.assertRaises(ResourceException) as denied:
                    call()
                self.assertEqual(denied.exception.status_code, 403, denied.exception)
        self.assertEqual((on("hp1", "qm config 100"), on("hp1", "pct config 101"), set(guests(self.admin))), before)
