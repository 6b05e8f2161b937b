"""The nodes of a playground: runs commands, and reads what their guests and storages hold."""

import hashlib
import json
import mmap
import os
import re
import shlex
import shutil
import signal
import subprocess
import tarfile
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from wait import until

from .model import Content, View

T = TypeVar("T")
Section = dict[str, str]

BLOCK = 64 << 10
# The VMID into which archives, and snapshots on block storages, are copied for reading.
PROBE = 999
DISK_KEY = re.compile(r"scsi\d|rootfs|mp\d")
QCOW2_BACKING_OFFSET = slice(8, 16)
TEMPLATE = "local:vztmpl/model.tar"
INIT = "#!/bin/busybox sh\ntrap exit PWR\n/bin/busybox sleep 100000 &\nwait\n"


class Mismatch(Exception):
    """The cluster is not in the expected state."""


def tool(is_vm: bool) -> str:
    return "qm" if is_vm else "pct"


def volumes(section: Section, keys: re.Pattern[str] = DISK_KEY) -> dict[str, str]:
    return {key: value.split(",")[0] for key, value in section.items() if keys.fullmatch(key)}


def unused(section: Section) -> dict[str, str]:
    return volumes(section, re.compile(r"unused\d+"))


def sections(text: str) -> dict[str, Section]:
    found: dict[str, Section] = {"": {}, "PENDING": {}}
    current = found[""]
    for line in text.splitlines():
        if line.startswith("["):
            current = found.setdefault(line[1:-1].replace("pve:pending", "PENDING"), {})
        elif ": " in line:
            key, value = line.split(": ", 1)
            current[key] = value
    return {name: section for name, section in found.items() if ":" not in name}


def data_file(key: str) -> str:
    return "/marks" if key == "rootfs" else f"/{key}/marks"


def of_lines(text: str) -> Content:
    return Content(0, tuple(enumerate(map(int, text.split()))))


def of_blocks(data: bytes) -> Content:
    blocks = enumerate(data[offset : offset + BLOCK] for offset in range(0, len(data), BLOCK))
    marks = ((index, block[0] if block == block[:1] * BLOCK else -1) for index, block in blocks)
    return Content(len(data) >> 20, tuple(mark for mark in marks if mark[1]))


def read_device(path: Path) -> bytes:
    """Bypasses the page cache, as QEMU does. That needs an aligned buffer."""
    try:
        with (
            open(os.open(path, os.O_RDONLY | os.O_DIRECT), "rb", buffering=0) as device,
            mmap.mmap(-1, 1 << 20) as buffer,
        ):
            return b"".join(iter(lambda: buffer[: device.readinto(buffer)], b""))
    except OSError as error:
        raise Mismatch(f"{path}: {error}") from error


