"""What a fresh cluster lacks: shared storage and a container template, which take the root password, and a bridge."""

import base64
import tarfile
from pathlib import Path

from audit import audit
from case import Case
from cluster import LAB, ROOT_PASSWORD, on, shared_directory

PASSWORD_FIELD = "Root password of hp1"
OVF_SAMPLES = Path(__file__).parents[3] / "services/lib/foreign/tests/data/ovf"


class Storage(Case):
    def test_a_storage_is_added_from_the_ha_view_and_restricted_to_nodes(self):
        page = self.page
        shared_directory("nas")
        on("hp1", "pvesm set shared --disable 1")
        self.addCleanup(on, "hp1", "pvesm set shared --delete disable")
        self.as_root("/cluster/ha")
        page.click("Add storage")
        page.fill("Name", "local")
        page.fill("Export", "srv")
        page.click("Add")
        self.assertIn("required", page.error_of("Server"))
        self.assertIn("starts with /", page.error_of("Export"))

        page.choose("Type", "Directory")
        page.fill("Path", "/missing")
        page.click("Shared", "checkbox")
        page.fill(PASSWORD_FIELD, "guessed")
        page.click("Add")
        self.assertIn("password is wrong", page.error_of(PASSWORD_FIELD))
        page.fill(PASSWORD_FIELD, ROOT_PASSWORD)
        page.click("Add")
        self.assertIn("exists", page.error_of("Name"))
        page.fill("Name", "nas")
        page.click("Add")
        self.assertIn("does not work on hp1", page.error_of("Path"))
        self.assertEqual(audit(page, "dialog-add-storage-rejected", "[role=dialog]"), [])
        self.assertNotIn(ROOT_PASSWORD, page.run("JSON.stringify([sessionStorage, localStorage])"))
        page.fill("Path", "/nas")
        page.click("Add")
        page.sees("Storage nas was added")
        self.addCleanup(on, "hp1", "pvesm remove nas")
        page.misses("Add storage", within="main")

        page.go("/storage/hp1/nas/summary")
        page.click("Edit")
        page.click("Nodes and connection")
        self.assertFalse(page.has(PASSWORD_FIELD, "field"))
        page.click("hp1", "checkbox")
        page.fill(PASSWORD_FIELD, ROOT_PASSWORD)
        page.picture("dialog-edit-storage")
        page.click("Save")
        page.sees("Storage nas was saved", "Restricted to hp1")
        self.assertRegex(
            on("hp2", "pvecm cfg get storage.cfg"), r"dir: nas\n(?=(\t.*\n)*\tshared 1)(\t.*\n)*\tnodes hp1"
        )
        self.assertIn("root password accepted for AddStorage", on("hp1", "pvecm log"))

    def test_a_container_template_is_uploaded_to_another_node_and_deleted(self):
        page = self.page
        # The reply to the wrong password.
        self.tolerated.append("401")
        self.as_root("/storage/hp2/local/content/vztmpl")
        page.click("Upload")
        page.attach("File*", LAB / "shared/template/cache/busybox.tar")
        page.fill(PASSWORD_FIELD, "guessed")
        page.click("Upload")
        self.assertIn("password is wrong", page.error_of(PASSWORD_FIELD))
        page.picture("dialog-upload-template")
        page.fill(PASSWORD_FIELD, ROOT_PASSWORD)
        page.click("Upload")
        page.sees("busybox.tar was uploaded to local")
        self.assertIn("local:vztmpl/busybox.tar", on("hp2", "pvesm list local"))

        page.menu("Actions*", "Delete")
        page.fill(PASSWORD_FIELD, ROOT_PASSWORD)
        page.click("Delete")
        page.sees("No container templates")
        logs = [*LAB.glob("nodes/hp?/var/log/quorate/*"), *LAB.glob("nodes/hp?/var/lib/quorate/tasks/**/*")]
        written = b"".join(log.read_bytes() for log in logs if log.is_file())
        secret = ROOT_PASSWORD.encode()
        found = [text in written for text in (b"root password rejected", secret, base64.b64encode(secret).rstrip(b"="))]
        self.assertEqual(found, [True, False, False])

    def test_an_ova_is_uploaded_and_imported(self):
        page = self.page
        with tarfile.open(LAB / "ubuntu.ova", "w") as archive:
            for file in OVF_SAMPLES.glob("ubuntu.*"):
                archive.add(file, file.name)
        self.as_root("/storage/hp2/shared/content/import")
        page.click("Upload")
        page.attach("File*", LAB / "ubuntu.ova")
        page.click("Upload")
        page.sees("ubuntu.ova was uploaded to shared")
        self.addCleanup(on, "hp2", "pvesm free shared:import/ubuntu.ova")
        page.menu("Actions for ubuntu.ova", "Import as VM")
        page.sees("'sound' is not imported", "net0 (e1000)")
        self.assertEqual([page.value("Name"), page.value("Memory")], ["ubuntu", "512"])
        self.assertEqual(audit(page, "dialog-import-ova", "[role=dialog]"), [])
        page.picture("dialog-import-ova")
        page.fill("VMID", "212")
        page.fill("Memory", "64")
        page.click("Import")
        page.sees("VM 212 was created")
        self.addCleanup(on, "hp2", "qm destroy 212")
        self.assertRegex(on("hp2", "qm config 212"), r"(?s)memory: 64\n.*net0: e1000=.*vmbr0\n.*sata0: .*size=8G")

    def test_a_chosen_storage_is_not_replaced_while_it_is_unavailable(self):
        page = self.page
        shared_directory("brief")
        on("hp1", "pvesm add dir brief --path /brief --content images --nodes hp1")
        self.addCleanup(on, "hp1", "pvesm remove brief")
        self.as_root("/node/hp1/summary")
        page.menu("Create", "Create VM")
        page.fill("Name", "chosen")
        page.fill("VMID", "211")
        page.click("No media")
        page.fill("Disk size", "0.01")
        page.click("Start after creation", "checkbox")
        page.choose("Storage", "local")
        page.choose("Storage", "brief")
        page.choose("Node", "hp2")
        page.click("Create")
        self.assertIn("This choice is unavailable", page.error_of("Storage"))
        page.choose("Node", "hp1")
        page.misses("This choice is unavailable")
        page.click("Create")
        page.sees("211 (chosen)", "on hp1", within=".page-head")
        self.addCleanup(on, "hp1", "qm destroy 211")
        self.assertIn("scsi0: brief:211/", on("hp1", "qm config 211"))

    def test_a_vm_runs_on_a_node_without_a_bridge(self):
        page = self.page
        on("hp3", "ip link delete vmbr0")
        self.addCleanup(on, "hp3", "ip -batch -", stdin="link add vmbr0 type bridge\nlink set vmbr0 up\n")
        self.as_root("/node/hp3/network")
        page.sees("hp3 has no bridge", "This network is read-only", "below --root")
        self.assertFalse(page.has("Create bridge") or page.has("Add interface"))
        self.assertEqual(audit(page, "node-without-bridge", "main .view"), [])
        page.menu("Create", "Create VM")
        page.fill("Name", "lonely")
        page.fill("VMID", "210")
        page.click("No media")
        page.fill("Cores", "1")
        page.fill("Memory", "32")
        page.fill("Disk size", "0.01")
        page.sees("hp3 has no bridge that you can use. With NAT")
        page.picture("dialog-create-vm-without-bridge")
        page.click("Create")
        page.sees("210 (lonely)", "Running", "on hp3", within=".page-head")
        on("hp3", "qm stop 210")
        on("hp3", "qm destroy 210")
