"""The tasks of a node's own life cycle: creating, joining and leaving a cluster, and the host's boot and power-off."""

import json
import os
import shutil
import signal
import socket
import struct
import subprocess
import tempfile
import unittest
from functools import partial
from pathlib import Path

from nodes import BIN, Cluster
from wait import until

# Commands fail while a node restarts or joins.
eventually = partial(until, retry=AssertionError)


class NodeTasks(unittest.TestCase):
    def up(self, count, **environment):
        self.cluster = Cluster(count, **environment)
        self.addCleanup(self.cluster.__exit__)
        self.cluster.playground("up", "--nodes", str(count))

    def on(self, node, line):
        return self.cluster.on(node, line)

    def tasks(self, node, kind, source="archive"):
        """The tasks of a type, newest first."""
        line = f"pvesh get /nodes/{node}/tasks --typefilter {kind} --source {source} --output-format json"
        return json.loads(self.on(node, line))

    def log(self, node, kind, count=1):
        """Waits until at least `count` tasks of a type exist and the newest has finished, and returns its log."""

        def newest():
            tasks = self.tasks(node, kind, "all")
            return tasks[0] if len(tasks) >= count and tasks[0].get("endtime") else None

        task = eventually(f"the end of the newest {kind} task", newest)
        self.assertEqual(task["user"], "root@pam")
        return self.on(node, f"pvenode task log {task['upid']}")

    def start_join(self, root):
        token = json.loads(self.on("hp1", "pvecm token create -o json"))["token"]
        command = [os.path.join(BIN, "pvecm"), "--root", root, "add", self.cluster.address("hp1"), "--token", token]
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        client = self.enterContext(subprocess.Popen(command, **output))
        self.addCleanup(client.kill)
        return client

    def test_creating_joining_and_leaving_a_cluster(self):
        self.up(2)
        self.on("hp1", "pvecm create lab --dry-run")
        self.assertEqual(self.tasks("hp1", "clustercreate", "all"), [])
        created = self.on("hp1", "pvesh create /cluster/config --clustername lab")
        self.assertRegex(created, r"(?s)writing corosync.conf\n.*\nUPID:hp1:\S*:clustercreate:lab:root@pam:\n$")
        self.assertIn(created.split()[-1], self.on("hp1", "pvenode task list"))
        self.assertRaisesRegex(AssertionError, "ALREADY_IN_CLUSTER", self.on, "hp1", "pvecm create other")
        self.assertRegex(self.log("hp1", "clustercreate", 2), "TASK ERROR: cannot create cluster 'other'")

        # clusterd dies once the join is journaled, which is before corosync.conf is written.
        root = Path(self.cluster.dir, "hp2")
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(root / "run/quorate/clusterd.sock"))
            clusterd, *_ = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        self.start_join(root)
        eventually("the join to be journaled", (root / "etc/corosync/corosync.conf").exists, pause=0.002)
        os.kill(clusterd, signal.SIGKILL)
        self.assertRegex(self.log("hp2", "clusterjoin"), r"resuming after a restart of clusterd\n(.*\n)*TASK OK\n$")

        self.on("hp2", "pvecm separate --yes")
        self.assertRegex(self.log("hp2", "clusterseparate"), r"(?s)leaves the ring of cluster 'lab'.*\nTASK (OK|WARN)")
        eventually("hp2 to be missed", lambda: "hp2" not in self.on("hp1", "pvecm nodes"))
        self.on("hp1", "pvecm expected 1")
        eventually("the removal", lambda: [self.on("hp1", "pvecm delnode hp2")])
        self.assertRegex(self.log("hp1", "clusterdelnode"), r"TASK OK\n$")

        # A join outlives its client.
        client = self.start_join(root)
        self.assertTrue(any("connecting to" in line for line in client.stdout))
        client.kill()
        eventually("the second join", lambda: len(self.tasks("hp2", "clusterjoin")) == 2)
        joined = r"connecting to .*\n(.*\n)*node 'hp2' is a member of cluster 'lab'\n(WARN.*\n)*TASK (OK|WARN)"
        self.assertRegex(self.log("hp2", "clusterjoin"), joined)

    @unittest.skipUnless(shutil.which("qemu-system-x86_64"), "there is no QEMU: scripts/install-deps test")
    def test_the_power_off_and_the_boot_of_a_host(self):
        programs = self.enterContext(tempfile.TemporaryDirectory(prefix="quorate-path-"))
        systemctl = Path(programs, "systemctl")
        systemctl.write_text('#!/bin/sh\n[ "$1" = list-jobs ] && echo "1 poweroff.target start waiting"\n')
        systemctl.chmod(0o755)
        self.up(1, PATH=f"{programs}:{os.environ['PATH']}")
        small = "--memory 16 --vga none --kvm 0 --onboot 1"
        self.on("hp1", f"qm create 100 {small} --startup order=2,down=1 --start")
        self.on("hp1", f"qm create 101 {small} --startup order=1")
        self.on("hp1", "qm set 101 --lock backup")

        def reboot():
            self.cluster.playground("stop", "hp1")
            self.cluster.playground("start", "hp1")
            eventually("VM 100 to start", lambda: "running" in self.on("hp1", "qm status 100"))

        reboot()
        self.assertRegex(self.log("hp1", "stopall"), r"shutting down guest 100\n(.*\n)*WARN: guest 100 timed out")
        started = r"WARN: guest 101 failed to start at boot.*\nstarting guest 100\n(.*\n)*TASK WARNINGS: \d+\n$"
        self.assertRegex(self.log("hp1", "startall"), started)

        # Neither depends on its record.
        tasks = Path(self.cluster.dir, "hp1/var/lib/quorate/tasks")
        shutil.rmtree(tasks)
        tasks.touch()
        reboot()
        log = Path(self.cluster.dir, "hp1/var/log/quorate/guestd.log").read_text()
        self.assertEqual(log.count("guest shutdown timed out; stopped it by force"), 2, log)
