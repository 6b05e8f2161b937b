"""Dialogs say beforehand what an action takes with it, and actions on several guests keep their order."""

import json

from case import Case
from cluster import LAB, PASSWORD, on

DIALOG = "[role=dialog]"


class Consequences(Case):
    def local_disc(self):
        """Creates an ISO image that only hp1 has, and returns the option that inserts it."""
        image = LAB / "nodes/hp1/var/lib/vz/template/iso/only-here.iso"
        image.parent.mkdir(parents=True, exist_ok=True)
        image.write_bytes(bytes(2048))
        self.addCleanup(image.unlink)
        return "--ide2 local:iso/only-here.iso,media=cdrom"

    def test_a_removal_names_what_depends_on_it(self):
        page = self.page
        on("hp1", "pvesh create /cluster/backup --id lonely --schedule yearly --vmid 100 --storage shared")
        self.addCleanup(on, "hp1", "pvesh delete /cluster/backup/lonely")
        self.as_root("/guest/100")
        page.menu("More", "Delete")
        page.sees("no other guest, and will be deleted: lonely", within=DIALOG)
        page.click("Cancel")

        page.go("/storage/hp1/shared/summary")
        page.click("Edit")
        page.click("Enabled", "checkbox")
        page.sees("unable to start: 100 (shop), 101 (ci-runner)", "103 (resolver)", "will fail: lonely", within=DIALOG)
        page.click("Cancel")
        page.go("/cluster/storage")
        page.menu("Actions for shared*", "Remove")
        page.sees("unable to start: 100 (shop)", "will fail: lonely", within=DIALOG)
        page.click("Cancel")

    def test_removing_the_own_permission_says_so(self):
        page = self.page
        on("hp1", "pveum group add keepers")
        self.addCleanup(on, "hp1", "pveum group delete keepers")
        on("hp1", "pveum user add kim@pve --groups keepers --password", PASSWORD)
        self.addCleanup(on, "hp1", "pveum user delete kim@pve")
        on("hp1", "pveum acl modify / --groups keepers --roles Administrator")
        self.as_user("kim", "/cluster/access/permissions")
        page.sees("keepers", within="main")
        page.menu("Actions for Administrator of group keepers on /", "Remove")
        page.sees("You lose it yourself", within=DIALOG)

    def test_several_guests_keep_their_startup_order_and_are_checked_before_a_migration(self):
        page = self.page
        disc = self.local_disc()
        for vmid, options in ((510, f"--startup order=2 {disc}"), (511, "--startup order=1,up=2")):
            on("hp1", f"qm create {vmid} --memory 32 --kvm 0 --tags ordered {options}")
            self.addCleanup(on, "hp1", f"qm destroy {vmid}")
        self.as_root("/cluster/guests")
        page.fill("Filter guests", "tag:ordered")
        page.sees("2 of 6 guests")
        page.click("Select all", "checkbox")
        page.click("Migrate")
        page.sees("Will fail", "only-here.iso", "Included", within=DIALOG)
        page.click("Eject")
        page.misses("only-here.iso", within=DIALOG)
        page.sees("510 hp1 Included 511 hp1 Included", within=DIALOG)
        self.assertIn("ide2: none,media=cdrom\n", on("hp1", "qm config 510"))
        page.click("Cancel")

        for vmid in (510, 511):
            self.addCleanup(on, "hp1", f"qm stop {vmid}")
        page.click("Start")
        page.click("Start", within=DIALOG)
        page.sees("2 done", within=DIALOG)
        tasks = json.loads(on("hp1", "pvesh get /nodes/hp1/tasks --typefilter qmstart --output-format json"))
        first, second = (next(task for task in tasks if task["id"] == vmid) for vmid in ("511", "510"))
        self.assertGreaterEqual(second["starttime"], first["endtime"] + 2)

    def test_a_migration_offers_to_eject_a_local_image(self):
        page = self.page
        on("hp1", f"qm create 512 --memory 32 --kvm 0 {self.local_disc()}")
        self.addCleanup(on, "hp1", "qm destroy 512")
        self.as_root("/guest/512/summary")
        page.click("Migrate")
        page.sees("Not possible", "1 CD drive holds an image that the target does not have", within=DIALOG)
        page.click("Eject")
        page.misses("Not possible", within=DIALOG)
        page.sees("Ready", within=DIALOG)
        self.assertTrue(page.has("Migrate"))
