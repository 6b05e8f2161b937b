"""Hosts for the tests: systemd-nspawn containers that boot, reboot and lose power. The caller has a private network."""

import contextlib
import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")

SUBNET = "192.0.2"
BRIDGE = "lab0"
# The exit status of systemd-nspawn when its container asks for a reboot.
REBOOT = 133
# systemd tracks its services in these hierarchies. Each container needs a subtree of its own.
HIERARCHIES = [Path("/sys/fs/cgroup", name) for name in ("", "unified", "systemd")]


def run(*command: str | Path) -> None:
    subprocess.run(command, check=True)


def until(what: str, attempt: Callable[[], T | None], seconds: float = 120) -> T:
    """Retries until `attempt` returns a true value."""
    deadline = time.monotonic() + seconds
    while not (result := attempt()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {seconds} s for {what}")
        time.sleep(0.5)
    return result


def create_network() -> None:
    """Creates the hosts' bridge, on which the caller is host 200."""
    run("ip", "link", "add", BRIDGE, "up", "type", "bridge")
    run("ip", "address", "add", f"{SUBNET}.200/24", "dev", BRIDGE)


class Host:
    """A copy-on-write Debian with the package at /quorate.deb, and with `shared` as /var/lib/vz."""

    def __init__(self, number: int, work: Path, shared: Path) -> None:
        self.name, self.address = f"hp{number}", f"{SUBNET}.{number}"
        self.directory, self.shared = work / self.name, shared
        self.root = self.directory / "root"
        self.reboots = 0
        self.nspawn: subprocess.Popen[bytes] | None = None
        self.firmware = threading.Thread()
        self.cgroups = [
            hierarchy / f"quorate-test-{os.getpid()}-{self.name}"
            for hierarchy in HIERARCHIES
            if (hierarchy / "cgroup.procs").exists()
        ]
        upper, scratch = self.directory / "upper", self.directory / "scratch"
        for directory in (self.root, upper, scratch):
            directory.mkdir(parents=True)
        layers = f"lowerdir={os.environ['QUORATE_DEBIAN']},upperdir={upper},workdir={scratch}"
        run("mount", "-t", "overlay", "-o", layers, self.name, self.root)
        self.write("/etc/hostname", f"{self.name}\n")
        self.write("/etc/machine-id", f"{number:032x}\n")
        network = f"[Match]\nName=host0\n[Network]\nAddress={self.address}/24\nLinkLocalAddressing=no\n"
        self.write("/etc/systemd/network/10-host0.network", network)
        run("systemctl", "--quiet", "--root", self.root, "enable", "systemd-networkd")

    def path(self, path: str) -> Path:
        return self.root / path.lstrip("/")

    def write(self, path: str, text: str) -> None:
        self.path(path).parent.mkdir(parents=True, exist_ok=True)
        self.path(path).write_text(text)

    def power_on(self) -> None:
        """Boots the host, and boots it again whenever it reboots."""
        self.firmware = threading.Thread(target=self._boot)
        self.firmware.start()

    def _boot(self) -> None:
        enter = "".join(f"echo $$ >{cgroup}/cgroup.procs && " for cgroup in self.cgroups)
        command = ["sh", "-c", enter + 'exec "$@"', "sh", "systemd-nspawn", "--quiet", "--boot", "--console=pipe"]
        command += ["--register=no", "--keep-unit", f"--directory={self.root}", f"--machine={self.name}"]
        command += [f"--network-bridge={BRIDGE}", "--bind=/dev/fuse", f"--bind={self.shared}:/var/lib/vz"]
        command += [f"--bind-ro={os.environ['QUORATE_PACKAGE']}:/quorate.deb"]
        while True:
            for cgroup in self.cgroups:
                cgroup.mkdir()
            with (self.directory / "console.log").open("ab") as log:
                self.nspawn = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
            status = self.nspawn.wait()
            for cgroup in self.cgroups:
                for directory, _, _ in os.walk(cgroup, topdown=False):
                    os.rmdir(directory)
            if status != REBOOT:
                return
            self.reboots += 1

    def _init(self) -> int | None:
        """The PID of the host's systemd."""
        if self.nspawn is not None:
            with contextlib.suppress(OSError):
                for child in Path(f"/proc/{self.nspawn.pid}/task/{self.nspawn.pid}/children").read_text().split():
                    if Path(f"/proc/{child}/comm").read_text().startswith("systemd\n"):
                        return int(child)
        return None

    def cut_power(self) -> None:
        """Pulls the cable, so that the dying kernel sockets tell nobody, and kills all processes."""
        while self.firmware.is_alive():
            if init := self._init():
                subprocess.run(["ip", "link", "set", f"vb-{self.name}", "down"], check=False)
                with contextlib.suppress(ProcessLookupError):
                    os.kill(init, signal.SIGKILL)
            self.firmware.join(0.5)

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        """Runs a shell command as root; it fails while the host is down."""
        init = self._init()
        if init is None:
            return subprocess.CompletedProcess(script, 255, "", f"{self.name} is down")
        command = ["nsenter", f"--target={init}", "--all", "sh", "-ec", script]
        environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root"}
        return subprocess.run(
            command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=300, check=False
        )

    def sh(self, script: str) -> str:
        """Runs a shell command, which must succeed, and returns its output."""
        result = self.attempt(script)
        if result.returncode:
            raise AssertionError(f"{self.name}: {script}: {result.stdout}{result.stderr}")
        return result.stdout

    def wait_for(self, script: str) -> None:
        until(f"{self.name}: {script}", lambda: self.attempt(script).returncode == 0)

    def journal(self) -> str:
        """The journal of all its boots."""
        command = ["journalctl", "--no-pager", "--output=short-precise", f"--root={self.root}", "--merge"]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout
