"""The REST API's transport, logins, accounts, tasks and cluster routes, and pvesh, which also creates the cluster."""

import hashlib
import http.client
import json
import os
import ssl
import subprocess
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote, urlencode

from nodes import BIN, Cluster
from wait import PATIENCE_SECONDS, until

PASSWORD = "correct horse+1"


class Rest(unittest.TestCase):
    """`admin@pve` is an Administrator, with a password and the token `t`."""

    @classmethod
    def setUpClass(cls):
        cls.cluster = Cluster(2)
        cls.addClassCleanup(cls.cluster.__exit__)
        cls.cluster.playground("up", "--nodes", "2")
        cls.standalone = cls.pvesh("get /cluster/status")
        cls.pvesh("create /cluster/config --clustername rest")
        token = json.loads(cls.cluster.pvecm("hp1", "token", "create", "-o", "json"))["token"]
        cls.pvesh(f"create /cluster/config/join --hostname {cls.cluster.address('hp1')} --password {token}", node="hp2")
        cls.tls = ssl.create_default_context(cafile=cls.cluster.credentials("hp1")["ca"])
        cls.tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        cls.pvesh("create /access/users --userid admin@pve --password", PASSWORD)
        cls.pvesh("set /access/acl --path / --roles Administrator --users admin@pve")
        cls.token = cls.bearer(cls.pvesh("create /access/users/admin@pve/token/t --privsep 0"))

    @staticmethod
    def bearer(token):
        return {"Authorization": f"PVEAPIToken={token['full-tokenid']}={token['value']}"}

    @classmethod
    def run_pvesh(cls, *words, node="hp1"):
        command = [os.path.join(BIN, "pvesh"), "--root", os.path.join(cls.cluster.dir, node), *words]
        return subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_SECONDS)

    @classmethod
    def pvesh(cls, line, *more, node="hp1"):
        done = cls.run_pvesh(*line.split(), *more, "--output-format", "json", node=node)
        assert (done.returncode, done.stderr) == (0, ""), done
        return json.loads(done.stdout)

    def send(self, line, headers=None, body=None, node="hp1", **parameters):
        """The status line and the body of a response."""
        method, path = line.split()
        address = self.cluster.address(node)
        connection = http.client.HTTPSConnection(address, 8006, context=self.tls, timeout=PATIENCE_SECONDS)
        self.addCleanup(connection.close)
        target = path if path.startswith("/api2") else f"/api2/json{path}"
        connection.request(
            method, f"{target}?{urlencode(parameters)}", body, self.token if headers is None else headers
        )
        response = connection.getresponse()
        return f"{response.status} {response.reason}", json.load(response)

    def call(self, line, *arguments, **parameters):
        status, body = self.send(line, *arguments, **parameters)
        self.assertEqual(status, "200 OK", body)
        return body["data"]

    def fingerprint(self, node):
        """The fingerprint of the certificate that a node's gateway presents."""
        certificate = ssl.get_server_certificate((self.cluster.address(node), 8006), timeout=PATIENCE_SECONDS)
        return hashlib.sha256(ssl.PEM_cert_to_DER_cert(certificate)).digest().hex(":").upper()

    def test_tickets_need_a_csrf_token_and_work_on_every_node(self):
        def log_in(password):
            return self.send(
                "POST /access/ticket", {}, urlencode({"username": "admin", "realm": "pve", "password": password})
            )

        status, body = log_in("wrong password")
        self.assertEqual((status, body["data"]), ("401 authentication failure", None))
        login = log_in(log_in(PASSWORD)[1]["data"]["ticket"])[1]["data"]
        self.assertEqual(
            (login["username"], login["clustername"], login["cap"]["vms"]["VM.Audit"]), ("admin@pve", "rest", 1)
        )
        cookie = {"Cookie": f"a=b; PVEAuthCookie={quote(login['ticket'])}"}
        self.cluster.catch_up("hp2")
        self.assertEqual(self.call("GET /version", cookie, node="hp2")["release"], "9.2")
        for csrf in ({}, {"CSRFPreventionToken": "0:wrong"}):
            self.assertRegex(self.send("POST /access/groups", cookie | csrf, "groupid=csrf")[0], "^401 ")
        csrf = {"CSRFPreventionToken": login["CSRFPreventionToken"]}
        self.assertRegex(
            self.send("POST /access/groups", cookie | csrf | {"Origin": "https://other.invalid"})[0], "^403 "
        )
        self.call("POST /access/groups", cookie | csrf, "groupid=csrf")
        self.assertIn("pve", [realm["realm"] for realm in self.call("GET /access/domains", {})])

    def test_a_token_begins_and_ends_at_once_beside_other_requests(self):
        def poll():
            connection = http.client.HTTPSConnection(self.cluster.address("hp1"), 8006, context=self.tls)
            self.addCleanup(connection.close)
            while not done.is_set():
                connection.request("GET", "/api2/json/version", headers=self.token)
                connection.getresponse().read()

        done = threading.Event()
        polling = self.enterContext(ThreadPoolExecutor()).submit(poll)
        try:
            for number in range(8):
                path = f"/access/users/admin@pve/token/brief{number}"
                token = self.bearer(self.pvesh(f"create {path} --privsep 0"))
                self.call("GET /version", token)
                self.pvesh(f"delete {path}")
                self.assertRegex(self.send("GET /version", token)[0], "^401 ")
        finally:
            done.set()
        polling.result()

    def test_bad_requests_get_their_status_and_phrase(self):
        self.assertEqual(self.send("GET /version", {})[0], "401 No ticket")
        wrong = {"Authorization": self.token["Authorization"][:-1] + "x"}
        self.assertEqual(self.send("POST /pools", wrong, "x" * 400_000)[0], "401 Authentication failed!")
        self.assertRegex(self.send("POST /pools", body="x" * 600_000)[0], "^413 ")
        self.assertEqual(self.send("GET /cluster/ceph")[0], "501 Method 'GET /cluster/ceph' not implemented")
        status, body = self.send("GET /nodes/hp1/tasks", limit="x", color="red")
        self.assertEqual((status, sorted(body["errors"])), ("400 Parameter verification failed.", ["color", "limit"]))
        missing = "Configuration file 'nodes/hp2/qemu-server/999.conf' does not exist"
        self.assertEqual(self.send("GET /nodes/hp2/qemu/999/config")[0], f"500 {missing}")
        status, body = self.send("GET /api2/extjs/nodes/hp2/qemu/999/config")
        self.assertEqual((status, body["success"], body["status"]), ("200 OK", 0, 500))
        self.assertIn("/nodes/{node}/tasks", self.send("GET /api2/openapi.json", {})[1]["paths"])

    def test_accounts_pools_and_permissions(self):
        self.call("POST /access/groups", groupid="devs", comment="a: b")
        self.call("POST /access/roles", roleid="Looker", privs="VM.Audit,Pool.Audit")
        user = {"userid": "dev@pve", "groups": "devs", "email": "dev@example.org", "enable": True, "keys": ""}
        self.call("POST /access/users", self.token | {"Content-Type": "application/json"}, json.dumps(user))
        dev = self.bearer(self.call("POST /access/users/dev%40pve/token/ci", privsep=0))
        shown = {"enable": 1, "expire": 0, "email": user["email"], "groups": ["devs"]}
        self.assertEqual(
            self.call("GET /access/users/dev@pve"), shown | {"tokens": {"ci": {"privsep": 0, "expire": 0}}}
        )
        self.assertEqual(list(self.send("POST /access/users", userid="a b")[1]["errors"]), ["userid"])
        self.assertEqual(self.call("GET /access/groups/devs"), {"members": ["dev@pve"], "comment": "a: b"})
        self.assertEqual(self.call("GET /access/roles/Looker"), {"VM.Audit": 1, "Pool.Audit": 1})
        for vmid in (100, 101):
            self.pvesh(f"create /nodes/hp1/qemu --vmid {vmid} --memory 16")
        self.call("POST /pools", poolid="dev")
        self.call("PUT /pools/dev", vms=101, storage="local")
        self.call("PUT /access/acl", path="/pool/dev", roles="Looker", groups="devs")
        entry = {"path": "/pool/dev", "type": "group", "ugid": "devs", "roleid": "Looker", "propagate": 1}
        self.assertIn(entry, self.call("GET /access/acl"))

        members = self.call("GET /pools", dev, poolid="dev")[0]["members"]
        self.assertEqual([member.get("vmid") or member["storage"] for member in members], [101, "local"])
        self.assertEqual(self.call("GET /access/permissions", dev)["/vms/101"]["VM.Audit"], 1)
        self.assertEqual(
            self.send("GET /nodes/hp1/qemu/100/config", dev)[0], "403 Permission check failed (/vms/100, VM.Audit)"
        )
        self.assertEqual(self.call("GET /cluster/nextid", dev), "102")
        self.assertEqual(
            self.send("GET /cluster/nextid", dev, vmid=100)[1]["errors"], {"vmid": "VM 100 already exists"}
        )
        for line in (
            "GET /cluster/status",
            "GET /cluster/options",
            "PUT /cluster/options",
            "GET /cluster/config/totem",
        ):
            self.assertRegex(self.send(line, dev)[0], "^403 ", line)
        self.call("DELETE /access/users/dev@pve/token/ci")
        self.assertEqual(self.send("GET /version", dev)[0], "401 Authentication failed!")
        self.assertEqual(
            self.send("GET /access/users/dev@pve/token/ci")[0], "500 no such token 'ci' for user 'dev@pve'"
        )
        self.assertEqual(self.send("GET /pools/none")[0], "500 pool 'none' does not exist")

    def test_a_task_on_another_node(self):
        upid = self.call("POST /nodes/hp2/qemu", vmid=200, memory=16)
        task = f"/nodes/hp2/tasks/{quote(upid)}"
        until(upid, lambda: self.call(f"GET {task}/status")["status"] != "running")
        status = self.call(f"GET {task}/status")
        self.assertEqual(
            [status[key] for key in ("exitstatus", "type", "id", "user")], ["OK", "qmcreate", "200", "admin@pve!t"]
        )
        log = self.send(f"GET {task}/log")[1]
        self.assertEqual(log["data"][-1], {"n": log["total"], "t": "TASK OK"})
        self.assertEqual(
            [(task["upid"], task["status"]) for task in self.call("GET /nodes/hp2/tasks", vmid=200)], [(upid, "OK")]
        )
        for excluding in ({"errors": 1}, {"source": "active"}, {"start": 1}):
            self.assertEqual(self.call("GET /nodes/hp2/tasks", vmid=200, **excluding), [])
        self.assertIn(upid, [task["upid"] for task in self.call("GET /cluster/tasks")])
        self.assertEqual(
            self.send(f"GET {task.replace('qmcreate', 'qmstart')}/status")[1]["errors"], {"upid": "no such task"}
        )
        taken = self.send("POST /nodes/hp1/qemu", vmid=200)[0]
        self.assertRegex(taken, "^500 .*VM 200 already exists on node 'hp2'$")

    def test_the_cluster_and_its_options(self):
        self.assertEqual([(node["name"], node["nodeid"], node["local"]) for node in self.standalone], [("hp1", 0, 1)])
        cluster, *nodes = self.call("GET /cluster/status")
        self.assertEqual((cluster["name"], cluster["nodes"], cluster["quorate"]), ("rest", 2, 1))
        expected = [(self.cluster.address("hp1"), 1, 1), (self.cluster.address("hp2"), 1, 0)]
        self.assertEqual([(node["ip"], node["online"], node["local"]) for node in nodes], expected)
        join = self.call("GET /cluster/config/join")
        self.assertEqual((join["totem"]["cluster_name"], join["nodelist"][1]["pve_addr"]), ("rest", expected[1][0]))

        def published():
            return [node.get("pve_fp") for node in self.call("GET /cluster/config/join")["nodelist"]]

        # Until a node's next usage sample, its fingerprint is missing or that of its standalone certificate.
        served = [self.fingerprint(node) for node in self.cluster.names]
        until(f"the fingerprints {served}", lambda: published() == served, seen=published)
        self.assertEqual(self.call("GET /cluster/config/qdevice"), {})
        self.assertRegex(self.send("POST /cluster/config", clustername="other")[0], "^403 ")

        self.call("PUT /cluster/options", **{"next-id": "lower=500", "migration": "secure"})
        self.assertEqual(
            self.call("GET /cluster/options"),
            {"next-id": {"lower": "500"}, "migration": {"type": "secure"}, "allowed-tags": []},
        )
        self.assertEqual(self.call("GET /cluster/nextid"), "500")
        errors = self.send("PUT /cluster/options", migration="tls", description="a\nha: b", delete="color")[1]["errors"]
        self.assertEqual(sorted(errors), ["color", "description", "migration"])
        self.call("PUT /cluster/options", delete="next-id,migration")
        self.assertEqual(self.call("GET /cluster/options"), {"allowed-tags": []})

    def test_the_options_have_what_the_datacenter_manager_requests(self):
        self.pvesh("set /cluster/options --registered-tags a --user-tag-access user-allow=list,user-allow-list=a;b")
        self.addCleanup(self.pvesh, "set /cluster/options --delete registered-tags,user-tag-access")
        self.assertEqual(self.call("GET /cluster/options")["allowed-tags"], ["b"])
        self.assertEqual(self.call("GET /nodes/hp1/config", property="location"), {})

    def test_a_schedule_is_previewed_and_may_be_given_as_weekdays_and_a_time(self):
        times = self.call("GET /cluster/jobs/schedule-analyze", schedule="sat 01:00 UTC", starttime=0, iterations=2)
        self.assertEqual([one["timestamp"] for one in times], [2 * 86400 + 3600, 9 * 86400 + 3600])
        self.assertEqual(times[0]["utc"], "Sat Jan  3 01:00:00 1970")
        self.pvesh("create /cluster/backup --id weekly --all 1 --enabled 0 --dow sat,sun --starttime 01:00")
        self.addCleanup(self.pvesh, "delete /cluster/backup/weekly")
        self.assertEqual(self.pvesh("get /cluster/backup/weekly")["schedule"], "sat,sun 01:00")
        for wrong in ({"dow": "mon"}, {"starttime": "02:00", "schedule": "daily"}, {"starttime": "2"}):
            self.assertIn("starttime", self.send("PUT /cluster/backup/weekly", **wrong)[1]["errors"])

    def test_scripts_read_pveum_as_they_read_pvesh(self):
        def pveum(line):
            return self.cluster.on("hp1", f"pveum {line}")

        pveum("user add robot@pve")
        self.addCleanup(pveum, "user delete robot@pve")
        self.assertRegex(pveum("user token add robot@pve a --output-format json"), r'"value":"[0-9a-f-]{36}"')
        self.assertRegex(pveum("user token add robot@pve b --quiet"), r"(?m)^[│|] value +[│|] [0-9a-f-]{36} ")
        plain = "--noborder --noheader 1"
        self.assertRegex(pveum(f"user token list robot@pve {plain}"), r"^a +0 +1\nb +0 +1\s*$")
        self.assertIn('  userid: "robot@pve"\n', pveum("user list --output-format yaml") + "\n")
        self.assertEqual(self.run_pvesh("g", "/version", "--quiet").stdout, "")
        self.assertRegex(self.run_pvesh("g", "/version", *plain.split()).stdout, r"(?m)^version +9")

    def test_pvesh_follows_tasks_and_reports_errors_by_status(self):
        created = self.run_pvesh("create", "nodes/hp2/qemu", "-vmid", "300", "-description", "-x", "-onboot")
        self.assertRegex(created.stdout, r"TASK OK\nUPID:hp2:.*:qmcreate:300:root@pam:\n$")
        config = self.pvesh("get /nodes/hp2/qemu/300/config")
        self.assertEqual((config["description"].strip(), config["onboot"]), ("-x", 1))
        self.assertEqual(self.pvesh("ls /nodes"), ["hp1", "hp2"])
        self.assertIn("config", self.pvesh("ls /nodes/hp2/qemu/300"))
        failures = {"get /version -x 1": "400 Parameter verification failed.\nx: ", "set /version": "501 Method"}
        for line, expected in failures.items():
            done = self.run_pvesh(*line.split())
            self.assertEqual((done.returncode, done.stdout, done.stderr[: len(expected)]), (255, "", expected))
        self.pvesh(
            "create /nodes/localhost/storage/local/upload --content iso --filename a.iso --tmpfilename", __file__
        )
        stored = self.pvesh("get /nodes/hp1/storage/local/content --content iso")
        self.assertEqual(
            [(file["volid"], file["size"]) for file in stored], [("local:iso/a.iso", os.path.getsize(__file__))]
        )

    def test_when_a_node_is_down_its_routes_are_a_595(self):
        """Runs last, by its name."""
        self.cluster.playground("kill", "hp2")
        self.assertRegex(self.send("GET /nodes/hp2/version")[0], "^595 ")