class Cluster:
    def __init__(self, directory: Path, storage: str, patience: float) -> None:
        self.directory, self.storage, self.patience = directory, storage, patience
        # Whether udev has caught up since the last command that may have changed a device.
        self.is_settled = False
        self.nodes = sorted(path.name for path in directory.glob("hp?"))
        config = self.run(self.nodes[0], "pvecm cfg get storage.cfg")
        self.kind = re.findall(rf"^(\w+): {storage}$", config, re.MULTILINE)[0]
        self.native = set() if self.kind in ("dir", "nfs", "cifs") else {storage}
        self.settings = dict(re.findall(r"^\s+(\S+) (.*)", config.split(f": {storage}\n")[1].split("\n\n")[0], re.M))
        # The guests whose backup or clone was interrupted, which may leave the temporary snapshot until the next one.
        self.interrupted: set[int] = set()
        # The VMs with a synchronous job.
        self.replicated: set[int] = set()
        self.paths: dict[tuple[str, str], str] = {}
        # The results of probes by VMID and snapshot. They are too slow to repeat for guests that a step leaves alone.
        self.probed: dict[int, dict[str, dict[str, Content]]] = {}
        # The bytes of each qcow2 file when it was last converted, and its content then, by snapshot.
        self.converted: dict[Path, tuple[bytes, dict[str, Content]]] = {}
        # The version and the text of each configuration file when it was last read, by node and path.
        self.fetched: dict[tuple[str, str], tuple[int, str]] = {}
        # The key, ID and description of each unused volume at the last observation, by VMID.
        self.unused: dict[int, list[tuple[str, str, str]]] = {}
        # The configurations at the last observation.
        self.configs: dict[int, str] = {}

    def spawn(self, node: str, line: str) -> "subprocess.Popen[str]":
        program, *arguments = shlex.split(line)
        if program in ("qm", "pct", "pvesm", "pvecm"):
            arguments = ["--timeout", "10m", *arguments]
        self.is_settled &= program in ("pvecm", "pvesm", "debugfs")
        environment = {**os.environ, "QUORATE_ROOT": str(self.directory / node)}
        pipe = subprocess.PIPE
        return subprocess.Popen(
            [program, *arguments], env=environment, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe, text=True
        )

    def finish(self, process: "subprocess.Popen[str]") -> tuple[str, str]:
        try:
            return process.communicate(timeout=self.patience * 5)
        finally:
            process.kill()

    def run(self, node: str, line: str) -> str:
        process = self.spawn(node, line)
        output, errors = self.finish(process)
        if process.returncode:
            raise Mismatch(f"{node}: {line}: {errors}{output}")
        return output

    def eventually(self, check: Callable[[], T]) -> T:
        try:
            return until("the model's state", lambda: [check()], self.patience, retry=(Mismatch, FileNotFoundError))[0]
        except AssertionError as error:
            raise Mismatch(error) from error

    def kill_guestd(self, node: str) -> None:
        file = self.directory / node / "run/quorate/guestd.pid"
        before = file.read_text()
        os.kill(int(before), signal.SIGKILL)

        def is_back() -> None:
            if file.read_text() == before:
                raise Mismatch("guestd was not restarted")
            self.run(node, "qm list")

        self.eventually(is_back)

    def install_template(self) -> None:
        root = self.directory / "template"
        for name in ("bin", "sbin", "dev", "proc", "sys"):
            (root / name).mkdir(parents=True, exist_ok=True)
        shutil.copy("/bin/busybox", root / "bin")
        (root / "sbin/init").write_text(INIT)
        (root / "sbin/init").chmod(0o755)
        for node in self.nodes:
            cache = self.directory / node / "var/lib/vz/template/cache"
            cache.mkdir(parents=True, exist_ok=True)
            with tarfile.open(cache / "model.tar", "w") as archive:
                archive.add(root, ".")

    def config(self, node: str, is_vm: bool, vmid: int, versions: dict[str, int] | None = None) -> str:
        """Reads the file, unless `versions` shows that it is unchanged."""
        path = f"nodes/{node}/{'qemu-server' if is_vm else 'lxc'}/{vmid}.conf"
        known = self.fetched.get((node, path))
        if not known or known[0] != (versions or {}).get(path):
            file = json.loads(self.run(node, f"pvecm cfg get {path} -o json"))
            known = self.fetched[node, path] = file["version"], file["content"]
        return known[1]

    def versions(self, node: str) -> dict[str, int]:
        entries = json.loads(self.run(node, f"pvecm cfg ls nodes/{node} -r -o json"))
        return {entry["path"]: entry["version"] for entry in entries}

    def path(self, node: str, volume: str) -> str:
        if (node, volume) not in self.paths:
            self.paths[node, volume] = self.run(node, f"pvesm path {volume}").strip()
        return self.paths[node, volume]

    def settle(self, node: str, path: str) -> None:
        """Until udev has caught up, the link to a zvol is missing or leads to another one."""
        if path.startswith("/dev/zvol/") and not self.is_settled:
            self.run(node, f"udevadm settle --timeout {int(self.patience)}")
            self.is_settled = True

    def image(self, node: str, volume: str, cache_option: str) -> str:
        """The arguments with which QEMU's tools open a volume. QEMU bypasses the page cache of a device."""
        path = self.path(node, volume)
        self.settle(node, path)
        cache = "none" if path.startswith("/dev/") else "unsafe" if path.startswith("/") else "writeback"
        return f"-f {'qcow2' if volume.endswith('.qcow2') else 'raw'} {cache_option} {cache} {shlex.quote(path)}"

    def read(self, node: str, is_vm: bool, volume: str, snapshot: str = "") -> Content:
        """Every byte of a VM's disk, or the data file of a container's volume that is not mounted."""
        if not volume.endswith(".qcow2"):
            return self.extract(node, is_vm, volume, snapshot)
        path = Path(self.path(node, volume))
        data = path.read_bytes()
        # Without a backing file, the same bytes hold the same content.
        if any(data[QCOW2_BACKING_OFFSET]) or path not in self.converted or self.converted[path][0] != data:
            self.converted[path] = data, {}
        contents = self.converted[path][1]
        if snapshot not in contents:
            contents[snapshot] = self.extract(node, is_vm, volume, snapshot)
        return contents[snapshot]

    def extract(self, node: str, is_vm: bool, volume: str, snapshot: str) -> Content:
        path = Path(self.path(node, volume))
        if "subvol-" in volume:
            return of_lines("".join(file.read_text() for file in path.glob("marks")))
        if str(path).startswith("/dev/") and not volume.endswith((".raw", ".qcow2")):
            self.settle(node, str(path))
            data, path = read_device(path), self.directory / "copy.raw"
            if is_vm:
                return of_blocks(data)
            path.write_bytes(data)
        elif not volume.endswith(".raw"):
            source, image, path = path, self.image(node, volume, "-T"), self.directory / "copy.raw"
            if snapshot:
                # Only a revert restores the size. At this depth, the copy finds a relative backing file.
                copy = source.parent.with_name("model") / "copy.qcow2"
                copy.parent.mkdir(exist_ok=True)
                shutil.copyfile(source, copy)
                self.run(node, f"qemu-img snapshot -a {snapshot} {copy}")
                image = f"-f qcow2 {copy}"
            path.unlink(missing_ok=True)
            self.run(node, f"qemu-img convert -U -O raw {image} {path}")
        if not is_vm:
            output, errors = self.finish(self.spawn(node, f"debugfs -R 'cat /marks' {path}"))
            if "not open" in errors:
                raise Mismatch(f"{volume}: {errors}")
            return of_lines(output)
        return of_blocks(path.read_bytes())

    def probe(self, node: str, is_vm: bool, line: str) -> dict[str, Content]:
        """Reads the disks of the guest that a command creates."""
        self.run(node, f"{line} --storage local")
        disks = volumes(sections(self.config(node, is_vm, PROBE))[""])
        contents = {key: self.read(node, is_vm, volume) for key, volume in disks.items()}
        self.run(node, f"{tool(is_vm)} destroy {PROBE}")
        return contents

    def shell(self, node: str, vmid: int, script: str) -> str:
        return self.run(node, f"pct exec {vmid} -- /bin/busybox sh -c '{script}'")

    def view(self, node: str, is_vm: bool, vmid: int, is_running: bool, text: str) -> View:
        snapshots = sections(text)
        current, pending = snapshots.pop(""), snapshots.pop("PENDING")
        if "lock" in current:
            return {"lock": current["lock"]}

        def contents(name: str, disks: dict[str, str]) -> dict[str, Content]:
            if is_running and not is_vm and not name:
                read = "[ ! -e {0} ] || /bin/busybox cat {0}".format
                output = self.shell(node, vmid, " && echo / && ".join(f"({read(data_file(key))})" for key in disks))
                return dict(zip(disks, map(of_lines, output.split("/")), strict=True))
            if not (
                (name or "template" in current) and any(one.split(":")[0] in self.native for one in disks.values())
            ):
                return {key: self.read(node, is_vm, volume, name) for key, volume in disks.items()}
            probed = self.probed.setdefault(vmid, {})
            if name not in probed:
                line = f"{tool(is_vm)} clone {vmid} {PROBE} --full 1 {name and '--snapname'} {name}"
                probed[name] = self.probe(node, is_vm, line)
            return probed[name]

        disks, removed = volumes(current), DISK_KEY.findall(pending.get("delete", ""))
        self.unused[vmid] = [(key, one, self.describe(node, is_vm, one)) for key, one in unused(current).items()]
        return {
            "vm": is_vm,
            "node": node,
            "lock": None,
            "running": is_running,
            "template": "template" in current,
            "disks": {key: f"{disks[key].split(':')[0]} {one}" for key, one in contents("", disks).items()},
            "pending": dict.fromkeys(removed)
            | {key: self.describe(node, is_vm, volume) for key, volume in volumes(pending).items()},
            "unused": sorted(text for _, _, text in self.unused[vmid]),
            "snapshots": {
                name: {key: str(content) for key, content in contents(name, volumes(section)).items()}
                for name, section in snapshots.items()
            },
        }

    def describe(self, node: str, is_vm: bool, volume: str) -> str:
        return f"{volume.split(':')[0]} {self.read(node, is_vm, volume)}"

    def observe(self) -> dict[int, View]:
        """The state of every guest. Fails if a volume has leaked."""
        views, configs = {}, {}
        for node in self.nodes:
            rows = {is_vm: self.run(node, f"{tool(is_vm)} list").splitlines()[1:] for is_vm in (True, False)}
            # With few guests, the listing would cost more calls than it saves.
            versions = self.versions(node) if len(rows[True] + rows[False]) > 2 else None
            for is_vm in (True, False):
                for row in rows[is_vm]:
                    vmid, is_running = int(row.split()[0]), "running" in row.split()
                    if not is_running and "stopped" not in row.split():
                        raise Mismatch(f"neither running nor stopped: {row}")
                    configs[vmid] = self.config(node, is_vm, vmid, versions)
                    views[vmid] = self.view(node, is_vm, vmid, is_running, configs[vmid])
        for node, storage in [(self.nodes[0], self.storage), *((node, "local") for node in self.nodes)]:
            texts = [text for vmid, text in configs.items() if storage != "local" or views[vmid].get("node") == node]
            pattern = rf"\b{storage}:(?:[^\s,]*/)?((?:vm|base|subvol|basevol)-[^\s,]+)"
            present = re.findall(pattern, self.run(node, f"pvesm list {storage}"))
            # A stale replica keeps its volumes until the next resync.
            remote = (vmid for vmid in self.replicated & configs.keys() if views[vmid].get("node") != node)
            replicas = tuple(f"vm-{vmid}-" for vmid in remote)
            present = [name for name in present if storage != "local" or not name.startswith(replicas)]
            if leaked := set(present) - set(re.findall(pattern, "".join(texts))):
                raise Mismatch(f"{node}: no guest refers to {leaked} on {storage}: {json.dumps(configs, indent=1)}")
        self.interrupted &= configs.keys()
        self.replicated &= configs.keys()
        if self.native:
            self.check_snapshots(configs)
        self.configs = configs
        return views

    def check_snapshots(self, configs: dict[int, str]) -> None:
        """Fails if the block storage has a snapshot that no guest lists."""
        expected, ids = set(), []
        for vmid, text in configs.items():
            for name, section in sections(text).items():
                for volume in (volumes(section) | ({} if name else unused(section))).values():
                    if volume.split(":")[0] != self.storage:
                        continue
                    file = re.split("[:/]", volume)[-1]
                    names = [name] + ["__base__"] * file.startswith("base")
                    names += ["__vzdump__"] * (vmid in self.interrupted)
                    expected |= {f"{file}@{one}" for one in names}
                    ids.append(volume)
        if leaked := set(self.native_snapshots(ids, configs)) - expected:
            raise Mismatch(f"no guest lists the snapshots {leaked}: {json.dumps(configs, indent=1)}")

    def native_snapshots(self, ids: list[str], configs: dict[int, str]) -> list[str]:
        """Each as VOLUME@NAME, from the storage's own tool. `ids` are the volumes that guests have on it."""
        node = self.nodes[0]
        if self.kind == "lvmthin":
            names = self.run(node, f"lvs --noheadings -o lv_name {self.settings['vgname']}").split()
            extra = (name for name in names if name.startswith(("snap_", "rollback_")))
            return [name.removeprefix("snap_").replace("_", "@", 1) for name in extra]
        if self.kind == "zfspool":
            names = self.run(node, f"zfs list -H -o name -t snapshot -r {self.settings['pool']}").split()
            return [name.split("/")[-1] for name in names]
        if self.kind != "rbd" or not ids:
            return []
        pool, user, conf = re.findall(r"rbd:(.*)/[^/]*:id=(.*):conf=(.*)", self.path(node, ids[0]))[0]
        rows = json.loads(self.run(node, f"rbd --conf {conf} --id {user} ls --long --format json {pool}"))
        if leaked := {row["image"] for row in rows} - set(re.split(r"[\s,:/]", "\n".join(configs.values()))):
            raise Mismatch(f"no guest refers to the images {leaked}: {json.dumps(configs, indent=1)}")
        return [f"{row['image']}@{row['snapshot']}" for row in rows if "snapshot" in row]

    def archives(self) -> dict[Path, str]:
        """The digest of each file of a backup, partial ones included."""
        found = self.directory.glob("hp?/var/lib/vz/dump/*")
        files = (file for file in found if file.suffix not in {".log", ".inherited"})
        return {file: hashlib.sha256(file.read_bytes()).hexdigest() for file in files}
