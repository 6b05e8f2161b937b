"""The expected state of all guests, and the effect of each operation on it. No I/O, and no volume names."""

from copy import deepcopy
from dataclasses import dataclass, field, replace
from typing import Any

# The state of one guest, in the form in which the model and the cluster are compared.
View = dict[str, Any]


class Invalid(Exception):
    """The command must be rejected."""


def require(condition: object) -> None:
    if not condition:
        raise Invalid


@dataclass(frozen=True)
class Content:
    """A disk's size in MiB and its non-zero blocks as (index, byte); for a file system, 0 and the lines of one file."""

    mib: int = 0
    marks: tuple[tuple[int, int], ...] = ()

    def written(self, index: int, byte: int) -> "Content":
        return replace(self, marks=tuple(sorted({**dict(self.marks), index: byte}.items())))

    def __str__(self) -> str:
        return " ".join([f"{self.mib}M", *(f"{index}={byte}" for index, byte in self.marks)])


@dataclass(eq=False)
class Volume:
    storage: str
    content: Content
    # Shared by the copies of a container's image.
    file_system: object = field(default_factory=object)

    def __str__(self) -> str:
        return f"{self.storage} {self.content}"


@dataclass
class Guest:
    is_vm: bool
    node: str
    disks: dict[str, Volume]
    is_running: bool = False
    is_template: bool = False
    # None stands for a pending removal.
    pending: dict[str, Volume | None] = field(default_factory=dict)
    unused: list[Volume] = field(default_factory=list)
    snapshots: dict[str, dict[str, tuple[Volume, Content]]] = field(default_factory=dict)
    with_memory: set[str] = field(default_factory=set)

    def view(self) -> View:
        return {
            "vm": self.is_vm,
            "node": self.node,
            "lock": None,
            "running": self.is_running,
            "template": self.is_template,
            "disks": {key: str(volume) for key, volume in self.disks.items()},
            "pending": {key: volume and str(volume) for key, volume in self.pending.items()},
            "unused": sorted(map(str, self.unused)),
            "snapshots": {
                name: {key: str(content) for key, (_, content) in disks.items()}
                for name, disks in self.snapshots.items()
            },
        }

    def contents(self, snapshot: str | None = None) -> dict[str, Content]:
        if snapshot is None:
            return {key: volume.content for key, volume in self.disks.items()}
        require(snapshot in self.snapshots)
        return {key: content for key, (_, content) in self.snapshots[snapshot].items()}

    def active(self) -> list[Volume]:
        return [*self.disks.values(), *filter(None, self.pending.values()), *self.unused]

    def in_snapshots(self) -> list[Volume]:
        return [volume for disks in self.snapshots.values() for volume, _ in disks.values()]

    def has_newer_snapshot(self, name: str, native: set[str]) -> bool:
        """Whether a later snapshot has one of this one's volumes on these storages."""
        own: list[Volume] = []
        for other, disks in self.snapshots.items():
            if any(volume in own for volume, _ in disks.values()):
                return True
            if other == name:
                own = [volume for volume, _ in disks.values() if volume.storage in native]
        return False

    def keep(self, former: list[Volume]) -> None:
        """No volume is forgotten: one that has lost its key becomes unused."""
        self.unused = [volume for volume in self.unused if volume not in self.disks.values()]
        self.unused += [volume for volume in dict.fromkeys(former) if volume not in self.active()]

    def set_disk(self, key: str, volume: Volume | None, is_deferred: bool) -> None:
        former = self.active()
        self.pending.pop(key, None)
        if is_deferred:
            if self.disks.get(key) is not volume:
                self.pending[key] = volume
        elif volume:
            self.disks[key] = volume
        else:
            self.disks.pop(key, None)
        self.keep(former)

    def apply_pending(self) -> None:
        for key, volume in list(self.pending.items()):
            self.set_disk(key, volume, False)

    def start(self) -> None:
        require(not self.is_template)
        self.apply_pending()
        self.is_running = True

    def snapshot(self, name: str, with_memory: bool, native: set[str]) -> None:
        require(name not in self.snapshots and not self.is_template)
        self.snapshots[name] = {
            key: (volume if self.is_vm or volume.storage in native else replace(volume), volume.content)
            for key, volume in self.disks.items()
        }
        self.with_memory.discard(name)
        if with_memory and self.is_running:
            self.with_memory.add(name)

    def roll_back(self, name: str, native: set[str]) -> None:
        require(name in self.snapshots and not self.is_template)
        former, present = self.active(), self.disks
        self.disks, self.pending = {}, {}
        for key, (volume, content) in self.snapshots[name].items():
            if self.is_vm or volume.storage in native:
                volume.content = content
                self.disks[key] = volume
            else:
                self.disks[key] = replace(volume)
                old = present.get(key)
                if old and old.file_system is volume.file_system:
                    former.remove(old)
        self.keep(former)
        self.is_running = name in self.with_memory

    def move(self, key: str, storage: str, deletes: bool) -> None:
        require(key in self.disks and key not in self.pending)
        old = self.disks[key]
        require(not (deletes and old in self.in_snapshots()))
        self.disks[key] = replace(old, storage=storage)
        self.keep([] if deletes else [old])


@dataclass
class World:
    guests: dict[int, Guest] = field(default_factory=dict)

    def copy(self) -> "World":
        return deepcopy(self)

    def view(self) -> dict[int, View]:
        return {vmid: guest.view() for vmid, guest in self.guests.items()}

    def add(self, vmid: int, guest: Guest) -> None:
        require(vmid not in self.guests)
        self.guests[vmid] = guest

    def overwrite(self, vmid: int, guest: Guest) -> None:
        """A forced restore deletes only the disks that the archive replaces."""
        guest = deepcopy(guest)
        if old := self.guests.get(vmid):
            require(old.is_vm == guest.is_vm and not old.is_running)
            replaced = [volume for key, volume in old.disks.items() if key in guest.disks]
            guest.keep([volume for volume in old.active() + old.in_snapshots() if volume not in replaced])
        self.guests[vmid] = guest
