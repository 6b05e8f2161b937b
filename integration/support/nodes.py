"""The cluster fixture of all Python tests: a playground, driven through the command line."""

import json
import os
import shlex
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Self

from wait import PATIENCE_SECONDS

BIN = os.environ.get("QUORATE_BIN_DIR", "")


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
        raise AssertionError(f"{shlex.join(words)}: exit status {done.returncode}\n{done.stdout}\n{done.stderr}")
    return done.stdout


class Cluster:
    """The nodes hp1 to hpCOUNT. As a context, it starts them, forms a cluster, and removes them at its end.

    With `directory`, it is a handle to a playground that `lab.sh` has started and will remove.
    """

    def __init__(self, count: int, directory: Path | None = None, **environment: str) -> None:
        self.names = tuple(f"hp{number}" for number in range(1, count + 1))
        self.environment = environment
        self.dir = str(directory or tempfile.mkdtemp(prefix="quorate-py-"))

    def __enter__(self) -> Self:
        self.playground("up", "--real-time", "--nodes", str(len(self.names)))
        try:
            self.form("python")
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.playground("down")
        shutil.rmtree(self.dir, ignore_errors=True)

    def form(self, name: str, *options: str) -> list[str]:
        """Runs `pvecm create` on hp1 and joins the other nodes. Returns their join tokens."""
        self.pvecm("hp1", "create", name, *options)
        tokens = []
        for node in self.names[1:]:
            tokens.append(json.loads(self.pvecm("hp1", "token", "create", "-o", "json"))["token"])
            self.pvecm(node, "add", self.address("hp1"), "--token", tokens[-1])
        return tokens

    def prepare_for_guests(self) -> None:
        """In a playground of `lab.sh`: gives each node the bridge vmbr0."""
        for node in self.names:
            self.on(node, "ip -batch -", stdin="link add vmbr0 type bridge\nlink set vmbr0 up\n")

    def shared_directory(self, name: str) -> Path:
        """In a playground of `lab.sh`: creates a directory beside it that every node has as `/NAME`."""
        shared = Path(self.dir).parent / name
        shared.mkdir()
        for node in self.names:
            Path(self.dir, node, name).symlink_to(shared)
        return shared

    def playground(self, *arguments: str, stdin: str = "") -> str:
        """Runs `playground`, which must succeed, and returns its standard output."""
        program = os.path.join(BIN, "playground")
        return run(program, "--dir", self.dir, *arguments, stdin=stdin, status=0, **self.environment)

    def on(self, node: str, line: str, *more: str, stdin: str = "") -> str:
        """Runs a command on a node. `line` is split at blanks; `more` are further arguments."""
        return self.playground("exec", node, "--", *line.split(), *more, stdin=stdin)

    def pvecm(self, node: str, *arguments: str, stdin: str = "") -> str:
        """Runs `pvecm` on a node."""
        return self.on(node, "pvecm", *arguments, stdin=stdin)

    def qm(self, node: str, *arguments: str) -> str:
        """Runs `qm` on a node."""
        return self.on(node, "qm", *arguments)

    def catch_up(self, node: str) -> None:
        """Waits until a node's replica shows every write that any node has acknowledged."""
        self.pvecm(node, "cfg", "get", "corosync.conf", "--linearizable")

    def address(self, node: str) -> str:
        """A node's IP address."""
        nodes = json.loads(Path(self.dir, "playground.json").read_text())["nodes"]
        return next(str(known["address"]) for known in nodes if known["name"] == node)

    def credentials(self, node: str) -> dict[str, str]:
        """The address of a node's gateway, the cluster's CA, and the node's own certificate and key."""
        state, ca = Path(self.dir, node, "var/lib/quorate/gatewayd"), Path(self.dir, "ca.pem")
        ca.write_text(self.pvecm(node, "cfg", "get", "pve-root-ca.pem"))
        return {
            "target": f"{self.address(node)}:8006",
            "ca": str(ca),
            "cert": str(state / "node.pem"),
            "key": str(state / "node.key"),
        }
