"""Debian hosts that boot systemd, reboot and lose power. The caller has private network and mount namespaces."""

import abc
import base64
import contextlib
import gzip
import os
import shutil
import signal
import subprocess
import tempfile
import threading
import unittest
from pathlib import Path

from wait import PATIENCE_SECONDS, until

# The public, cluster and migration networks, on eth0, eth1 and eth2. Host N has the address 10 + N, and the caller 1.
SUBNETS = ("192.0.2", "10.1.1", "10.1.2")
SUBNET = SUBNETS[0]
ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root", "DEBIAN_FRONTEND": "noninteractive"}
# The exit status of systemd-nspawn when its container asks for a reboot.
REBOOT = 133
CGROUPS = Path("/sys/fs/cgroup")


def run(*command: str | Path) -> None:
    subprocess.run(command, check=True)


class Host(abc.ABC):
    """A fresh Debian with only eth0 configured, no apt sources, and the package at /quorate.deb. Host 0 is `nas`."""

    # The deadline of each wait, in seconds.
    patience = PATIENCE_SECONDS

    def __init__(self, number: int, work: Path) -> None:
        self.number = number
        self.name = f"hp{number}" if number else "nas"
        self.addresses = [f"{subnet}.{10 + number}" for subnet in SUBNETS]
        self.address = self.addresses[0]
        # The caller's ends of eth0, eth1 and eth2.
        self.ports = [f"{self.name}-eth{index}" for index in range(len(SUBNETS))]
        self.directory = work / self.name
        self.directory.mkdir()

    @abc.abstractmethod
    def power_on(self) -> None:
        """Starts the boot, and does not wait for it."""

    @abc.abstractmethod
    def cut_power(self) -> None:
        """Stops the host at once, without notice to its peers."""

    @abc.abstractmethod
    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        """Runs a shell script as root, up to its first error. It fails while the host is down."""

    @abc.abstractmethod
    def journal(self) -> str:
        """The journal of all its boots."""

    def sh(self, script: str) -> str:
        """Runs a shell script, which must succeed, and returns its standard output."""
        result = self.attempt(script)
        if result.returncode:
            raise AssertionError(f"{self.name}: {script}: {result.stdout}{result.stderr}")
        return result.stdout

    def wait_for(self, script: str) -> None:
        until(self.name, lambda: self.sh(script) or True, self.patience, retry=AssertionError)

    def wait_for_boot(self) -> None:
        self.wait_for("systemctl is-active multi-user.target")

    def write(self, path: str, content: str | bytes) -> None:
        """Writes a small file."""
        packed = base64.b64encode(gzip.compress(content.encode() if isinstance(content, str) else content)).decode()
        self.sh(f"mkdir -p {Path(path).parent}; echo {packed} | base64 -d | gunzip >{path}")

    def _configure(self) -> None:
        """Writes the files that Debian's installer would."""
        self.write("/etc/hostname", f"{self.name}\n")
        self.write("/etc/hosts", f"127.0.0.1 localhost\n{self.address} {self.name}\n")
        self.write("/etc/apt/sources.list", "")
        self.write("/etc/network/interfaces", f"auto eth0\niface eth0 inet static\n    address {self.address}/24\n")

    def _plug_in(self) -> None:
        """Connects the ports to their networks, once they exist."""
        for index, port in enumerate(self.ports):
            self._connect(port, f"lab{index}")

    def _connect(self, port: str, bridge: str) -> None:
        command = ["ip", "link", "set", port, "master", bridge, "up"]
        console = self.directory / "console.log"
        until(port, lambda: subprocess.run(command, capture_output=True).returncode == 0, seen=console.read_text)


