"""A host that QEMU emulates, with its own kernel, KVM, AppArmor and an IOMMU.

As a program, it runs a script on a host that a test has left running: emulated.py WORK/HOST SCRIPT
"""

import base64
import json
import os
import secrets
import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from hosts import ENVIRONMENT, Host, run
from wait import until

# With SVM, the host loads kvm_amd. The other flags are those of the guests' model x86-64-v2-AES.
CPU = "qemu64,+svm,+npt,+ssse3,+sse4.1,+sse4.2,+popcnt,+aes,+pclmulqdq,+rdrand"
KERNEL_OPTIONS = (
    "console=ttyS0 quiet panic=-1 net.ifnames=0 intel_iommu=on iommu=pt mitigations=off cryptomgr.notests"
    " no_timer_check tsc=reliable init_on_alloc=0 systemd.default_device_timeout_sec=900"
    " systemd.mask=modprobe@drm.service"
)
# For passthrough: 00:10.0 has an IOMMU group of its own, and 00:11.0 shares one with 00:11.1.
SPARE_DEVICES = ("edu,addr=10.0", "virtio-rng-pci,addr=11.0,multifunction=on", "virtio-rng-pci,addr=11.1")
PATIENCE_SECONDS = 900
# The agent logs each call.
JOURNAL = "journalctl --no-pager --output=short-precise --exclude-identifier=qemu-ga"
FOLLOW_JOURNAL = f"systemd-run -p StandardOutput=file:/dev/virtio-ports/journal {JOURNAL} --boot --follow --no-tail"
# How much of each script and of its output is logged.
LOGGED_CHARACTERS = 2000


def call(directory: Path, command: str, arguments: dict[str, object], seconds: float = PATIENCE_SECONDS) -> Any:
    """Calls a host's QEMU guest agent."""
    with socket.socket(socket.AF_UNIX) as agent, agent.makefile("rb") as responses:
        agent.settimeout(seconds)
        agent.connect(str(directory / "agent.sock"))
        tag = secrets.token_hex(8)
        agent.sendall(json.dumps({"execute": command, "arguments": arguments, "id": tag}).encode() + b"\n")
        # Responses to calls that timed out may come first.
        for line in responses:
            if tag.encode() in line:
                response = json.loads(line)
                if "error" in response:
                    raise OSError(f"{command}: {response['error']}")
                return response["return"]
    raise ConnectionError("the host has stopped")


def execute(directory: Path, script: str) -> subprocess.CompletedProcess[str]:
    """Runs a shell script through a host's agent."""
    environment = [f"{name}={value}" for name, value in ENVIRONMENT.items()]
    request = {"path": "/bin/sh", "arg": ["-ec", script], "env": environment, "capture-output": True}
    process = call(directory, "guest-exec", request)

    def exited() -> Any:
        status = call(directory, "guest-exec-status", process)
        return status["exited"] and status

    status = until(script, exited, PATIENCE_SECONDS, pause=0.5)
    out, err = (base64.b64decode(status.get(key, "")).decode(errors="replace") for key in ("out-data", "err-data"))
    return subprocess.CompletedProcess(script, status.get("exitcode", 255), out, err)


