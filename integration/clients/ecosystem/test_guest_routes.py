"""The routes of single guests that the other clients leave out, and their errors. They are called at hp1 for hp2."""

import base64
import json
import os
import socket
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor

from lab import IMAGE, LAB, SMALL_VM, TEMPLATE, by_token, finish, guests, on, remember
from nodes import run
from proxmoxer.core import ResourceException  # type: ignore

AGENT_REPLIES = {
    "guest-get-host-name": {"host-name": "inside"},
    "guest-exec": {"pid": 7},
    "guest-exec-status": {"exited": True, "exitcode": 3, "out-data": base64.b64encode(b"done\n").decode()},
}


def serve_agent(listener, calls, count):
    """Stands in for the guest agent, for `count` connections."""
    for _ in range(count):
        with listener.accept()[0] as connection, connection.makefile("rb") as lines:
            for line in lines:
                request = json.loads(line.lstrip(b"\xff"))
                name, arguments = request["execute"], request["arguments"]
                calls[name] = arguments
                reply = AGENT_REPLIES.get(name, arguments.get("id"))
                connection.sendall(json.dumps({"return": reply}).encode() + b"\n")


class GuestRoutes(unittest.TestCase):
    def setUp(self):
        self.api = by_token()
        self.node = self.api.nodes("hp2")
        self.api.pools.post(poolid="routes")
        self.addCleanup(self.remove_guests)

    def remove_guests(self):
        # Clones before their templates.
        for vmid, guest in sorted(guests(self.api).items(), reverse=True):
            if 7000 <= vmid < 8000:
                path = self.api.nodes(guest["node"])(guest["id"])
                if path.status.current.get()["status"] == "running":
                    self.wait(path.status.stop.post())
                self.wait(path.delete(purge=1))
        self.assertEqual(self.members(), [])
        self.api.pools("routes").delete()

    def wait(self, upid):
        return finish(self.api, upid)

    def members(self):
        return sorted(member["vmid"] for member in self.api.pools("routes").get()["members"])

    def fails(self, status, text, call, **parameters):
        with self.assertRaises(ResourceException) as caught:
            call(**parameters)
        error = caught.exception
        self.assertEqual(error.status_code, status, error)
        self.assertIn(text, f"{error.content} {error.errors}")
        return error

    def fails_early_or_in_task(self, text, call, **parameters):
        with self.assertRaisesRegex((AssertionError, ResourceException), text):
            self.wait(call(**parameters))

    def create(self, vmid, **keys):
        self.wait(self.node.qemu.post(vmid=vmid, pool="routes", **{**SMALL_VM, **keys}))
        return self.node.qemu(vmid)

    def archive(self, vmid):
        on("hp2", f"vzdump {vmid} --storage shared")
        volume = self.node.storage("shared").content.get(content="backup", vmid=vmid)[-1]["volid"]
        self.addCleanup(on, "hp2", f"pvesm free {volume}")
        return volume

    def volumes(self, vmid):
        return [one["volid"] for one in self.node.storage("local").content.get(content="images", vmid=vmid)]

    def test_fifty_parallel_clones_of_a_template_all_succeed(self):
        template = self.create(7000, scsi0="shared:0.001")
        self.wait(template.template.post())

        def clone(vmid):
            api = by_token(node=("hp1", "hp2")[vmid % 2])
            target = {"target": "hp1"} if vmid % 5 == 0 else {}
            finish(
                api, api.nodes("hp2").qemu(7000).clone.post(newid=vmid, pool="routes", full=int(vmid > 7020), **target)
            )

        with ThreadPoolExecutor(50) as threads:
            list(threads.map(clone, range(7001, 7051)))

        self.assertEqual(self.members(), list(range(7000, 7051)))
        moved = [vmid for vmid, guest in guests(self.api).items() if vmid >= 7000 and guest["node"] == "hp1"]
        self.assertEqual(sorted(moved), list(range(7005, 7051, 5)))
        self.assertIn("base-7000", self.node.qemu(7001).config.get()["scsi0"])
        self.assertNotIn("base-7000", self.node.qemu(7021).config.get()["scsi0"])
        self.assertNotIn("lock", template.config.get())
        self.fails(500, "VM 7005 already exists on node 'hp1'", template.clone.post, newid=7005)
        self.fails(400, "not shared", template.clone.post, newid=7051, storage="local", target="hp1")
        self.fails(500, "pool 'typo' does not exist", template.clone.post, newid=7051, pool="typo")
        self.assertNotIn(7051, guests(self.api))

    def test_a_configuration_is_typed_and_its_changes_can_be_reverted(self):
        password = remember("cipassword of 7100", os.urandom(8).hex())
        disks = {"scsi0": "0.001", "scsi1": "local:0.001", "scsi2": "local:0.001", "ide0": "local:cloudinit"}
        vm = self.create(7100, cores=2, agent=0, tags="a,b", cipassword=password, cdrom="none", **disks)
        config = vm.config.get()
        read = [config[key] for key in ("cores", "memory", "agent", "kvm", "tags", "cipassword", "ide2")]
        self.assertEqual(read, [2, "16", "0", 0, "a;b", "**********", "none,media=cdrom"])
        error = self.fails(400, "verification failed", vm.config.put, memory="1", net0="virtio,tga=2", name="a_b!")
        self.assertEqual(sorted(error.errors), ["memory", "name", "net0"])
        for elsewhere in (self.api.nodes("hp1").qemu(7100), self.node.lxc(7100), self.node.qemu(7199)):
            self.fails(500, ".conf' does not exist", elsewhere.config.get)
            self.fails(500, ".conf' does not exist", elsewhere.migrate.post, target="hp1")
        self.fails(403, "root", vm.config.put, args="-S")
        self.fails(403, "root", vm.config.put, scsi3=f"local:0,import-from={LAB}/shared/import/counter.raw")

        self.wait(vm.resize.put(disk="scsi0", size="+1M"))
        self.wait(vm.move_disk.post(disk="scsi0", storage="shared"))
        self.assertRegex(vm.config.get()["scsi0"], "^shared:.*size=3M")
        vm.unlink.put(idlist="scsi1")
        self.assertEqual(len(self.volumes(7100)), 4)
        vm.unlink.put(idlist="scsi2", force=1)
        vm.config.put(delete="unused0,unused1", tags="")
        self.assertEqual([volume for volume in self.volumes(7100) if "cloudinit" not in volume], [])
        self.assertFalse({"tags", "unused0", "unused1", "unused2"} & set(vm.config.get()))

        self.wait(vm.status.start.post())
        self.fails(500, "VM 7100 already running", vm.status.start.post)
        self.fails(500, "VM 7100 is running - destroy failed", vm.delete)
        self.wait(vm.config.post(memory=32, delete="cores", ciuser="web"))
        self.fails(500, "digest", vm.config.put, memory=64, digest=config["digest"])
        rows = {row.pop("key"): row for row in vm.pending.get()}
        self.assertEqual((rows["memory"], rows["cores"]), ({"value": "16", "pending": "32"}, {"value": 2, "delete": 1}))
        self.assertEqual((vm.config.get()["memory"], vm.config.get(current=1)["memory"]), ("32", "16"))
        vm.config.put(revert="memory,cores")
        self.assertEqual([row for row in vm.pending.get() if len(row) > 2], [])
        self.assertIn({"key": "ciuser", "pending": "web"}, vm.cloudinit.get())
        vm.cloudinit.put()
        self.assertIn({"key": "ciuser", "value": "web"}, vm.cloudinit.get())

        check = vm.migrate.get()
        self.assertEqual((check["running"], check["allowed_nodes"], check["local_resources"]), (1, ["hp1"], []))
        self.assertEqual([disk["drivename"] for disk in check["local_disks"]], ["ide0"])

    def test_a_vm_is_controlled_through_its_agent_and_keyboard(self):
        vm = self.create(7200, agent=1, scsi0="local:0.001,format=qcow2")
        self.fails(500, "VM 7200 is not running", vm.agent.ping.post)
        self.wait(vm.snapshot.post(snapname="before"))
        vm.config.put(memory=32)
        self.assertEqual(vm.config.get(snapshot="before")["memory"], "16")
        self.fails(500, "snapshot 'other' does not exist", vm.snapshot("other").rollback.post)
        self.wait(vm.snapshot("before").rollback.post(start=1))
        self.assertEqual(
            [(one["name"], one.get("running")) for one in vm.snapshot.get()], [("before", None), ("current", 1)]
        )
        vm.sendkey.put(key="ctrl-alt-0x2a")
        self.fails(400, "key", vm.sendkey.put, key="nonsense")
        for action, state in (("suspend", "paused"), ("resume", "running"), ("reset", "running")):
            self.wait(vm.status(action).post())
            self.assertEqual(vm.status.current.get()["qmpstatus"], state)
        self.fails(501, "todisk", vm.status.suspend.post, todisk=1)
        self.fails(500, "QEMU guest agent is not running", vm.agent.ping.post)

        path, calls = LAB / "nodes/hp2/run/quorate/guests/7200/qga.sock", {}
        path.unlink()
        listener = self.enterContext(socket.socket(socket.AF_UNIX))
        listener.bind(str(path))
        listener.listen()
        threading.Thread(target=serve_agent, args=(listener, calls, 5), daemon=True).start()
        self.assertEqual(vm.agent("get-host-name").get(), {"result": {"host-name": "inside"}})
        self.assertEqual(vm.agent.exec.post(command=["sh", "-c", "cat; exit 3"], **{"input-data": "in"}), {"pid": 7})
        sent = {"path": "sh", "arg": ["-c", "cat; exit 3"], "input-data": "aW4=", "capture-output": True}
        self.assertEqual(calls["guest-exec"], sent)
        self.assertEqual(vm.agent("exec-status").get(pid=7), {"exited": 1, "exitcode": 3, "out-data": "done\n"})
        self.assertEqual(vm.agent.post(command="get-host-name"), {"result": {"host-name": "inside"}})
        password = remember("password in 7200", os.urandom(8).hex())
        encoded = remember("encoded password in 7200", base64.b64encode(password.encode()).decode())
        vm.agent("set-user-password").post(username="web", password=password)
        self.assertEqual(calls["guest-set-user-password"], {"username": "web", "password": encoded, "crypted": False})

    def test_all_guests_start_and_stop_and_one_failure_spares_the_others(self):
        def running():
            return [
                vmid for vmid in (7300, 7301, 7302) if self.node.qemu(vmid).status.current.get()["status"] == "running"
            ]

        self.create(7300, onboot=1).config.put(lock="backup")
        self.create(7301, onboot=1)
        self.create(7302)
        self.fails_early_or_in_task("could not be started: 7300", self.node.startall.post, vms="7300,7301,7302")
        self.assertEqual(running(), [7301])
        on("hp2", "qm unlock 7300")
        self.wait(self.node.startall.post(vms="7302", force=1))
        self.assertEqual(running(), [7301, 7302])
        self.fails(400, "vms", self.node.stopall.post, vms="")
        self.wait(self.node.stopall.post(vms="7301,7302", timeout=0))
        self.assertEqual(running(), [])

    def test_all_guests_migrate_off_a_node(self):
        def vmids():
            return {vm["vmid"] for vm in self.node.qemu.get()}

        others = vmids()
        self.wait(self.create(7350).status.start.post())
        self.create(7351, scsi0="local:0.001")
        self.wait(self.create(7352, virtio0="local:0.001").status.start.post())
        migrate = self.node.migrateall.post
        self.fails(400, "hp9: no such node", migrate, target="hp9")
        self.fails(400, "7399: no such guest", migrate, target="hp1", vms="7350,7399")
        self.fails(400, "vms", migrate, target="hp1", vms="")
        self.wait(migrate(target="hp1", vms="7350"))
        task = self.wait(migrate(target="hp1", vms="7350"))
        self.assertIn("7350: skipped", str(self.api.nodes(task["node"]).tasks(task["upid"]).log.get()))
        self.assertEqual(vmids(), others | {7351, 7352})
        self.fails_early_or_in_task("no guest was migrated", migrate, target="hp1", vms="7351,7352")
        self.assertEqual(vmids(), others | {7351, 7352})
        self.fails_early_or_in_task("1 guest.s. could not be", migrate, target="hp1", vms="7351,7352", partial=1)
        self.assertEqual(vmids(), others | {7352})
        self.wait(migrate(target="hp1", maxworkers=1, **{"with-local-disks": 1}))
        states = [self.api.nodes("hp1").qemu(vmid).status.current.get()["status"] for vmid in (7350, 7351, 7352)]
        self.assertEqual(states, ["running", "stopped", "running"])
        self.assertEqual(self.node.qemu.get(), [])

    def test_an_ha_guest_is_started_migrated_and_stopped_through_ha(self):
        on("hp2", f"qm create 7400 --memory 16 --kvm 0 --vga none --virtio0 shared:0,import-from={IMAGE} --pool routes")
        vm, resource = self.node.qemu(7400), self.api.cluster.ha.resources("vm:7400")
        self.api.cluster.ha.resources.post(sid="7400", state="stopped")
        self.wait(vm.status.start.post())
        self.assertEqual((vm.status.current.get()["status"], resource.get()["state"]), ("running", "started"))
        self.wait(vm.migrate.post(target="hp1", online=1))
        vm = self.api.nodes("hp1").qemu(7400)
        self.assertEqual(vm.status.current.get()["status"], "running")
        self.wait(vm.status.stop.post())
        self.assertEqual((vm.status.current.get()["status"], resource.get()["state"]), ("stopped", "stopped"))
        self.wait(vm.delete(purge=1))
        self.fails(500, "no such resource", resource.get)

    def test_advice_on_a_reused_vmid_and_on_the_boot_disk_leaves_the_task_ok(self):
        def check(upid, advice):
            self.assertEqual(self.wait(upid)["exitstatus"], "OK")
            self.assertIn(advice, str(self.node.tasks(upid).log.get()))

        vm = self.create(7450, virtio0="local:0.001")
        check(vm.config.post(scsi1="local:0.001"), "still boots from virtio0")
        self.archive(7450)
        self.wait(vm.delete())
        check(self.node.qemu.post(vmid=7450, **SMALL_VM), "backups of an earlier guest 7450")

    def test_a_token_restores_only_what_it_could_have_created(self):
        self.create(7500, scsi0="local:0.001", ide0="local:cloudinit")
        plain = self.archive(7500)
        self.wait(self.node.qemu.post(vmid=7501, archive=plain, pool="routes", unique=1, name="restored"))
        config = self.node.qemu(7501).config.get()
        self.assertEqual((config["name"], "vm-7501-disk" in config["scsi0"]), ("restored", True))
        self.fails(403, "args", self.node.qemu.post, vmid=7502, archive=plain, args="-S")
        self.fails(403, "host path", self.node.qemu.post, vmid=7502, archive=str(LAB / "a.vma"))
        self.create(7503)
        on("hp2", "qm set 7503 --affinity 0")
        self.fails(403, "affinity", self.node.qemu.post, vmid=7502, archive=self.archive(7503))

        on("hp2", f"pct create 7510 {TEMPLATE} --rootfs local:0.016 --unprivileged 0 --pool routes")
        restore = {"vmid": 7511, "ostemplate": self.archive(7510), "restore": 1, "pool": "routes"}
        self.fails_early_or_in_task("without 'unprivileged: 1'", self.node.lxc.post, **restore)
        self.wait(self.node.lxc.post(**restore, unprivileged=1))
        self.assertEqual(self.members(), [7500, 7501, 7503, 7510, 7511])

    def test_an_imported_or_restored_image_cannot_refer_to_another_guests_disk(self):
        self.create(7550, scsi0=f"shared:0,import-from={IMAGE}")
        other = LAB / "shared/images/7550/vm-7550-disk-0.raw"
        self.assertEqual(other.read_bytes(), (LAB / "shared/import/counter.raw").read_bytes())
        references = {
            "backed.qcow2": ["-f", "qcow2", "-b", "../images/7550/vm-7550-disk-0.raw", "-F", "raw"],
            "external.qcow2": ["-f", "qcow2", "-o", f"data_file={LAB}/shared/import/data.bin"],
            "extent.vmdk": ["-f", "vmdk", "-o", "subformat=monolithicFlat"],
        }
        for name, options in references.items():
            run("qemu-img", "create", *options, LAB / "shared/import" / name, "1M")
            disk = f"shared:0,import-from=shared:import/{name}"
            self.fails_early_or_in_task("unsafe image", self.node.qemu.post, vmid=7551, scsi0=disk)
        self.fails(403, "host path", self.node.qemu.post, vmid=7551, scsi0=f"shared:0,import-from={other}")

        # A raw disk may hold any header. It stays data, also through a backup.
        header = (LAB / "shared/import/backed.qcow2").read_bytes().ljust(1 << 20, b"\0")
        (LAB / "shared/import/header.raw").write_bytes(header)
        self.create(7551, scsi0="shared:0,import-from=shared:import/header.raw")
        self.wait(self.node.qemu.post(vmid=7552, archive=self.archive(7551)))
        self.create(7553, scsi0="shared:0,import-from=shared:7552/vm-7552-disk-0.raw")
        self.assertEqual((LAB / "shared/images/7553/vm-7553-disk-0.raw").read_bytes(), header)
        for name in (*references, "data.bin", "extent-flat.vmdk", "header.raw"):
            (LAB / "shared/import" / name).unlink()

    def test_a_token_cannot_take_a_volume_that_another_guest_uses(self):
        volume = "local:7560/vm-7560-disk-0.raw"
        vm = self.create(7560, scsi0="local:0.001")
        on("hp2", f"qm create 7561 --scsi0 {volume}")
        on("hp2", "qm set 7560 --delete scsi0")
        on("hp2", "qm set 7560 --delete unused0")
        for line in (volume, f"local:0,import-from={volume}"):
            self.fails(500, "also used by guest 7561", vm.config.put, scsi0=line)
        self.wait(vm.delete())
        self.fails(403, "another guest uses", self.node.qemu.post, vmid=7560, scsi0=volume)
        self.fails(403, "another guest uses", self.api.nodes("hp1").qemu.post, vmid=7560)
        self.fails(403, "another guest uses", self.create(7562).clone.post, newid=7560)
        on("hp2", "qm create 7560")
        self.wait(vm.delete(**{"destroy-unreferenced-disks": 1}))
        self.assertEqual(self.volumes(7560), [volume])
        self.wait(self.node.qemu(7561).delete())
        on("hp2", f"pvesm free {volume}")

    def test_a_container_takes_its_own_configuration_back_and_reports_its_addresses(self):
        net0 = "name=eth0,bridge=vmbr0,ip=192.0.2.76/24"
        self.wait(
            self.node.lxc.post(vmid=7600, ostemplate=TEMPLATE, rootfs="0.016", memory=32, net0=net0, pool="routes")
        )
        container = self.node.lxc(7600)
        config = container.config.get()
        self.assertEqual((config["memory"], config["unprivileged"]), (32, 1))
        container.config.put(rootfs=config["rootfs"], memory=48)
        self.wait(container.move_volume.post(volume="rootfs", storage="shared", delete=1))
        self.wait(container.clone.post(newid=7601, target="hp1", pool="routes"))
        self.assertEqual(guests(self.api)[7601]["node"], "hp1")
        self.assertEqual(container.interfaces.get(), [])
        self.wait(container.status.start.post())
        on("hp2", "pct exec 7600 -- /bin/busybox ip address replace 192.0.2.76/24 dev eth0")
        eth0 = next(one for one in container.interfaces.get() if one["name"] == "eth0")
        self.assertEqual(eth0["inet"], "192.0.2.76/24")
        self.assertIn(eth0["hwaddr"], config["net0"].lower())
        self.fails(500, "is running", container.delete)
        self.api.access.acl.put(path="/vms/7600", users="monitor@pve", roles="PVEVMUser")
        self.wait(container.delete(force=1))
        self.assertNotIn("/vms/7600", [entry["path"] for entry in self.api.access.acl.get()])

        template = self.api.nodes("hp1").lxc(7601)
        self.assertIsNone(template.template.post())
        for upid in [template.clone.post(newid=vmid, pool="routes") for vmid in (7602, 7603, 7604)]:
            self.wait(upid)
        self.assertEqual(self.members(), [7601, 7602, 7603, 7604])
