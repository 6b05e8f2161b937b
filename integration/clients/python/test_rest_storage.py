"""The REST routes of storages, backups and HA, called with API tokens at hp1, mostly for hp2."""

import hashlib
import http.client
import http.server
import json
import os
import shutil
import ssl
import threading
import time
import unittest
from urllib.parse import urlencode

from google.protobuf.message_factory import GetMessageClass
from nodes import Cluster
from quorate_files import ConfigClient, open_channel
from wait import PATIENCE_SECONDS, until

LOCAL = "/nodes/hp2/storage/local"
IMAGE = os.urandom(3_000_001)


class Files(http.server.BaseHTTPRequestHandler):
    """Serves `IMAGE` as /a.iso."""

    def do_HEAD(self):
        self.send_response(200 if self.path == "/a.iso" else 404)
        self.send_header("Content-Length", str(len(IMAGE)))
        self.end_headers()

    def do_GET(self):
        self.do_HEAD()
        self.wfile.write(IMAGE)

    def log_message(self, *_):
        pass


class Mirror(Files):
    """Serves `IMAGE` as the only template of the catalog, and under every other name."""

    def do_GET(self):
        lists = {
            "index-system": b"alpine;3.22;amd64;default;20260101_13:00;/images/alpine/\n",
            "SHA256SUMS": f"{hashlib.sha256(IMAGE).hexdigest()}  rootfs.tar.xz\n".encode(),
        }
        self.send_response(200)
        self.end_headers()
        self.wfile.write(lists.get(os.path.basename(self.path), IMAGE))


