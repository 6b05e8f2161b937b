"""Runs the code blocks of docs/guide/scripting.md in order, in one shell."""

import os
import re
import unittest

from lab import HERE, LAB, by_token, on, remember
from nodes import run

PAGE = HERE / "../../../docs/guide/scripting.md"


@unittest.skipUnless(os.environ["GRPCURL"], "grpcurl is not installed")
class Scripting(unittest.TestCase):
    def test_the_page_leads_from_a_token_to_running_vms(self):
        work = LAB / "scripting"
        work.mkdir()
        script = "cd " + str(work) + "\n"
        for language, code in re.findall(r"^```(sh|python)\n(.*?)^```$", PAGE.read_text(), re.M | re.S):
            if language == "python":
                (work / "start_vm.py").write_text(code)
            else:
                script += code
        # The protos are not installed.
        script = script.replace("/usr/share/quorate/proto", str((HERE / "../../../proto").resolve()))
        output = run(
            "sh", "-euc", script + 'printf %s "$TOKEN" >token\n', PATH=f"{os.environ['GRPCURL']}:{os.environ['PATH']}"
        )
        remember("deploy@pve!ci", (work / "token").read_text().rsplit("=", 1)[1])

        self.assertIn("TASK OK", output)
        for node, vmid in (("hp1", 600), ("hp2", 601)):
            self.assertIn("status: running\n", on(node, f"qm status {vmid}"))
            on(node, f"qm stop {vmid}")
            (task,) = by_token().nodes(node).tasks.get(vmid=vmid, typefilter="qmstart")
            self.assertEqual((task["user"], task["status"]), ("deploy@pve!ci", "OK"))
