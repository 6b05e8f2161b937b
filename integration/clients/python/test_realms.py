"""Logins by libpam, slapd and an OpenID provider, and the bounds of each realm."""

import contextlib
import http.client
import itertools
import json
import os
import socket
import ssl
import subprocess
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlencode

from nodes import BIN, Cluster, run
from providers import BASE, CLIENT_KEY, PASSWORD, Directory, OpenId, group, person, query
from wait import PATIENCE_SECONDS, until

REDIRECT = "https://ui.invalid"
# Each request has its own address, and so its own count of failures.
SOURCES = (f"127.48.0.{last}" for last in itertools.count(1))


class Realms(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        undo = cls.enterClassContext(contextlib.ExitStack())
        cls.cluster = undo.enter_context(Cluster(2))
        cls.home = Path(cls.cluster.dir)
        cls.tls = ssl.create_default_context(cafile=cls.cluster.credentials("hp1")["ca"])
        cls.tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        people = [person("al", "givenName: Al: 100%\nmail: al@example.org"), person("bo")]
        people += [person("in:valid"), person("jörg")]
        people += [person(f"u{number}") for number in range(450)]
        groups = [group("ops", "al", "bo"), group("all-eu", "al"), group("mixed", "al")]
        cls.directory = Directory(undo, cls.home / "slapd", people + groups)
        cls.openid = OpenId(undo, cls.home / "openid", [REDIRECT])

    def pveum(self, line, status=0):
        """The output of both streams. A password is read from standard input."""
        command = [os.path.join(BIN, "pveum"), "--root", self.home / "hp1", *line.split()]
        done = subprocess.run(command, input=PASSWORD, capture_output=True, text=True, timeout=PATIENCE_SECONDS)
        self.assertEqual(done.returncode, status, done)
        return done.stdout + done.stderr

    def send(self, line, parameters=(), login=None, node="hp1", source=None, token=None):
        """The status of a response, with its data or else its text."""
        method, path = line.split()
        headers = {"Authorization": f"PVEAPIToken={token}"} if token else {}
        if login:
            headers = {
                "Cookie": f"PVEAuthCookie={login['ticket']}",
                "CSRFPreventionToken": login["CSRFPreventionToken"],
            }
        options = {"context": self.tls, "timeout": PATIENCE_SECONDS, "source_address": (source or next(SOURCES), 0)}
        with contextlib.closing(http.client.HTTPSConnection(self.cluster.address(node), 8006, **options)) as connection:
            connection.request(method, f"/api2/json{path}", urlencode(parameters), headers)
            response = connection.getresponse()
            body = json.load(response)
            return response.status, body["data"] if response.status == 200 else f"{response.reason} {body}"

    def ok(self, response):
        self.assertEqual(response[0], 200, response)
        return response[1]

    def fails(self, response, status, text=""):
        self.assertEqual(response[0], status, response)
        self.assertIn(text, response[1])

    def log_in(self, user, password=PASSWORD, **options):
        return self.send("POST /access/ticket", {"username": user, "password": password}, **options)

    def user(self, name):
        return next((user for user in json.loads(self.pveum("user list -o json")) if user["userid"] == name), None)

    def add_directory(self, realm, more=""):
        self.pveum(
            f"realm add {realm} --type ldap --server1 127.0.0.1 --port {self.directory.port} --base_dn {BASE}"
            f" --user_attr uid --bind_dn uid=reader,{BASE} --password --check-connection 1 {more}"
            f" --capath {self.directory.ca}"
        )

    def needs_a_second_factor(self, user, log_in):
        realm = user.split("@")[-1]
        self.pveum(f"realm modify {realm} --tfa type=oath")
        self.fails(log_in(), 401, "requires a second factor")
        key = json.loads(self.pveum(f"user tfa recovery {user} -o json"))[0]
        challenge = self.ok(log_in())
        self.fails(self.send("GET /version", login=challenge), 401)
        response = {"username": user, "tfa-challenge": challenge["ticket"], "password": f"recovery:{key}"}
        self.ok(self.send("GET /version", login=self.ok(self.send("POST /access/ticket", response))))
        self.pveum(f"realm modify {realm} --delete tfa")
        self.pveum(f"user tfa delete {user}")

    def renew(self, login):
        return self.log_in(login["username"], login["ticket"])

    def locking_ends_tickets_and_tokens(self, etc):
        login = self.ok(self.log_in("al@pam"))
        secret = json.loads(self.pveum("user token add al@pam t -o json"))["value"]
        token = {"token": f"al@pam!t={secret}"}
        self.ok(self.renew(login))
        (etc / "expired").write_text("expired\nal\n")
        self.fails(self.renew(login), 401)
        self.fails(self.send("GET /version", login=login), 401)
        # PAM rejects the account and the host lacks it, as on a node other than the one where it was locked.
        self.fails(self.send("GET /version", **token), 401)
        (etc / "expired").write_text("expired\n")
        self.ok(self.renew(login))
        self.ok(self.send("GET /version", **token))
        (etc / "shadow").write_text("al:!$6$salt$hash:1:0:99999:7:::\n")
        self.fails(self.renew(login), 401)
        self.fails(self.send("GET /version", **token), 401)
        (etc / "shadow").unlink()
        self.ok(self.renew(login))

    def test_an_account_that_leaves_its_directory_loses_its_ticket(self):
        self.add_directory("left")
        self.assertIn("mode ldap+starttls", self.cluster.pvecm("hp1", "cfg", "get", "domains.cfg"))
        self.pveum("user add al@left")
        login = self.ok(self.renew(self.ok(self.log_in("al@left"))))
        self.pveum(f"realm modify left --base_dn uid=bo,{BASE}")
        self.fails(self.renew(login), 401)
        self.fails(self.send("GET /version", login=login), 401)

    def test_pam_admits_the_known_users_that_both_of_its_stacks_accept(self):
        etc = self.home / "hp1/etc"
        (etc / "pam.d").mkdir()
        crypted = run("openssl", "passwd", "-6", PASSWORD)
        (etc / "passwords").write_text("".join(f"{name}:{crypted}" for name in ("root", "al", "expired", "unknown")))
        (etc / "expired").write_text("expired\n")
        self.pveum("user add al@pam")
        self.pveum("user add expired@pam")
        self.fails(self.log_in("al@pam"), 401)
        (etc / "pam.d/quorate").write_text(
            f"auth required pam_pwdfile.so nodelay pwdfile={etc}/passwords\n"
            f"account required pam_listfile.so item=user sense=deny onerr=fail file={etc}/expired\n"
        )
        self.ok(self.log_in("al@pam"))
        for user, password in [("al", "wrong"), ("al", f"{PASSWORD}\0x"), ("expired", PASSWORD), ("unknown", PASSWORD)]:
            self.fails(self.log_in(f"{user}@pam", password), 401)
        self.locking_ends_tickets_and_tokens(etc)
        self.needs_a_second_factor("root@pam", lambda: self.log_in("root@pam"))

        self.cluster.on("hp1", "pveum passwd root@pam", stdin="the cluster's own")
        self.addCleanup(self.pveum, "passwd root@pam --delete")
        self.fails(self.log_in("root@pam"), 401)
        self.pveum("realm modify pam --tfa type=oath")
        self.ok(self.log_in("root@pam", "the cluster's own"))

    def test_a_job_synchronizes_a_directory_on_its_schedule(self):
        def pvesh(line):
            return json.loads(self.cluster.on("hp2", f"pvesh {line} -o json"))

        self.add_directory("timed", "--filter uid=al")
        self.addCleanup(self.pveum, "realm delete timed")
        self.cluster.catch_up("hp2")
        job = "/cluster/jobs/realm-sync/often"
        self.assertRaisesRegex(AssertionError, "ldap and ad", pvesh, f"create {job} --realm pve --schedule daily")
        pvesh(f"create {job} --realm timed --schedule *:*:0/2 --scope users")
        self.addCleanup(pvesh, f"delete {job}")
        self.assertLessEqual({"realm": "timed", "enabled": 1}.items(), pvesh(f"get {job}").items())
        until("the job has added the user", lambda: self.user("al@timed"))

    def test_a_directory_provides_users_and_only_its_own_groups(self):
        self.add_directory("corp", "--case-sensitive 0")
        self.add_directory("eu-corp")
        self.pveum("group add mixed-corp")
        self.pveum("user add local@pve --groups mixed-corp")
        self.assertIn("add user al@corp\n", self.pveum("realm sync corp --dry-run 1"))
        self.fails(self.log_in("al@corp"), 401)
        report = self.pveum("realm sync corp")
        self.assertEqual((report.count("add user "), report.count("skipped")), (453, 4))
        al = self.user("al@corp")
        self.assertEqual(
            [al[key] for key in ("firstname", "email", "groups", "realm-type")],
            ["Al: 100%", "al@example.org", "ops-corp", "ldap"],
        )
        self.assertIn("nothing to change", self.pveum("realm sync corp --remove-vanished acl;entry;properties"))
        self.pveum("acl modify / --groups ops-corp --users bo@corp --roles PVEAuditor")
        self.cluster.catch_up("hp2")
        login = self.ok(self.log_in("AL@corp", node="hp2"))
        self.assertEqual((login["username"], login["cap"]["vms"]["VM.Audit"]), ("al@corp", 1))
        for password in ("", "wrong"):
            self.fails(self.log_in("al@corp", password), 401)
        shown = self.ok(self.send("GET /access/domains/corp", login=login))
        self.assertEqual((shown["port"], shown["case-sensitive"], "password" in shown), (self.directory.port, 0, False))
        self.assertNotIn(PASSWORD, self.cluster.pvecm("hp1", "cfg", "get", "domains.cfg"))
        self.needs_a_second_factor("bo@corp", lambda: self.log_in("bo@corp"))

        prune = "realm sync corp --remove-vanished acl;entry"
        self.pveum(f"realm modify corp --bind_dn uid=bo,{BASE}")
        self.assertIn("sizeLimitExceeded", self.pveum(prune, 255))
        self.pveum(f"realm modify corp --bind_dn uid=reader,{BASE} --filter uid=nobody")
        self.assertIn("lists no user", self.pveum(prune, 255))
        self.pveum("user token add bo@corp t")
        self.pveum("realm modify corp --filter uid=al --group_filter cn=ops")
        self.assertEqual(self.pveum(prune).count("remove user "), 452)
        for path in ("user.cfg", "priv/token.cfg"):
            self.assertNotIn("bo@corp", self.cluster.pvecm("hp1", "cfg", "get", path))
        self.assertEqual(self.user("local@pve")["groups"], "mixed-corp")
        self.pveum("realm sync eu-corp --scope groups")
        self.assertIn("would pass from realm", self.pveum("realm delete eu-corp", 255))
        self.ok(self.send("GET /version", login=login))
        self.pveum("realm delete corp")
        self.fails(self.send("GET /version", login=login), 401)

    def test_an_imported_realm_admits_its_listed_users_or_doctor_names_them(self):
        def append(path, text):
            self.cluster.pvecm("hp1", "cfg", "put", path, stdin=self.cluster.pvecm("hp1", "cfg", "get", path) + text)

        def restricted():
            command = [os.path.join(BIN, "pvecm"), "--root", self.home / "hp1", "doctor"]
            report = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_SECONDS).stdout
            return "".join(line for line in report.splitlines() if "LOGIN_RESTRICTED" in line)

        self.add_directory("old")
        self.addCleanup(self.pveum, "realm delete old")
        self.pveum("user add al@old")
        append("user.cfg", "\nuser:jörg@old:1:0::::::\nacl:1:/:jörg@old:PVEAuditor:\n")
        domains = self.cluster.pvecm("hp1", "cfg", "get", "domains.cfg")
        imported = domains.replace("ldap: old\n", "ldap: old\n\tsync_attributes email=mail,keys=otpKey\n")
        self.cluster.pvecm("hp1", "cfg", "put", "domains.cfg", stdin=imported)
        self.cluster.pvecm("hp1", "cfg", "rm", "priv/realm/old.pw")
        self.assertIn("al@old", restricted())
        self.assertIn("'bind_dn' has no password", self.pveum("user list"))

        self.cluster.pvecm("hp1", "cfg", "put", "-p", "priv/ldap/old.pw", stdin=f"{PASSWORD}\n")
        self.assertNotIn("al@old", restricted())
        self.assertIn("invalid sync_attributes", self.pveum("realm sync old", 255))
        self.cluster.catch_up("hp2")
        login = self.ok(self.renew(self.ok(self.log_in("jörg@old"))))
        self.ok(self.send("GET /nodes/hp2/status", login=login))

        self.pveum("realm modify old --delete sync_attributes")
        self.pveum("realm modify old --delete password")
        self.assertIn("al@old", restricted())

    def test_tls_is_verified_and_the_second_server_takes_over(self):
        self.add_directory("tls")
        self.pveum("user add al@tls")
        for mode in ("ldap+starttls", f"ldaps --port {self.directory.tls_port}"):
            change = f"realm modify tls --check-connection 1 --mode {mode}"
            self.assertIn("set 'capath'", self.pveum(f"{change} --delete capath", 255))
            self.pveum(f"{change} --verify 0")
            self.pveum(f"{change} --verify 1 --capath {self.directory.ca}")
        with socket.socket() as closed:
            closed.bind(("127.48.1.1", self.directory.tls_port))
            self.pveum("realm modify tls --server1 127.48.1.1 --server2 127.0.0.1")
            self.ok(self.log_in("al@tls"))

    def test_a_hanging_directory_throttles_its_own_realm_and_never_holds_up_root(self):
        self.add_directory("hung")
        self.pveum("user add al@hung")
        self.pveum("passwd root@pam")
        self.addCleanup(self.pveum, "passwd root@pam --delete")
        source = next(SOURCES)
        with ThreadPoolExecutor(10) as pool, contextlib.ExitStack() as held:
            server = held.enter_context(socket.create_server(("127.0.0.1", 0)))
            server.settimeout(PATIENCE_SECONDS)
            self.pveum(f"realm modify hung --port {server.getsockname()[1]}")
            waiting = [pool.submit(self.log_in, "al@hung", source=source) for _ in range(10)]
            for _ in range(8):
                held.enter_context(server.accept()[0])
            self.ok(self.log_in("root@pam", source=source))
            self.assertFalse(all(login.done() for login in waiting))
        for login in waiting:
            self.fails(login.result(), 500, "cannot use realm 'hung'")
        self.assertIn("too many attempts", self.log_in("al@hung", source=source)[1])
        self.ok(self.log_in("root@pam", source=source))

    def test_a_realms_administrator_gains_nothing(self):
        self.add_directory("own", "--filter uid=al")
        self.pveum("role add Realms --privs Realm.Allocate,Realm.AllocateUser,User.Modify")
        self.pveum("user add keeper@pve --password")
        self.pveum("acl modify /access --users keeper@pve --roles Realms")
        login = self.ok(self.log_in("keeper@pve"))

        def change(realm="own", **settings):
            return self.send(f"PUT /access/domains/{realm}", settings, login)

        self.fails(change(mode="ldaps"), 400, "'password' again")
        self.ok(change(mode="ldap", password=PASSWORD))
        self.fails(change(comment="a", digest="0" * 40), 500)
        for settings in ({"comment": "a\n\npam: pam"}, {"autocreate": 1}, {"delete": "server1"}, {"mode": "tls"}):
            self.fails(change(**settings), 400)
        for settings in (
            {"default": 1},
            {"port": self.directory.tls_port},
            {"cert": self.directory.ca, "certkey": self.directory.ca},
            {"capath": self.home},
        ):
            self.fails(change(**settings), 403)
        self.fails(change("pam", delete="tfa"), 403)
        upid = self.ok(self.send("POST /access/domains/own/sync", {"scope": "users"}, login))
        self.assertEqual(self.ok(self.send(f"GET /nodes/hp1/tasks/{upid}/status", login=login))["exitstatus"], "OK")

        self.pveum("group add ops-own")
        self.pveum("acl modify / --groups ops-own --roles Administrator")
        self.fails(change(user_attr="sn"), 403)
        self.fails(self.send("POST /access/domains/own/sync", {}, login), 403)
        self.fails(self.send("DELETE /access/domains/own", {}, login), 403)
        new = {"type": "openid", "issuer-url": self.openid.issuer, "client-id": "quorate"}
        self.fails(self.send("POST /access/domains", new | {"realm": "new"}, login), 403)
        self.pveum("acl modify / --users keeper@pve --roles Administrator")
        self.fails(self.send("POST /access/domains", new | {"realm": "pam"}, login), 500, "already exists")
        self.ok(self.send("POST /access/domains", new | {"realm": "new"}, login))

    def test_openid_creates_users_and_follows_their_groups(self):
        def authorize(user="al"):
            url = self.ok(self.send("POST /access/openid/auth-url", {"realm": "sso", "redirect-url": REDIRECT}))
            found = query(self.openid.authorize(user, url))
            return {"code": found["code"], "state": found["state"], "redirect-url": REDIRECT}

        def finish(response, **options):
            return self.send("POST /access/openid/login", response, **options)

        self.pveum(
            f"realm add sso --type openid --issuer-url {self.openid.issuer} --client-id quorate --check-connection 1"
            f" --client-key {CLIENT_KEY} --username-claim username --groups-claim groups"
        )
        self.openid.put_user("al", "dev", "ops")
        self.fails(finish(authorize()), 401, "al@sso cannot log in")
        self.pveum("realm modify sso --autocreate 1 --groups-autocreate 1 --groups-overwrite 1")
        self.cluster.catch_up("hp2")
        response = authorize()
        self.fails(finish(response | {"redirect-url": f"{REDIRECT}/?realm=other"}), 401, "begun elsewhere")
        self.fails(finish(response | {"code": authorize()["code"]}), 401)
        self.ok(self.send("GET /version", login=self.ok(finish(response, node="hp2")), node="hp2"))
        self.fails(finish(response), 401)
        self.fails(self.log_in("al@sso"), 401)
        self.assertEqual(
            [self.user("al@sso")[key] for key in ("groups", "email")], ["dev-sso,ops-sso", "a@example.org"]
        )
        self.openid.put_user("al", "ops")
        self.needs_a_second_factor("al@sso", lambda: finish(authorize()))
        self.assertEqual(self.user("al@sso")["groups"], "ops-sso")
        self.openid.put_user("root@pam")
        login = self.ok(finish(authorize("root@pam")))
        self.assertEqual((login["username"], login["cap"]["nodes"]), ("root@pam@sso", {}))
