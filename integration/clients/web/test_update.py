"""A rolling update that fails, pauses and reboots the node that serves the page; the floating address."""

import json

from audit import audit
from case import Case
from cluster import LAB, on, playground, start_node
from wait import until

DIALOG = "[role=dialog]"
PROGRESS = "table[aria-label='Progress of each node']"


class Update(Case):
    def configure(self, node, **settings):
        path = LAB / "nodes" / node / "etc/quorate/node.toml"
        before = path.read_text()
        self.addCleanup(path.write_text, before)
        path.write_text(before + "".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items()))

    def test_an_update_is_followed_through_a_failure_a_pause_and_a_reboot(self):
        page = self.page
        self.tolerated.append("net::ERR_")
        fixed, finish, reboot = (LAB / name for name in ("fixed", "finish", "reboot"))
        self.addCleanup(finish.touch)
        script = f"test -e {fixed} || {{ echo '<b>no mirror'; exit 3; }}; until test -e {finish}; do sleep 0.2; done"
        self.configure("hp2", update_command=script)
        self.configure("hp1", update_command="true", update_reboot="always", reboot_command=f"touch {reboot}")
        self.as_root("/cluster/update")
        page.click("Plan an update")
        page.sees("update_command", within=DIALOG)
        self.assertFalse(page.has("Start update"))
        faults = audit(page, "update-plan", DIALOG)
        page.click("hp3", "checkbox")
        page.click("Start update")

        page.sees("hp2 Failed at: Update", "hp1 Waiting", "Fix the cause and retry", "<b>no mirror")
        faults += audit(page, "update-failed", "main .view")
        fixed.touch()
        page.click("Retry and resume")
        page.sees("hp2 Running its update command", within=PROGRESS)
        page.click("Pause")
        page.sees("Pausing after this step")
        finish.touch()
        page.sees("Paused.")
        page.picture("update-paused")
        page.click("Resume")

        page.sees("hp2 Updated", "hp1 Rebooting", within=PROGRESS)
        page.picture("update-running")
        until("the reboot command", reboot.exists)
        self.addCleanup(start_node, "hp1")
        playground("stop", "hp1")
        page.sees("The update does not depend on this page", "hp1 Rebooting")
        page.picture("update-rebooting")
        playground("start", "hp1")
        page.sees("Finished.", "hp1 Updated and rebooted", "2 of 2 nodes updated")
        page.picture("update-finished")
        page.click("Task log")
        page.sees("Rolling update", "2 of 2 nodes updated", within=DIALOG)
        page.click("Close")

        fixed.unlink()
        page.click("Plan an update")
        # The plan moves the checkboxes down when it arrives.
        page.sees("update_command", within=DIALOG)
        page.click("hp3", "checkbox")
        page.click("Start update")
        self.addCleanup(on, "hp1", "pvecm maintenance disable hp2")
        page.sees("hp2 Failed at: Update")
        page.click("Cancel update")
        page.click("Cancel update", within=DIALOG)
        page.sees("Cancelled.", "hp1 Skipped")
        self.assertEqual(faults, [])

    def test_the_page_follows_the_floating_address(self):
        page = self.page
        self.tolerated.append("net::ERR_")
        own = json.loads((LAB / "nodes/playground.json").read_text())["nodes"][0]["address"]
        address = own.rsplit(".", 1)[0] + ".100"
        self.as_root("/cluster/nodes")
        page.click("Set address")
        page.fill("IPv4 address", address)
        page.click("Save")
        self.assertIn("prefix length", page.error_of("IPv4 address"))
        faults = audit(page, "address-form", DIALOG)
        page.fill("IPv4 address", f"{address}/24")
        page.click("Save")
        self.addCleanup(on, "hp1", "pvecm floating-address remove")
        page.sees("Holder", "Candidate")
        faults += audit(page, "address", "main .view")

        page.click(f"Continue on {address}", "link")
        page.wait("the floating address", "location.hostname === given[0]", address)
        held = r"/Held by (hp\d)/.exec(probe.text('main'))?.[1]"
        holder = page.wait("the holder", f"((h) => h && probe.text('header').includes('via ' + h) && h)({held})")
        page.sees(f"via {holder}", "root@pam", within="header")
        # The address leaves a node in maintenance without closing the page's connection.
        page.run("window.sameDocument = true")
        on("hp1", f"pvecm maintenance enable {holder}")
        self.addCleanup(on, "hp1", f"pvecm maintenance disable {holder}")
        page.misses(f"via {holder}", within="header")
        page.sees(f"{holder} Last resort", "Quorate 3 of 3 votes", "root@pam")
        self.assertTrue(page.run("window.sameDocument"))

        self.as_root("/cluster/nodes")
        page.click("Remove address")
        page.click("Remove")
        page.sees("No floating address")
        self.assertEqual(faults, [])
