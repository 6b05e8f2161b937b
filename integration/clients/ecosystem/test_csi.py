"""The requests of the Kubernetes CSI driver for Proxmox VE, with the role that its manual asks for."""

from lab import LAB, SMALL_VM, finish
from sequence import Sequence, options, plan

PRIVILEGES = "VM.Audit,VM.Config.Disk,Datastore.Allocate,Datastore.AllocateSpace,Datastore.Audit"
OPTIONS = f"backup=0,iothread=1,wwn=0x{b'PVC-ID01'.hex()}"


class Csi(Sequence):
    def attach(self, vmid, volume):
        task = self.wait(self.node.qemu(vmid).config.post(scsi1=f"{volume},{OPTIONS}"))
        # The driver takes a warning for a failure.
        self.assertEqual(task["exitstatus"], "OK", self.node.tasks(task["upid"]).log.get())
        self.assertEqual(self.pending(self.node.qemu(vmid)), [])
        self.assertEqual(plan({"scsi1": options(f"{volume},{OPTIONS}")}, self.refresh(vmid)), {})

    def test_a_volume_moves_between_running_vms_and_outlives_them(self):
        # Only an operating system releases a disk's own controller, so the first VM has a common one.
        for vmid, controller in ((8200, "virtio-scsi-pci"), (8201, "virtio-scsi-single")):
            keys = {"scsihw": controller, "scsi0": "local:0.001", **SMALL_VM}
            self.wait(self.node.qemu.post(vmid=vmid, start=1, **keys))
        self.admin.access.roles.post(roleid="CSI", privs=PRIVILEGES)
        self.addCleanup(self.admin.access.roles("CSI").delete)
        self.act_as("csi@pve", {"/": "CSI"})
        storage, name = self.node.storage("shared"), "vm-9999-pvc-0b1c6f0e-7d53-4d0b-9d0a-2f6f3a1b8c11.raw"
        self.assert_types(storage.status.get(), avail=int, shared=int, type=str)
        volume = storage.content.post(vmid=9999, filename=name, size="1024")
        image = LAB / "shared/images/9999" / name
        image.write_bytes(b"data" * (1 << 18))

        self.attach(8200, volume)
        self.wait(self.node.qemu(8200).resize.put(disk="scsi1", size="2M"))
        self.node.qemu(8200).unlink.put(idlist="scsi1")
        self.assertNotIn(name, str(self.node.qemu(8200).pending.get()))
        self.attach(8201, volume)
        worker = self.admin.nodes("hp2").qemu(8201)
        finish(self.admin, worker.status.stop.post())
        finish(self.admin, worker.delete(purge=1, **{"destroy-unreferenced-disks": 1}))

        self.assertEqual(image.read_bytes(), b"data" * (1 << 18) + bytes(1 << 20))
        self.assertEqual([(one["volid"], one["size"]) for one in storage.content.get(vmid=9999)], [(volume, 2 << 20)])
        self.wait(storage.content(volume).delete())
        self.assertFalse(image.exists())