class StoragesBackupsAndHa(unittest.TestCase):
    """`admin` is an Administrator; `user` may back up the pool `web` to the storage `local`."""

    @classmethod
    def setUpClass(cls):
        cls.cluster = cls.enterClassContext(Cluster(2))
        cls.tls = ssl.create_default_context(cafile=cls.cluster.credentials("hp1")["ca"])
        cls.tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        cls.pvesh("create /pools --poolid web")
        cls.tokens = {}
        grants = {
            "admin": {"/": "Administrator"},
            "user": {"/pool/web": "PVEVMUser", "/storage/local": "PVEDatastoreUser"},
        }
        for name, roles in grants.items():
            cls.pvesh(f"create /access/users --userid {name}@pve")
            for path, role in roles.items():
                cls.pvesh(f"set /access/acl --path {path} --roles {role} --users {name}@pve")
            token = cls.pvesh(f"create /access/users/{name}@pve/token/t --privsep 0")
            cls.tokens[name] = f"PVEAPIToken={token['full-tokenid']}={token['value']}"
        for node, vmid in (("hp2", "100"), ("hp2", "101"), ("hp1", "102")):
            cls.cluster.qm(node, "create", vmid, "--name", f"vm{vmid}", "--memory", "16")
        cls.pvesh("set /pools --poolid web --vms 100,102")
        cls.cluster.catch_up("hp2")

    @classmethod
    def pvesh(cls, line):
        printed = cls.cluster.playground("exec", "hp1", "--", "pvesh", *line.split(), "--output-format", "json")
        return json.loads(printed or "null")

    def call(self, line, expected=200, who="admin", body=None, headers=(), **parameters):
        """The `data` of a successful reply, or the whole body of an expected failure."""
        method, path = line.split()
        connection = http.client.HTTPSConnection(
            self.cluster.address("hp1"), 8006, context=self.tls, timeout=PATIENCE_SECONDS
        )
        self.addCleanup(connection.close)
        headers = {"Authorization": self.tokens[who], **dict(headers)}
        connection.request(method, f"/api2/json{path}?{urlencode(parameters)}", body, headers)
        response = connection.getresponse()
        reply = json.load(response)
        self.assertEqual(response.status, expected, f"{line}: {reply}")
        return reply["data"] if expected == 200 else reply

    def fails(self, text, line, expected=500, **options):
        self.assertIn(text, str(self.call(line, expected, **options)))

    def finish(self, upid, kind, expected="OK"):
        """Waits for a task of hp2, and returns its log."""
        self.assertEqual(upid.split(":")[1::4][:2], ["hp2", kind])
        ended = until(upid, lambda: self.call(f"GET /nodes/hp2/tasks/{upid}/status").get("exitstatus"))
        log = "\n".join(line["t"] for line in self.call(f"GET /nodes/hp2/tasks/{upid}/log", limit=500))
        self.assertEqual(ended, expected, log)
        return log

    def upload(self, name, data, fields, end="\r\n--cut--\r\n", **options):
        part = '--cut\r\nContent-Disposition: form-data; name="{}"{}\r\n\r\n'
        head = "".join(f"{part.format(key, '')}{value}\r\n" for key, value in fields.items())
        body = (head + part.format("filename", f'; filename="{name}"')).encode() + data + end.encode()
        return self.call(
            f"POST {LOCAL}/upload", body=body, headers={"Content-Type": "multipart/form-data; boundary=cut"}, **options
        )

    def pages(self, name, field, **fields):
        """The VMIDs on each page of a gRPC list of hp2, with one entry per page."""
        with open_channel(**self.cluster.credentials("hp2")) as channel:
            service, method = name.split("/")
            method = ConfigClient(channel).pool.FindServiceByName(service).methods_by_name[method]
            request = GetMessageClass(method.input_type)(page_size=1, **fields)
            call, pages = channel.unary_unary(f"/{name}"), []
            while len(pages) < 10 and (not pages or request.page_token):
                reply = call(request.SerializeToString(), timeout=PATIENCE_SECONDS)
                page = GetMessageClass(method.output_type).FromString(reply)
                pages.append([one.vmid for one in getattr(page, field)])
                request.page_token = page.next_page_token
            return pages

    def stored(self, name, directory="iso"):
        with open(os.path.join(self.cluster.dir, "hp2/var/lib/vz/template", directory, name), "rb") as file:
            return file.read()

    def test_root_defines_a_storage_and_each_node_reports_it(self):
        self.fails("own socket", "POST /storage", 403, storage="extra", type="dir", path="/extra")
        self.pvesh("create /storage --storage extra --type dir --path /extra --content iso,backup --nodes hp1")
        extra = self.call("GET /storage/extra")
        self.assertEqual((extra["type"], extra["nodes"], extra["content"]), ("dir", "hp1", "iso,backup"))
        self.cluster.catch_up("hp2")
        states = self.call("GET /nodes/hp2/storage")
        self.assertEqual([(one["storage"], one["enabled"]) for one in states], [("extra", 0), ("local", 1)])
        self.assertEqual([one["storage"] for one in self.call("GET /nodes/hp1/storage", content="images")], ["local"])
        for path in ("/storage", "/nodes/hp1/storage"):
            self.assertEqual([one["storage"] for one in self.call(f"GET {path}", who="user")], ["local"])
        self.pvesh(f"set /storage/extra --delete nodes --digest {extra['digest']}")
        state = until(
            "hp2 to activate it", lambda: (one := self.call("GET /nodes/hp2/storage/extra/status"))["active"] and one
        )
        self.assertEqual(state["used"] + state["avail"], state["total"])
        self.pvesh("delete /storage/extra")
        self.fails("storage 'extra' does not exist", "GET /storage/extra")

    def test_files_are_uploaded_listed_and_deleted(self):
        fields = {"content": "iso", "checksum-algorithm": "sha1", "checksum": hashlib.sha1(IMAGE).hexdigest()}
        self.finish(self.upload("up.iso", IMAGE, fields), "imgcopy")
        self.assertIn("checksum", self.upload("up.iso", b"other", fields, expected=500)["message"])
        self.upload("up.iso", b"cut short", {"content": "iso"}, end="", expected=400)
        # Larger than the sockets' buffers: the client reads the rejection only after it has sent everything.
        self.upload("up.iso", bytes(32 << 20), {"content": "iso"}, who="user", expected=403)
        self.upload("hook.sh", b"true", {"content": "snippets"}, expected=403)
        self.assertEqual(self.stored("up.iso"), IMAGE)
        listed = self.call(f"GET {LOCAL}/content", content="iso", who="user")
        self.assertIn(("local:iso/up.iso", len(IMAGE)), [(one["volid"], one["size"]) for one in listed])
        self.assertEqual(self.call(f"GET {LOCAL}/content/iso/up.iso")["format"], "iso")
        self.fails("not on storage", f"DELETE {LOCAL}/content/other:iso/up.iso", 400)
        self.call(f"DELETE {LOCAL}/content/local:iso/up.iso", 403, who="user")
        self.finish(self.call(f"DELETE {LOCAL}/content/local:iso/up.iso"), "imgdel")
        self.assertRaises(FileNotFoundError, self.stored, "up.iso")

    @unittest.skipUnless(shutil.which("qemu-img"), "there is no QEMU: scripts/install-deps test")
    def test_a_volume_is_allocated_and_deleted(self):
        volume = self.call(f"POST {LOCAL}/content", vmid=101, filename="vm-101-disk-7.raw", size="4M")
        self.assertEqual(volume, "local:101/vm-101-disk-7.raw")
        self.assertEqual(self.call(f"GET {LOCAL}/content/{volume}")["size"], 4 << 20)
        self.assertEqual(self.call(f"GET {LOCAL}/content", content="images", who="user"), [])
        self.finish(self.call(f"DELETE {LOCAL}/content/{volume}"), "imgdel")
        self.assertEqual(self.call(f"GET {LOCAL}/content", content="images"), [])

    def test_only_a_caller_with_network_access_downloads(self):
        server = self.enterContext(http.server.HTTPServer(("127.0.0.1", 0), Files))
        threading.Thread(target=server.serve_forever).start()
        self.addCleanup(server.shutdown)
        url = f"http://someone:hush@127.0.0.1:{server.server_port}/a.iso"
        self.assertEqual(
            self.call("GET /nodes/hp2/query-url-metadata", url=url), {"filename": "a.iso", "size": len(IMAGE)}
        )
        self.fails("404", "GET /nodes/hp2/query-url-metadata", url=f"{url}x")
        self.fails("Sys.AccessNetwork", "GET /nodes/hp2/query-url-metadata", 403, who="user", url=url)
        download = f"POST {LOCAL}/download-url"
        self.call(download, 403, who="user", url=url, content="iso", filename="down.iso")
        self.call(download, 403, url=url, content="snippets", filename="hook.sh")
        self.assertNotIn(
            "hush", self.finish(self.call(download, url=url, content="iso", filename="down.iso"), "download")
        )
        self.assertEqual(self.stored("down.iso"), IMAGE)

    def test_a_token_downloads_templates_only_from_the_catalog_and_trusted_servers(self):
        server = self.enterContext(http.server.HTTPServer(("127.0.0.1", 0), Mirror))
        threading.Thread(target=server.serve_forever).start()
        self.addCleanup(server.shutdown)
        url, name = f"http://127.0.0.1:{server.server_port}", "alpine-3.22-default_latest_amd64.tar.xz"
        for key in ("catalog_mirror", "template_servers"):
            self.call("PUT /cluster/options", 403, **{key: url})
        self.assertNotIn(name, [one["template"] for one in self.call("GET /nodes/hp2/aplinfo", who="user")])
        trusted = f"{url}/ours,https://images.linuxcontainers.org/images"
        self.pvesh(f"set /cluster/options --catalog_mirror {url}/mirror --template_servers {trusted}")
        self.cluster.catch_up("hp2")
        self.assertIn(name, [one["template"] for one in self.call("GET /nodes/hp2/aplinfo", who="user")])
        self.call("POST /nodes/hp2/aplinfo", 403, who="user", storage="local", template=name)
        log = self.finish(self.call("POST /nodes/hp2/aplinfo", storage="local", template=name), "download")
        self.assertIn(hashlib.sha256(IMAGE).hexdigest(), log)
        download, file = f"POST {LOCAL}/download-url", {"content": "vztmpl", "filename": "own.tar"}
        self.fails("template_servers", download, 403, url=f"{url}/theirs/a.tar", **file)
        self.call(download, 403, url=f"{url}/ours/a.tar", **file, **{"verify-certificates": 0})
        self.finish(self.call(download, url=f"{url}/ours/a.tar", **file), "download")
        for stored in (name, "own.tar"):
            self.assertEqual(self.stored(stored, "cache"), IMAGE)
            self.finish(self.call(f"DELETE {LOCAL}/content/local:vztmpl/{stored}"), "imgdel")

    def test_a_backup_of_several_guests_is_one_task(self):
        def archives(**options):
            return [one["vmid"] for one in self.call(f"GET {LOCAL}/content", content="backup", **options)]

        vzdump = "POST /nodes/hp2/vzdump"
        for selection in ({"vmid": "100,101"}, {"all": 1}):
            self.fails("VM.Backup", vzdump, 403, who="user", **selection)
        options = {"notes-template": "{{guestname}}", "notification-mode": "auto", "ionice": 7}
        upid = self.call(vzdump, who="user", pool="web", all=0, **options)
        log = self.finish(upid, "vzdump")
        self.assertIn("'ionice' is ignored", log)
        self.assertNotIn("notification-mode", log)
        self.assertIn(":user@pve!t:", upid)
        self.assertEqual([one["notes"] for one in self.call(f"GET {LOCAL}/content", content="backup")], ["vm100"])
        self.finish(self.call(vzdump, vmid="102"), "vzdump")
        self.cluster.qm("hp2", "set", "100", "--lock", "clone")
        self.assertIn("VM 100 failed - ", self.finish(self.call(vzdump, all=1), "vzdump", "job errors"))
        self.cluster.qm("hp2", "unlock", "100")
        self.assertEqual((archives(), archives(who="user")), ([100, 101], [100]))
        for method, field, more in (
            ("ContentService/ListContent", "contents", {"content": "backup"}),
            ("BackupService/ListArchives", "archives", {}),
        ):
            self.assertEqual(self.pages(f"quorate.guest.v1.{method}", field, storage="local", **more), [[100], [101]])
        self.fails("exactly one", vzdump, 400, vmid="100", all=1)
        self.fails("only root", vzdump, 403, vmid="100", script="/bin/true")

        prune, policy = f"{LOCAL}/prunebackups", {"prune-backups": "keep-last=1"}
        self.finish(self.call(vzdump, vmid="100"), "vzdump")
        marked = self.call(f"GET {prune}", who="user", **policy)
        self.assertEqual([(one["vmid"], one["mark"]) for one in marked], [(100, "remove"), (100, "keep")])
        self.fails("Datastore.Allocate", f"DELETE {prune}", 403, who="user", **policy)
        self.fails("VM.Backup", f"DELETE {prune}", 403, who="user", vmid=101, **policy)
        self.finish(self.call(f"DELETE {prune}", who="user", vmid=100, **policy), "prunebackups")
        own, other = (one["volid"] for one in self.call(f"GET {LOCAL}/content", content="backup"))
        extract = "GET /nodes/hp2/vzdump/extractconfig"
        self.assertIn("name: vm100\n", self.call(extract, who="user", volume=own))
        self.fails("VM.Backup", extract, 403, who="user", volume=other)

    def test_a_restore_needs_the_bridges_in_its_archive(self):
        self.pvesh("create /nodes/hp2/qemu --vmid 110 --memory 16 --pool web --net0 virtio,bridge=vmbr1,tag=5")
        self.addCleanup(self.pvesh, "delete /nodes/hp2/qemu/110")
        self.finish(self.call("POST /nodes/hp2/vzdump", vmid=110), "vzdump")
        (archive,) = self.call(f"GET {LOCAL}/content", content="backup", vmid=110)
        self.addCleanup(self.pvesh, f"delete {LOCAL}/content/{archive['volid']}")
        restore = {"who": "user", "vmid": 110, "archive": archive["volid"], "storage": "local", "force": 1}
        vlan = "/sdn/zones/localnetwork/vmbr1/5"
        self.fails(f"({vlan}, SDN.Use)", "POST /nodes/hp2/qemu", 403, **restore)
        self.pvesh(f"set /access/acl --path {vlan} --roles PVESDNUser --users user@pve")
        self.cluster.catch_up("hp2")
        self.finish(self.call("POST /nodes/hp2/qemu", **restore), "qmrestore")

    def test_a_restore_over_a_guest_of_another_node_says_where_to_run_it(self):
        self.pvesh("create /nodes/hp2/qemu --vmid 111 --memory 16")
        self.addCleanup(self.pvesh, "delete /nodes/hp2/qemu/111")
        self.finish(self.call("POST /nodes/hp2/vzdump", vmid=111), "vzdump")
        (archive,) = self.call(f"GET {LOCAL}/content", content="backup", vmid=111)
        self.addCleanup(self.pvesh, f"delete {LOCAL}/content/{archive['volid']}")
        path = self.cluster.on("hp2", f"pvesm path {archive['volid']}").strip()
        self.cluster.catch_up("hp1")
        with self.assertRaisesRegex(AssertionError, "add '--at hp2'"):
            self.cluster.on("hp1", f"qmrestore {path} 111 --force")
        self.cluster.on("hp1", f"qmrestore {archive['volid']} 111 --force --at hp2")

    def test_backup_jobs_are_edited(self):
        def uncovered():
            return [
                (one["vmid"], one["type"], one["name"]) for one in self.call("GET /cluster/backup-info/not-backed-up")
            ]

        job = {"id": "yearly", "schedule": "2099-01-01 03:00", "storage": "local", "prune-backups": "keep-last=2"}
        self.call("POST /cluster/backup", 403, who="user", pool="web", **job)
        self.call("POST /cluster/backup", pool="web", **job)
        self.assertEqual(uncovered(), [(101, "qemu", "vm101")])
        (read,) = self.call("GET /cluster/backup")
        self.assertEqual((read["enabled"], read["prune-backups"]), (1, {"keep-last": "2"}))
        self.assertGreater(read["next-run"], time.time())
        self.call("PUT /cluster/backup/yearly", vmid="101;102", digest=read["digest"])
        self.fails("changed", "PUT /cluster/backup/yearly", enabled=0, digest=read["digest"])
        self.assertEqual(self.call("GET /cluster/backup/yearly")["vmid"], "101,102")
        self.assertEqual(uncovered(), [(100, "qemu", "vm100")])
        self.call("PUT /cluster/backup/yearly", 403, delete="storage", dumpdir=self.cluster.dir)
        self.call("DELETE /cluster/backup/yearly")
        self.fails("does not exist", "GET /cluster/backup/yearly")

    def test_ha_resources_and_groups_are_edited_and_a_guest_moves(self):
        def service():
            return next((one for one in self.call("GET /cluster/ha/status/current") if one["type"] == "service"), {})

        self.cluster.qm("hp1", "create", "110", "--memory", "16")
        self.addCleanup(self.cluster.qm, "hp2", "destroy", "110")
        self.addCleanup(self.cluster.catch_up, "hp2")
        self.assertEqual(self.call("GET /cluster/ha/rules"), [])
        rule = {"rule": "home", "type": "node-affinity", "resources": "vm:110", "nodes": "hp1,hp2", "strict": 1}
        self.fails("no such resource 'vm:110'", "POST /cluster/ha/rules", **rule)
        self.call("POST /cluster/ha/groups", group="both", nodes="hp1,hp2", nofailback=1)
        self.fails("already exists", "POST /cluster/ha/groups", group="both", nodes="hp1")
        self.fails("no such ha group 'other'", "PUT /cluster/ha/groups/other", nodes="hp1")
        self.assertEqual(self.call("GET /cluster/ha/groups/both")["nofailback"], 1)
        self.call("POST /cluster/ha/resources", 403, who="user", sid="100")
        self.call("POST /cluster/ha/resources", 400, sid="ct:110")
        self.call("POST /cluster/ha/resources", sid="110", state="stopped", group="both", comment="", max_restart=2)
        read = self.call("GET /cluster/ha/resources/vm:110")
        self.assertEqual(self.call("GET /cluster/ha/resources"), [{**read, "comment": ""}])
        digest = read.pop("digest")
        self.assertEqual(read, {"sid": "vm:110", "type": "vm", "state": "stopped", "group": "both", "max_restart": 2})
        self.call("PUT /cluster/ha/resources/110", delete="group", digest=digest)
        self.fails("changed", "PUT /cluster/ha/resources/110", comment="late", digest=digest)
        self.call("POST /cluster/ha/rules", 403, who="user", **rule)
        self.call("POST /cluster/ha/rules", disable=0, **rule)
        (read,) = self.call("GET /cluster/ha/rules", resource="vm:110")
        digest = read.pop("digest")
        self.assertEqual(read, rule)
        self.call("PUT /cluster/ha/rules/home", type="node-affinity", nodes="hp1", digest=digest)
        self.fails("changed", "PUT /cluster/ha/rules/home", comment="late", digest=digest)
        self.fails("rule 'home' does not permit it", "POST /cluster/ha/resources/110/relocate", node="hp2")
        self.call("DELETE /cluster/ha/rules/home")
        self.fails("no such ha rule 'home'", "DELETE /cluster/ha/rules/home")
        until("the manager to adopt it", lambda: service().get("state") == "stopped")
        self.assertEqual(
            self.call("POST /cluster/ha/resources/110/relocate", node="hp2"), {"sid": "vm:110", "requested-node": "hp2"}
        )
        until("it to move", lambda: service()["status"] == "vm:110 (hp2, stopped)")
        manager = self.call("GET /cluster/ha/status/manager_status")["manager_status"]
        self.assertIn(manager["master_node"], ("hp1", "hp2"))
        self.call("DELETE /cluster/ha/resources/vm:110")
        self.call("DELETE /cluster/ha/groups/both")
        self.fails("no such resource 'vm:110'", "GET /cluster/ha/resources/110")
        self.fails("cannot delete service 'vm:110', not HA managed!", "DELETE /cluster/ha/resources/110")


if __name__ == "__main__":
    unittest.main()
