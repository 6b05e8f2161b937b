"""The fault of nearly or wholly full storages. Each storage is a tmpfs, which is shrunk for one command."""

import random
import shutil
from pathlib import Path

from .cluster import Cluster, Mismatch

ROOMY_KIB = 2 << 20
# The free KiB under the fault: from nothing, over the metadata of an image, to a few disks.
FREE_KIB = (0, 0, 4, 64, 200, 400, 1024, 3000, 8000)


class FullStorages:
    def __init__(self, cluster: Cluster, rng: random.Random) -> None:
        self.cluster, self.rng, self.node = cluster, rng, cluster.nodes[0]
        self.directories = [(cluster.directory / node / "var/lib/vz").resolve() for node in cluster.nodes]
        self.directories.append((cluster.directory / self.node / cluster.settings["path"].lstrip("/")).resolve())
        mounts = [line.split()[1:3] for line in Path("/proc/self/mounts").read_text().splitlines()]
        for directory in self.directories:
            if [str(directory), "tmpfs"] not in mounts:
                raise Mismatch(f"--full needs a tmpfs on {directory}")
        self.end()

    def resize(self, directory: Path, kib: int) -> None:
        # A size of 0 would remove the limit.
        self.cluster.run(self.node, f"mount -o remount,size={max(kib, 4)}k {directory}")

    def begin(self) -> None:
        """Without a reserve, commands run into write errors instead of being stopped before."""
        reserve, free = self.rng.choice(("0", "0", "''", "4")), self.rng.choice(FREE_KIB)
        for storage in (self.cluster.storage, "local"):
            self.cluster.run(self.node, f"pvesm set {storage} --min-free {reserve}")
        for directory in self.directories:
            self.resize(directory, (shutil.disk_usage(directory).used >> 10) + free)
        print(f"      {free} KiB are free, min-free is {reserve}", flush=True)

    def end(self) -> None:
        for directory in self.directories:
            self.resize(directory, ROOMY_KIB)
