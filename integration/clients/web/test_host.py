"""A node's services, journal, disks, updates and certificates. hp1 serves the page, which shows hp2."""

import json
import os
import socket
import ssl
import subprocess

from case import INJECTED, MARKUP, Case
from cluster import CLUSTER, LAB, add_user, on
from host import APT, self_signed, write
from wait import until

ROOT = LAB / "nodes/hp2"
SECTORS = {"id": 5, "name": "Reallocated_Sector_Ct", "when_failed": "now", "flags": {"string": "PO--CK "}}
SMART = {
    "sda": {"smart_status": {"passed": True}},
    "sdb": {"smart_status": {"passed": False}, "ata_smart_attributes": {"table": [SECTORS]}},
    "sdc": "unreadable",
}
# The keys for a date depend on the locale.
SET_UNTIL = "Object.assign(probe.find('field', 'Until'), { value: given[0] }).dispatchEvent(new Event('input'))"


def handshake(trusted):
    context = ssl.create_default_context(cafile=trusted)
    with socket.create_connection((CLUSTER.address("hp2"), 8006)) as plain:
        context.wrap_socket(plain, server_hostname="own.test").close()
    return True


class Host(Case):
    def test_a_service_leads_to_its_journal(self):
        page = self.page
        with open(ROOT / "var/log/quorate/filterd.log", "a", encoding="utf-8") as log:
            log.writelines(f"2001-09-09T01:46:40.{number:03}Z  WARN line {number}: {MARKUP}\n" for number in range(110))
        add_user("jo", "PVEAuditor")
        self.as_user("jo", "/node/hp2/certificates")
        page.sees("Node certificate", "Cluster CA")
        self.assertFalse(page.has("Upload certificate") or page.has("Order*") or page.has("Journal", "link"))
        page.click("Services", "link")
        page.sees("quorate-filterd running")
        on("hp1", "pveum acl modify /nodes/hp2 --users jo@pve --roles PVESysAdmin")
        page.click("quorate-filterd", "link")
        page.sees("INFO", within="main table")
        page.run(SET_UNTIL, "2002-01-01T00:00")
        page.sees("line 10:", f"line 109: {MARKUP}")
        self.assertEqual(page.run(INJECTED), 0)
        self.assertNotIn("line 0:", page.text())
        page.click("Older")
        page.sees("line 0:")
        self.assertFalse(page.has("Older") or "line 109:" in page.text())
        page.choose("Service", "quorate-quorumd")
        page.sees("No entries")
        self.assertFalse(page.has("Newer"))

    def test_disks_and_updates_show_only_what_was_checked(self):
        page = self.page
        paths = [write(LAB / name, json.dumps(data)) for name, data in SMART.items()]
        disks = [{"name": str(path), "type": "disk", "size": 4096, "model": f"<mark-up>{path.name}"} for path in paths]
        # Another scan clears the findings.
        self.addCleanup(on, "hp2", "pvesh get /nodes/hp2/disks/list")
        for path, script in {
            LAB / "bin/lsblk": f"echo '{json.dumps({'blockdevices': disks})}'",
            ROOT / "usr/sbin/smartctl": 'for disk; do :; done; cat "$disk"',
        }.items():
            self.addCleanup(write(path, f"#!/bin/sh\n{script}\n", 0o755).unlink)
        self.as_root("/node/hp2/disks")
        page.sees("<mark-up>sda – Passed", "sdb – Failed", "sdc – Unknown")
        page.picture("disks")
        page.click(f"Details of {LAB}/sdb")
        page.sees("5 Reallocated_Sector_Ct", "now", within="[role=dialog]")
        page.click("Close")

        page.click("Updates", "link")
        page.sees("1 pending update", "editor 1.0 1.1", "edits <mark-up>")
        sources = APT / "etc/apt/sources.list"
        self.addCleanup(write, sources, sources.read_text())
        write(sources, "nonsense\n")
        page.click("Reload")
        page.sees("Malformed line 1", within="main .notice.bad")
        self.assertNotRegex(page.text("main"), r"\d pending|no updates")

    def register_at_pebble(self):
        address = f"{CLUSTER.address('desk')}:14000"
        config = {"listenAddress": address, "certificate": "trust.pem", "privateKey": "trust.key"}
        command = ["pebble", "-config", write(LAB / "pebble.json", json.dumps({"pebble": config}))]
        # The node tests cover the challenges.
        options = {"PEBBLE_VA_ALWAYS_VALID": "1", "PEBBLE_VA_NOSLEEP": "1", "PEBBLE_WFE_NONCEREJECT": "0"}
        pebble = subprocess.Popen(command, cwd=LAB, env=os.environ | options, stdout=subprocess.DEVNULL)
        self.addCleanup(self.enterContext(pebble).terminate)
        register = f"pvenode acme account register default a@lab.test --accept-tos --directory https://{address}/dir"
        until("an account", lambda: [on("hp2", register)], retry=AssertionError)

    def test_a_certificate_is_uploaded_replaced_by_an_order_and_deleted(self):
        page = self.page
        certificate, key = self_signed("own", "<mark-up>", "DNS:own.test")
        self.as_root("/node/hp2/certificates")
        page.click("Upload certificate")
        page.attach("Certificate file*", certificate)
        page.attach("Key file*", LAB / "trust.key")
        until("the wrong key", lambda: page.value("Private key"))
        page.click("Upload")
        page.sees("match", within="[role=dialog] .notice.bad")
        page.attach("Key file*", key)
        until("the key", lambda: page.value("Private key") == key.read_text())
        page.click("Upload")
        page.sees("Custom certificate", "own.test", "mark-up", within="main .card")
        self.assertEqual(page.run(INJECTED), 0)
        until("hp2 to serve it", lambda: handshake(certificate), retry=ssl.SSLError)

        self.register_at_pebble()
        page.click("Order with ACME")
        page.sees("Domains None", "This replaces")
        self.assertFalse(page.has("Order"))
        on("hp2", "pvenode config set --acme domains=a.lab.test --acmedomain0 b.lab.test")
        self.addCleanup(on, "hp2", "pvenode config set --delete acme,acmedomain0")
        page.sees("Domains a.lab.test, b.lab.test")
        page.picture("dialog-order")
        page.click("Order")
        page.sees("Pebble", "b.lab.test", within="main .card")
        page.click("Delete the custom certificate of hp2")
        page.click("Delete")
        page.misses("Custom certificate")
        self.assertNotIn("pveproxy-ssl", on("hp2", "pvenode cert info"))
