"""HA for VMs on local disks: the switch for a replica, its state, and the list of jobs."""

import json

from audit import audit
from case import Case
from cluster import on

DIALOG = "[role=dialog]"
REPLICA = "Replicate its local disks"


class Replication(Case):
    def destroy(self, vmid):
        if f"vm:{vmid}" in on("hp1", "ha-manager config"):
            on("hp1", f"ha-manager remove vm:{vmid}")
        on("hp1", f"qm stop {vmid}")
        on("hp1", f"qm destroy {vmid}")

    def test_a_running_vm_gets_a_replica_and_its_job_is_managed(self):
        page = self.page
        disks = "--virtio0 local:0,import-from=shared:import/base.raw,format=raw --ide0 local:0.001,format=raw"
        on("hp1", f"qm create 400 --name db --memory 32 --kvm 0 {disks}")
        self.addCleanup(self.destroy, 400)
        self.as_root("/guest/400/summary")
        page.menu("More", "High availability")
        page.sees("cannot be replicated", "ide0: an IDE disk", within=DIALOG)
        page.click("Cancel")

        on("hp1", "qm disk unlink 400 --idlist ide0 --force")
        on("hp1", "qm start 400")
        page.menu("More", "High availability")
        page.sees(REPLICA, within=DIALOG)
        self.assertEqual(audit(page, "dialog-ha-replica", DIALOG), [])
        page.click("Add to HA")
        page.sees("To hp", "Current", within="main", seconds=120)
        target = json.loads(on("hp1", "pvesr read 400-0"))["target"]
        page.picture("replication-current")
        on("hp1", "ha-manager remove vm:400")
        on("hp1", "qm disk resize 400 virtio0 32M")
        on("hp1", "pvesr disable 400-0")
        page.sees("Disabled", within="main")
        on("hp1", "qm monitor 400", 'qemu-io -d virtio0/virtio-backend "write -P 1 1M 30M"')
        on("hp1", "pvesr update 400-0 --rate 0.5")
        on("hp1", "pvesr enable 400-0")
        page.wait("the progress", "!!document.querySelector('main [role=progressbar][aria-valuetext*=\" of \"]')")
        on("hp1", "pvesr update 400-0 --delete rate")
        page.sees("Current", within="main")

        page.click("Jobs", "link")
        page.sees("400-0", f"hp1 → {target}", "Synchronous", "Current", within="main table")
        page.menu("Actions*", "Edit")
        page.fill("Comment", "database")
        page.click("Save")
        page.sees("database", within="main table")
        self.assertEqual(audit(page, "replication-jobs", "main"), [])
        page.menu("Actions*", "Disable")
        page.sees("does not protect the guest's current data", within=DIALOG)
        page.click("Cancel")
        page.menu("Actions*", "Log")
        page.sees("current", within=DIALOG)
        page.click("Close")
        page.menu("Actions*", "Remove")
        page.click("Remove")
        page.sees("No replication jobs")
        self.assertNotIn("vm-400-", on(target, "pvesm list local"))

        page.click("Create job")
        page.choose("Guest", "400 (db)")
        page.choose("Target node", "hp3")
        page.click("Create", within=DIALOG)
        page.sees("hp1 → hp3", "Current", within="main table", seconds=120)

    def test_a_vm_that_opts_out_gets_its_replica_later(self):
        page = self.page
        on("hp1", "qm create 402 --memory 32 --kvm 0 --virtio0 local:0.001,format=qcow2")
        self.addCleanup(self.destroy, 402)
        self.as_root("/guest/402/summary")
        page.menu("More", "High availability")
        page.click(REPLICA, "checkbox")
        page.choose("Requested state", "Stopped")
        page.click("Add to HA")
        page.sees("HA now manages")
        self.assertNotIn("402-0", on("hp1", "pvesr list"))
        page.menu("More", "High availability")
        page.click(REPLICA, "checkbox")
        page.click("Save")
        page.sees("To hp", within="main")

    def fill_new_vm(self, vmid):
        page = self.page
        self.as_root()
        page.menu("Create", "Create VM")
        page.fill("Name", "app")
        page.fill("VMID", str(vmid))
        page.click("Cloud image")
        page.choose("Node", "hp1")
        page.choose("Image", "base.raw")
        page.choose("Storage", "local")
        page.fill("Memory", "32")
        page.fill("Disk size", "1")
        page.click("Protect with HA", "checkbox")

    def test_a_new_vm_is_replicated_from_its_first_start(self):
        page = self.page
        self.fill_new_vm(401)
        page.sees("Its disks get a replica on another node", within=DIALOG)
        page.picture("dialog-create-replicated")
        page.click("Create", within=DIALOG)
        self.addCleanup(self.destroy, 401)
        page.sees("To hp", "Current", within="main", seconds=120)
        [job] = json.loads(on("hp2", "pvesr status --guest 401 -o json"))
        self.assertEqual((job["recoverable"], job["restart_needed"]), (True, False))
