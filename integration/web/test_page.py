"""The page of real nodes in a real browser: an operator's day, from the first login to the loss of the node that served it."""

import unittest

import browser
import nodes

PASSWORD = "correct horse"
# A browser takes all processors for a while: a node that waits for its turn does not count as lost so soon.
PATIENT = ["--token-coefficient", "4000"]
# Each view, and what is there once it has everything.
VIEWS = {
    "Overview": ["Quorum", "Online", "Health", "Recent log entries"],
    "Guests": ["web", "hp2", "Running", "Shut down"],
    "Migrations": ["No running migrations"],
    "Configuration": ["datacenter.cfg", "corosync.conf"],
    "Cluster log": ["guest 100 was started"],
    "Access": ["bob@pve", "No active join tokens", "End all sessions"],
    "Health": ["Check again"],
}


def log_in(page, user, password):
    """Fills the form in."""
    page.fill("input[name=user]", user)
    page.fill("input[name=password]", password)
    page.click("Log in")


class Page(unittest.TestCase):
    """One cluster and one browser for all steps: each takes seconds to start."""

    def test_an_operators_day(self):
        with nodes.Cluster(3, create=PATIENT) as cluster, browser.Browser() as page:
            link = cluster.pvecm("hp1", "web").strip()
            with self.subTest("a link logs in, and the page shows all nodes"):
                page.open(link)
                page.sees("Quorate 3 of 3 votes", "hp1", "hp2", "hp3", "Quorum survives the failure of any one node", "as root@pam")
                self.assertNotIn("login", page.run("return location.href"))

            with self.subTest("a machine is started and migrated"):
                cluster.qm("hp1", "create", "100", "--name", "web", "--memory", "16", "--vga", "none", "--kvm", "0")
                page.click("Guests")
                page.sees("web", "hp1", "Stopped")
                page.click("Start")
                page.sees("web was started on hp1", "Running")
                page.click("Migrate")
                page.sees("Live migration from hp1", "All checks passed")
                page.picture("dialog")
                page.click("Migrate", css="dialog button")
                page.sees("web was migrated to hp2")
                self.assertIn("running", cluster.qm("hp2", "status", "100"))

            with self.subTest("a file is changed in the browser and read on another node"):
                cluster.pvecm("hp2", "cfg", "put", "datacenter.cfg", stdin="keyboard: de\n")
                page.click("Configuration")
                page.click("datacenter.cfg")
                page.sees("keyboard: de")
                page.click("Edit")
                page.fill("textarea", "keyboard: fr")
                # Somebody else is faster: nothing is lost, neither theirs nor ours.
                cluster.pvecm("hp3", "cfg", "put", "datacenter.cfg", stdin="keyboard: it\n")
                page.click("Save")
                page.sees("This file was modified while you were editing it", "keyboard: it")
                page.picture("conflict")
                page.click("Overwrite")
                page.sees("datacenter.cfg was saved")
                self.assertEqual(cluster.pvecm("hp2", "cfg", "get", "datacenter.cfg"), "keyboard: fr")
                self.assertIn("root@pam", cluster.pvecm("hp2", "cfg", "history", "datacenter.cfg"))

            with self.subTest("a user is added, who may look and not touch until the role changes"):
                page.click("Access")
                page.click("Add a user")
                page.fill("input[name=name]", "bob")
                page.fill("input[name=password]", PASSWORD)
                page.click("Add", css="dialog button")
                page.sees("bob@pve was saved", "Auditor (read-only)")
                self.fits_windows_of_all_sizes(page)
                page.click("Log out")
                log_in(page, "bob", "wrong horse")
                page.sees("invalid user name or password")
                page.picture("login")
                log_in(page, "bob", PASSWORD)
                page.sees("as bob@pve", "read-only")
                page.click("Configuration")
                page.click("datacenter.cfg")
                self.assertTrue(page.is_off("Edit"))
                cluster.pvecm("hp2", "user", "role", "bob", "administrator")
                page.reload()
                page.sees("as bob@pve", "keyboard: fr")
                self.assertFalse(page.is_off("Edit"))

            with self.subTest("a session that is ended on another node ends in the browser, and a link works once"):
                cluster.pvecm("hp3", "user", "logout", "bob")
                page.sees("Your session has ended")
                page.open(link)
                page.sees("this login link has expired or was already used")
                self.assertEqual(page.complaints(), [])

            with self.subTest("a node that dies is shown, and so is its return"):
                page.open(cluster.pvecm("hp1", "web").strip())
                page.sees("3 of 3 votes")
                cluster.playground("kill", "hp3")
                page.sees("Quorate 2 of 3 votes", "Missing: hp3 (lost", "If one more node fails")
                page.picture("lost")
                page.click("Health")
                page.sees("its gateway did not respond")
                cluster.playground("start", "hp3")
                page.sees("Quorate 3 of 3 votes")
                page.misses("its gateway did not respond")
                page.click("Overview")

            with self.subTest("the node that is talked to dies, and its neighbour goes on without a login"):
                cluster.playground("kill", "hp3")
                page.sees("Quorate 2 of 3 votes")
                cluster.playground("kill", "hp1")
                page.sees("hp1 has not responded", "Continue on hp2")
                page.picture("silent")
                page.click("hp2")
                page.sees("on hp2 as root@pam", "No quorum", "1 of 3 votes")
                page.picture("no-quorum")
                page.click("Configuration")
                page.click("datacenter.cfg")
                page.sees("keyboard: fr")
                self.assertTrue(page.is_off("Edit"))
                # What cannot be loaded from a dead node is no mistake of the page.
                self.assertEqual([line for line in page.complaints() if "net::ERR_" not in line], [])

    def fits_windows_of_all_sizes(self, page):
        """Goes through all views at each size: none may be wider than the window."""
        for size in browser.SIZES:
            page.resize(size)
            for name, words in VIEWS.items():
                page.click(name, css="nav a")
                page.sees(*words)
                page.picture(f"{size}-{name.lower()}")
                width = page.run("return document.scrollingElement.scrollWidth")
                self.assertLessEqual(width, browser.SIZES[size][0], f"{name} is wider than a {size}")
        page.resize("desktop")


if __name__ == "__main__":
    unittest.main()
