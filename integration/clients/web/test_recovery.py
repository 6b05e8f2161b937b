"""The warning about a guest that HA could not recover, and the recovery of a dead node's guest."""

from audit import audit
from case import Case
from cluster import LAB, on, playground, start_node

HEAD, DIALOG = ".page-head", "[role=dialog]"


class Recovery(Case):
    def test_a_local_disk_draws_a_warning_and_a_vm_with_a_local_iso_is_recovered_by_one_button(self):
        page = self.page
        iso = LAB / "nodes/hp3/var/lib/vz/template/iso/installer.iso"
        iso.parent.mkdir(parents=True, exist_ok=True)
        iso.write_bytes(bytes(4096))
        self.addCleanup(iso.unlink)
        on("hp3", "qm create 310 --memory 32 --kvm 0 --vga none --cdrom local:iso/installer.iso --start 1")
        self.addCleanup(on, "hp2", "qm destroy 310")
        self.addCleanup(on, "hp2", "qm stop 310")
        self.addCleanup(start_node, "hp3")
        on("hp3", "qm create 311 --memory 32 --kvm 0 --vga none --scsi0 local:0.001")
        self.as_root("/guest/311/summary")
        page.menu("More", "High availability")
        page.click("Replicate its local disks", "checkbox")
        page.sees("HA could not recover guest 311", "scsi0", within=DIALOG)
        page.click("Cancel")
        page.go("/guest/310/summary")
        page.sees("Running", "hp3", within=HEAD)
        on("hp3", "qm destroy 311")
        self.assertFalse(page.has("Recover"))

        playground("kill", "hp3")
        page.sees("Quorate 2 of 3 votes")
        page.go("/cluster/guests")
        page.menu("Actions for 310", "Recover")
        page.click("Cancel")
        page.go("/guest/310/summary")
        page.click("Recover")
        page.choose("Target node", "hp2")
        self.assertFalse(page.has("Recover and start"))
        page.click("I have checked that hp3 is powered off", "checkbox")
        self.assertEqual(audit(page, "recover", DIALOG), [])
        page.click("Recover and start")
        page.sees("installer.iso was ejected")
        page.sees("Running", "hp2", within=HEAD)
        self.assertIn("ide2: none,media=cdrom", on("hp1", "pvecm cfg get nodes/hp2/qemu-server/310.conf"))
