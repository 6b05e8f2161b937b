"""Runs the table on the small and on the large cluster. Usage, on hp1 of three fresh nodes: -m everything [--short].

QUORATE_SEED repeats the inputs of an earlier run.
"""

import os
import re
import secrets
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from nodes import Cluster
from wait import until

from . import burst
from .clients import POLL_SECONDS, Failure, Grpc, Rest, cli, shell
from .population import Population, Size, create_token
from .report import FACTOR, FRONT_ENDS, Result, print_report
from .table import STORIES, Row
from .usage import Meter

USUAL = Size(guests=50, ha_guests=5, snapshots=5, backups=500, users=20, pools=5, rules=50, tasks=200)
SHORT = Size(guests=3, ha_guests=1, snapshots=1, backups=15, users=1, pools=1, rules=5, tasks=20)
# A story begins no further round after this time.
STORY_SECONDS = 5


class Bench:
    """The clients, and their results so far."""

    def __init__(self, cluster: Cluster) -> None:
        token = create_token()
        self.grpc, self.rest = Grpc(cluster, token), Rest(cluster, token)
        self.clients: dict[str, Callable[[Any], object]] = {
            "cli": cli,
            "grpc": self.grpc,
            "rest": self.rest,
            "peer": shell,
        }
        self.meter = Meter(Path(cluster.dir, node) for node in cluster.names)
        self.results: dict[str, Result] = {}
        self.failures: list[str] = []

    def play(self, story: list[Row], side: str, is_large: bool) -> None:
        """Times a story through one front end, or its peers. A failure ends the story, but not the run."""
        self.rest.connect()
        for row in story:
            if getattr(row, side) is None:
                continue
            if row.grpc:
                # Reflection is not part of the call's time.
                self.grpc.describe(row.grpc)
            try:
                sample = self.meter.measure(partial(self._perform, row, side))
            except Failure as failure:
                self.failures.append(f"{row.name}, {side}: {failure}")
                return
            result = self.results.setdefault(row.name, Result(row))
            (result.large if is_large else result.small)[side].append(sample)

    def _perform(self, row: Row, side: str) -> None:
        self.clients[side](getattr(row, side))
        if row.until and side != "peer":
            probe, pattern = row.until
            until(row.name, lambda: re.search(pattern, str(self.grpc(probe)[0])), pause=2 * POLL_SECONDS)


def main(is_short: bool) -> None:
    """Exits with the failures, if there are any."""
    size, mib, rounds, parallel = (SHORT, 1, 1, 4) if is_short else (USUAL, 16, 7, 50)
    seed = int(os.environ.get("QUORATE_SEED") or secrets.randbits(32))
    print(f"QUORATE_SEED={seed}; disks, containers and uploads have {mib} MiB of data", flush=True)
    os.chdir(os.environ["QUORATE_ROOT"])
    cluster = Cluster(3, Path.cwd().parent)
    bench = Bench(cluster)
    world = Population(cluster, bench.grpc, seed, mib)
    for is_large in (False, True):
        begun = time.monotonic()
        world.grow(size.times(FACTOR) if is_large else size)
        filled = time.monotonic()
        # The short run performs each spelling once.
        sides = ["grpc", "peer"] if is_short and not is_large else [*FRONT_ENDS, "peer"]
        for story in STORIES:
            deadline = time.monotonic() + STORY_SECONDS
            for _ in range(rounds):
                for side in sides:
                    bench.play(story(world), side, is_large)
                if time.monotonic() > deadline:
                    break
        took = f"filled in {filled - begun:.0f} s, timed in {time.monotonic() - filled:.0f} s"
        print(f"{'large' if is_large else 'small'}: {world.size}; {took}", flush=True)
    if is_short:
        print("The short run has one sample of each time, so its flags are mostly noise.")
    print_report(bench.results)
    if failures := bench.failures + burst.compare(world, bench.rest, parallel):
        sys.exit("\n".join(f"FAILED: {failure}" for failure in failures))


if __name__ == "__main__":
    main("--short" in sys.argv)
