"""The duration of an action, and the CPU time and memory of the daemons and their children. Source: proc(5)."""

import os
import re
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

# A child that lives for less than this counts with its CPU time, but may be missing from the memory.
SAMPLE_SECONDS = 0.02
TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
PF_FORKNOEXEC = 0x40


@dataclass(frozen=True)
class Sample:
    """One action. `rise_mib` is the part of the peak that was not resident before it."""

    seconds: float
    cpu_seconds: float
    peak_mib: float
    rise_mib: float


class Meter:
    """Observes the supervisors of all nodes, and their descendants."""

    def __init__(self, roots: Iterable[Path]) -> None:
        self.supervisors = {int((root / "run/quorate/quorate-node.pid").read_text()) for root in roots}

    def measure(self, action: Callable[[], object]) -> Sample:
        """Runs an action. The counters include what the daemons do in the background meanwhile."""
        seen = _pids()
        old = self._descendants(seen, self.supervisors)
        for pid in old:
            # This resets the process's peak to its current size.
            with suppress(OSError):
                Path(f"/proc/{pid}/clear_refs").write_text("5")
        resident = {pid: _peak_mib(pid) for pid in old}
        family, children_mib, done = set(old), 0.0, threading.Event()

        def watch_children() -> None:
            nonlocal family, children_mib
            while not done.wait(SAMPLE_SECONDS):
                new = _pids() - seen
                seen.update(new)
                family = self._descendants(new, family)
                children_mib = max(children_mib, sum(map(_peak_mib, filter(_has_own_program, family - old))))

        watcher = threading.Thread(target=watch_children)
        watcher.start()
        try:
            cpu = sum(map(_cpu_seconds, old))
            begun = time.monotonic()
            action()
            seconds = time.monotonic() - begun
        finally:
            done.set()
            watcher.join()
        cpu = sum(map(_cpu_seconds, self._descendants(_pids() - seen, family))) - cpu
        peak = children_mib + sum(max(_peak_mib(pid), before) for pid, before in resident.items())
        return Sample(seconds, max(cpu, 0), peak, peak - sum(resident.values()))

    @staticmethod
    def _descendants(candidates: set[int], ancestors: set[int]) -> set[int]:
        """The ancestors, and those candidates that descend from them."""
        parents = {pid: int(fields[1]) for pid in candidates if (fields := _stat(pid))}
        family = set(ancestors)
        while more := {pid for pid, parent in parents.items() if parent in family} - family:
            family |= more
        return family


def _pids() -> set[int]:
    return {int(name) for name in os.listdir("/proc") if name.isdigit()}


def _read(pid: int, name: str) -> bytes:
    """A file of a process; empty if the process has ended."""
    try:
        with open(f"/proc/{pid}/{name}", "rb", buffering=0) as file:
            return file.read()
    except (FileNotFoundError, ProcessLookupError):
        return b""


def _stat(pid: int) -> list[bytes]:
    """The fields after the name."""
    return _read(pid, "stat").rpartition(b")")[2].split()


def _has_own_program(pid: int) -> bool:
    """Until its `exec`, a child reports the memory of its parent."""
    fields = _stat(pid)
    return bool(fields) and not int(fields[6]) & PF_FORKNOEXEC


def _peak_mib(pid: int) -> float:
    found = re.search(rb"VmHWM:\s*(\d+)", _read(pid, "status"))
    return int(found[1]) / 1024 if found else 0


def _cpu_seconds(pid: int) -> float:
    """Includes the children that the process has waited for. Zero if it has ended, since its parent then has it."""
    reaped = sum(map(int, _stat(pid)[13:15])) / TICKS_PER_SECOND
    try:
        # The clock of clock_getcpuclockid(3), which is finer than the ticks of `stat`.
        return time.clock_gettime(~pid << 3 | 2) + reaped
    except OSError:
        return 0
