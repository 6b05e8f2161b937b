"""Every page shows HA's one verdict on a guest, with its cause and remedy."""

from audit import audit
from case import Case
from cluster import on, playground, start_node
from wait import until

HEAD = ".page-head"
NOTICE = "main .view .notice"
# The notices of the open view.
SHOWS = "[...document.querySelectorAll(given[0])].some(({ innerText }) => new RegExp(given[1], 's').test(innerText))"


class Protection(Case):
    def add(self, vmid, node, state, options=""):
        on(node, f"qm create {vmid} --memory 32 --kvm 0 --vga none {options}")
        self.addCleanup(self.destroy, vmid, node)
        on(node, f"ha-manager add vm:{vmid} --state {state}")

    def destroy(self, vmid, node):
        on("hp1", f"ha-manager remove vm:{vmid}")
        # A node that has just returned needs a moment to drop the guest from its lease.
        lines = (f"qm stop {vmid}", f"qm destroy {vmid}")
        until(f"VM {vmid} to be destroyed", lambda: [on(node, line) for line in lines], retry=AssertionError)

    def test_only_a_guest_that_would_be_recovered_is_called_protected_or_recovering(self):
        page = self.page
        self.add(530, "hp2", "started")
        self.add(531, "hp2", "ignored")
        # An IDE disk cannot be replicated.
        self.add(532, "hp3", "started", "--ide0 local:0.001")
        self.as_root("/cluster/overview")
        page.sees("Under HA 3 1 protected, 1 not protected, 1 ignored", within="main")
        page.go("/cluster/ha")
        page.sees("Need attention 1 1 not protected", "Not protected since", "ide0", within="main")
        self.assertEqual(audit(page, "ha-verdicts", "main"), [])
        page.go("/cluster/guests")
        page.sees("HA: ignored", "HA: not protected", within="main table")

        page.go("/guest/530/summary")
        page.sees("HA: protected", within=HEAD)
        on("hp1", "ha-manager set vm:530 --state stopped")
        page.sees("HA: stopped", within=HEAD)

        page.go("/guest/532/summary")
        page.sees("Running", "HA: not protected", within=HEAD)
        page.wait("the cause", SHOWS, NOTICE, "Not protected since.*ide0.*shared storage")
        self.addCleanup(start_node, "hp3")
        playground("kill", "hp3")
        page.sees("HA: blocked", within=HEAD)
        page.wait("the remedy", SHOWS, NOTICE, "HA cannot recover it from hp3.*Bring hp3 back")
        self.assertNotRegex(page.text(), "[Rr]ecovering")

    def test_a_guest_in_error_shows_the_cause_and_the_way_back(self):
        page = self.page
        on("hp1", "qm create 533 --memory 32 --kvm 0 --vga none --args=-no-such-option")
        self.addCleanup(on, "hp1", "qm destroy 533")
        on("hp1", "ha-manager add vm:533 --max_restart 0 --max_relocate 0")
        self.addCleanup(on, "hp1", "ha-manager remove vm:533")
        self.as_root("/guest/533/summary")
        page.sees("HA: error", within=HEAD)
        page.wait("the way back", SHOWS, NOTICE, "failed to start on hp1.*--state disabled")
