"""Runs the steps of one seed, and checks the cluster after each."""

import argparse
import random
import re
import sys
import time
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from .cluster import BLOCK, PROBE, Cluster, Mismatch, data_file, sections, tool, volumes
from .commands import Archive, Chooser, Command, Effect
from .full import FullStorages
from .model import Invalid, World
from .replicas import LIMIT, Replicas

ARCHIVES_MAX = 3
# Of the invalid commands that are drawn, this share is run.
INVALID_SHARE = 0.2
# The file system in a container's image sees a full storage as a failing disk.
NO_SPACE = re.compile(r"STORAGE_FULL|No space left|free space|MiB are needed|Input/output error|Read-only file system")


class Run:
    def __init__(self, options: argparse.Namespace) -> None:
        self.options, self.rng = options, random.Random(options.seed)
        self.cluster = Cluster(options.dir, options.storage, options.patience)
        self.full = FullStorages(self.cluster, self.rng) if options.full else None
        self.world = World()
        self.archives: dict[Path, Archive] = {}
        self.seconds: dict[str, float] = {}
        self.counts: Counter[str] = Counter()
        self.replicas = Replicas(self.cluster, self.counts) if options.replicated else None

    def write(self, vmid: int) -> None:
        """Changes each disk of a guest, through the guest if it runs."""
        guest, run = self.world.guests.get(vmid), self.cluster.run
        if not guest or guest.is_template or not (guest.is_vm or guest.is_running):
            return
        # A write behind the back of guestd would miss the replica.
        if vmid in self.cluster.replicated and not guest.is_running:
            return
        appends = []
        for key, volume in sorted(guest.disks.items()):
            index, byte = len(volume.content.marks), self.rng.randint(1, 255)
            if guest.is_vm:
                index = self.rng.choice((1, 17, (volume.content.mib << 20) // BLOCK - 1))
            write = f"write -q -P {byte} {index * BLOCK} {BLOCK}"
            if not guest.is_vm:
                appends.append(f"echo {byte} >>{data_file(key)}")
            elif guest.is_running:
                for command in (write, "flush"):
                    run(guest.node, f"qm monitor {vmid} 'qemu-io -d {key} \"{command}\"'")
            else:
                image = self.cluster.image(guest.node, volumes(sections(self.cluster.configs[vmid])[""])[key], "-t")
                run(guest.node, f"qemu-io -c '{write}' {image}")
            volume.content = volume.content.written(index, byte)
        if appends:
            # A full storage would lose a running container's cached writes.
            appends += [f"/bin/busybox sync -f {data_file(key)}" for key in guest.disks if self.full]
            self.cluster.shell(guest.node, vmid, " && ".join(appends))

    def results(self, effects: list[Effect]) -> list[World]:
        worlds = []
        for effect in effects:
            with suppress(Invalid):
                effect(world := self.world.copy())
                worlds.append(world)
        return worlds

    def expect(self, worlds: list[World]) -> None:
        views = self.cluster.observe()
        for world in worlds:
            if world.view() == views:
                self.world = world
                return
        lines = []
        for number, world in enumerate(worlds):
            for vmid in sorted(views | world.view()):
                found, expected = views.get(vmid, {}), world.view().get(vmid, {})
                for key in (key for key in found | expected if found.get(key) != expected.get(key)):
                    lines += [f"result {number}, guest {vmid}, {key}:"]
                    lines += [f"  expected {expected.get(key)}", f"  found    {found.get(key)}"]
        raise Mismatch("\n".join(lines))

    def check_reconciled(self, node: str) -> None:
        """Until guestd has undone or completed an interrupted command, the state can still change."""
        if receipts := list((self.cluster.directory / node).glob("var/lib/quorate/guestd/receipts/*.json")):
            raise Mismatch(f"an operation is unfinished: {receipts[0].read_text()}")
        # Such as the lvextend of a resize, which has no receipt.
        if tools := list((self.cluster.directory / node).glob("run/quorate/guest-tools/*.*")):
            raise Mismatch(f"a storage tool still runs: {tools[0].name}")
        for file in (self.cluster.directory / node).glob("run/quorate/guests/*/facts.json"):
            if "unfinished_changes" in file.read_text():
                raise Mismatch(f"a live change is unfinished: {file.read_text()}")
        # These outlive guestd. Commands wait for them, but the model reads the image directly.
        for file in Path("/proc").glob("[0-9]*/cmdline"):
            with suppress(OSError):
                if file.read_bytes().startswith((b"e2fsck\0", b"resize2fs\0")):
                    raise Mismatch(f"process {file.parent.name} still resizes a file system")

    def check_archives(self, node: str, new: Archive | None, is_required: bool) -> None:
        """Restores a new archive once; afterwards its bytes must not change."""
        found = self.cluster.archives()
        for path, archive in self.archives.items():
            if found.pop(path, None) != archive.digest:
                raise Mismatch(f"{path} was changed or deleted")
        if len(found) > bool(new) or (new and is_required and not found):
            raise Mismatch(f"the new files of backups are {list(found)}")
        if new and found:
            path, digest = found.popitem()
            if path.suffix not in (".vma", ".tar", ".zst"):
                raise Mismatch(f"{path} is left over")
            contents = self.cluster.probe(node, new.is_vm, new.restore(path, PROBE))
            if contents != new.contents:
                raise Mismatch(f"{path} holds {contents} instead of {new.contents}")
            self.archives[path] = replace(new, digest=digest)
        for path in list(self.archives)[:-ARCHIVES_MAX]:
            del self.archives[path]
            path.unlink()

    def execute(self, kind: str, chooser: Chooser, command: Command) -> None:
        cluster, node, vmid = self.cluster, chooser.guest.node, chooser.vmid
        crashes, moment = self.rng.random() < self.options.crashes, self.rng.random()
        is_interrupted = crashes and not self.options.repeatable
        is_full = self.full is not None and self.rng.random() < self.options.full
        if self.full and is_full:
            self.full.begin()
        limits = command.limits + (LIMIT,) * (vmid in cluster.replicated)
        worlds, began = self.results(command.effects), time.monotonic()
        process = cluster.spawn(node, command.line)
        if is_interrupted:
            time.sleep(moment * self.seconds.get(kind, 0.1))
            cluster.kill_guestd(node)
            if kind in ("backup", "clone") and not chooser.guest.is_vm and chooser.guest.is_running:
                cluster.interrupted.add(vmid)
        errors = cluster.finish(process)[1].strip()
        outcome = "done" if process.returncode == 0 else "interrupted" if is_interrupted else "rejected"
        if self.full and is_full:
            self.full.end()
            if outcome == "rejected" and NO_SPACE.search(errors):
                outcome = "out of space"
        print(f"      {outcome}{', guestd killed' * crashes}", *re.findall(r"error.*", errors), flush=True)
        self.counts[outcome] += 1
        if outcome == "done":
            self.counts[kind] += 1
            if not worlds:
                raise Mismatch("an invalid command was accepted")
            if not is_interrupted:
                self.seconds[kind] = time.monotonic() - began
        elif outcome == "rejected":
            if "error[" not in errors or (worlds and not any(limit in errors for limit in limits)):
                raise Mismatch(f"the command failed: {errors}")
            worlds = [self.world]
        elif outcome == "out of space":
            # A partial result differs in the power state: the start of a guest needs space too.
            worlds = [self.world, *self.results(command.partial), *worlds * command.commits_first]
            cluster.eventually(lambda: self.check_reconciled(node))
        else:
            worlds += [self.world, *self.results(command.partial)]
            cluster.eventually(lambda: self.check_reconciled(node))
            if command.repair and re.search(command.repair[0], cluster.config(node, chooser.guest.is_vm, vmid)):
                print(f"      {command.repair[1]}", flush=True)
                cluster.run(node, command.repair[1])
        if crashes and not is_interrupted:
            cluster.kill_guestd(node)
        before = cluster.configs
        cluster.probed.pop(vmid, None)
        cluster.eventually(lambda: self.expect(worlds))
        if outcome in ("rejected", "out of space") and len(worlds) == 1 and cluster.configs != before:
            raise Mismatch(f"a rejected command changed {before} into {cluster.configs}")
        cluster.eventually(lambda: self.check_archives(node, command.archive, outcome == "done"))
        if is_full:
            self.restart_failed_containers()
        # Unlike a guest's writes, those of the monitor fail without a trace while a replica is being attached.
        if self.replicas:
            self.replicas.synchronize(self.world)
        self.write(vmid)
        if self.replicas:
            self.replicas.check(self.world)
            self.replicas.protect(self.world)

    def restart_failed_containers(self) -> None:
        """A container's file system stays read-only if its own journal has hit the full storage."""
        for vmid, guest in self.world.guests.items():
            if guest.is_vm or not guest.is_running:
                continue
            files = map(data_file, guest.disks)
            probes = (f"/bin/busybox touch {file} && /bin/busybox sync -f {file}" for file in files)
            try:
                self.cluster.shell(guest.node, vmid, " && ".join(probes))
            except Mismatch as failure:
                print(f"      restarting container {vmid}: {str(failure).strip()[-60:]}", flush=True)
                for verb in ("stop", "start"):
                    self.cluster.run(guest.node, f"pct {verb} {vmid}")
                guest.start()
                self.expect([self.world])

    def run(self) -> None:
        (self.cluster.directory / "import.raw").write_bytes((b"\7" * BLOCK).ljust(4 << 20, b"\0"))
        if self.options.containers:
            self.cluster.install_template()
        step, began = 0, time.monotonic()
        while step < self.options.steps:
            chooser = Chooser(self.rng, self.cluster, self.world, self.archives, self.options)
            kind, command = chooser.choose()
            if not command or kind in self.options.skip:
                continue
            if self.results(command.effects) or self.rng.random() < INVALID_SHARE:
                step += 1
                print(f"{step:5} {time.monotonic() - began:5.0f} s {chooser.guest.node}: {command.line}", flush=True)
                self.execute(kind, chooser, command)
        self.cluster.probed.clear()
        self.expect([self.world])
        # The newest first, so that a linked clone goes before its template.
        for vmid, guest in reversed(self.world.guests.items()):
            for verb in ["stop"] * guest.is_running + ["destroy"]:
                self.cluster.run(guest.node, f"{tool(guest.is_vm)} {verb} {vmid}")
        self.cluster.eventually(lambda: self.expect([World()]))
        print(dict(sorted(self.counts.items())))
        if missing := [kind for kind in self.options.require if not self.counts[kind]]:
            raise Mismatch(f"{', '.join(missing)} never succeeded; choose another seed")


def main() -> None:
    parser = argparse.ArgumentParser(prog="disk_model")
    parser.add_argument("--dir", type=Path, required=True, help="a playground with a cluster that has no guests")
    parser.add_argument("--storage", required=True, help="the storage under test; shared if there are several nodes")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--containers", action="store_true", help="needs root, LXC and a static busybox")
    parser.add_argument("--emulated", action="store_true", help="keep new VMs idle, to spare an emulated host")
    parser.add_argument("--replicated", action="store_true", help="prefer local disks, and replicate them")
    parser.add_argument("--crashes", type=float, default=0.1, help="the share of commands that guestd is killed in")
    parser.add_argument("--full", type=float, default=0, help="the share of commands on full storages; needs tmpfs")
    parser.add_argument("--repeatable", action="store_true", help="kill guestd after commands instead of during them")
    parser.add_argument("--skip", nargs="*", default=[], help="operations to leave out, such as migrate")
    parser.add_argument("--require", nargs="*", default=[], help="operations that must succeed at least once")
    parser.add_argument("--patience", type=float, default=60, help="seconds for the cleanup after a step")
    options = parser.parse_args()
    try:
        Run(options).run()
    except Mismatch as mismatch:
        sys.exit(f"seed {options.seed}: {mismatch}")


if __name__ == "__main__":
    main()
