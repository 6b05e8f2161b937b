"""The life of a VM without a shell: from adding its storage to its return after the loss of its node."""

from audit import violations
from case import Case
from cluster import ROOT_PASSWORD, on, playground, shared_directory, start_node
from consoles import GUEST, connected, shows

HEAD = ".page-head"


class Vm(Case):
    def test_a_vm_is_created_used_migrated_backed_up_and_recovered(self):
        page = self.page
        # Each step starts where the previous one ended, so the first failure ends the test.
        with self.subTest("a VM is started and migrated, and survives its node"):
            beginning = (self.add_storage, self.create, self.use, self.migrate, self.back_up, self.protect)
            for step in (*beginning, self.recover, self.addresses, self.delete):
                try:
                    step(page)
                finally:
                    page.picture(f"vm-{step.__name__}")

    def paint(self, color):
        """The guest changes its screen only if it has received the keys."""
        GUEST.paint(self.page, color)
        shows(self.page, color)

    def add_storage(self, page):
        shared_directory("san")
        self.as_root("/cluster/storage")
        page.click("Add storage")
        page.fill("Name", "san")
        page.picture("vm-add-storage-form")
        page.choose("Type", "Directory")
        page.fill("Path", "/san")
        page.click("Shared", "checkbox")
        page.fill("Root password of hp1", ROOT_PASSWORD)
        page.click("Add")
        page.sees("Storage san was added")
        self.addCleanup(on, "hp1", "pvesm remove san")
        page.sees("san", within="main table")

    def create(self, page):
        page.menu("Create", "Create VM")
        page.fill("Name", "web1")
        page.fill("VMID", "200")
        page.click("Cloud image")
        page.click("Upload…")
        page.attach("File*", GUEST.image)
        page.choose("Storage", "san")
        page.click("Upload")
        page.sees(f"{GUEST.image.name} was uploaded to san", seconds=300)
        page.wait("the new image", "probe.find('field', 'Image')?.value.endsWith(given[0])", GUEST.image.name)
        # The image names its nodes until all have reported the new storage.
        page.wait("the image on all nodes", "probe.find('field', 'Image')?.selectedOptions[0]?.text.includes('(san, ')")
        page.choose("Node", "hp2")
        page.choose("Storage", "san")
        page.fill("Cores", "1")
        page.fill("Memory", GUEST.memory)
        page.fill("Disk size", GUEST.disk_gib)
        page.fill("IPv4 address", "192.0.2.5/24")
        page.click("Create")
        page.sees("200 (web1)", "Running", "on hp2", within=HEAD, seconds=300)
        config = on("hp2", "qm config 200")
        for expected in ("scsi0: san:200/", "bridge=vmbr0", "ip=192.0.2.5/24", f"memory: {GUEST.memory}\n"):
            self.assertIn(expected, config)
        self.assertNotIn("discard", config)

    def use(self, page):
        # Chromium's advice about the test's own reading of pixels.
        self.tolerated.append("willReadFrequently")
        # hp1 serves the page, so it relays the consoles.
        page.click("Console", "link")
        GUEST.boot(page)
        shows(page, "black")
        self.paint("green")
        self.assertEqual(violations(page, "main"), [])

    def migrate(self, page):
        page.click("Migrate")
        page.sees("Live migration from hp2")
        page.click("hp3*", "radio")
        page.click("Migrate")
        page.sees("on hp3", within=HEAD, seconds=300)
        page.misses("Migrate", within="[role=dialog]")
        self.assertIn("running", on("hp3", "qm status 200"))
        # The screen is part of the memory that has moved.
        shows(page, "green")
        page.point("main canvas")
        self.paint("blue")

    def back_up(self, page):
        page.menu("More", "Back up now")
        page.choose("Storage", "san")
        page.click("Back up")
        page.sees("Back up VM 200 (web1): done", seconds=600)
        self.assertIn("vzdump-qemu-200-", on("hp1", "pvesm list san --content backup"))

    def protect(self, page):
        page.menu("More", "High availability")
        page.click("Add to HA")
        page.sees("HA: protected", within=HEAD)
        # HA recovers only what the node's lease covers, so the UI must not say this earlier.
        self.assertRegex(on("hp1", "pvecm cfg get nodes/hp3/lrm_status"), r'"guarded":\s*\[[^]]*200')
        shows(page, "blue")

    def recover(self, page):
        self.tolerated += ["WebSocket", "Disconnect", "Failed while connected"]
        self.addCleanup(start_node, "hp3")
        playground("kill", "hp3")
        page.sees("Node hp3 is not responding", "reconnects when HA has restarted the guest")
        page.picture("vm-node-lost")
        page.misses("on hp3", within=HEAD)
        # The two remaining nodes would lose quorum with the next failure.
        page.sees("Running", "HA: not protected", within=HEAD)
        # Without a reload or a click, the console shows the screen of a new boot.
        connected(page)
        shows(page, "black")
        GUEST.boot(page)
        self.paint("red")

    def addresses(self, page):
        page.click("Summary", "link")
        page.sees(GUEST.network, seconds=180)

    def delete(self, page):
        page.click("Backups", "link")
        page.sees("san", within="main table")
        page.menu("More", "Delete")
        page.click("Delete")
        self.assertIn("Type 200", page.error_of("Type 200 to confirm"))
        page.fill("Type 200 to confirm", "200")
        page.click("Delete")
        page.misses("web1", within="[aria-label=Resources]")
        self.assertNotIn("vm-200-", on("hp1", "pvesm list san"))
        self.assertNotIn("vm:200", on("hp1", "ha-manager config"))
