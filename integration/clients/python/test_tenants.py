"""What a pool's user and a storage's administrator can do with API tokens, and the limits on their text."""

import http.client
import json
import ssl
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlencode

from nodes import Cluster
from wait import PATIENCE_SECONDS, until

STORAGE = "storage/local"


class Tenants(unittest.TestCase):
    """`dev` manages the pool `dev` and may not use the storage `other`; `ops` manages all guests and storages."""

    @classmethod
    def setUpClass(cls):
        cls.cluster = cls.enterClassContext(Cluster(1))
        cls.tls = ssl.create_default_context(cafile=cls.cluster.credentials("hp1")["ca"])
        cls.tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        cls.files = Path(cls.cluster.dir, "hp1")
        (cls.files / "other").mkdir()
        cls.root("pvesm add dir other --path /other --content images")
        cls.root("pvesm set local --content images,backup,snippets")
        cls.root("pveum pool add dev")
        cls.tokens = {}
        for name, roles in {
            "dev": {"/pool/dev": "PVEVMAdmin", "/storage/local": "PVEDatastoreUser"},
            "ops": {"/vms": "PVEVMAdmin", "/storage": "PVEDatastoreAdmin"},
            "auditor": {"/": "PVEAuditor"},
        }.items():
            cls.root(f"pveum user add {name}@pve")
            for path, role in roles.items():
                cls.root(f"pveum acl modify {path} --roles {role} --users {name}@pve")
            token = json.loads(cls.root(f"pveum user token add {name}@pve t --privsep 0 --output-format json"))
            cls.tokens[name] = f"PVEAPIToken={name}@pve!t={token['value']}"

    @classmethod
    def root(cls, line):
        return cls.cluster.playground("exec", "hp1", "--", *line.split())

    def put(self, path, text):
        (self.files / "input").write_text(text)
        self.root(f"pvecm cfg put {path} {self.files / 'input'}")

    def send(self, line, body=None, kind="application/x-www-form-urlencoded", **parameters):
        """The `data` and the error of `WHO METHOD PATH`, or of its task."""
        who, method, path = line.split()
        address = self.cluster.address("hp1")
        connection = http.client.HTTPSConnection(address, 8006, context=self.tls, timeout=PATIENCE_SECONDS)
        self.addCleanup(connection.close)
        headers = {"Authorization": self.tokens[who], "Content-Type": kind}
        connection.request(method, f"/api2/json/nodes/hp1/{path}", body or urlencode(parameters), headers)
        response = connection.getresponse()
        reply = json.load(response)
        data = reply["data"]
        if str(data).startswith("UPID:"):
            ended = until(data, lambda: self.call(f"{who} GET tasks/{data}/status").get("exitstatus"))
            return data, "" if ended == "OK" else ended
        return data, "" if response.status == 200 else f"{response.status} {reply}"

    def call(self, line, error="^$", **parameters):
        data, found = self.send(line, **parameters)
        self.assertRegex(found, error, line)
        return data

    def upload(self, who, name, error="^$"):
        part = "--cut\r\nContent-Disposition: form-data; name="
        body = f'{part}"content"\r\n\r\nsnippets\r\n{part}"filename"; filename="{name}"\r\n\r\n#secret\r\n--cut--\r\n'
        self.call(f"{who} POST {STORAGE}/upload", error, body=body, kind="multipart/form-data; boundary=cut")

    def test_the_history_names_the_user_of_a_change_through_any_daemon(self):
        self.root("pveum user add boss@pve")
        self.root("pveum acl modify / --roles Administrator --users boss@pve")
        secret = json.loads(self.root("pveum user token add boss@pve t --privsep 0 --output-format json"))["value"]
        headers = {
            "Authorization": f"PVEAPIToken=boss@pve!t={secret}",
            "Content-Type": "application/x-www-form-urlencoded",
            "quorate-caller": "forged@pve",
            "quorate-user": "forged@pve",
        }
        self.root("qm create 190 --memory 16")
        self.addCleanup(self.root, "qm destroy 190")
        for path, line, body in [
            ("user.cfg", "PUT access/users/boss@pve", "comment=a"),
            ("storage.cfg", "PUT storage/other", "bwlimit=default%3D1000000"),
            ("nodes/hp1/qemu-server/190.conf", "PUT nodes/hp1/qemu/190/config", "name=a"),
            ("firewall/190.fw", "POST nodes/hp1/qemu/190/firewall/rules", "type=in&action=DROP"),
            ("ha/groups.cfg", "POST cluster/ha/groups", "group=one&nodes=hp1"),
            ("nodes/hp1/config", "PUT nodes/hp1/config", "description=a"),
        ]:
            with self.subTest(path):
                method, route = line.split()
                address = self.cluster.address("hp1")
                connection = http.client.HTTPSConnection(address, 8006, context=self.tls, timeout=PATIENCE_SECONDS)
                self.addCleanup(connection.close)
                connection.request(method, f"/api2/json/{route}", body, headers)
                response = connection.getresponse()
                self.assertEqual(response.status, 200, response.read())
                self.assertIn(" boss@pve!t ", self.root(f"pvecm cfg history {path}").splitlines()[1])

    def test_snippets_are_data_for_guests_and_never_run_on_the_host(self):
        self.upload("dev", "a.yml", "^403")
        self.upload("ops", "hook.sh", "^403")
        self.upload("ops", "a.yml")
        snippet = "user=local:snippets/a.yml"
        self.call("dev POST qemu", vmid=100, pool="dev", cipassword="hunter2", ide2="local:cloudinit")
        self.assertNotIn("password:", self.call("ops GET qemu/100/cloudinit/dump?type=user"))
        self.call("dev PUT qemu/100/config", "^403.*Datastore.Allocate", cicustom=snippet)
        self.call("ops PUT qemu/100/config", "^403", cicustom="user=local:snippets/hook.sh")
        self.call("ops PUT qemu/100/config", cicustom=snippet)
        self.call("dev POST qemu/100/clone", newid=101, pool="dev")
        self.call("dev PUT qemu/101/config", cicustom=snippet)
        self.assertEqual(self.call("dev GET qemu/101/cloudinit/dump?type=user"), "#secret")
        self.assertNotRegex(self.call("auditor GET qemu/101/cloudinit/dump?type=user"), "secret|password:")
        link = self.files / "var/lib/vz/snippets/link.sh"
        link.symlink_to("a.yml")
        link.chmod(0o755)
        self.put("nodes/hp1/qemu-server/102.conf", "hookscript: local:snippets/link.sh\nmemory: 16\n")
        self.call("ops POST qemu/102/status/start", "a.yml is not run")

    def test_a_volume_of_another_vmid_moves_between_vms_and_outlives_them(self):
        volume = self.call(f"ops POST {STORAGE}/content", vmid=9999, filename="vm-9999-pvc-1.raw", size=1024)
        for vmid in (110, 111):
            self.call("dev POST qemu", vmid=vmid, pool="dev")
        self.call("dev PUT qemu/110/config", "^403.*Datastore.Allocate", scsi1=volume)
        self.call("ops PUT qemu/110/config", scsi1=volume)
        self.call("ops PUT qemu/111/config", "^403.*used by guest 110", scsi1=volume)
        self.call("ops PUT qemu/110/resize", disk="scsi1", size="2M")
        self.call("ops PUT qemu/110/unlink", idlist="scsi1")
        self.call("ops POST qemu", vmid=9999, protection=1)
        self.call("ops PUT qemu/111/config", scsi1=volume)
        self.call("dev DELETE qemu/111?destroy-unreferenced-disks=1")
        self.assertIn(volume, self.root("pvesm list local"))
        self.call(f"ops DELETE {STORAGE}/content/{volume}")

    def test_of_concurrent_attachments_of_one_volume_only_one_succeeds(self):
        volume = self.call(f"ops POST {STORAGE}/content", vmid=9998, filename="vm-9998-pvc-1.raw", size=1024)
        vmids = range(112, 116)
        for vmid in vmids:
            self.call("dev POST qemu", vmid=vmid, pool="dev")
        with ThreadPoolExecutor(len(vmids)) as pool:
            list(pool.map(lambda vmid: self.call(f"ops PUT qemu/{vmid}/config", "^$|used by", scsi1=volume), vmids))
        self.assertEqual(sum(volume in self.root(f"qm config {vmid}") for vmid in vmids), 1)

    def test_a_restore_and_a_destruction_stay_on_the_users_storages(self):
        for vmid, storage, error in ((120, "local", "^$"), (121, "other", "/storage/other")):
            self.root(f"qm create {vmid} --pool dev --memory 16 --scsi0 {storage}:0.001")
            self.call("dev POST vzdump", vmid=vmid, storage="local")
            (archive,) = self.call(f"dev GET {STORAGE}/content?content=backup&vmid={vmid}")
            self.call("dev POST qemu", error, vmid=vmid, force=1, archive=archive["volid"])
            self.root(f"pvesm alloc {storage} 120 vm-120-left.raw 1024")
        self.call("dev DELETE qemu/120?destroy-unreferenced-disks=1")
        for storage in ("local", "other"):
            self.assertIn("vm-120-left", self.root(f"pvesm list {storage}"))

    def test_a_guest_with_a_used_vmid_gets_no_data_of_the_earlier_one(self):
        self.root("qm create 125 --memory 16 --scsi0 local:0.001")
        self.root("vzdump 125")
        self.root("pvesm alloc local 125 vm-125-left.raw 1024")
        self.root("qm destroy 125")
        backups = f"GET {STORAGE}/content?content=backup&vmid=125"
        (archive,) = (one["volid"] for one in self.call(f"ops {backups}"))
        self.call("dev POST qemu", vmid=125, pool="dev", memory=16)
        self.assertEqual(self.call(f"dev {backups}"), [])
        denied, left = "^403.*earlier guest", "local:125/vm-125-left.raw"
        self.call("dev POST qemu", denied, vmid=125, force=1, archive=archive)
        self.call(f"dev DELETE {STORAGE}/content/{archive}", denied)
        for line in (left, f"local:0,import-from={left}"):
            self.call("dev PUT qemu/125/config", denied, scsi1=line)
        own = self.call(f"dev POST {STORAGE}/content", vmid=125, filename="vm-125-own.raw", size=1024)
        self.call("dev PUT qemu/125/config", scsi1=own)

    def test_text_is_limited_and_escaped_but_what_is_stored_keeps_working(self):
        long, change = "x" * 9000, "dev PUT qemu/130/config"
        self.call("dev POST qemu", vmid=130, pool="dev", description="a\x1b[2J")
        self.assertNotIn("\x1b", self.root("qm config 130"))
        self.call(change, "^400.*at most 8192", description=long)
        self.call("dev POST qemu/130/snapshot", "^400.*at most 8192", snapname="one", description=long)
        self.call(change, "^400.*invalid tag", tags="a:b")
        self.put("nodes/hp1/qemu-server/130.conf", f"#{long}\ntags: a:b;prod\n")
        self.root("pvesh set /cluster/options --registered-tags prod")
        self.call(change, description=long, tags="a:b;prod;web")
        self.call(change, "^403.*restricts the tag", delete="tags")
        self.call("dev POST qemu/130/clone", newid=131, pool="dev")

    def test_the_end_of_the_store_is_reserved(self):
        self.call("dev POST qemu", vmid=140, pool="dev")
        self.put("filler", "x" * 950_000)
        self.put("limits.cfg", "total: 1M\n")
        self.addCleanup(self.put, "limits.cfg", "total: 128M\n")
        self.call("dev POST qemu", "^403.*nearly full", vmid=141, pool="dev")
        self.call("dev PUT qemu/140/config", "^403.*nearly full", description="more")
        self.call("dev DELETE qemu/140")
        self.root("qm create 141")
