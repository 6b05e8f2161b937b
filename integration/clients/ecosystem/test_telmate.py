"""The requests of Telmate's Terraform provider 3.0 with its defaults, except for sizes, `kvm` and the CPU type."""

from lab import IMAGE, SMALL_VM, TEMPLATE
from sequence import MAC, Sequence, options, plan

VM = {"name": "telmate", "description": "Managed by Terraform.", "agent": 0, "bios": "seabios", "scsihw": "lsi"}
VM |= {"hotplug": "network,disk,usb", "protection": 0, "tablet": 1, "memory": 32, "balloon": 0}
VM |= {"cores": 1, "sockets": 1, "numa": 0, "kvm": 0, "cpu": "qemu64"}
LXC = {"arch": "amd64", "cmode": "tty", "console": 1, "cpulimit": 0, "cpuunits": 1024, "memory": 512, "swap": 0}
LXC |= {"onboot": 0, "protection": 0, "tty": 2, "tags": "", "features": "", "hostname": "telmate"}
NIC = {"name": "eth0", "bridge": "vmbr0", "ip": "dhcp"}


class Telmate(Sequence):
    def destroy(self, guest, vmid):
        self.fails(500, "no such resource", self.api.cluster.ha.resources(vmid).get)
        self.wait(guest.status.stop.post())
        self.wait(guest.delete())
        self.fails(500, f"{vmid}.conf' does not exist", guest.config.get)

    def test_vm_qemu_is_created_and_an_update_needs_no_restart(self):
        self.assertIsInstance(self.api.cluster.nextid.get(), str)
        devices = {"scsi0": "local:0.001,format=raw,replicate=0", "net0": "virtio,bridge=vmbr0"}
        self.wait(self.node.qemu.post(vmid=8000, **VM, **devices))
        vm = self.node.qemu(8000)
        # A size that is no multiple of a GiB takes a second step.
        self.wait(vm.resize.put(disk="scsi0", size="4096K"))
        self.wait(vm.status.start.post())
        wanted = {**VM, "scsi0": {"replicate": 0, "size": "4M"}, "net0": {"bridge": "vmbr0"}}
        state = self.refresh(8000)
        self.assertEqual(plan(wanted, state), {})
        self.assertRegex(options(state["net0"])["virtio"], MAC)

        # An update repeats most keys.
        vm.config.put(**VM, tags="a;b", smbios1=state["smbios1"], net0=state["net0"])
        self.assertEqual(self.pending(vm), [])
        self.assertEqual(plan({**wanted, "tags": "a;b"}, self.refresh(8000)), {})
        self.destroy(vm, 8000)

    def test_vm_qemu_is_cloned_with_cloud_init(self):
        disk = f"local:0,import-from={IMAGE}"
        self.wait(self.node.qemu.post(vmid=8010, scsi0=disk, hotplug=VM["hotplug"], **SMALL_VM))
        self.wait(self.node.qemu(8010).template.post())
        self.wait(self.node.qemu(8010).clone.post(newid=8011, target="hp2", name="telmate", full=1))
        vm, volume = self.node.qemu(8011), options(self.refresh(8011)["scsi0"])[""]
        wanted = {**VM, "ciuser": "web", "ciupgrade": 0, "ipconfig0": "ip=dhcp"}
        drives = {"scsi0": f"{volume},replicate=0", "ide2": "local:cloudinit,format=raw"}
        vm.config.put(**wanted, **drives, delete="cicustom,searchdomain,nameserver,shares")
        wanted |= {"scsi0": {"": volume, "replicate": 0, "size": "1M"}, "ide2": {"media": "cdrom"}}
        state = self.refresh(8011)
        self.assertEqual(plan(wanted, state), {})
        self.assertEqual(options(state["ide2"])[""], "local:8011/vm-8011-cloudinit.raw")
        self.destroy(vm, 8011)

    def test_lxc_takes_its_whole_configuration_back(self):
        new = {"vmid": 8020, "ostemplate": TEMPLATE, "storage": "local", "rootfs": "local:0.016", "start": 1}
        new |= {"net0": "name=eth0,bridge=vmbr0,ip=dhcp", **LXC}
        self.fails(403, "unprivileged", self.node.lxc.post, **new, unprivileged=0)
        self.wait(self.node.lxc.post(**new, unprivileged=1))
        container, state = self.node.lxc(8020), self.refresh(8020)
        wanted = {**LXC, "unprivileged": 1, "net0": NIC}
        self.assertEqual(plan(wanted, state), {})
        self.assertRegex(options(state["net0"])["hwaddr"], MAC)

        container.config.put(**{**LXC, "onboot": 1}, **{key: state[key] for key in ("rootfs", "net0", "ostype")})
        self.assertEqual(self.pending(container), [])
        self.assertEqual(plan(wanted, self.refresh(8020)), {"onboot": (1, 0)})
        self.fails(400, "cannot be changed", container.config.put, arch="i386")
        self.destroy(container, 8020)

    def test_lxc_guest_is_updated_with_its_digest(self):
        keys = {"hostname": "guest", "memory": 512, "swap": 512, "unprivileged": 1, "cpulimit": 1, "tags": ""}
        volumes = {"rootfs": "local:0.016,replicate=0", "mp0": "local:0.016,acl=1,backup=1,mp=/data,replicate=0"}
        net0 = "name=eth0,bridge=vmbr0,ip=dhcp"
        self.wait(self.node.lxc.post(vmid=8030, ostemplate=TEMPLATE, net0=net0, **keys, **volumes))
        container = self.node.lxc(8030)
        self.wait(container.status.start.post())
        wanted = {**keys, "rootfs": {"replicate": 0}, "mp0": {"acl": 1, "mp": "/data", "replicate": 0}, "net0": NIC}
        state = self.refresh(8030)
        self.assertEqual(plan(wanted, state), {})
        self.assert_types(state, arch=str, ostype=str)

        container.config.put(hostname="renamed", delete="cpulimit", digest=state["digest"])
        container.config.put(arch=state["arch"])
        self.assertIn("hostname", self.pending(container))
        self.assertEqual(plan({**wanted, "hostname": "renamed", "cpulimit": ""}, self.refresh(8030)), {})
        self.destroy(container, 8030)
