"""The requests of bpg's Terraform provider with its defaults, except for sizes and `kvm`, by a token of one pool."""

import io

from lab import IMAGE, TEMPLATE, finish, on
from sequence import MAC, Sequence, options, plan

VM = {"name": "bpg", "description": "two\nlines", "acpi": 1, "bios": "seabios", "keyboard": "en-us", "onboot": 1}
VM |= {"agent": "enabled=0,fstrim_cloned_disks=0,type=virtio", "ostype": "other", "scsihw": "virtio-scsi-pci"}
VM |= {"cpu": "cputype=qemu64", "cores": 1, "sockets": 1, "numa": 0, "cpuunits": 1024, "memory": 32, "balloon": 0}
VM |= {"protection": 0, "tablet": 1, "template": 0, "tags": "a;b", "kvm": 0}
DISK = "aio=io_uring,backup=1,iothread=0,ssd=0,discard=ignore,cache=none,replicate=1"
CONTAINER = {"arch": "amd64", "cmode": "tty", "console": 1, "tty": 2, "cores": 1, "cpuunits": 1024, "cpulimit": 0}
CONTAINER |= {"memory": 512, "swap": 0, "onboot": 1, "protection": 0, "template": 0, "unprivileged": 1}
CONTAINER |= {"hostname": "bpg", "ostype": "unmanaged", "description": "Managed\n", "features": "nesting=1"}
USER_DATA = "#cloud-config\ntimezone: UTC\n"


