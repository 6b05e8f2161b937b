"""Finding guests and acting on them: search, URLs, filters, bulk actions, and a container's console."""

from browser import ENTER
from case import Case
from cluster import on
from consoles import TERMINAL, connected
from wait import until


class Navigation(Case):
    def test_the_keyboard_finds_a_guest_and_every_view_has_a_url(self):
        page = self.page
        self.as_root()
        page.type("/")
        page.sees("Create VM", within="[role=listbox]")
        page.type("runner")
        page.sees("ci-runner", within="[role=listbox]")
        page.type(ENTER)
        page.sees("101 (ci-runner)", within="h1")
        page.click("Hardware", "link")
        page.reload()
        page.sees("101 (ci-runner)", "vmbr0", within="main")
        self.assertEqual(page.run("location.hash"), "#/guest/101/hardware")
        page.go("/guest/100")
        page.sees("100 (shop)", within="h1")

    def test_a_change_on_another_node_shows_without_a_reload(self):
        self.as_root("/cluster/guests")
        self.page.sees("ci-runner", within="main table")
        self.addCleanup(on, "hp2", "qm set 101 --name ci-runner")
        on("hp2", "qm set 101 --name renamed")
        self.page.sees("renamed", within="main table")

    def test_filtered_guests_start_together_and_a_container_has_a_terminal(self):
        page = self.page
        self.addCleanup(on, "hp1", "qm stop 100")
        self.addCleanup(on, "hp2", "pct stop 103")
        self.as_root("/cluster/guests")
        page.fill("Filter guests", "tag:prod")
        page.sees("2 of 4 guests")
        page.click("Select all", "checkbox")
        page.click("Start")
        page.sees("shop", "resolver", within="[role=dialog]")
        page.click("Start*")
        until("both to run", lambda: all("running" in on("hp1", line) for line in ("qm status 100", "pct status 103")))
        self.assertIn("stopped", on("hp2", "qm status 101"))

        page.go("/guest/103/console")
        page.reload()
        connected(page)
        page.type(f"echo $((6 * 7))$(busybox hostname){ENTER}")
        page.sees("42resolver", within=TERMINAL)
