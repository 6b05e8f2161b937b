"""Access to the cluster that run-tests has started, and to the credentials that prepare.py has created."""

import json
import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

from proxmoxer import ProxmoxAPI  # type: ignore

T = TypeVar("T")

HERE = Path(__file__).parent
LAB = Path(os.environ["LAB"])
SECRETS = LAB / "secrets.json"
NODES = ("hp1", "hp2")
PATIENCE_SECONDS = 120
TEMPLATE = "shared:vztmpl/busybox.tar"
IMAGE = "shared:import/counter.raw"
# The options of a VM that runs the boot sector in IMAGE.
SMALL_VM = {"memory": 16, "kvm": 0, "vga": "none"}


def run(*command: object, stdin: str = "", status: int = 0, **environment: str) -> str:
    """Runs a program, which must exit with `status`, and returns its standard output."""
    words = [str(word) for word in command]
    done = subprocess.run(
        words,
        input=stdin,
        env={**os.environ, **environment},
        capture_output=True,
        text=True,
        timeout=3 * PATIENCE_SECONDS,
    )
    if done.returncode != status:
        raise AssertionError(f"{' '.join(words)}: exit status {done.returncode}\n{done.stdout}\n{done.stderr}")
    return done.stdout


def on(node: str, line: str, stdin: str = "") -> str:
    """Runs a command line, split at blanks, as root on a node."""
    return run("playground", "--dir", LAB / "nodes", "exec", node, "--", *line.split(), stdin=stdin)


def secrets() -> dict[str, str]:
    """Every secret that was sent to the cluster or received from it, by name."""
    known: dict[str, str] = json.loads(SECRETS.read_text()) if SECRETS.exists() else {}
    return known


def remember(name: str, secret: str) -> str:
    """Records a secret for other tests, and for the search in test_secrets.py."""
    SECRETS.write_text(json.dumps({**secrets(), name: secret}))
    return secret


def by_token(token: str = "admin@pve!tests", node: str = "hp1") -> Any:
    """A proxmoxer client that uses an API token."""
    user, name = token.split("!")
    return ProxmoxAPI(node, user=user, token_name=name, token_value=secrets()[token], timeout=PATIENCE_SECONDS)


def until(what: str, probe: Callable[[], T | None]) -> T:
    """Returns the first result of `probe` that is true."""
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not (result := probe()):
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out waiting for {what}")
        time.sleep(0.2)
    return result


def finish(api: Any, upid: str) -> Any:
    """Waits for a task, which must succeed, and returns its status."""
    task = api.nodes(upid.split(":")[1]).tasks(upid)
    until(upid, lambda: task.status.get()["status"] == "stopped")
    status = task.status.get()
    if not status["exitstatus"].startswith(("OK", "WARNINGS")):
        raise AssertionError(f"{upid}: {status['exitstatus']}\n{task.log.get()}")
    return status


def guests(api: Any) -> dict[int, Any]:
    """The guests that a client can see, by VMID."""
    return {guest["vmid"]: guest for guest in api.cluster.resources.get(type="vm")}


def start_vm(node: str, vmid: int, name: str, more: str = "") -> None:
    """Creates and starts a VM with a local disk, using the command line."""
    options = " ".join(f"--{key} {value}" for key, value in SMALL_VM.items())
    on(node, f"qm create {vmid} --name {name} {options} --virtio0 local:0,import-from={IMAGE} {more}")
    on(node, f"qm start {vmid}")


def start_container(node: str, vmid: int, name: str, more: str = "") -> None:
    """Creates and starts a container with a local volume, using the command line."""
    on(node, f"pct create {vmid} {TEMPLATE} --hostname {name} --rootfs local:0.016 --memory 32 --start {more}")