class Bpg(Sequence):
    def setUp(self):
        super().setUp()
        self.admin.pools.post(poolid="bpg")
        self.addCleanup(self.admin.pools("bpg").delete)
        roles = {"/pool/bpg": "PVEVMAdmin,PVEPoolUser", "/storage/shared": "PVEDatastoreUser", "/sdn": "PVESDNUser"}
        self.act_as("bpg@pve", roles)

    def destroy(self, guest, vmid):
        # The token may not use the storage `local`.
        self.wait(guest.delete(purge=1, **{"destroy-unreferenced-disks": 1}))
        self.assertEqual(self.api.pools("bpg").get()["members"], [])
        self.assertEqual(self.admin.nodes("hp2").storage("shared").content.get(vmid=vmid), [])

    def upload_snippet(self):
        content = self.admin.storage("shared").get()["content"]
        on("hp2", f"pvesm set shared --content {content},snippets")
        self.addCleanup(on, "hp2", f"pvesm set shared --content {content}")
        file = io.BytesIO(USER_DATA.encode())
        file.name = "bpg.yaml"
        finish(self.admin, self.admin.nodes("hp2").storage("shared").upload.post(content="snippets", filename=file))
        self.addCleanup(on, "hp2", "pvesm free shared:snippets/bpg.yaml")
        return "shared:snippets/bpg.yaml"

    def test_a_vm_with_an_imported_disk_and_a_snippet(self):
        self.assertEqual(self.node.network.get(), [{"iface": "vmbr0", "type": "bridge"}])
        keys = {**VM, "cicustom": f"user={self.upload_snippet()}", "ipconfig0": "ip=dhcp", "boot": "order=scsi0;net0"}
        keys |= {"rng0": "source=/dev/urandom,max_bytes=1024,period=1000", "serial0": "socket"}
        devices = {
            "scsi0": f"file=shared:0,import-from={IMAGE},{DISK}",
            "ide2": "file=shared:cloudinit,media=cdrom",
            "net0": "model=virtio,bridge=vmbr0,firewall=0",
        }
        self.fails(403, "Datastore.Allocate", self.node.qemu.post, vmid=8100, pool="bpg", **keys, **devices)
        self.admin.access.acl.put(path="/storage/shared", users="bpg@pve", roles="PVEDatastoreAdmin")
        self.wait(self.node.qemu.post(vmid=8100, pool="bpg", **keys, **devices))
        vm = self.node.qemu(8100)
        self.wait(vm.resize.put(disk="scsi0", size="4M"))
        self.wait(vm.status.start.post(timeout=1800))
        wanted = {**keys, "scsi0": options(f"{DISK},size=4M"), "net0": {"bridge": "vmbr0", "firewall": 0}}
        state = self.refresh(8100)
        self.assertEqual(plan(wanted, state), {})
        self.assertRegex(options(state["net0"])["virtio"], MAC)
        self.assertIn("vm-8100-cloudinit", options(state["ide2"])[""])
        volume = self.node.storage("shared").content(options(state["scsi0"])[""]).get()
        self.assert_types(volume, format=str, path=str, size=int, used=int)

        vm.config.put(name="renamed", description="other", tags="")
        self.assertEqual(set(plan(wanted, self.refresh(8100))), {"name", "description", "tags"})
        self.wait(vm.status.shutdown.post(forceStop=1, timeout=0))
        self.destroy(vm, 8100)

    def test_a_container_with_a_nic_and_a_mount_point(self):
        net0 = "bridge=vmbr0,firewall=0,host-managed=0,ip=dhcp,name=eth0"
        mount = "acl=0,backup=0,mp=/data,quota=0,ro=0,replicate=1,shared=0"
        devices = {"net0": net0, "rootfs": "volume=shared:0.016", "mp0": f"{mount},volume=shared:0.016"}
        new = {"vmid": 8110, "pool": "bpg", "ostemplate": TEMPLATE, "storage": "shared"}
        self.wait(self.node.lxc.post(**new, **CONTAINER, **devices))
        container = self.node.lxc(8110)
        self.wait(container.status.start.post())
        wanted = {**CONTAINER, "net0": options(net0), "mp0": options(mount)}
        self.assertEqual(plan(wanted, self.refresh(8110)), {})
        self.assertIn("eth0", [one["name"] for one in container.interfaces.get()])

        # A change of one value repeats its block.
        container.config.put(arch="amd64", cores=2, cpuunits=1024, description="Managed\n")
        self.assertEqual(plan(wanted, self.refresh(8110)), {"cores": (2, 1)})
        self.wait(container.status.shutdown.post(forceStop=1, timeout=1))
        self.destroy(container, 8110)

    def test_firewall_rules_keep_their_order_and_values(self):
        self.wait(self.node.qemu.post(vmid=8120, pool="bpg", **VM))
        firewall = self.node.qemu(8120).firewall
        settings = {"enable": 0, "dhcp": 0, "ipfilter": 0, "macfilter": 1, "ndp": 0, "radv": 1, "policy_in": "DROP"}
        settings |= {"policy_out": "ACCEPT", "log_level_in": "nolog", "log_level_out": "nolog"}
        firewall.options.put(**settings)
        self.assertLessEqual(settings.items(), firewall.options.get().items())
        rules = [
            {"type": "in", "action": "ACCEPT", "enable": 1, "proto": "tcp", "dport": "80", "comment": "Allow HTTP"},
            {"type": "in", "action": "ACCEPT", "enable": 1, "macro": "SSH", "source": "192.0.2.0/24", "log": "info"},
            {"type": "out", "action": "DROP", "enable": 0, "iface": "net0"},
        ]
        empty = dict.fromkeys(("comment", "dest", "dport", "macro", "proto", "source", "sport"), "")
        # Each new rule becomes the first.
        for rule in reversed(rules):
            firewall.rules.post(**{**empty, **rule})
        rules[0]["dport"] = "443"
        firewall.rules("0").put(**{**empty, **rules[0]})
        self.assertEqual([rule["pos"] for rule in firewall.rules.get()], [0, 1, 2])
        for position, rule in reversed(list(enumerate(rules))):
            state = firewall.rules(str(position)).get()
            self.assert_types(state, pos=str, **{key: type(value) for key, value in rule.items()})
            self.assertEqual(plan({**empty, **rule}, state), {})
            firewall.rules(str(position)).delete()
        self.assertEqual(firewall.rules.get(), [])
        self.destroy(self.node.qemu(8120), 8120)
