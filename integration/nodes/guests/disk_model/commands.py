"""Chooses commands. VMIDs, keys and snapshot names come from small sets, so that they are soon reused."""

import random
from argparse import Namespace
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path

from .cluster import TEMPLATE, Cluster, sections, tool, volumes
from .model import Content, Guest, Volume, World, require

VMIDS = (100, 101, 102, 103)
SNAPSHOTS = ("sa", "sb")
MACHINE = "--memory 16 --vga none --kvm 0 --scsihw virtio-scsi-pci"
# These VMs have nothing to boot. By default their firmware starts over every second, which starves an emulated host.
RARE_REBOOTS = "--args '-boot reboot-timeout=65000'"
BASE_IMAGE = "is the base image of"
WEIGHTS = {
    "power": 5, "add_disk": 3, "detach": 2, "attach": 2, "unlink": 2, "resize": 2, "move": 4, "snapshot": 5,
    "rollback": 5, "delete_snapshot": 2, "clone": 2, "template": 3, "backup": 2, "restore": 2, "migrate": 2,
    "destroy": 3, "rescan": 1,
}  # fmt: skip

Effect = Callable[[World], object]


@dataclass
class Archive:
    is_vm: bool
    contents: dict[str, Content]
    is_template: bool
    # The contents of the unused volumes, by their IDs.
    unused: dict[str, Content]
    digest: str = ""

    def restore(self, path: Path, vmid: int) -> str:
        return f"qmrestore {path} {vmid}" if self.is_vm else f"pct restore {vmid} {path}"


@dataclass
class Command:
    line: str
    # The results that count as success. An effect raises `Invalid` if the command must be rejected.
    effects: list[Effect]
    # Parts of the messages of documented limits, with which a valid command may be rejected.
    limits: tuple[str, ...] = ()
    # Further results of a crash, besides success and no change.
    partial: list[Effect] = field(default_factory=list)
    # A pattern in the guest's configuration after a crash, and the command that the manual then prescribes.
    repair: tuple[str, str] | None = None
    archive: Archive | None = None
    # It commits before it writes, so guestd completes it once a full storage has space again.
    commits_first: bool = False


