"""A change applies to what the user saw: dialogs that others have overtaken, and retries after a lost response."""

import json

from case import Case
from cluster import on

DIALOG = "[role=dialog]"
# The next call of the method reaches the node, but its response does not reach the page.
LOSE_RESPONSE = """((real) => { window.fetch = async (url, options) => {
  const response = await real(url, options);
  if (!String(url).endsWith(given[0])) return response;
  window.fetch = real;
  await response.arrayBuffer();
  throw new TypeError("Failed to fetch");
}; })(window.fetch.bind(window))"""


def get(path):
    return json.loads(on("hp1", f"pvesh get {path} --output-format json"))


class Stale(Case):
    def submit(self, action):
        self.page.click(action, within=DIALOG)
        self.page.wait("the end of the dialog", "!document.querySelector(given[0])", DIALOG)

    def retry(self, method, action):
        self.page.run(LOSE_RESPONSE, f"/{method}")
        self.page.click(action, within=DIALOG)
        self.page.sees("The node is not responding", within=DIALOG)
        self.page.click(action, within=DIALOG)

    def create(self, vmid, options=""):
        on("hp1", f"qm create {vmid} --memory 32 --kvm 0 {options}")
        self.addCleanup(on, "hp1", f"qm destroy {vmid}")

    def test_an_edit_keeps_the_changes_of_others(self):
        page = self.page
        on("hp1", "pveum user add nadia@pve")
        self.addCleanup(on, "hp1", "pveum user delete nadia@pve")
        on("hp1", "pveum user token add nadia@pve ci --privsep 0")
        self.as_root("/cluster/access/users")
        page.menu("Actions for nadia@pve", "Edit")
        page.fill("First name", "Nadia")
        on("hp1", "pveum user modify nadia@pve --enable 0 --comment left")
        self.submit("Save")
        user = get("/access/users/nadia@pve")
        self.assertEqual((user["firstname"], user["enable"], user["comment"]), ("Nadia", 0, "left"))

        page.go("/cluster/access/tokens")
        page.menu("Actions for nadia@pve!ci", "Edit")
        page.fill("Comment", "builds")
        on("hp1", "pveum user token modify nadia@pve ci --privsep 1")
        self.submit("Save")
        token = get("/access/users/nadia@pve/token/ci")
        self.assertEqual((token["comment"], token["privsep"]), ("builds", 1))

        on("hp1", "pveum role add Watcher --privs VM.Audit,VM.Console")
        self.addCleanup(on, "hp1", "pveum role delete Watcher")
        page.go("/cluster/access/roles")
        page.menu("Actions for Watcher", "Edit")
        page.click("VM.Backup", "checkbox")
        on("hp1", "pveum role modify Watcher --privs VM.Audit")
        self.submit("Save")
        self.assertEqual(sorted(get("/access/roles/Watcher")), ["VM.Audit", "VM.Backup"])

        on("hp1", "pvesh create /cluster/backup --id stale --schedule yearly --vmid 100 --storage local")
        self.addCleanup(on, "hp1", "pvesh delete /cluster/backup/stale")
        page.go("/cluster/backup")
        page.menu("Actions for stale", "Edit")
        page.fill("Schedule", "monthly")
        on("hp1", "pvesh set /cluster/backup/stale --storage shared --vmid 100,101")
        self.submit("Save")
        job = get("/cluster/backup/stale")
        self.assertEqual((job["schedule"], job["storage"], job["vmid"]), ("monthly", "shared", "100,101"))

    def test_a_dialog_does_not_reach_a_later_guest(self):
        page = self.page
        self.create(500, "--name first")
        self.as_root("/guest/500/hardware")

        def overtake(name, action):
            on("hp1", "qm destroy 500")
            on("hp1", f"qm create 500 --memory 32 --kvm 0 --name {name}")
            before = on("hp1", "qm config 500")
            page.sees(f"500 ({name})", within="h1")
            page.click(action, within=DIALOG)
            page.sees("Guest 500 has been deleted or replaced", within=DIALOG)
            page.click("Cancel")
            self.assertEqual(on("hp1", "qm config 500"), before)

        page.menu("More", "Delete")
        page.fill("Type 500 to confirm", "500")
        overtake("second", "Delete")
        page.click("Edit Memory")
        page.fill("Memory", "64")
        overtake("third", "Save")

        page.click("Edit Memory")
        page.fill("Memory", "64")
        self.submit("Save")
        self.assertIn("memory: 64\n", on("hp1", "qm config 500"))

    def test_a_retry_adds_nothing_twice(self):
        page = self.page
        self.as_root()
        page.menu("Create", "Create VM")
        page.fill("Name", "once")
        page.click("No media")
        page.choose("Node", "hp1")
        page.choose("Storage", "shared")
        page.fill("Memory", "32")
        page.fill("Disk size", "0.001")
        page.click("Start after creation", "checkbox")
        page.run(LOSE_RESPONSE, "/Create")
        page.click("Create", within=DIALOG)
        page.sees("The node is not responding", within=DIALOG)
        page.sees("(once)")
        self.submit("Create")
        [vmid] = [guest["vmid"] for guest in get("/cluster/resources --type vm") if guest["name"] == "once"]
        self.addCleanup(on, "hp1", f"qm destroy {vmid}")

        page.go(f"/guest/{vmid}/hardware")
        page.menu("Add drive", "Disk…")
        page.choose("Storage", "shared")
        page.fill("Size", "0.001")
        self.retry("SetConfig", "Add")
        page.sees("exists already", within=DIALOG)
        page.click("Cancel")
        self.assertEqual(on("hp1", f"qm config {vmid}").count(f"vm-{vmid}-disk-"), 2)

        page.go(f"/guest/{vmid}/firewall")
        page.click("Add rule")
        page.fill("Service", "SSH")
        self.retry("EditRules", "Add")
        page.sees("The list has a new rule", within=DIALOG)
        self.assertEqual(len(get(f"/nodes/hp1/qemu/{vmid}/firewall/rules")), 1)

    def test_a_boot_disk_returns_to_its_slot(self):
        page = self.page
        self.create(501, "--scsihw lsi --sata1 shared:0.001 --ide2 none,media=cdrom --boot order=sata1;ide2")
        self.as_root("/guest/501/hardware")
        page.menu("Actions for Disk sata1", "Detach…")
        self.submit("Detach")
        page.menu("Actions for Unused disk unused0", "Attach…")
        self.submit("Add")
        config = on("hp1", "qm config 501")
        self.assertIn("boot: order=sata1;ide2\n", config)
        self.assertIn("sata1: shared:501/", config)
