"""Users see and are offered only what their permissions allow."""

from case import Case
from cluster import PASSWORD, add_user, on


class Permissions(Case):
    def test_a_new_auditor_cannot_edit_until_its_role_changes(self):
        page = self.page
        self.as_root("/cluster/access")
        page.click("Add user")
        page.fill("User name", "bob")
        page.fill("Password", PASSWORD)
        page.fill("Repeat password", PASSWORD)
        page.choose("Role on the whole cluster", "Auditor")
        page.click("Add")
        page.misses("Add user", within="[role=dialog]")
        page.sees("bob@pve", "End all sessions", within="main")
        page.menu("root@pam", "Log out")

        self.submit_login("bob", "wrong horse")
        page.sees("The user name, realm or password is wrong")
        self.submit_login("bob")
        page.sees("bob@pve", within="header")
        page.go("/cluster/files/corosync.conf")
        page.sees("cluster_name: lab")
        self.assertEqual([name for name in ("Edit", "Create") if page.has(name)], [])
        on("hp2", "pvecm user role bob administrator")
        page.click("Edit")
        self.assertTrue(page.has("Create"))

    def test_a_pool_user_sees_only_the_guests_of_its_pool(self):
        page = self.page
        add_user("dana", "PVEVMUser,PVEPoolUser", "/pool/dev")
        self.as_user("dana", "/cluster/guests")
        page.sees("ci-runner", "1 guest", within="main")
        self.assertNotRegex(page.text(), "shop|base-image|resolver")
        self.assertEqual([name for name in ("Access", "Configuration", "HA") if page.has(name, "link")], [])
        for path in ("/cluster/overview", "/cluster/tasks", "/cluster/log"):
            page.go(path)
            page.settle()
            self.assertNotRegex(page.text(), r"shop|base-image|resolver|VM 10[02]|requires")
        page.go("/guest/100")
        page.sees("Guest 100 was not found")
        page.go("/guest/101")
        page.wait("the Start button", "probe.find('button', 'Start')")
        self.assertFalse(page.has("Migrate"))

        page.go("/guest/100")
        on("hp1", "pveum pool modify dev --vms 100")
        page.sees("100 (shop)", within="h1")
        on("hp1", "pveum pool modify dev --vms 100 --delete 1")
        page.sees("Guest 100 was not found")
