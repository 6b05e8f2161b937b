"""Affinity rules, failover capacity, explanations, maintenance and rebalancing."""

import json

from audit import audit
from browser import ESCAPE
from case import Case
from cluster import on
from wait import until

HEAD, TREE, DIALOG = ".page-head", "[aria-label=Resources]", "[role=dialog]"
RULES = "table[aria-label='HA rules']"
CONTRADICTION = """\
resource-affinity: together
\taffinity positive
\tresources ct:103,vm:300

resource-affinity: apart
\taffinity negative
\tresources ct:103,vm:300
"""


class Placement(Case):
    def setUp(self):
        super().setUp()
        self.faults = []

    def check(self, name, within="main .view"):
        self.page.settle()
        self.faults += audit(self.page, name, within)

    def start_vm(self, vmid, node, memory=32):
        on(node, f"qm create {vmid} --name idle{vmid} --memory {memory} --kvm 0 --vga none")
        self.addCleanup(lambda: on(self.node_of(vmid), f"qm destroy {vmid} --purge"))
        self.addCleanup(lambda: on(self.node_of(vmid), f"qm stop {vmid}"))
        on(node, f"qm start {vmid}")

    def node_of(self, vmid):
        guests = json.loads(on("hp1", "pvesh get /cluster/resources --type vm --output-format json"))
        return next(guest["node"] for guest in guests if guest["vmid"] == vmid)

    def test_rules_decide_where_a_container_may_run(self):
        page = self.page
        self.start_vm(300, "hp2")
        self.as_root("/guest/103/summary")
        page.menu("More", "High availability")
        page.click("Add to HA")
        self.addCleanup(on, "hp2", "pct stop 103")
        self.addCleanup(self.leave_ha, "ct:103")
        page.sees("Running", within=HEAD)
        # A container's protection also depends on the host's watchdog.
        page.wait("HA's verdict", "/HA: (not )?protected/.test(probe.text(given[0]))", HEAD)

        page.go("/cluster/ha")
        page.click("Create rule")
        page.fill("Name", "pinned")
        page.click("Create")
        self.assertIn("at least one guest", page.text(DIALOG))
        page.click("103 (resolver)", "checkbox")
        page.click("hp2", "checkbox")
        page.click("Run only on these nodes", "checkbox")
        self.check("rule", DIALOG)
        page.click("Create")
        page.sees("pinned Only on hp2 103 (resolver) In force", within=RULES)
        self.assertRegex(on("hp1", "pvecm cfg get ha/rules.cfg"), r"(?s)node-affinity: pinned.*ct:103.*strict 1")

        page.go("/cluster/overview")
        page.sees("If hp2 fails, 1 HA guest cannot be recovered")
        page.picture("capacity-warning")
        page.click("Show the plans", "link")
        page.sees("No place for 1 of 1 HA guest")
        self.check("capacity")
        page.click("Plan for hp2")
        page.sees("103 (resolver)", "Nowhere", "'pinned'", within=DIALOG)
        page.picture("recovery-plan")
        page.type(ESCAPE)
        page.go("/guest/103/placement")
        page.sees("It is well placed on hp2", "hp1 Excluded", "'pinned' does not permit it")
        page.picture("why-here")
        page.click("Migrate")
        page.sees("Not possible", "'pinned' does not permit it", within=DIALOG)
        self.assertFalse(page.has("Migrate"))
        page.picture("migrate-excluded")
        page.click("Cancel")

        page.go("/node/hp2/summary")
        page.click("Start maintenance")
        page.sees("1 guest fits on no other node", "300 (idle300)", within=DIALOG)
        page.click("Start maintenance")
        self.assertIn("Choose", page.error_of("Guests that fit nowhere"))
        self.check("maintenance-plan", DIALOG)
        page.click("Cancel")
        page.menu("More", "Drain")
        page.sees("nothing would be migrated", within=DIALOG)
        self.assertFalse(page.has("Drain"))
        page.picture("drain-blocked")
        page.click("Cancel")

        page.go("/cluster/ha")
        page.menu("Actions for pinned", "Edit")
        page.click("hp3", "checkbox")
        page.fill("Priority of hp2", "2")
        page.click("Save")
        page.sees("Only on hp2 (2), hp3", within=RULES)
        page.go("/guest/103/placement")
        page.click("After a failure")
        page.sees("If hp2 fails, HA's plan has a place for it on hp3")
        page.go("/cluster/ha")
        page.menu("Actions for pinned", "Disable")
        page.sees("Disabled", within=RULES)
        page.menu("Actions for pinned", "Delete")
        page.click("Delete")
        page.sees("No rules")

        # Only an edit of the file can store rules that contradict each other.
        on("hp1", "ha-manager add vm:300")
        self.addCleanup(self.leave_ha, "vm:300")
        on("hp1", "pvecm cfg put ha/rules.cfg", stdin=CONTRADICTION)
        self.addCleanup(on, "hp1", "pvecm cfg put ha/rules.cfg")
        page.sees("Not in force", "'together'", "'apart'", within=RULES)
        self.check("rule-conflict")
        page.menu("Actions for apart", "Disable")
        page.sees("In force", "Disabled", within=RULES)
        page.menu("Actions for apart", "Edit")
        page.click("Enabled", "checkbox")
        page.click("Save")
        page.sees("'together'", within=f"{DIALOG} footer")
        self.assertEqual(self.faults, [])

    def leave_ha(self, sid):
        on("hp1", f"ha-manager remove {sid}")
        until(f"{sid} to leave HA", lambda: sid not in on("hp2", "ha-manager status"))

    def test_guests_leave_for_a_maintenance_return_and_are_rebalanced(self):
        page = self.page
        for vmid in (301, 302):
            self.start_vm(vmid, "hp3", memory=128)
        self.as_root("/node/hp3/summary")
        page.click("Start maintenance")
        page.sees("301 (idle301)", "302 (idle302)", "1 stopped guest stays", within=DIALOG)
        page.click("Start maintenance")
        self.addCleanup(on, "hp1", "pvecm maintenance disable hp3")
        page.sees("hp3 is drained: no guest runs on it", "Moved")
        page.sees("Maintenance", within=TREE)
        self.assertNotIn("hp3", (self.node_of(301), self.node_of(302)))
        self.check("maintenance")
        page.click("End maintenance")
        page.click("End maintenance", within=DIALOG)
        page.misses("Maintenance", within="main .view")
        page.misses("Maintenance", within=TREE)
        until("the guests to return", lambda: self.node_of(301) == self.node_of(302) == "hp3")
        until("the return to end", lambda: "no node is in maintenance" in on("hp1", "pvecm maintenance status"))

        page.go("/cluster/placement")
        page.click("Edit options")
        page.choose("Continuous rebalancing", "Migrates all")
        page.click("Save")
        self.assertIn("needs configured or measured load", page.error_of("HA compares nodes by"))
        self.check("placement-options", DIALOG)
        page.choose("Continuous rebalancing", "Off")
        page.choose("HA compares nodes by", "Configured")
        page.click("Save")
        self.addCleanup(on, "hp1", "pvecm cfg put datacenter.cfg")
        page.misses("Placement options")
        self.assertIn("crs: ha=static\n", on("hp1", "pvecm cfg get datacenter.cfg"))
        # The proposal follows the options and the guests by itself.
        page.sees("1 migration would reduce the imbalance")
        on("hp3", "qm stop 302")
        page.sees("No migration would even out the load")
        on("hp3", "qm start 302")
        page.sees("1 migration would reduce the imbalance")
        page.picture("rebalancing")
        page.click("Apply")
        page.click("Apply", within=DIALOG)
        page.sees("Finished with 1 migration")
        page.picture("rebalanced")
        self.assertNotEqual(self.node_of(301), self.node_of(302))
        self.assertEqual(self.faults, [])
