"""proxmoxer by ticket, by token and through pvesh."""

import base64
import hmac
import time
import unittest
from secrets import token_bytes, token_hex

from lab import LAB, SMALL_VM, by_token, finish, guests, on, remember, secrets
from proxmoxer import AuthenticationError, ProxmoxAPI, ResourceException
from proxmoxer.tools import Tasks
from wait import PATIENCE_SECONDS


def by_ticket(user, password, **more):
    api = ProxmoxAPI("hp1", user=user, password=password, timeout=PATIENCE_SECONDS, **more)
    ticket, csrf = api.get_tokens()
    remember(f"ticket of {user}", ticket.rsplit(":", 1)[1])
    remember(f"CSRF token of {user}", csrf.rsplit(":", 1)[1])
    return api


def totp(key, step):
    digest = hmac.digest(key, step.to_bytes(8), "sha1")
    return f"{(int.from_bytes(digest[digest[-1] & 15 :][:4]) & 0x7FFFFFFF) % 1000000:06}"


class Proxmoxer(unittest.TestCase):
    def fails(self, status, text, call, **parameters):
        with self.subTest(text):
            with self.assertRaises(ResourceException) as failure:
                call(**parameters)
            self.assertEqual(failure.exception.status_code, status, failure.exception)
            self.assertIn(text, str(failure.exception))

    def life_cycle(self, api, vmid, user):
        """Drives a VM on hp2 through hp1."""
        node = api.nodes("hp2")
        vm = node.qemu(vmid)
        self.assertEqual({node["node"]: node["status"] for node in api.nodes.get()}, {"hp1": "online", "hp2": "online"})
        upid = node.qemu.post(vmid=vmid, name="scripted", virtio0="local:0.001", **SMALL_VM)
        self.assertEqual(Tasks.blocking_status(api, upid, polling_interval=0.2)["exitstatus"], "OK")
        decoded = Tasks.decode_upid(upid)
        self.assertEqual((decoded["node"], decoded["type"], decoded["id"]), ("hp2", "qmcreate", str(vmid)))
        self.assertEqual(Tasks.decode_log(node.tasks(upid).log.get()).splitlines()[-1], "TASK OK")
        self.assertEqual(guests(api)[vmid]["name"], "scripted")

        description = "-two lines: a=b&c\n100 % größer"
        self.assertIsNone(vm.config.put(cores=2, onboot=True, description=description))
        config = vm.config.get()
        self.assertEqual((config["cores"], config["onboot"], config["description"].strip()), (2, 1, description))
        self.assertEqual(finish(api, vm.status.start.post())["user"], user)
        self.assertEqual(vm.status.current.get()["qmpstatus"], "running")

        self.fails(400, "colour", vm.config.put, colour="red")
        self.fails(500, f"'nodes/hp1/qemu-server/{vmid}.conf' does not exist", api.nodes("hp1").qemu(vmid).config.get)
        self.fails(500, f"VM {vmid} already exists on node 'hp2'", node.qemu.post, vmid=vmid)
        self.fails(501, "not implemented", api.cluster.sdn.zones.get)

        finish(api, vm.status.stop.post())
        finish(api, vm.delete())
        self.assertNotIn(vmid, guests(api))

    def test_by_ticket(self):
        api = by_ticket("admin@pve", secrets()["admin@pve"])
        self.life_cycle(api, 500, "admin@pve")
        # proxmoxer renews a ticket by logging in with it.
        renewed = by_ticket("admin@pve", api.get_tokens()[0])
        self.assertIn("Sys.Modify", renewed.access.permissions.get()["/"])
        with self.assertRaises(AuthenticationError):
            by_ticket("admin@pve", remember("mistyped password", token_hex(12)))

    def test_by_token(self):
        self.life_cycle(by_token(), 501, "admin@pve!tests")

    def test_through_pvesh(self):
        self.life_cycle(ProxmoxAPI(backend="local", timeout=PATIENCE_SECONDS), 502, "root@pam")

    def test_a_login_with_a_second_factor(self):
        user, key = "bob@example.org@pve", token_bytes(20)
        password = remember(user, token_hex(12))
        by_token().access.users.post(userid=user, password=password)
        uri = f"otpauth://totp/bob?secret={remember('TOTP key', base64.b32encode(key).decode())}"
        step = int(time.time()) // 30
        by_ticket(user, password).access.tfa(user).post(type="totp", totp=uri, value=totp(key, step), password=password)
        with self.assertRaises(AuthenticationError):
            by_ticket(user, password)
        # A code is valid once, and the next one already.
        api = by_ticket(user, password, otp=totp(key, step + 1))
        self.assertEqual(guests(api), {})

    def test_a_deleted_token_is_rejected_at_once_by_another_node(self):
        token = by_token().access.users("monitor@pve").token("brief")
        remember("monitor@pve!brief", token.post(privsep=0)["value"])
        api = by_token("monitor@pve!brief", "hp2")
        self.assertIn(100, guests(api))
        self.fails(403, "(/vms/100, VM.PowerMgmt)", api.nodes("hp1").qemu(100).status.stop.post)
        token.delete()
        self.fails(401, "Unauthorized", api.version.get)

    def test_an_upload_reaches_another_node(self):
        api, iso = by_token(), LAB / "seed.iso"
        iso.write_bytes(bytes(range(256)) * 4096)
        storage = api.nodes("hp2").storage("local")
        with iso.open("rb") as file:
            finish(api, storage.upload.post(content="iso", filename=file))
        stored = LAB / "nodes/hp2/var/lib/vz/template/iso/seed.iso"
        self.assertEqual(stored.read_bytes(), iso.read_bytes())
        listed = storage.content.get(content="iso")
        self.assertEqual([(file["volid"], file["size"]) for file in listed], [("local:iso/seed.iso", 1 << 20)])
        finish(api, storage.content.delete("local:iso/seed.iso"))
        self.assertNotIn("seed.iso", on("hp2", "pvesm list local"))