class Emulated(Host):
    """A VM with a copy-on-write disk. A power failure loses its page cache.

    With `icount`, its clock follows its instructions, so that no deadline depends on the caller's load. That suits only
    a single host: the clocks of several would drift apart.
    """

    patience = PATIENCE_SECONDS

    def __init__(self, number: int, work: Path, mebibytes: int, kernel_options: str = "", icount: bool = False) -> None:
        super().__init__(number, work)
        self.mebibytes, self.kernel_options, self.icount = mebibytes, kernel_options, icount
        self.image = Path(os.environ["QUORATE_HOST_IMAGE"])
        self.qemu: subprocess.Popen[bytes] | None = None
        self.configured = False
        # These logs are written at once, so they survive a power failure, a hang and an aborted test.
        self.logs = Path(os.environ["QUORATE_HOST_LOGS"], "live", self.name)
        self.logs.mkdir(parents=True, exist_ok=True)
        for name in ("console.log", "journal.log", "commands.log"):
            (self.logs / name).write_bytes(b"")
            (self.directory / name).symlink_to(self.logs / name)
        base, disk = self.image / "disk.raw", self.directory / "disk.qcow2"
        run("qemu-img", "create", "-q", "-f", "qcow2", "-F", "raw", "-b", base, disk)
        self.package_bytes = Path(os.environ["QUORATE_PACKAGE"]).stat().st_size
        if not (work / "quorate.deb").exists():
            shutil.copy(os.environ["QUORATE_PACKAGE"], work / "quorate.deb")

    def power_on(self) -> None:
        identity = f"systemd.hostname={self.name} systemd.machine_id={self.number + 1:032x}"
        command = ["qemu-system-x86_64", "-nodefaults", "-display", "none", "-serial", "stdio", "-machine", "q35"]
        command += ["-no-reboot", "-accel", "tcg", "-cpu", CPU, "-m", str(self.mebibytes)]
        command += ["-kernel", f"{self.image}/vmlinuz", "-initrd", f"{self.image}/initrd"]
        command += ["-append", f"{KERNEL_OPTIONS} {identity} {self.kernel_options}"]
        command += ["-drive", "if=none,id=root,file=disk.qcow2,cache=unsafe"]
        command += ["-drive", "if=none,id=package,file=../quorate.deb,format=raw,readonly=on"]
        command += ["-chardev", "socket,id=agent,path=agent.sock,server=on,wait=off"]
        command += ["-chardev", "file,id=journal,path=journal.log,append=on"]
        if self.icount:
            command += ["-icount", "shift=0"]
        devices = ["intel-iommu,intremap=on", "virtio-blk-pci,drive=root", "virtio-blk-pci,drive=package"]
        devices += ["virtio-serial-pci", "virtserialport,chardev=agent,name=org.qemu.guest_agent.0", *SPARE_DEVICES]
        devices.append("virtserialport,chardev=journal,name=journal")
        for index, port in enumerate(self.ports):
            command += ["-netdev", f"tap,id={port},ifname={port},script=no,downscript=no"]
            devices.append(f"virtio-net-pci,netdev={port},mac=52:54:00:00:0{index}:0{self.number},romfile=")
        for device in devices:
            command += ["-device", device]
        with (self.directory / "console.log").open("ab") as log:
            self.qemu = subprocess.Popen(command, cwd=self.directory, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self._plug_in()

    def wait_for_boot(self) -> None:
        def console() -> str:
            return (self.logs / "console.log").read_text(errors="replace")

        def responds() -> bool:
            if self.is_off():
                raise AssertionError(f"the QEMU of {self.name} has exited: {console()}")
            return bool(call(self.directory, "guest-ping", {}, 10) == {})

        until(f"the agent of {self.name}", responds, self.patience, retry=OSError, seen=console)
        self.attempt(FOLLOW_JOURNAL)
        super().wait_for_boot()
        if not self.configured:
            self._configure()
            self.sh(f"ifup eth0; head -c {self.package_bytes} /dev/vdb >/quorate.deb")
            self.configured = True

    def is_off(self) -> bool:
        return self.qemu is None or self.qemu.poll() is not None

    def cut_power(self) -> None:
        if self.qemu is not None:
            self.qemu.kill()
            self.qemu.wait()

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        self._log(f"$ {script}")
        try:
            result = execute(self.directory, script)
        except OSError as error:
            result = subprocess.CompletedProcess(script, 255, "", f"{self.name} is down: {error}")
        self._log(f"exit status {result.returncode}\n{result.stderr}{result.stdout}")
        return result

    def _log(self, text: str) -> None:
        with (self.logs / "commands.log").open("a") as log:
            print(time.strftime("%H:%M:%S", time.gmtime()), text[:LOGGED_CHARACTERS].rstrip(), file=log)

    def journal(self) -> str:
        return (self.logs / "journal.log").read_text(errors="replace") if self.is_off() else self.sh(JOURNAL)


if __name__ == "__main__":
    result = execute(Path(sys.argv[1]), sys.argv[2])
    print(result.stdout + result.stderr, end="")
    sys.exit(result.returncode)
