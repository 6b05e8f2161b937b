"""Measures the longest stall of a writer in a container during a backup, a clone and a migration.

Usage, on hp1 of a fresh cluster: container_pause.py MIB ROUNDS PLAYGROUND_PROGRAM.
"""

import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from pathlib import Path

from waits import run

# The writer logs the host's uptime, which goes on across a migration, in steps of 10 ms.
TEMPLATE = """
mkdir -p tree/bin tree/sbin tree/dev tree/proc tree/sys tree/data var/lib/vz/template/cache dump
cp "$(command -v busybox)" tree/bin/
cat >tree/sbin/init <<'END'
#!/bin/busybox sh
trap 'exit 0' PWR
while :; do
    read -r now _ </proc/uptime
    echo "$now" >>/times
    /bin/busybox dd if=/dev/urandom of=/database bs=4k count=1 seek=$((RANDOM % 4096)) conv=notrunc 2>/dev/null
    /bin/busybox usleep 10000
done
END
chmod -R 755 tree
tar --sort=name -cf - -C /usr . | head -c {mib}M | split -b 256K -a 5 - tree/data/
tar -cf var/lib/vz/template/cache/writer.tar -C tree .
rm -r tree
"""


class Writer:
    """Container 100, on whichever node it runs."""

    def __init__(self, playground: str) -> None:
        self.playground = playground
        self.node = "hp1"

    def pct(self, *arguments: str) -> str:
        """Runs pct on the container's node."""
        command = [self.playground, "exec", self.node, "--", "pct", *arguments]
        return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout

    def root(self) -> Path:
        """The host's path to the container's files."""
        lines = self.pct("status", "100", "--verbose").splitlines()
        monitor = next(line.removeprefix("pid: ") for line in lines if line.startswith("pid: "))
        init = Path(f"/proc/{monitor}/task/{monitor}/children").read_text().split()[0]
        return Path(f"/proc/{init}/root")

    def migrate(self, *options: str) -> None:
        """Moves the container to the other node."""
        target = "hp2" if self.node == "hp1" else "hp1"
        self.pct("migrate", "100", target, *options)
        self.node = target

    def migrate_stopped(self) -> None:
        """Moves it with the whole copy between its shutdown and its start."""
        self.pct("shutdown", "100")
        self.migrate()
        self.pct("start", "100")

    def stall(self, action: Callable[[], object]) -> float:
        """The longest time between two writes during an action, in seconds."""
        run("sync")
        time.sleep(0.5)
        before = len((self.root() / "times").read_text().split())
        action()
        time.sleep(0.5)
        times = [float(word) for word in (self.root() / "times").read_text().split()[before - 1 :]]
        return max(later - earlier for earlier, later in pairwise(times))


def second_rsync(root: Path) -> float:
    """The pause of Proxmox VE's suspend mode. It trusts sizes and modification times."""
    rsync = f"rsync -aHAX --numeric-ids --one-file-system --delete --inplace --no-whole-file {root}/ files"
    run(rsync)
    seconds = run(rsync)
    run("rm -r files")
    return seconds


def whole_copy() -> float:
    """The least pause of a copy that is made entirely during the freeze."""
    seconds = run("cp --reflink=auto var/lib/vz/images/100/*.raw whole.raw")
    run("rm whole.raw")
    return seconds


def main(mib: int, rounds: int, playground: str) -> None:
    """Prints the median of each row."""
    run(TEMPLATE.format(mib=mib))
    volume = f"local:{2 * mib / 1024 + 0.125}"
    run(f"pct create 100 local:vztmpl/writer.tar --rootfs {volume} --unprivileged 0 --memory 128 --start")
    writer = Writer(playground)
    stalls: dict[str, list[float]] = {"backup": [], "clone": [], "migration": []}
    copies, rsyncs, stopped = [], [], []
    for number in range(rounds):
        stalls["backup"].append(writer.stall(lambda: run("vzdump 100 --dumpdir dump; rm dump/*")))
        clone = str(101 + number)
        stalls["clone"].append(writer.stall(partial(writer.pct, "clone", "100", clone)))
        writer.pct("destroy", clone)
        copies.append(whole_copy())
        rsyncs.append(second_rsync(writer.root()))
        # There and back.
        stalls["migration"] += [writer.stall(partial(writer.migrate, "--restart")) for _ in range(2)]
        stopped += [writer.stall(writer.migrate_stopped) for _ in range(2)]
    writer.pct("stop", "100")
    subprocess.run("cp --version | head -n 1; rsync --version | head -n 1", shell=True, check=True)
    whole = statistics.median(copies)
    print(f"{mib} MiB: a whole copy takes {whole:.2f} s, the second pass of rsync {statistics.median(rsyncs):.2f} s")
    for name, values in stalls.items():
        stall, before = statistics.median(values), statistics.median(stopped) if name == "migration" else whole
        print(f"longest stall in a {name}: {stall:.2f} s, with a whole copy {before:.2f} s; ratio {before / stall:.1f}")


if __name__ == "__main__":
    os.chdir(os.environ["QUORATE_ROOT"])
    main(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3])
