"""The package's preinst rejects an upgrade beside a release before 0.2.1, and no other."""

import json
import os
import socket
import subprocess
import tempfile
import unittest
from pathlib import Path

PREINST = Path(__file__).resolve().parents[3] / "services/node/debian/preinst"
# Prints the file of the node that the last argument names; a node without one does not respond.
PVECM = """#!/bin/sh
for last; do :; done
cat "$QUORATE_ROOT/$last"
"""


def levels(local, cluster):
    return {"state": "synchronised", "local_level": local, "cluster_level": cluster}


class Preinst(unittest.TestCase):
    def setUp(self):
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (self.root / "pvecm").write_text(PVECM)
        (self.root / "pvecm").chmod(0o755)
        (self.root / "nodes").write_text(json.dumps([{"path": f"nodes/hp{n}"} for n in (1, 2, 3)]))

    def preinst(self, action="upgrade", **statuses):
        for name in ("status", "hp1", "hp2", "hp3"):
            (self.root / name).unlink(missing_ok=True)
        for name, status in statuses.items():
            (self.root / name).write_text(json.dumps(status, indent=2))
        env = {"PATH": f"{self.root}:{os.environ['PATH']}", "QUORATE_ROOT": str(self.root)}
        done = subprocess.run(["sh", PREINST, action], env=env, capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, 1 if done.stderr else 0)
        return done.stderr

    def test_a_stopped_node_and_a_cluster_of_the_previous_release_are_upgraded(self):
        self.assertEqual(self.preinst(), "")
        self.assertEqual(self.preinst(status=levels(3, 3)), "")
        self.assertEqual(self.preinst(status=levels(4, 3)), "")

    def test_an_absent_node_does_not_count_as_old(self):
        self.assertEqual(self.preinst(status=levels(3, 1), hp1=levels(3, 1), hp2=levels(3, 1)), "")

    def test_an_older_node_is_named_with_the_way_out(self):
        for old in (levels(2, 2), {"state": "synchronised"}):
            self.assertRegex(self.preinst(status=old), "this node runs release 0.2.0 .* to 0.2.1 first")
            self.assertIn("node 'hp3' runs", self.preinst(status=levels(3, 1), hp1=levels(3, 1), hp3=old))
            self.assertEqual(self.preinst("abort-upgrade", status=old), "")

    def test_only_an_older_feeder_is_rejected(self):
        path = self.root / "run/quorate/ha-watchdog"
        path.parent.mkdir(parents=True)
        self.enterContext(socket.socket(socket.AF_UNIX)).bind(str(path))
        self.assertIn("reboot this node", self.preinst())
        os.link(path, f"{path}.2")
        self.assertEqual(self.preinst(), "")
