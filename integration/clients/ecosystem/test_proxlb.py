"""ProxLB drains a node, with only the privileges that it asks for."""

import json
import unittest

from lab import LAB, by_token, guests, on, remember, start_container, start_vm
from nodes import run
from wait import until

TOKEN = "admin@pve!proxlb"


class ProxLB(unittest.TestCase):
    def test_a_node_in_maintenance_is_drained(self):
        admin = by_token()
        admin.access.roles.post(roleid="Balancer", privs="Datastore.Audit,Sys.Audit,VM.Audit,VM.Migrate")
        secret = remember(TOKEN, admin.access.users("admin@pve").token("proxlb").post()["value"])
        admin.access.acl.put(path="/", tokens=TOKEN, roles="Balancer")
        start_vm("hp2", 400, "drained-vm")
        start_container("hp2", 401, "drained-ct")
        until("the usage of all nodes", lambda: all(node.get("maxdisk") for node in admin.nodes.get()))

        config = {
            "proxmox_api": {
                "hosts": ["hp1"],
                "user": "admin@pve",
                "token_id": "proxlb",
                "token_secret": secret,
                "timeout": 60,
            },
            "proxmox_cluster": {"maintenance_nodes": ["hp2"]},
            "balancing": {"enable": True, "balance_types": ["vm", "ct"], "parallel": True, "max_job_validation": 24},
            "service": {"daemon": False},
        }
        (LAB / "proxlb.yaml").write_text(json.dumps(config))
        output = run("python", "-m", "proxlb", "--config", LAB / "proxlb.yaml")

        seen = guests(admin)
        for vmid, tool in ((400, "qm"), (401, "pct")):
            self.assertEqual((seen[vmid]["node"], seen[vmid]["status"]), ("hp1", "running"), output)
            kind = "qmigrate" if tool == "qm" else "vzmigrate"
            (task,) = admin.nodes("hp2").tasks.get(vmid=vmid, typefilter=kind)
            self.assertEqual((task["user"], task["status"]), (TOKEN, "OK"))
            on("hp1", f"{tool} stop {vmid}")
        self.assertEqual([vmid for vmid, it in seen.items() if (it["node"], it["status"]) == ("hp2", "running")], [])
