"""Ten clients change the same files at once, on two nodes, as Terraform does by default."""

import json
import unittest
from concurrent.futures import ThreadPoolExecutor

from nodes import Cluster

VMIDS = range(100, 110)
# The commands of one step all write user.cfg, storage.cfg, jobs.cfg, the HA resources or the cluster's firewall.
STEPS = (
    "create /pools --poolid p{vmid}",
    "create /storage --storage s{vmid} --type dir --path /s{vmid} --disable 1",
    "create /cluster/firewall/aliases --name a{vmid} --cidr 192.0.2.{vmid}",
    "create /nodes/localhost/qemu --vmid {vmid} --memory 16 --pool p{vmid}",
    "create /cluster/ha/resources --sid vm:{vmid} --state ignored",
    "create /cluster/backup --id j{vmid} --vmid {vmid} --schedule 2199-1-1",
    "delete /nodes/localhost/qemu/{vmid} --purge 1",
    "delete /pools/p{vmid}",
)


class ConcurrentChanges(unittest.TestCase):
    def test_all_changes_of_a_shared_file_succeed_and_none_is_lost(self):
        cluster, pool = self.enterContext(Cluster(2)), self.enterContext(ThreadPoolExecutor(len(VMIDS)))
        nodes = [f"hp{1 + vmid % 2}" for vmid in VMIDS]
        for step in STEPS:
            list(pool.map(cluster.on, nodes, [f"pvesh {step.format(vmid=vmid)}" for vmid in VMIDS]))
            for node in ("hp1", "hp2"):
                cluster.catch_up(node)

        def count(path):
            return len(json.loads(cluster.on("hp1", f"pvesh get {path} -o json")))

        paths = ("/pools", "/cluster/ha/resources", "/cluster/firewall/aliases", "/storage")
        self.assertEqual([count(path) for path in paths], [0, 0, len(VMIDS), len(VMIDS) + 1])
