"""A node's package updates, services, log, disks and support report.

apt is the real one, with its own directories and a repository of files. The disks are files that scripts print.
"""

import base64
import json
import os
import re
import shutil
import signal
import ssl
import subprocess
import tempfile
import unittest
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path
from urllib.parse import urlencode

from nodes import BIN, Cluster, run
from wait import PATIENCE_SECONDS, until

SECRET = "hunter2hunter2"
PASSED = {"smart_status": {"passed": True}, "nvme_smart_health_information_log": {"percentage_used": 3}}
SECTORS = {"id": 5, "name": "Reallocated_Sector_Ct", "when_failed": "now", "flags": {"string": "PO--CK "}}
FAILED = {"smart_status": {"passed": False}, "ata_smart_attributes": {"table": [SECTORS]}}
STANDBY = {"smartctl": {"messages": [{"string": "Device is in STANDBY mode, exit(2)"}]}}


def write(path, text, mode=0o644):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(mode)


def package(name, version, *more):
    fields = [f"Package: {name}", f"Version: {version}", "Architecture: all", "Section: admin", "Priority: optional"]
    return "\n".join([*fields, *more, f"Description: the {name}", " One.", " .", " Two.", "", ""])


class System(unittest.TestCase):
    """Each request goes to hp1 and is about hp2."""

    @classmethod
    def setUpClass(cls):
        cls.dir = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        for name in ("var/lib/apt/lists/partial", "var/cache/apt/archives/partial", "etc/apt/apt.conf.d"):
            (cls.dir / name).mkdir(parents=True)
        write(cls.dir / "apt.conf", f'Dir "{cls.dir}/";\nDir::State::status "{cls.dir}/status";\n')
        cls.apt = {"APT_CONFIG": str(cls.dir / "apt.conf")}
        cls.cluster = cls.enterClassContext(Cluster(2, PATH=f"{cls.dir}/bin:{os.environ['PATH']}", **cls.apt))
        cls.root = Path(cls.cluster.dir, "hp2")
        cls.tls = ssl.create_default_context(cafile=cls.cluster.credentials("hp1")["ca"])
        cls.tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        cls.tokens = {}
        for role in ("Administrator", "PVEAuditor", "PVEVMUser"):
            cls.pvesh(f"create /access/users --userid {role}@pve --password {SECRET}")
            cls.pvesh(f"set /access/acl --path / --roles {role} --users {role}@pve")
            cls.tokens[role] = cls.pvesh(f"create /access/users/{role}@pve/token/t --privsep 0")["value"]
        cls.cluster.catch_up("hp2")

    @classmethod
    def pvesh(cls, line):
        return json.loads(cls.cluster.on("hp1", f"pvesh {line} --output-format json"))

    def send(self, path, role="Administrator", **parameters):
        address = self.cluster.address("hp1")
        with closing(HTTPSConnection(address, 8006, context=self.tls, timeout=PATIENCE_SECONDS)) as connection:
            headers = {"Authorization": f"PVEAPIToken={role}@pve!t={self.tokens[role]}"}
            connection.request("GET", f"/api2/json/nodes/hp2/{path}?{urlencode(parameters)}", headers=headers)
            response = connection.getresponse()
            return response.status, json.load(response)

    def get(self, path, **parameters):
        status, body = self.send(path, **parameters)
        self.assertEqual(status, 200, body)
        return body["data"]

    def fails(self, status, cause, path, **parameters):
        self.assertRegex(str(self.send(path, **parameters)), rf"^\({status}, .*{cause}")

    def doctor(self, *options):
        command = [os.path.join(BIN, "pvecm"), "--root", self.root, "doctor", "-o", "json", *options]
        return subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_SECONDS).stdout

    def test_1_pending_updates_follow_apt(self):
        def install(**versions):
            def status(name):
                return f"Status: {'hold' if name == 'held' else 'install'} ok installed"
            write(self.dir / "status", "".join(package(name, at, status(name)) for name, at in versions.items()))

        def pending():
            return [(one["Package"], one.get("OldVersion"), one.get("Held")) for one in self.get("apt/update")]

        install(old="1", held="1", current="1:2~b")
        write(self.dir / "etc/apt/sources.list", f"deb [trusted=yes] copy:{self.dir}/repository ./\n")
        self.fails(500, "no package lists", "apt/update")

        offers = {"old": ["Depends: new"], "new": [], "held": [], "current": [], "unwanted": []}
        index = (package(name, "1:2~b", f"Filename: {name}.deb", "Size: 1", *more) for name, more in offers.items())
        write(self.dir / "repository/Packages", "".join(index))
        run("apt-get", "update", "-oAPT::Sandbox::User=", **self.apt)
        self.assertEqual(pending(), [("held", "1", 1), ("new", None, None), ("old", "1", None)])
        details = {"Version": "1:2~b", "Title": "the old", "Description": "One.\n\nTwo.", "Section": "admin"}
        self.assertLessEqual(details.items(), self.get("apt/update", role="PVEAuditor")[2].items())

        install(current="1:2~b")
        self.assertEqual(pending(), [])
        [file] = self.get("apt/repositories", role="PVEAuditor")["files"]
        self.assertEqual((file["file-type"], file["repositories"][0]["Suites"]), ("list", ["./"]))
        self.assertLessEqual({one["CurrentState"] for one in self.get("apt/versions")}, {"Installed"})
        write(self.dir / "etc/apt/sources.list", "nonsense\n")
        self.fails(500, "Malformed line 1", "apt/update")

    def test_2_each_route_needs_its_privilege(self):
        packages = ("apt/update", "apt/versions", "apt/repositories")
        for path in ("services", "disks/list", *packages, "journal", "syslog", "report"):
            self.fails(403, "Sys", path, role="PVEVMUser")
        self.fails(403, "Sys.Audit", "disks/smart", role="PVEVMUser", disk="x")
        for path in ("journal", "syslog", "report"):
            self.fails(403, "Sys.Syslog", path, role="PVEAuditor")

    def test_3_a_hung_daemon_is_not_running(self):
        def states():
            return [one["state"] for one in self.get("services", role="PVEAuditor")]
        until("all daemons run", lambda: states() == ["running"] * 9, seen=states)
        pid = int((self.root / "run/quorate/filterd.pid").read_text())
        os.kill(pid, signal.SIGSTOP)
        self.addCleanup(os.kill, pid, signal.SIGCONT)
        self.assertEqual(self.get("services/pve-firewall/state")["state"], "unresponsive")

    def test_4_the_log_is_read_by_cursor_time_and_service(self):
        with open(self.root / "var/log/quorate/had.log", "a", encoding="utf-8") as log:
            log.writelines(f"2001-09-09T01:46:4{second}.5Z  WARN line {second}\n" for second in range(6))
        def numbers(lines):
            return "".join(line.split("hp2 had: WARN line ")[1] for line in lines)
        first, *lines, last = self.get("journal", until=1_000_000_003, lastentries=2)
        self.assertEqual(numbers(lines), "23")
        self.assertEqual(numbers(self.get("journal", endcursor=first, until=1_000_000_003)[1:-1]), "01")
        self.assertEqual(numbers(self.get("journal", startcursor=last, lastentries=2)[1:-1]), "45")
        _, page = self.send("syslog", since="2001-09-01", until="2001-10-01 00:00", start=4, limit=1)
        self.assertEqual((page["total"], [(one["n"], one["t"][-6:]) for one in page["data"]]), (6, [(5, "line 4")]))
        self.assertEqual({one["t"].split()[4] for one in self.get("syslog", service="corosync")}, {"membershipd:"})
        self.fails(400, "service", "syslog", service="../had")
        self.fails(400, "YYYY-MM-DD", "syslog", since="yesterday")
        self.fails(400, "cursor", "journal", startcursor="x")

    def test_5_a_failing_disk_is_a_finding_until_it_is_replaced(self):
        # With the real lsblk. A playground does not query the host's disks.
        for one in self.get("disks/list"):
            self.assertEqual((one["health"], bool(one["problem"])), ("UNKNOWN", True))
        disk, calls = self.dir / "sda", self.dir / "calls"
        listed = json.dumps({"blockdevices": [{"name": str(disk), "type": "disk", "size": 512}]})
        write(disk, "")
        write(self.dir / "bin/lsblk", f"#!/bin/sh\necho '{listed}'\n", 0o755)
        self.assertIn("no usr/sbin/smartctl", self.get("disks/list")[0]["problem"])
        write(self.root / "usr/sbin/smartctl", f'#!/bin/sh\necho "$*" >>{calls}\ncat {disk}\nexit 4\n', 0o755)
        self.addCleanup(shutil.rmtree, self.root / "usr/sbin")
        def findings():
            return set(re.findall(r"SMART_[A-Z]+", self.doctor()))
        until("the scan that no client has asked for", lambda: findings() == {"SMART_UNKNOWN"}, seen=self.doctor)

        def becomes(data, health, *expected):
            write(disk, json.dumps(data))
            self.assertEqual(self.get("disks/list")[0]["health"], health)
            until(f"the findings are {expected}", lambda: findings() == set(expected), seen=self.doctor)

        becomes(FAILED, "FAILED", "SMART_FAILED")
        self.assertEqual(self.get("disks/smart", disk=disk)["attributes"][0]["fail"], "NOW")
        becomes(STANDBY, "UNKNOWN", "SMART_FAILED")
        becomes(PASSED, "PASSED")
        self.assertEqual(self.get("disks/list")[0]["wearout"], 97)
        self.fails(400, "expected a disk", "disks/smart", disk=calls)
        lines = calls.read_text().splitlines()
        self.assertEqual({"--nocheck=standby" in line for line in lines}, {True})
        # One scan, five requests, and at most one confirmation per periodic poll; doctor adds none.
        polls = sum("--drivedb" in line for line in lines)
        self.assertIn(len(lines) - polls, range(6, 7 + polls))

    def plant_secrets(self):
        """Returns them, along with those that the cluster has generated."""
        files = {
            "nodes/hp2/qemu-server/100.conf": "#@\nmemory: 48\ncipassword: @\nargs: -x @\nsmbios1: serial=@\n"
            "\n[old]\ncipassword: @\ndescription: @\n",
            "nodes/hp2/lxc/101.conf": "hostname: box\nenv: A=@\nlxc.environment: B=@\n",
            "nodes/hp2/config": "#@\n",
            "datacenter.new": "#@\nkeyboard: de\nmalformed @\nhttp_proxy: http://127.0.0.1/@\n",
            "storage.cfg": "cifs: nas\n\tserver 127.0.0.1\n\tshare s\n\tdisable\n\tpassword @\n\toptions pass=@\n",
            "jobs.cfg": "vzdump: j\n\tschedule daily\n\tenabled 0\n\tall 1\n\tcomment @\n\tnotes-template @\n",
            "notifications.cfg": "webhook: w\n\turl http://127.0.0.1/@\n\tmethod post\n\tdisable 1\n",
            "priv/notifications.cfg": "smtp: mail\n\tpassword @\n\ngotify: g\n\ttoken @\n",
            "priv/acme/plugins.cfg": "dns: d\n\tapi x\n\tdata @\n",
            "priv/storage/nas.pw": "password=@\n",
            "priv/ceph/rbd.keyring": "[client.admin]\nkey = @\n",
        }
        for path, text in files.items():
            self.cluster.pvecm("hp2", "cfg", "put", "--parents", path, stdin=text.replace("@", SECRET))
        # A direct write of the malformed line would be rejected.
        self.cluster.pvecm("hp2", "cfg", "mv", "datacenter.new", "datacenter.cfg")
        for path, text in {
            "etc/quorate/node.toml": f"update_command = 'true {SECRET}'\n",
            "etc/corosync/corosync.conf": f"# {SECRET}\ntotem {{\n  key: {SECRET}\n}}\n",
            "var/log/quorate/guestd.log": f"cannot fetch https://me:{SECRET}@127.0.0.1/?{SECRET}\n",
        }.items():
            with open(self.root / path, "a", encoding="utf-8") as file:
                file.write(text)
        def stored(path):
            return self.cluster.pvecm("hp2", "cfg", "get", path)
        ring_key = (self.root / "etc/corosync/authkey").read_bytes()[:24]
        return [
            SECRET,
            *self.tokens.values(),
            json.loads(self.cluster.pvecm("hp2", "token", "create", "-o", "json"))["token"],
            stored("priv/shadow.cfg").split(":")[1],
            stored("priv/pve-root-ca.key").splitlines()[2],
            Path(self.cluster.credentials("hp2")["key"]).read_text().splitlines()[2],
            ring_key.decode(errors="replace"),
            ring_key.hex(),
            base64.b64encode(ring_key).decode(),
        ]

    def test_6_the_report_has_no_secret_and_needs_no_daemon(self):
        secrets = self.plant_secrets()

        def check(report, *expected):
            self.assertEqual([line for line in report.splitlines() if any(one in line for one in secrets)], [])
            expected += ("cluster_name: python", "starting guestd", "cannot fetch https://127.0.0.1/", "MemTotal")
            self.assertEqual([text for text in expected if text not in report], [])

        def pvereport():
            return run(os.path.join(BIN, "pvereport"), "--root", self.root)
        self.doctor("--bundle", self.dir / "bundle.tar")
        bundle = (self.dir / "bundle.tar").read_text()
        for report in (pvereport(), self.cluster.on("hp1", "pvereport --at hp2"), self.get("report"), bundle):
            check(report, "memory: 48", "cipassword (omitted)", "hostname: box", "cifs: nas", "quorate: true")

        # Errors quote the line that they are about.
        self.cluster.pvecm("hp2", "cfg", "put", "storage.cfg", stdin=f"password {SECRET}\n")
        self.doctor()
        check(pvereport(), "storage.cfg:(omitted)")

        self.cluster.playground("kill", "hp2")
        write(self.root / "etc/quorate/node.toml", f"update_command = 'true {SECRET}\n")
        with open(self.root / "var/log/quorate/quorumd.log", "a", encoding="utf-8") as log:
            subprocess.run([os.path.join(BIN, "quorumd"), "--root", self.root], stderr=log, timeout=PATIENCE_SECONDS)
        check(pvereport(), "quorate-configd: dead", "# unavailable: quorumd", "not valid TOML")


if __name__ == "__main__":
    unittest.main()
