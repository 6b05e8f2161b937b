"""Lists and forms describe an object completely, in words, and accept what a user would enter."""

from datetime import datetime

from browser import ENTER
from case import Case
from cluster import LAB, PASSWORD, add_user, on

DIALOG = "[role=dialog]"


class Details(Case):
    def test_an_unused_disk_of_a_container_has_its_size_and_is_attached_again(self):
        page = self.page
        on("hp2", "pct create 520 shared:vztmpl/busybox.tar --rootfs shared:0.016 --mp0 shared:0.016,mp=/old")
        self.addCleanup(on, "hp2", "pct destroy 520")
        self.as_root("/guest/520/hardware")
        page.menu("Actions for Mount point mp0", "Detach…")
        page.click("Detach")
        page.sees("Unused disk unused0 17 MiB on shared", within="main")
        page.menu("Actions for Unused disk unused0", "Attach…")
        page.fill("Path in the container", "/new")
        page.type(ENTER)
        page.sees("mp0 /new", within="main")
        self.assertRegex(on("hp2", "pct config 520"), r"(?m)^mp0: shared:520/vm-520-disk-1.raw,.*mp=/new")

    def test_a_disabled_action_gives_its_reason(self):
        on("hp2", "qm create 521 --tpmstate0 shared:1")
        self.addCleanup(on, "hp2", "qm destroy 521")
        self.as_root("/guest/521/hardware")
        self.page.click("Add drive")
        self.page.point("[role=menuitem][aria-disabled=true]")
        self.page.sees("The VM already has one.")

    def test_no_option_is_labelled_with_its_bare_key(self):
        page = self.page
        self.as_root()
        labels = "[...document.querySelectorAll('.config-label')].map((label) => label.innerText.trim())"
        for vmid, text in ((100, "Correct clock drift"), (103, "Host name")):
            page.go(f"/guest/{vmid}/options")
            page.sees(text, within="main")
            self.assertEqual([label for label in page.run(labels) if " " not in label and label.islower()], [])

    def test_a_guest_whose_disks_are_copied_is_not_called_new(self):
        on("hp1", "qm set 100 --lock create")
        self.addCleanup(on, "hp1", "qm unlock 100")
        self.as_root("/guest/100/summary")
        self.page.sees("Copying disks", within=".page-head")

    def test_an_image_with_an_extension_in_capitals_is_uploaded(self):
        page = self.page
        image = LAB / "Setup.ISO"
        image.write_bytes(bytes(2048))
        self.as_root("/storage/hp1/local/content/iso")
        page.click("Upload")
        page.attach("File*", image)
        page.click("Upload")
        page.sees("Setup.ISO was uploaded to local")
        on("hp1", "pvesm free local:iso/Setup.ISO")

    def test_neither_a_user_without_a_role_nor_an_expired_token_looks_usable(self):
        page = self.page
        on("hp1", "pveum user add idle@pve --password", PASSWORD)
        self.addCleanup(on, "hp1", "pveum user delete idle@pve")
        self.as_root("/cluster/access/users")
        page.sees("idle@pve No role", within="main table")
        on("hp1", "pveum acl modify /vms/100 --users idle@pve --roles PVEVMUser")
        page.sees("idle@pve Password", within="main table")

        page.go("/cluster/access/tokens")
        page.click("Add*")
        page.fill("Token name", "brief")
        page.fill("Expires", datetime.now().astimezone().strftime("%m%d%Y"))
        page.click("Add")
        self.assertIn("Choose a later day", page.error_of("Expires"))

    def test_a_backup_job_shows_that_it_excludes_guests(self):
        on("hp1", "pvesh create /cluster/backup --id most --schedule yearly --all 1 --exclude 100,101 --storage shared")
        self.addCleanup(on, "hp1", "pvesh delete /cluster/backup/most")
        self.as_root("/cluster/backup")
        self.page.sees("most All but 2", within="main table")

    def test_a_tenant_clones_into_a_pool_that_it_cannot_list(self):
        page = self.page
        add_user("tenant", "PVEVMAdmin", "/pool/dev")
        self.addCleanup(on, "hp1", "pveum user delete tenant@pve")
        self.as_user("tenant", "/guest/101/summary")
        page.menu("More", "Clone")
        self.assertEqual(page.value("Pool"), "dev")

    def test_an_error_is_shown_with_its_remedy(self):
        page = self.page
        on("hp1", "qm create 521 --memory 32 --kvm 0 --scsi0 local:0.001,cache=unsafe")
        self.addCleanup(on, "hp1", "qm destroy 521")
        self.as_root("/guest/521/summary")
        page.menu("More", "High availability")
        page.sees("cache=unsafe ignores flushes", "another cache mode", within=DIALOG)