class Container(Host):
    """A systemd-nspawn container on a copy-on-write root. `options` are further arguments of systemd-nspawn."""

    def __init__(self, number: int, work: Path, *options: str) -> None:
        super().__init__(number, work)
        self.options = options
        self.root = self.directory / "root"
        self.reboots = 0
        self.nspawn: subprocess.Popen[bytes] | None = None
        self.firmware = threading.Thread()
        # Debian 13's systemd needs cgroup v2, so the v1 hierarchies of a hybrid host are hidden.
        if (CGROUPS / "unified/cgroup.procs").exists():
            run("mount", "--bind", CGROUPS / "unified", CGROUPS)
        self.cgroup = CGROUPS / f"quorate-test-{os.getpid()}-{self.name}"
        upper, scratch = self.directory / "upper", self.directory / "scratch"
        for directory in (self.root, upper, scratch):
            directory.mkdir()
        layers = f"lowerdir={os.environ['QUORATE_HOST_IMAGE']},upperdir={upper},workdir={scratch}"
        run("mount", "-t", "overlay", "-o", layers, self.name, self.root)
        self.write("/etc/machine-id", f"{number + 1:032x}\n")
        self._configure()

    def path(self, path: str) -> Path:
        return self.root / path.lstrip("/")

    def write(self, path: str, content: str | bytes) -> None:
        """Writes a file of the root file system, also while the host is down."""
        self.path(path).parent.mkdir(parents=True, exist_ok=True)
        self.path(path).write_bytes(content.encode() if isinstance(content, str) else content)

    def power_on(self) -> None:
        self.firmware = threading.Thread(target=self._boot)
        self.firmware.start()

    def _boot(self) -> None:
        """Boots the host, and boots it again whenever it reboots."""
        command = ["sh", "-c", f'echo $$ >{self.cgroup}/cgroup.procs && exec "$@"', "sh", "systemd-nspawn"]
        command += ["--quiet", "--boot", "--console=pipe", "--register=no", "--keep-unit", "--bind=/dev/fuse"]
        # A real host allows it, and guestd checks QEMU's files for write errors with it.
        command += ["--system-call-filter=pidfd_getfd"]
        command += [f"--directory={self.root}", f"--machine={self.name}", *self.options]
        command += [f"--network-veth-extra={port}:eth{index}" for index, port in enumerate(self.ports)]
        command += [f"--bind-ro={os.environ['QUORATE_PACKAGE']}:/quorate.deb"]
        environment = {**ENVIRONMENT, "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1"}
        while True:
            self.cgroup.mkdir()
            with (self.directory / "console.log").open("ab") as log:
                self.nspawn = subprocess.Popen(
                    command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
                )
            try:
                self._plug_in()
            finally:
                status = self.nspawn.wait()
                for directory, _, _ in os.walk(self.cgroup, topdown=False):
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
        while self.firmware.is_alive():
            if init := self._init():
                # The kernel would otherwise reset the connections of the killed processes.
                for port in self.ports:
                    subprocess.run(["ip", "link", "set", port, "down"], check=False)
                with contextlib.suppress(ProcessLookupError):
                    os.kill(init, signal.SIGKILL)
            self.firmware.join(0.5)

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        init = self._init()
        if init is None:
            return subprocess.CompletedProcess(script, 255, "", f"{self.name} is down")
        command = ["nsenter", f"--target={init}", "--all", "sh", "-ec", script]
        return subprocess.run(
            command, env=ENVIRONMENT, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=600, check=False
        )

    def journal(self) -> str:
        command = ["journalctl", "--no-pager", "--output=short-precise", f"--root={self.root}", "--merge"]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout


class Lab(unittest.TestCase):
    """Tests that share the three networks, the directory `work` and the hosts that they boot."""

    work: Path

    @classmethod
    def setUpClass(cls) -> None:
        cls.work = Path(tempfile.mkdtemp(prefix="quorate-hosts-"))
        cls.addClassCleanup(cls.work.rmdir)
        run("mount", "-t", "tmpfs", "quorate-hosts", cls.work)
        cls.addClassCleanup(run, "umount", "--recursive", cls.work)
        for index, subnet in enumerate(SUBNETS):
            run("ip", "link", "add", f"lab{index}", "address", f"02:00:00:00:00:0{index}", "up", "type", "bridge")
            cls.addClassCleanup(run, "ip", "link", "delete", f"lab{index}")
            run("ip", "address", "add", f"{subnet}.1/24", "dev", f"lab{index}")

    @classmethod
    def boot(cls, *hosts: Host) -> None:
        """Boots hosts. After the last test, their logs are saved and their power is cut."""
        for host in hosts:
            cls.addClassCleanup(host.cut_power)
            cls.addClassCleanup(cls._save_logs, host)
            host.power_on()
        # Cleanups run in reverse order, so this precedes all of the above.
        cls.addClassCleanup(cls._hold)
        for host in hosts:
            host.wait_for_boot()

    @classmethod
    def _hold(cls) -> None:
        if os.environ.get("QUORATE_HOLD") == "1":
            pid = os.getpid()
            print(f"\nthe hosts in /proc/{pid}/root{cls.work} keep running until `kill -CONT {pid}`")
            resumed = threading.Event()
            signal.signal(signal.SIGCONT, lambda *_: resumed.set())
            resumed.wait()

    @classmethod
    def _save_logs(cls, host: Host) -> None:
        logs = Path(os.environ["QUORATE_HOST_LOGS"], cls.__name__)
        logs.mkdir(parents=True, exist_ok=True)
        shutil.copy(host.directory / "console.log", logs / f"{host.name}.console")
        (logs / f"{host.name}.log").write_text(host.journal())
