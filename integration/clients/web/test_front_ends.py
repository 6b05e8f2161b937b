"""A request has the same effect in the web UI as with `qm`. The guests' `front_ends.rs` compares REST and gRPC."""

import json
import re

from case import Case
from cluster import LAB, on
from wait import until

# Two VMs that begin alike. The clone of each gets the next VMID.
BY_CLI, BY_BROWSER = 7710, 7720
OPTIONS = "--name twin --memory 32 --kvm 0 --boot order=scsi0 --scsi0 shared:0.001,format=qcow2 --scsi1 shared:0.001"
DIALOG = "[role=dialog]"


def volumes(vmid):
    return sorted(path.name for path in (LAB / "shared/images").glob(f"{vmid}/*"))


def state(vmid, node):
    """The config file, with its snapshots, and the volumes, without the VMID and generated values."""
    config = on(node, f"pvecm cfg get nodes/{node}/qemu-server/{vmid}.conf")
    config = re.sub(r"(?m)^(meta|smbios1|snaptime|vmgenid): .*", r"\1", config)
    return f"{config}\nvolumes: {' '.join(volumes(vmid))}\n".replace(str(vmid), "ID")


class FrontEnds(Case):
    maxDiff = None

    def show(self, vmid, tab):
        self.page.go(f"/guest/{vmid}/{tab}")
        self.page.sees(str(vmid), within="h1")

    def submit(self, button, command):
        """Submits the open dialog, runs the equivalent command, and waits for the end of both."""
        self.page.click(button, within=DIALOG)
        self.page.wait("the dialog to close", "!document.querySelector(given[0])", DIALOG)
        on("hp1", command)
        active = "pvenode task list --source active -o json"
        own = {str(BY_BROWSER), str(BY_BROWSER + 1)}
        until("the end of the task", lambda: not any(task["id"] in own for task in json.loads(on("hp1", active))))
        # Otherwise, late news of the task's lock could disable a control just as it is clicked.
        self.page.reload()

    def assert_same(self, expected, offset=0, node="hp1"):
        by_cli = state(BY_CLI + offset, node)
        self.assertIn(expected, by_cli)
        self.assertEqual(state(BY_BROWSER + offset, node), by_cli)

    def test_a_request_has_the_same_effect_as_its_command(self):
        for vmid in (BY_CLI, BY_BROWSER):
            on("hp1", f"qm create {vmid} {OPTIONS}")
            self.addCleanup(on, "hp1", f"qm destroy {vmid}")
        self.as_root()
        for step in (self.edit_hardware, self.clone_and_delete, self.take_snapshot, self.migrate):
            step(self.page)

    def edit_hardware(self, page):
        self.show(BY_BROWSER, "hardware")
        page.click("Edit Memory")
        page.fill("Memory", "48")
        self.submit("Save", f"qm set {BY_CLI} --memory 48")
        self.assert_same("memory: 48\n")

        page.menu("Actions for Disk scsi0", "Resize…")
        page.fill("New size", "0.125")
        self.submit("Resize", f"qm resize {BY_CLI} scsi0 128M")
        self.assert_same("size=128M")

        page.menu("Actions for Disk scsi1", "Detach…")
        self.submit("Detach", f"qm unlink {BY_CLI} --idlist scsi1")
        self.assert_same("unused0: shared:ID/")

        page.menu("Actions for Unused disk unused0", "Delete…")
        page.fill("Type unused0 to confirm", "unused0")
        self.submit("Delete", f"qm unlink {BY_CLI} --idlist unused0")
        self.assert_same("volumes: vm-ID-disk-0.qcow2\n")

    def clone_and_delete(self, page):
        self.show(BY_BROWSER, "tasks")
        page.menu("More", "Clone")
        # The proposal would replace what was typed before it.
        page.wait("a proposed VMID", "probe.find('field', 'VMID', given[0])?.value", DIALOG)
        page.fill("VMID", str(BY_BROWSER + 1))
        self.submit("Clone", f"qm clone {BY_CLI} {BY_CLI + 1}")
        self.assert_same("name: Copy-of-twin\n", offset=1)

        self.show(BY_BROWSER + 1, "tasks")
        page.menu("More", "Delete")
        page.fill(f"Type {BY_BROWSER + 1} to confirm", str(BY_BROWSER + 1))
        self.submit("Delete", f"qm destroy {BY_CLI + 1} --purge")
        self.assertNotIn("Copy-of", on("hp1", "qm list"))
        self.assertEqual(volumes(BY_CLI + 1) + volumes(BY_BROWSER + 1), [])

    def take_snapshot(self, page):
        self.show(BY_BROWSER, "tasks")
        page.menu("More", "Take snapshot")
        page.fill("Name", "before")
        self.submit("Take snapshot", f"qm snapshot {BY_CLI} before")
        self.assert_same("[before]")

    def migrate(self, page):
        page.click("Migrate")
        page.sees("moves from hp1", within=DIALOG)
        # The verdicts move the controls.
        page.misses("Checking", within=DIALOG)
        page.click("hp2*", "radio")
        self.submit("Migrate", f"qm migrate {BY_CLI} hp2")
        self.assert_same("[before]", node="hp2")
