"""A node's reboot and shutdown. Its commands only create a file."""

from audit import audit
from case import Case
from cluster import LAB, playground, start_node
from wait import until

DIALOG = "[role=dialog]"


class Power(Case):
    def test_a_node_reboots_and_its_shutdown_warns_of_the_loss_of_quorum(self):
        page = self.page
        root = LAB / "nodes/hp2"
        self.as_root("/node/hp2")
        page.menu("More", "Reboot")
        page.sees("reboot_command", within=DIALOG)
        page.click("Cancel", within=DIALOG)

        config = root / "etc/quorate/node.toml"
        before = config.read_text()
        self.addCleanup(config.write_text, before)
        config.write_text(before + 'reboot_command = "touch rebooted"\npoweroff_command = "touch off"\n')
        page.menu("More", "Reboot")
        page.click("Reboot", within=DIALOG)
        page.sees("hp2 is rebooting.")
        until("the reboot command", (root / "rebooted").exists)

        self.addCleanup(start_node, "hp3")
        playground("stop", "hp3")
        page.menu("More", "Shut down")
        page.sees("would lose quorum", within=DIALOG)
        page.click("Shut down", within=DIALOG)
        page.sees("Confirm the loss of quorum.", within=DIALOG)
        self.assertFalse((root / "off").exists())
        faults = audit(page, "node-shutdown", DIALOG)
        page.click("Accept the loss of quorum", "checkbox")
        page.click("Shut down", within=DIALOG)
        page.sees("hp2 is shutting down.")
        until("the power-off command", (root / "off").exists)
        self.assertEqual(faults, [])
