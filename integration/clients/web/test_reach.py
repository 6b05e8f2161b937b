"""Everything is within reach of a keyboard and of a phone. test_views.py checks each view for hidden controls."""

from audit import audit
from case import Case
from cluster import add_user, on

DIALOG = "[role=dialog]"
RULES = "[RULES]\nIN ACCEPT -p tcp -dport 1\nIN ACCEPT -p tcp -dport 2\nIN ACCEPT -p tcp -dport 3\n"


class Reach(Case):
    def focus_is(self, selector):
        """Waits until no dialog is open, and the focused element matches a selector."""
        script = "!document.querySelector(given[1]) && document.activeElement.matches(given[0])"
        self.page.wait(f"the focus on {selector}", script, selector, DIALOG)

    def test_the_focus_stays_near_what_was_moved_deleted_or_saved(self):
        page = self.page
        on("hp1", "pvecm cfg put --parents firewall/100.fw", stdin=RULES)
        self.addCleanup(on, "hp1", "pvecm cfg rm firewall/100.fw")
        self.as_root("/guest/100/firewall")
        for number in (1, 2):
            page.press(f"Move rule {number} down")
            self.focus_is(f"[aria-label='Move rule {number + 1} down']")

        page.press("Actions for IN ACCEPT -p tcp -dport 2")
        page.press("Delete", "menuitem")
        page.press("Delete", within=DIALOG)
        page.misses("port 2", within="main table")
        self.focus_is("main .table")

        # The table goes with its last row.
        on("hp1", "pveum user token add root@pam spare")
        page.go("/cluster/access/tokens")
        page.press("Actions for root@pam!spare")
        page.press("Revoke", "menuitem")
        page.press("Revoke", within=DIALOG)
        page.misses("spare", within="main")
        self.focus_is("main .card, main .table")

        on("hp1", "pvecm cfg put --parents notes/focus", stdin="old")
        self.addCleanup(on, "hp1", "pvecm cfg rm notes/focus")
        page.go("/cluster/files/notes/focus")
        page.press("Edit")
        page.fill("Content of notes/focus", "new")
        page.press("Save")
        page.sees("notes/focus was saved")
        self.focus_is("main .card")

    def test_a_phone_shows_every_column_and_action_of_a_row(self):
        page = self.page
        user = "someone.with.a.rather.long.name"
        add_user(user, "PVEDatastoreAdmin", "/storage/shared")
        self.addCleanup(on, "hp1", f"pveum user delete {user}@pve")
        self.as_root()
        for path, text in (
            ("/cluster/access/permissions", "PVEDatastoreAdmin"),
            ("/storage/hp1/shared/content/images", "1 MiB"),
        ):
            with self.subTest(path):
                page.resize("phone")
                page.go(path)
                page.sees(text, within="main table")
                table = "document.querySelector('main .table')"
                self.assertEqual(page.run(f"{table}.scrollWidth - {table}.clientWidth"), 0)
                self.assertEqual(audit(page, "phone" + path.replace("/", "-"), "main"), [])
