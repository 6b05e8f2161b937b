"""Access to the cluster that run-tests has started, and to the credentials that prepare.py has created."""

import json
import os
from pathlib import Path
from typing import Any

from nodes import Cluster
from proxmoxer import ProxmoxAPI  # type: ignore
from wait import PATIENCE_SECONDS, until

HERE = Path(__file__).parent
LAB = Path(os.environ["LAB"])
SECRETS = LAB / "secrets.json"
CLUSTER = Cluster(2, LAB / "nodes")
NODES = CLUSTER.names
TEMPLATE = "shared:vztmpl/busybox.tar"
IMAGE = "shared:import/counter.raw"
# The options of a VM that runs the boot sector in IMAGE.
SMALL_VM = {"memory": 16, "kvm": 0, "vga": "none"}

on = CLUSTER.on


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