class Chooser:
    """Builds one command for a VMID. Each method returns None if it does not apply to the guest."""

    def __init__(
        self, rng: random.Random, cluster: Cluster, world: World, archives: dict[Path, Archive], options: Namespace
    ) -> None:
        self.rng, self.cluster, self.world, self.archives = rng, cluster, world, archives
        containers, self.machine = options.containers, f"{MACHINE} {RARE_REBOOTS}" if options.emulated else MACHINE
        self.vmid = rng.choice(VMIDS)
        self.guest = world.guests.get(self.vmid) or Guest(not containers or self.often(), rng.choice(cluster.nodes), {})
        self.tool = tool(self.guest.is_vm)
        self.storage = cluster.storage if self.often() else "local"
        self.prefers_replicable = options.replicated and rng.random() < 0.85
        if self.prefers_replicable:
            self.storage = "local"
        self.slot = rng.choice(("scsi0", "scsi1")) if self.guest.is_vm else "mp0"
        self.disk = rng.choice(sorted(self.guest.disks) or [self.slot])
        self.name = rng.choice(sorted(self.guest.snapshots) * 4 + list(SNAPSHOTS))

    def choose(self) -> tuple[str, Command | None]:
        kind = self.rng.choices(list(WEIGHTS), list(WEIGHTS.values()))[0]
        if self.vmid not in self.world.guests:
            kind = self.rng.choice(("create", "restore", "clone", "clone"))
            if kind == "clone" and self.world.guests:
                self.vmid, self.guest = self.rng.choice(sorted(self.world.guests.items()))
                self.tool = tool(self.guest.is_vm)
            elif kind == "clone":
                kind = "create"
        elif self.guest.is_template:
            kind = self.rng.choice(("clone", "destroy", "destroy", "backup", "power", "snapshot"))
        return kind, getattr(self, kind)()

    def often(self) -> bool:
        return self.rng.random() < 0.65

    def on_guest(self, change: Callable[[Guest], object]) -> Effect:
        return lambda world: change(world.guests[self.vmid])

    def simple(self, verb: str, rest: str, change: Callable[[Guest], object], *limits: str) -> Command:
        return Command(f"{self.tool} {verb} {self.vmid} {rest}", [self.on_guest(change)], limits)

    def format(self) -> str:
        return "raw" if self.storage in self.cluster.native or self.rng.random() < 0.15 else "qcow2"

    def new_disk(self, key: str) -> tuple[str, Volume]:
        if not self.guest.is_vm:
            return f"--{key} {self.storage}:0.011{self.mount(key)}", Volume(self.storage, Content())
        size, content = "0.003", Content(4)
        if not self.often():
            size, content = f"0,import-from={self.cluster.directory}/import.raw", content.written(0, 7)
        return f"--{key} {self.storage}:{size},format={self.format()}", Volume(self.storage, content)

    def mount(self, key: str) -> str:
        return f",mp=/{key},backup=1" if key.startswith("mp") else ""

    def create(self) -> Command:
        keys = ["scsi0", "scsi1"] if self.guest.is_vm else ["rootfs", "mp0"]
        disks = {key: self.new_disk(key) for key in keys[: self.rng.randint(1, 2)]}
        guest = replace(self.guest, disks={key: volume for key, (_, volume) in disks.items()})
        hardware = f"{self.machine} --hotplug {self.rng.choice(('0', 'disk'))}"
        options = hardware if guest.is_vm else f"{TEMPLATE} --unprivileged 0 --memory 64"
        line = f"{self.tool} create {self.vmid} {options} {' '.join(option for option, _ in disks.values())} --start"
        return Command(
            line,
            [lambda world: world.add(self.vmid, replace(guest, is_running=True))],
            partial=[lambda world: world.add(self.vmid, guest)],
        )

    def power(self) -> Command:
        if self.guest.is_running:
            return self.simple("stop", "", lambda guest: setattr(guest, "is_running", False))
        return replace(self.simple("start", "", Guest.start), partial=[self.on_guest(Guest.apply_pending)])

    def set_disk(self, option: str, volume: Callable[[Guest], Volume | None], *limits: str) -> Command:
        command = self.simple("set", option, lambda guest: guest.set_disk(self.slot, volume(guest), False), *limits)
        if self.guest.is_running:
            command.effects.append(self.on_guest(lambda guest: guest.set_disk(self.slot, volume(guest), True)))
        return command

    def add_disk(self) -> Command | None:
        option, volume = self.new_disk(self.slot)
        is_taken = self.guest.pending.get(self.slot, self.guest.disks.get(self.slot)) is not None
        limits = ["perhaps from an earlier attempt"] * is_taken
        return self.set_disk(option, lambda _: volume, *limits) if len(self.guest.unused) < 3 else None

    def detach(self) -> Command | None:
        keeps_one = any(key != self.slot and self.guest.pending.get(key, True) for key in self.guest.disks)
        return self.set_disk(f"--delete {self.slot}", lambda _: None) if keeps_one else None

    def pick_unused(self) -> tuple[int, str, str] | None:
        """An unused volume that its content identifies: its index in the model, its key and its ID."""
        guest, texts = self.guest, [str(volume) for volume in self.guest.unused]
        found = []
        for key, volume, text in self.cluster.unused[self.vmid]:
            if texts.count(text) == 1 and guest.unused[texts.index(text)] not in guest.pending.values():
                found.append((texts.index(text), key, volume))
        return self.rng.choice(found) if found else None

    def attach(self) -> Command | None:
        if not (picked := self.pick_unused()):
            return None
        index, _, volume = picked
        return self.set_disk(f"--{self.slot} {volume}{self.mount(self.slot)}", lambda guest: guest.unused[index])

    def unlink(self) -> Command | None:
        if not self.guest.is_vm or not (picked := self.pick_unused()):
            return None
        index, key, _ = picked
        return self.simple(
            "unlink",
            f"--idlist {key} --force",
            lambda guest: require(guest.unused.pop(index) not in guest.in_snapshots()),
            *self.unused_in_snapshots(),
        )

    def unused_in_snapshots(self) -> list[str]:
        """A snapshot also keeps a volume that was unused when it was taken."""
        return [f"used by {name}.unused" for name in self.guest.snapshots]

    def resize(self) -> Command | None:
        # Growing a mounted file system needs CAP_SYS_RESOURCE, which test hosts often lack.
        if self.guest.is_running and not self.guest.is_vm:
            return None

        def grow(guest: Guest) -> None:
            require(self.disk in guest.disks)
            volume = guest.disks[self.disk]
            volume.content = replace(volume.content, mib=volume.content.mib + 4 * guest.is_vm)

        command = self.simple("resize", f"{self.disk} +4M", grow)
        volume = self.guest.disks.get(self.disk)
        # The storage grows a device before QEMU reads its new size.
        if self.guest.is_running and volume and volume.storage in self.cluster.native:
            command.repair = (f"{self.disk}: ", f"qm resize {self.vmid} {self.disk} +0")
        return command

    def move(self) -> Command:
        deletes = self.often()
        self.storage = self.rng.choice((self.cluster.storage, "local"))
        verb, option = ("move-disk", f"--format {self.format()}") if self.guest.is_vm else ("move-volume", "")
        # A subvolume is copied into a new file system. An image keeps its own, also on ZFS.
        config = self.cluster.configs[self.vmid] if not self.guest.is_vm else ""
        is_subvolume = "subvol-" in volumes(sections(config)[""]).get(self.disk, "")

        def change(guest: Guest) -> None:
            require(guest.is_vm or not guest.is_running)
            guest.move(self.disk, self.storage, deletes)
            if is_subvolume:
                guest.disks[self.disk].file_system = object()

        limits = ["already on", *self.unused_in_snapshots() * deletes]
        return self.simple(verb, f"{self.disk} {self.storage} {option} {'--delete' * deletes}", change, *limits)

    def snapshot(self) -> Command:
        name, memory = self.rng.choice(SNAPSHOTS), self.guest.is_vm and not self.often()
        return self.simple(
            "snapshot",
            f"{name} {'--vmstate' * memory}",
            lambda guest: guest.snapshot(name, memory, self.cluster.native),
            "SNAPSHOT_IMPOSSIBLE",
        )

    def rollback(self) -> Command | None:
        def without_start(guest: Guest) -> None:
            guest.roll_back(self.name, self.cluster.native)
            guest.is_running = False

        def undone(guest: Guest) -> None:
            require(guest.is_running and not guest.is_vm)
            guest.start()

        is_blocked = self.cluster.kind == "zfspool" and self.guest.has_newer_snapshot(self.name, self.cluster.native)
        limits = ["newest snapshot"] * is_blocked
        command = self.simple("rollback", self.name, lambda one: one.roll_back(self.name, self.cluster.native), *limits)
        command.partial = [self.on_guest(without_start), self.on_guest(undone)]
        command.commits_first = self.guest.is_vm
        return command if self.guest.snapshots else None

    def delete_snapshot(self) -> Command | None:
        command = self.simple("delsnapshot", self.name, lambda guest: require(guest.snapshots.pop(self.name, None)))
        command.commits_first = True
        return command if self.guest.snapshots else None

    def clone(self) -> Command:
        new = self.rng.choice([vmid for vmid in VMIDS if vmid not in self.world.guests] or VMIDS)
        snapshot = self.rng.choice([None, *sorted(self.guest.snapshots)])
        is_linked = self.guest.is_template and self.often() and not snapshot
        options = "" if is_linked else f"--full 1 --storage {self.storage}"
        disks = {
            key: Volume(self.guest.disks[key].storage if is_linked else self.storage, content)
            for key, content in self.guest.contents(snapshot).items()
        }
        line = f"{self.tool} clone {self.vmid} {new} {options} {f'--snapname {snapshot}' if snapshot else ''}"
        return Command(line, [lambda world: world.add(new, Guest(self.guest.is_vm, self.guest.node, disks))])

    def template(self) -> Command:
        def change(guest: Guest) -> None:
            require(not guest.is_running)
            if guest.is_vm:
                require(not guest.snapshots)
                guest.apply_pending()
            guest.is_template = True

        command = self.simple("template", "", change)
        return replace(command, repair=("template: 1", command.line))

    def backup(self) -> Command:
        contents = {str(volume): volume.content for volume in self.guest.unused}
        unused = {volume: contents[text] for _, volume, text in self.cluster.unused[self.vmid]}
        # These VMs have no system that could shut down.
        can_stop = not (self.guest.is_vm and self.guest.is_running)
        mode = self.rng.choice(["snapshot", "suspend"] + ["stop"] * can_stop)
        restarts = mode == "stop" and self.guest.is_running
        return Command(
            f"vzdump {self.vmid} --storage local --mode {mode}",
            [self.on_guest(Guest.start if restarts else lambda _: None)],
            archive=Archive(self.guest.is_vm, self.guest.contents(), self.guest.is_template, unused),
        )

    def restore(self) -> Command | None:
        if not self.archives:
            return None
        path, archive = self.rng.choice(list(self.archives.items()))
        # The model does not know a storage's snapshots that outlive their sections.
        replaced = [volume for key, volume in self.guest.disks.items() if key in archive.contents]
        native = [volume for volume in self.guest.in_snapshots() if volume.storage in self.cluster.native]
        if any(volume not in replaced for volume in native):
            return None
        disks = {key: Volume(self.storage, content) for key, content in archive.contents.items()}
        guest = Guest(archive.is_vm, self.guest.node, disks, is_template=archive.is_template)
        unused = {volume: Volume(self.storage, content) for volume, content in archive.unused.items()}
        present = {volume for _, volume, _ in self.cluster.unused.get(self.vmid, [])}
        # Those that are still there are skipped only if the archive is this guest's, which the model does not know.
        other = replace(guest, unused=list(unused.values()))
        guest.unused = [copy for volume, copy in unused.items() if volume not in present]
        line = f"{archive.restore(path, self.vmid)} --force --storage {self.storage}"
        effects: list[Effect] = [
            lambda world: world.overwrite(self.vmid, guest),
            lambda world: world.overwrite(self.vmid, other),
        ]
        return Command(line, effects, (BASE_IMAGE,))

    def migrate(self) -> Command | None:
        others = [node for node in self.cluster.nodes if node != self.guest.node]
        # The nodes share the kernel's RBD devices, so the source would unmap one that the target is about to mount.
        storages = {volume.storage for volume in self.guest.active() + self.guest.in_snapshots()}
        is_mapped = self.cluster.kind == "rbd" and not self.guest.is_vm and self.cluster.storage in storages
        if not others or is_mapped:
            return None
        target = self.rng.choice(others)

        def restart(guest: Guest) -> None:
            if guest.is_running and not guest.is_vm:
                guest.start()

        def change(guest: Guest) -> None:
            guest.node = target
            restart(guest)

        options = "--online --with-local-disks" if self.guest.is_vm else "--restart"
        command = self.simple("migrate", f"{target} {options}", change, "snapshots")
        return replace(command, partial=[self.on_guest(restart)])

    def destroy(self) -> Command:
        def effect(world: World) -> None:
            require(not world.guests.pop(self.vmid).is_running)

        return Command(f"{self.tool} destroy {self.vmid}", [effect], (BASE_IMAGE,) * self.guest.is_template)

    def rescan(self) -> Command:
        return Command(f"{self.tool} rescan", [lambda _: None])
