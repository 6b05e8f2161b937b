"""Times the failover of a VM with a synchronous replica, from the power cut of its node until it runs again.

Usage, beside a fresh cluster of three nodes: failover.py ROUNDS PLAYGROUND_PROGRAM.
"""

import statistics
import subprocess
import sys
import time
from functools import partial

from wait import until
from waits import SMALL

NODES = ("hp1", "hp2", "hp3")


def playground(line: str, *, check: bool = True) -> str:
    """Runs the playground, and returns its output."""
    return subprocess.run([sys.argv[2], *line.split()], capture_output=True, text=True, check=check).stdout


def host_among(nodes: list[str]) -> str | None:
    """The one of these nodes that runs the VM."""
    return next((node for node in nodes if "running" in playground(f"exec {node} -- qm status 100", check=False)), None)


def is_protected(node: str) -> bool:
    """Whether the VM's replica is current."""
    return "OK" in playground(f"exec {node} -- pvesr status", check=False).split()


def main(rounds: int) -> None:
    """Prints the time of each round, and their median."""
    playground(f"exec hp1 -- qm create 100 {SMALL} --scsi0 local:1 --start")
    playground("exec hp1 -- ha-manager add vm:100")
    host = "hp1"
    times: list[float] = []
    for _ in range(rounds):
        until("the VM to be protected", partial(is_protected, host))
        # A lease is renewed periodically, so each round meets another phase of it.
        time.sleep(5 + len(times) * 0.7)
        failed, begun = host, time.monotonic()
        playground(f"kill {failed}")
        survivors = [node for node in NODES if node != failed]
        host = until("the VM to run again", partial(host_among, survivors), pause=0.1)
        times.append(time.monotonic() - begun)
        playground(f"start {failed}")
    each = ", ".join(f"{seconds:.1f}" for seconds in times)
    print(f"failover of a replicated VM: {statistics.median(times):.1f} s ({each})")


if __name__ == "__main__":
    main(int(sys.argv[1]))
