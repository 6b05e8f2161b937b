"""Notification targets and matchers, and the recipients of a backup job."""

import base64
import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

from audit import audit
from case import INJECTED, MARKUP, Case
from cluster import CLUSTER, LAB, add_user, on
from host import write
from wait import until

SECRET = "open,sesame=1"
EVERYTHING = """[document.body.innerHTML, JSON.stringify([sessionStorage, localStorage]),
    ...[...document.querySelectorAll("input, textarea")].map((field) => field.value)].join()"""


def stored(path="notifications.cfg"):
    return on("hp1", "pvecm cfg get", path)


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.requests.append((self.headers["X-Key"], json.loads(body)))
        self.send_response(self.server.status)
        self.end_headers()

    def log_message(self, *_):
        pass


class Notifications(Case):
    def submit(self, action):
        self.page.click(action)
        self.page.wait("the dialog to close", "!document.querySelector('[role=dialog]')")

    def test_a_webhook_is_added_tested_edited_and_removed(self):
        page, address = self.page, CLUSTER.address("desk")
        server = self.enterContext(HTTPServer((address, 0), Receiver))
        server.requests, server.status = [], 200
        threading.Thread(target=server.serve_forever, args=[0.05]).start()
        self.addCleanup(server.shutdown)
        self.as_root("/cluster/notifications")
        page.menu("Add target", "Webhook")
        page.fill("Name", "chat")
        page.fill("URL", f"http://{address}:{server.server_port}/")
        page.fill("Headers", "X-Key: {{ secrets.key }}")
        page.fill("Body", '{"é": {{ json title }} }')
        page.click("Add secret")
        page.fill("Name of secret 1", "key")
        page.fill("Value of secret 1", SECRET)
        self.assertFalse(audit(page, "dialog-webhook", "[role=dialog]"))
        self.submit("Add")

        page.menu("Actions for chat", "Edit")
        self.assertEqual(page.value("Name of secret 1"), "key")
        self.assertNotRegex(page.run(EVERYTHING), f"{SECRET}|{base64.b64encode(SECRET.encode()).decode()}")
        page.fill("Comment", MARKUP)
        self.submit("Save")
        page.sees(f"No matcher uses it {MARKUP}")
        self.assertEqual(page.run(INJECTED), 0)
        page.click("Test chat")
        page.sees("chat accepted the test message")
        self.assertEqual([(key, list(body)) for key, body in server.requests], [(SECRET, ["é"])])
        server.status = 403
        page.click("Test chat")
        page.sees("403", within=".note")

        page.click("Add matcher")
        page.fill("Name", "urgent")
        page.click("chat", "checkbox")
        page.click("warning", "checkbox")
        page.click("error", "checkbox")
        page.fill("Fields", "exact:job-id=a")
        self.submit("Add")
        page.sees("urgent warning,error and exact:job-id=a chat Enabled")
        page.picture("notifications")
        page.menu("Actions for chat", "Remove")
        page.click("Remove")
        page.sees("urgent", within="[role=dialog] .notice")
        page.click("Cancel")
        for name in ("urgent", "chat"):
            page.menu(f"Actions for {name}", "Remove")
            self.submit("Remove")
        self.assertNotRegex(stored(), "chat|urgent")

    def test_only_a_privileged_user_edits_and_a_password_stays_with_its_server(self):
        page = self.page
        add_user("nora", "PVEAuditor")
        self.as_user("nora", "/cluster/notifications")
        page.sees("default-matcher")
        self.assertEqual([name for name in ("Add*", "Test*", "Actions*") if page.has(name, within="main .view")], [])
        on("hp1", "pveum acl modify / --users nora@pve --roles Administrator")
        page.menu("Add target", "SMTP")
        fields = {"Name": "ops", "Server": "127.0.0.1", "User name": "pve", "Password": SECRET}
        for label, text in {**fields, "Mail to": "a@lab.test", "Sender address": "b@lab.test"}.items():
            page.fill(label, text)
        self.submit("Add")
        self.addCleanup(on, "hp1", "pvesh delete /cluster/notifications/endpoints/smtp/ops")
        page.menu("Actions for ops", "Edit")
        self.assertEqual(page.value("Password"), "")
        page.choose("Encryption", "STARTTLS")
        page.click("Save")
        page.sees("password", within="[role=dialog] [role=alert]")
        page.picture("dialog-smtp")
        page.fill("Password", "other")
        self.submit("Save")
        self.assertIn("mode starttls", stored())
        self.assertIn("password other", stored("priv/notifications.cfg"))

    def test_a_backup_job_mails_its_recipients(self):
        page, mail = self.page, write(LAB / "mail", "")
        sendmail = write(LAB / "nodes/hp3/usr/sbin/sendmail", f"#!/bin/sh\ncat >>{mail}\n", 0o755)
        self.addCleanup(sendmail.unlink)
        self.as_root("/cluster/backup")
        page.click("Create job")
        page.fill("Name", "mailed")
        page.fill("Schedule", "yearly")
        page.choose("Storage", "local")
        page.choose("Only on node", "hp3")
        page.fill("Mail to", "a@lab.test, b@lab.test")
        page.picture("dialog-backup-job")
        self.submit("Create")
        self.addCleanup(on, "hp1", "pvecm cfg rm jobs.cfg")
        self.assertIn("mailto a@lab.test,b@lab.test\n", stored("jobs.cfg"))
        page.menu("Actions for mailed", "Run now")
        self.submit("Run now")
        until("the mail", lambda: "b@lab.test" in mail.read_text(), seen=page.text)
