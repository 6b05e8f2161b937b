"""Login links, passwords and TOTP, and what happens to typed input when a session ends or a form is rejected."""

import base64
import hmac
import time

from case import Case, login_link
from cluster import PASSWORD, add_user, on


def totp(secret, steps_ahead=0):
    """The code of RFC 6238, with SHA-1, six digits and steps of 30 s."""
    counter = (int(time.time()) // 30 + steps_ahead).to_bytes(8)
    digest = hmac.digest(base64.b32decode(secret + "=" * (-len(secret) % 8)), counter, "sha1")
    offset = digest[-1] & 15
    return f"{(int.from_bytes(digest[offset : offset + 4]) & 0x7FFFFFFF) % 10**6:06}"


class Login(Case):
    def test_a_link_works_once(self):
        page, link = self.page, login_link()
        with self.subTest("a link logs in, and the page shows all nodes"):
            page.open(link)
            page.sees("Quorate 3 of 3 votes", "via hp1", "root@pam", within="header")
            page.sees("hp1", "hp2", "hp3", "Quorum survives the failure of any one node", within="main")
            self.assertNotIn("login", page.run("location.href"))
        page.menu("root@pam", "Log out")
        page.sees("User name")
        page.open(link)
        page.sees("This link has expired or has been used")

    def test_a_user_adds_totp_and_then_needs_a_code(self):
        page = self.page
        add_user("tara", "PVEAuditor")
        self.as_user("tara", "/account")
        page.click("Add TOTP")
        secret = page.wait("the secret", "probe.text('[role=dialog]').match(/[A-Z2-7]{26,}/)?.[0]")
        page.fill("Code", totp(secret))
        page.fill("Current password", PASSWORD)
        page.click("Add")
        page.sees("Logins of tara@pve now need a code")
        page.menu("tara@pve", "Log out")

        self.submit_login("tara")
        page.fill("TOTP code or recovery key", totp(secret, steps_ahead=100))
        page.click("Log in")
        self.assertIn("TOTP code", page.error_of("TOTP code or recovery key"))
        # A code works once, and the current one may be the one that was just used.
        page.fill("TOTP code or recovery key", totp(secret, steps_ahead=1))
        page.click("Log in")
        page.sees("tara@pve", within="header")

    def test_neither_a_rejection_nor_an_ended_session_loses_input(self):
        page = self.page
        add_user("erin", "Administrator")
        self.as_user("erin")
        typed = {"Name": "half-done", "VMID": "100", "Memory": "48", "Disk size": "0.01"}
        page.menu("Create", "Create VM")
        page.click("No media")
        for label, text in typed.items():
            page.fill(label, text)
        page.click("Create")
        self.assertIn("This VMID is in use", page.error_of("VMID"))
        self.assertEqual({label: page.value(label) for label in typed}, typed)

        on("hp3", "pvecm user logout erin")
        page.sees("Your session has ended")
        self.assertNotIn("shop", page.text())
        self.submit_login("erin")
        self.assertEqual({label: page.value(label) for label in typed}, typed)

        page.fill("VMID", "300")
        page.choose("Node", "hp1")
        page.click("Start after creation", "checkbox")
        page.click("Create")
        page.sees("300 (half-done)", within="h1")
        self.addCleanup(on, "hp1", "qm destroy 300")
        self.assertIn("memory: 48\n", on("hp1", "qm config 300"))
