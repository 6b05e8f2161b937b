"""Every view and the main dialogs: they load, pass axe-core in both themes, and fit a phone and a tablet."""

from audit import audit, violations
from browser import ESCAPE
from case import Case, url_of
from cluster import on

# One page of each kind. Their tabs, and the tabs within those, are found by following links.
PAGES = ["/cluster/overview", "/guest/100", "/node/hp2", "/storage/hp1/shared", "/pool/dev"]
# Views that no tab leads to, and those that differ for a container or a template.
OTHERS = [
    "/account",
    "/console/100",
    "/cluster/files/corosync.conf",
    "/guest/102/summary",
    "/guest/103/summary",
    "/guest/103/hardware",
    "/guest/103/options",
    "/guest/999",
]
TABS = "[...document.querySelectorAll('main nav.tabs a:not([aria-current])')].map((link) => link.hash.slice(1))"
CURRENT = "[...document.querySelectorAll('main nav.tabs a[aria-current]')].at(-1)?.hash.slice(1)"
ERRORS = "[...document.querySelectorAll('main .notice.bad')].map((notice) => notice.innerText)"
# A view, and the buttons and menu items that open a dialog in it.
DIALOGS = [
    ("/cluster/nodes", "Search"),
    ("/cluster/nodes", "Create", "Create VM"),
    ("/cluster/nodes", "Create", "Create container"),
    ("/cluster/nodes", "Add node"),
    ("/cluster/access", "Add user"),
    ("/cluster/backup", "Create job"),
    ("/cluster/storage", "Add storage"),
    ("/cluster/notifications", "Add matcher"),
    ("/node/hp2/certificates", "Upload certificate"),
    ("/guest/100/tasks", "Migrate"),
    ("/guest/100/tasks", "More", "Clone"),
    ("/guest/100/tasks", "More", "Back up now"),
    ("/guest/100/tasks", "More", "High availability"),
]


class Views(Case):
    def test_every_view_is_accessible_and_fits_small_screens(self):
        page = self.page
        on("hp1", "qm start 100")
        self.addCleanup(on, "hp1", "qm stop 100")
        self.as_root()
        page.settle()
        page.click("Tasks*", within="[aria-label='Task panel']")
        faults = audit(page, "frame")
        page.click("Tasks*", within="[aria-label='Task panel']")
        paths, visited = PAGES + OTHERS, []
        for path in paths:
            page.go(path)
            page.settle()
            visited.append(page.run(CURRENT))
            if path not in OTHERS:
                paths += [tab for tab in page.run(TABS) if tab not in paths + visited]
            faults += [f"{path}: {error}" for error in page.run(ERRORS)]
            # The title and the tabs are the same throughout a page.
            faults += audit(page, path[1:].replace("/", "-"), "main" if path in PAGES + OTHERS else "main .view")
        self.assertFalse(faults)
        self.assertLessEqual({"/cluster/ha", "/cluster/access/tokens", "/guest/100/console"}, set(paths))

    def test_the_login_and_the_dialogs_are_accessible(self):
        page = self.page
        page.open(url_of("hp1"))
        page.sees("User name")
        faults = audit(page, "login")
        self.as_root()
        for path, *names in DIALOGS:
            page.go(path)
            (page.menu if len(names) == 2 else page.click)(*names)
            page.wait(names[-1], "document.querySelector('[role=dialog]')")
            page.settle()
            faults += audit(page, "dialog-" + names[-1].lower().replace(" ", "-"), "[role=dialog]")
            page.type(ESCAPE)
            page.wait("the dialog to close", "!document.querySelector('[role=dialog]')")
        self.assertFalse(faults)

    def test_the_checks_notice_faults(self):
        page = self.page
        page.open(url_of("hp1"))
        page.sees("User name")
        markup = '<input><p style="color: red">red</p><img alt="" src="https://hp2:8006/icon.svg">'
        page.run("document.querySelector('main').insertAdjacentHTML('beforeend', given[0])", markup)
        self.assertRegex("\n".join(violations(page, "main")), "^label: <input>")
        complaints = "\n".join(page.complaints())
        self.assertIn("style-src", complaints)
        self.assertIn("img-src", complaints)
