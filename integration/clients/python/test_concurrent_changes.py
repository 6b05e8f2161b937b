"""Many clients change the same files, or create and destroy guests, at once, as Terraform does."""

import http.client
import json
import os
import ssl
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.parse import quote

from nodes import Cluster, run
from wait import PATIENCE_SECONDS, until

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


class ParallelGuests(unittest.TestCase):
    """One node, which is called by REST with an administrator's token."""

    def setUp(self) -> None:
        self.cluster = self.enterContext(Cluster(1))
        self.cluster.on("hp1", "pvesh create /access/users --userid admin@pve")
        self.cluster.on("hp1", "pvesh set /access/acl --path / --roles Administrator --users admin@pve")
        token = json.loads(self.cluster.on("hp1", "pvesh create /access/users/admin@pve/token/t --privsep 0 -o json"))
        self.headers = {"Authorization": f"PVEAPIToken={token['full-tokenid']}={token['value']}"}
        self.tls = ssl.create_default_context(cafile=self.cluster.credentials("hp1")["ca"])
        self.tls.verify_flags &= ~ssl.VERIFY_X509_STRICT

    def call(self, line: str) -> Any:
        """The data of a successful request below the node's path."""
        method, path = line.split()
        address = self.cluster.address("hp1")
        connection = http.client.HTTPSConnection(address, 8006, context=self.tls, timeout=PATIENCE_SECONDS)
        with closing(connection):
            connection.request(method, f"/api2/json/nodes/hp1{path}", headers=self.headers)
            response = connection.getresponse()
            self.assertEqual(response.status, 200, f"{line}: {response.reason}")
            return json.load(response)["data"]

    def finish(self, lines: list[str]) -> None:
        """Sends fifty requests at a time, and waits until all their tasks have succeeded."""
        with ThreadPoolExecutor(50) as pool:
            for upid in list(pool.map(self.call, lines)):
                self.assertRegex(self.exit_status(upid), "^(OK|WARNINGS)", upid)

    def exit_status(self, upid: str) -> str:
        return str(until(upid, lambda: self.call(f"GET /tasks/{quote(upid)}/status").get("exitstatus")))

    def listed(self, status: str) -> list[int]:
        return sorted(vm["vmid"] for vm in self.call("GET /qemu") if vm["status"] == status)

    def test_fifty_creates_clones_starts_and_destroys_succeed(self) -> None:
        created, cloned = range(200, 250), range(300, 350)
        images, data = Path(self.cluster.dir, "hp1/var/lib/vz/images"), Path(self.cluster.dir, "data.raw")
        self.cluster.on("hp1", "pvesh create /pools --poolid all")
        # With `freeze`, the VMs take no CPU time for their firmware.
        small = "memory=16&vga=none&kvm=0&freeze=1&virtio0=local:0.001,format%3Draw"
        self.finish([f"POST /qemu?vmid={vmid}&pool=all&{small}" for vmid in (100, *created)])
        data.write_bytes(os.urandom(65536))
        with (images / "100/vm-100-disk-0.raw").open("r+b") as disk:
            disk.write(data.read_bytes())
        self.cluster.qm("hp1", "template", "100")

        self.finish([f"POST /qemu/100/clone?newid={vmid}&pool=all&full={int(vmid % 5 == 0)}" for vmid in cloned])
        for vmid in cloned:
            [image] = (images / str(vmid)).glob("vm-*")
            run("qemu-img", "compare", "-f", "raw", data, image)
        users = self.cluster.pvecm("hp1", "cfg", "get", "user.cfg").splitlines()
        [members] = [line.split(":")[3] for line in users if line.startswith("pool:all:")]
        self.assertEqual(sorted(map(int, members.split(","))), [100, *created, *cloned])

        self.finish([f"POST /qemu/{vmid}/status/start" for vmid in cloned])
        until("all clones run", lambda: self.listed("running") == [*cloned])
        self.finish([f"POST /qemu/{vmid}/status/stop" for vmid in cloned])

        self.finish([f"DELETE /qemu/{vmid}?purge=1" for vmid in (*created, *cloned)])
        until("only the template is left", lambda: self.listed("stopped") == [100])
        self.assertEqual([image.name for image in images.glob("*/*-disk-*")], ["base-100-disk-0.raw"])
