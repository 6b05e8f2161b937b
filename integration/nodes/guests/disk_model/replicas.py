"""Gives VMs a synchronous job where they can have one, and compares each current replica with the model."""

import json
from collections import Counter
from functools import partial
from typing import Any

from .cluster import BLOCK, Cluster, Mismatch, sections, volumes
from .model import Content, World

# With this, a replicated VM may reject a valid command.
LIMIT = "REPLICATION_UNSUPPORTED"


class Replicas:
    def __init__(self, cluster: Cluster, counts: Counter[str]) -> None:
        self.cluster, self.counts = cluster, counts

    def record(self, vmid: int, node: str) -> dict[str, Any]:
        text = self.cluster.run(node, f"pvecm cfg get priv/quorate/replication/sync/{vmid}.json")
        record: dict[str, Any] = json.loads(text)
        return record

    def protect(self, world: World) -> None:
        """Tries to create the missing jobs. A VM without a local disk, for one, cannot have a job."""
        cluster = self.cluster
        for vmid, guest in world.guests.items():
            if vmid in cluster.replicated or not guest.is_vm or guest.is_template:
                continue
            target = next(node for node in cluster.nodes if node != guest.node)
            process = cluster.spawn(guest.node, f"pvesr create-local-job {vmid}-0 {target} --mode sync")
            errors = cluster.finish(process)[1]
            if process.returncode == 0:
                print(f"      guest {vmid} is replicated", flush=True)
                cluster.replicated.add(vmid)
            elif LIMIT not in errors:
                raise Mismatch(f"guest {vmid} gets no job: {errors}")

    def check(self, world: World) -> None:
        """A current replica must have every write."""
        cluster = self.cluster
        for vmid in sorted(cluster.replicated):
            guest = world.guests[vmid]
            record = self.record(vmid, guest.node)
            if record["primary"] != guest.node:
                raise Mismatch(f"guest {vmid} is on {guest.node}, but its record is {record}")
            if record["state"] != "current":
                continue
            self.counts["replica"] += 1
            for key, volume in volumes(sections(cluster.configs[vmid])[""]).items():
                expected = guest.disks[key]
                if expected.storage != "local":
                    continue
                found = cluster.read(record["replica"], True, volume)
                # A replica does not shrink with its disk.
                if truncated(found, expected.content.mib) != expected.content:
                    raise Mismatch(f"the replica of {volume} holds {found} instead of {expected.content}")

    def synchronize(self, world: World) -> None:
        """Each running VM must become protected, unless its job asks for a reboot."""
        for vmid in sorted(self.cluster.replicated):
            if world.guests[vmid].is_running:
                self.cluster.eventually(partial(self.wait, vmid, world.guests[vmid].node))

    def wait(self, vmid: int, node: str) -> None:
        [job] = json.loads(self.cluster.run(node, f"pvesr status --guest {vmid} -o json"))
        if not job["restart_needed"]:
            self.cluster.run(node, f"pvesr schedule-now {vmid}-0 --wait")


def truncated(content: Content, mib: int) -> Content:
    return Content(min(content.mib, mib), tuple(mark for mark in content.marks if mark[0] * BLOCK < mib << 20))
