"""Debian's fence_pve, as root@pam, which is its default."""

import os
import unittest
from secrets import token_hex

from lab import on, remember, start_vm
from nodes import run

AGENTS = os.environ["FENCE_AGENTS"]


@unittest.skipUnless(AGENTS, "fence_pve is not installed")
class Fence(unittest.TestCase):
    def test_a_vm_on_another_node_is_found_powered_off_and_rebooted(self):
        password = remember("root@pam", token_hex(12))
        on("hp1", "pveum passwd root@pam", stdin=password + "\n")
        start_vm("hp2", 300, "fenced")

        def fence(action, *more, status=0, password=password):
            # The agent has no option for a CA file.
            options = ["--ip=hp1", f"--password={password}", "--ssl-insecure", "--pve-node-auto"]
            options += ["--shell-timeout=60", "--power-timeout=60"]
            command = ["python", f"{AGENTS}/usr/sbin/fence_pve", *options, f"--action={action}", *more]
            return run(*command, status=status, PYTHONPATH=f"{AGENTS}/usr/share/fence")

        # `monitor` makes the calls of `list`, which fence_pve 4.12 cannot print because a VMID is a number.
        fence("monitor")
        self.assertEqual(fence("status", "--plug=101", "--vmtype=lxc"), "Status: ON\n")
        fence("off", "--plug=300", status=1, password=remember("wrong password", token_hex(12)))
        self.assertIn("status: running\n", on("hp2", "qm status 300"))

        self.assertEqual(fence("off", "--plug=300"), "Success: Powered OFF\n")
        self.assertIn("status: stopped\n", on("hp2", "qm status 300"))
        self.assertEqual(fence("status", "--plug=300", status=2), "Status: OFF\n")
        self.assertEqual(fence("on", "--plug=300"), "Success: Powered ON\n")
        self.assertEqual(fence("reboot", "--plug=300", "--method=cycle"), "Success: Rebooted\n")
        self.assertIn("status: running\n", on("hp2", "qm status 300"))
        on("hp2", "qm stop 300")
