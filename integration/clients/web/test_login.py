"""Login links, passwords, OpenID and TOTP, and typed input after an ended session or a rejected form."""

import base64
import contextlib
import hmac
import time

from case import Case, login_link, url_of
from cluster import CLUSTER, LAB, PASSWORD, add_user, on
from providers import CLIENT_KEY, OpenId, query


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

    def test_an_openid_login_ends_in_the_tab_that_began_it_and_takes_a_second_factor(self):
        page, url = self.page, url_of("hp1")
        self.tolerated.append("favicon.ico")
        undo = self.enterContext(contextlib.ExitStack())
        provider = OpenId(undo, LAB / "openid", [url.rstrip("/"), f"{url}?realm=sso"], CLUSTER.address("desk"))
        provider.put_user("olga", "ops")
        client = f"--issuer-url {provider.issuer} --client-id quorate --client-key {CLIENT_KEY}"
        claims = "--username-claim username --autocreate 1 --groups-claim groups"
        for realm in ("first", "sso"):
            on("hp1", f"pveum realm add {realm} --type openid {client} {claims} --default 1")
            self.addCleanup(on, "hp1", f"pveum realm delete {realm}")
        on("hp1", "pveum group add ops-sso")
        on("hp1", "pveum acl modify / --groups ops-sso --roles PVEAuditor")

        def authorize():
            page.click("Continue to the provider")
            at_provider = page.wait("the provider", "document.title === 'Provider' && location.href")
            return provider.authorize("olga", query(at_provider)["callback_url"])

        page.open(f"{url}#/account")
        response = authorize()
        page.open(response)
        page.sees("olga@sso", "ops-sso", within="main")
        self.assertNotIn("code=", page.run("location.href"))
        page.click("Add TOTP")
        secret = page.wait("the secret", "probe.text('[role=dialog]').match(/[A-Z2-7]{26,}/)?.[0]")
        page.sees("within five minutes")
        page.fill("Code", totp(secret))
        page.click("Add")
        page.sees("Logins of olga@sso now need a code")
        page.menu("olga@sso", "Log out")
        page.sees("Continue to the provider")

        page.open(response)
        page.sees("not begun in this tab")
        page.open(authorize().replace("realm=sso&", ""))
        page.sees("begun elsewhere")
        page.open(authorize())
        page.fill("TOTP code or recovery key", totp(secret, steps_ahead=1))
        page.click("Log in")
        page.sees("olga@sso", within="header")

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
