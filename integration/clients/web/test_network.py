"""The firewall's editor, and the addresses in the guest list."""

from case import INJECTED, MARKUP, Case
from cluster import on
from wait import until

FILE = "firewall/100.fw"


class Network(Case):
    def submit(self, action):
        self.page.click(action)
        self.page.wait("the dialog to close", "!document.querySelector('[role=dialog]')")

    def holds(self, text):
        until(f"{text!r} in {FILE}", lambda: text in on("hp1", "pvecm cfg get", FILE))

    def test_firewall_edits_keep_the_other_lines_and_never_hit_another_rule(self):
        page = self.page
        on("hp1", "pvecm cfg put", f"{FILE}.new", stdin="# by hand\n[RULES]\nnonsense\n")
        on("hp1", "pvecm cfg mv", f"{FILE}.new", FILE)
        self.addCleanup(on, "hp1", "pvecm cfg rm", FILE)
        self.as_root("/guest/100/firewall")
        page.click("Add rule")
        page.fill("Destination port", "80, 443")
        page.fill("Comment", MARKUP)
        page.click("Add")
        self.assertIn("choose tcp or udp", page.error_of("Protocol"))
        page.fill("Protocol", "tcp")
        self.submit("Add")
        page.sees(MARKUP)
        self.assertEqual(page.run(INJECTED), 0)
        page.click("Move rule 1 down")
        self.holds(f"# by hand\n[RULES]\nIN ACCEPT -p tcp -dport 80,443 # {MARKUP}\nnonsense\n")

        page.menu("Actions for nonsense", "Delete")
        on("hp1", "pvecm cfg put", FILE, stdin="[RULES]\nIN DROP\nOUT DROP\n")
        page.click("Delete")
        page.sees("nothing was saved")
        self.submit("Cancel")

        page.go("/guest/100/firewall/ipsets")
        page.click("Create IP set")
        page.fill("Name", "lan")
        self.submit("Create")
        page.click("Add address to lan")
        page.fill("Address", "192.0.2.0/24")
        self.submit("Add")
        page.click("Enable firewall")
        self.submit("Enable")
        self.holds("[RULES]\nIN DROP\nOUT DROP\n\n[IPSET lan]\n192.0.2.0/24\n\n[OPTIONS]\nenable: 1\n")

    def test_the_guest_list_has_configured_and_reported_addresses(self):
        options = "--rootfs shared:0.016 --memory 32 --net0 name=eth0,bridge=vmbr0,ip=192.0.2.70/24"
        on("hp2", f"pct create 170 shared:vztmpl/busybox.tar {options}")
        self.addCleanup(on, "hp2", "pct destroy 170 --force")
        self.as_root("/cluster/guests")
        titled = "!!document.querySelector(`td [title='${given[0]}: 192.0.2.70']`)"
        self.page.wait("the configured address", titled, "Configured")
        on("hp2", "pct start 170")
        self.page.wait("the reported address", titled, "Reported")
        self.page.sees("192.0.2.70")
