"""Root's access to the cluster that run-tests has started."""

import os
import shlex
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from webdriver import PATIENCE_SECONDS

LAB = Path(os.environ["LAB"])
NODES = ("hp1", "hp2", "hp3")
PASSWORD = "correct horse"
# That of the system account on hp1.
ROOT_PASSWORD = "host secret"
# The boot sector that echoes its input, as a disk image on this computer.
ECHO_IMAGE = LAB / "echo.raw"


def playground(*arguments: str, stdin: str = "") -> str:
    """Runs `playground`, which must succeed, and returns its standard output."""
    command = ["playground", *arguments]
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=3 * PATIENCE_SECONDS)
    if done.returncode != 0:
        raise AssertionError(f"{shlex.join(command)}: exit status {done.returncode}\n{done.stdout}{done.stderr}")
    return done.stdout


def on(node: str, line: str, *more: str, stdin: str = "") -> str:
    """Runs a command on a node. `line` is split at blanks; `more` are further arguments."""
    return playground("exec", node, "--", *line.split(), *more, stdin=stdin)


def until(what: str, holds: Callable[[], object]) -> None:
    """Waits for a condition."""
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not holds():
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out waiting for {what}")
        time.sleep(0.3)


def add_user(user: str, role: str, path: str = "/") -> None:
    """Creates a user with PASSWORD and a role."""
    on("hp1", f"pveum user add {user}@pve --password", PASSWORD)
    on("hp1", f"pveum acl modify {path} --users {user}@pve --roles {role}")


def shared_directory(name: str) -> Path:
    """Creates a directory that every node has as `/NAME`."""
    (LAB / name).mkdir()
    for node in NODES:
        (LAB / "nodes" / node / name).symlink_to(LAB / name)
    return LAB / name


def start_node(node: str) -> None:
    """Starts a node unless it runs, and waits until it can write to the config store."""
    playground("start", node)

    def writes() -> bool:
        try:
            on(node, "pvecm cfg put --parents notes/started", stdin=node)
        except AssertionError:
            return False
        return True

    until(f"{node} to rejoin", writes)
