"""Root's access to the cluster that run-tests has started."""

import os
from pathlib import Path

from nodes import Cluster
from wait import until

LAB = Path(os.environ["LAB"])
CLUSTER = Cluster(3, LAB / "nodes")
NODES = CLUSTER.names
PASSWORD = "correct horse"
# That of the nodes' system account, which populate.py sets before the tests begin.
ROOT_PASSWORD_FILE = LAB / "root-password"
ROOT_PASSWORD = ROOT_PASSWORD_FILE.read_text() if ROOT_PASSWORD_FILE.exists() else ""
# The boot sector that echoes its input, as a disk image on this computer.
ECHO_IMAGE = LAB / "echo.raw"

on, playground, shared_directory = CLUSTER.on, CLUSTER.playground, CLUSTER.shared_directory


def add_user(user: str, role: str, path: str = "/") -> None:
    """Creates a user with PASSWORD and a role."""
    on("hp1", f"pveum user add {user}@pve --password", PASSWORD)
    on("hp1", f"pveum acl modify {path} --users {user}@pve --roles {role}")


def start_node(node: str) -> None:
    """Starts a node unless it runs, and waits until it can write to the config store."""
    playground("start", node)
    write = "pvecm cfg put --parents notes/started"
    until(f"{node} to rejoin", lambda: [on(node, write, stdin=node)], retry=AssertionError)
