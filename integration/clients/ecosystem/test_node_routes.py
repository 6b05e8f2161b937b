"""The routes of nodes and storages that monitoring tools call, and parameters that few clients send."""

import time

from lab import LAB, SMALL_VM, by_token, on
from sequence import Sequence
from wait import until

ETC = LAB / "nodes/hp2/etc"


class NodeRoutes(Sequence):
    def test_the_time_zone_is_read_and_changed(self):
        self.assertAlmostEqual(self.node.time.get()["time"], time.time(), delta=60)
        self.node.time.put(timezone="Asia/Kolkata")
        self.addCleanup((ETC / "localtime").unlink)
        for name in ("Mars/Olympus", "../../../etc/passwd", "Asia", "localtime", ""):
            self.fails(400, "'timezone': 'no such time zone", self.node.time.put, timezone=name)
        monitor = by_token("monitor@pve!tests").nodes("hp2")
        self.fails(403, "Sys.Modify", monitor.time.put, timezone="UTC")
        now = monitor.time.get()
        self.assertEqual((now["timezone"], now["localtime"] - now["time"]), ("Asia/Kolkata", 19800))

    def test_only_root_changes_name_resolution(self):
        resolver, hosts = ETC / "resolv.conf", "192.0.2.7 nas # files\n"
        resolver.write_text("domain old\nnameserver 192.0.2.1\noptions ndots:2")
        self.addCleanup(resolver.unlink)
        on("hp1", "pvesh set /nodes/hp2/dns --search a.example,b.example --dns2 192.0.2.53")
        self.assertEqual(resolver.read_text(), "options ndots:2\nsearch a.example b.example\nnameserver 192.0.2.53\n")
        self.assertEqual(resolver.stat().st_mode & 0o777, 0o644)
        self.fails(403, "Permission", self.node.dns.put, search="other")
        self.assertEqual(self.node.dns.get(), {"search": "a.example b.example", "dns1": "192.0.2.53"})
        resolver.unlink()
        resolver.symlink_to("managed")
        self.assertRaisesRegex(AssertionError, "is a link", on, "hp2", "pvesh set /nodes/hp2/dns --search a")

        replace = f"pvesh create /nodes/hp2/hosts --digest {self.node.hosts.get()['digest']} --data"
        self.assertRaisesRegex(AssertionError, "data: line 1", on, "hp2", replace, "nas 192.0.2.7")
        on("hp2", replace, hosts)
        self.addCleanup((ETC / "hosts").unlink)
        self.assertRaisesRegex(AssertionError, "has changed", on, "hp2", replace, "::1 other")
        self.fails(403, "Permission", self.node.hosts.post, data="::1 other")
        self.assertEqual(self.node.hosts.get()["data"], hosts)

    def test_metrics_are_exported_for_the_selected_nodes(self):
        def export(**parameters):
            return {
                (one["id"], one["metric"]): one for one in self.api.cluster.metrics.export.get(**parameters)["data"]
            }

        expected = {("node/hp2", "cpu_avg1"), ("storage/hp2/local", "disk_used"), ("lxc/101", "net_in")}
        until("the nodes' reports", lambda: expected <= set(export(history=1)))
        samples = export()
        self.assertEqual(samples["qemu/100", "mem_total"]["value"], 16 << 20)
        self.assertEqual([samples["lxc/101", name]["type"] for name in ("net_in", "uptime")], ["derive", "gauge"])
        self.assertNotIn(("node/hp2", "uptime"), export(**{"local-only": 1}))
        self.assertNotIn(("node/hp1", "uptime"), export(**{"node-list": "hp2"}))
        self.assertEqual(export(**{"start-time": int(time.time()) + 600}), {})
        self.act_as("stranger@pve", {})
        self.assertEqual(export(), {})

    def test_replies_have_their_required_fields(self):
        status, hp1 = self.node.status.get(), self.api.nodes("hp1")
        self.assertIn(status["boot-info"]["mode"], ("efi", "legacy-bios"))
        self.assertEqual(status["current-kernel"]["machine"], on("hp2", "uname -m").strip())
        self.assert_types(status, idle=int)
        container = hp1.lxc(101).status.current.get()
        self.assertTrue(0 <= container["swap"] <= container["maxswap"] == 512 << 20, container)
        self.assert_types(hp1.qemu(100).migrate.get(), **{"has-dbus-vmstate": int, "mapped-resource-info": dict})
        self.assertIn("rules", [one["id"] for one in self.api.cluster.ha.get()])
        self.assertIn("update", [one["id"] for one in self.node.apt.get()])
        storages = {one["storage"]: one["formats"] for one in self.node.storage.get(target="hp1", format=1)}
        self.assertEqual(storages, {"shared": {"supported": ["qcow2", "raw"], "default": "raw"}})

    def test_a_backup_is_annotated_and_protected(self):
        self.wait(self.node.qemu.post(vmid=8400, scsi0="shared:0.001", **SMALL_VM))
        self.wait(self.node.vzdump.post(vmid=8400, storage="shared"))
        content = self.node.storage("shared").content
        volume = content.get(content="backup", vmid=8400)[0]["volid"]
        backup = content(volume)
        backup.put(protected=1)
        backup.put(notes="before\nthe upgrade")
        self.fails(400, "notes", backup.put, notes="x" * 8193, protected=0)
        self.fails(400, "only a backup", content("8400/vm-8400-disk-0.raw").put, notes="x")
        self.act_as("tenant@pve", {"/storage/shared": "PVEDatastoreUser"})
        self.fails(403, "VM.Backup", self.node.storage("shared").content(volume).put, protected=0)
        self.assertEqual([backup.get()[key] for key in ("notes", "protected")], ["before\nthe upgrade", 1])
        self.assertRaisesRegex(AssertionError, "is protected", on, "hp2", f"pvesm free {volume}")
        backup.put(notes="", protected=0)
        self.assertFalse({"notes", "protected"} & set(backup.get()))
        on("hp2", f"pvesm free {volume}")
        self.fails(500, "does not exist", backup.put, protected=1)
        self.assertEqual(list((LAB / "shared/dump").glob("*-8400-*")), [])

    def test_a_parameter_is_implemented_harmless_or_rejected_by_name(self):
        rare = {"ha-managed": 1, "import-working-storage": "local", "live-restore": 0}
        self.fails(501, "'live-restore'", self.node.qemu.post, vmid=8410, **{**rare, "live-restore": 1})
        self.wait(self.node.qemu.post(vmid=8410, **rare, **SMALL_VM))
        self.assertEqual(self.api.cluster.ha.resources("vm:8410").get()["state"], "stopped")
        resource = self.api.cluster.ha.resources("vm:8410")
        resource.put(comment="kept", **{"auto-rebalance": 1})
        self.fails(501, "'auto-rebalance'", resource.put, **{"auto-rebalance": 0})
        vm = self.node.qemu(8410)
        self.assertIsNone(vm.config.post(cores=2, background_delay=30))
        self.assertEqual(vm.config.get()["cores"], 2)
        self.fails(501, "'stateuri'", vm.status.start.post, stateuri="unix")
