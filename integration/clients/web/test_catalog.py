"""From the catalog to running guests in the creation forms, with a mirror on the loopback interface of hp1."""

import hashlib
import lzma
import subprocess
from pathlib import Path

from case import Case
from cluster import ECHO_IMAGE, LAB, add_user, on
from wait import until

MIRROR = LAB / "mirror"
PORT = 8099
UBUNTU = "cloud-images.ubuntu.com/releases/24.04/release/ubuntu-24.04-server-cloudimg-amd64-root.tar.xz"


def publish(path: str, data: bytes, algorithm: str = "sha256") -> None:
    """Puts a file and the list with its checksum on the mirror."""
    file = MIRROR / path
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(data)
    file.with_name(f"{algorithm.upper()}SUMS").write_text(f"{hashlib.new(algorithm, data).hexdigest()}  {file.name}\n")


class Catalog(Case):
    def serve(self):
        subprocess.run(["qemu-img", "convert", "-O", "qcow2", ECHO_IMAGE, LAB / "echo.qcow2"], check=True)
        image = (LAB / "echo.qcow2").read_bytes()
        publish("cloud.debian.org/images/cloud/trixie/latest/debian-13-generic-amd64.qcow2", image, "sha512")
        template = Path(on("hp1", "pvesm path shared:vztmpl/busybox.tar").strip()).read_bytes()
        publish(UBUNTU, lzma.compress(template, preset=0))
        line = [*f"playground exec hp1 -- python3 -m http.server {PORT} -b 127.0.0.1 -d".split(), MIRROR]
        server = self.enterContext(subprocess.Popen(line, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))
        self.addCleanup(server.terminate)
        on("hp1", f"pvesh set /cluster/options --catalog_mirror http://127.0.0.1:{PORT}")
        self.addCleanup(on, "hp1", "pvesh set /cluster/options --delete catalog_mirror")
        probe = f"curl -sfI --noproxy 127.0.0.1 http://127.0.0.1:{PORT}"
        until("the mirror", lambda: on("hp1", probe), retry=AssertionError)

    def create(self, tool, vmid, field, title, volume):
        page = self.page
        page.fill("Name" if tool == "qm" else "Host name", "fresh")
        page.fill("VMID", vmid)
        page.choose(field, f"{title} (download)")
        page.choose("Node", "hp1")
        page.sees("Downloaded from")
        page.fill("Memory", "32")
        page.fill("Disk size", "0.02")
        page.picture(f"catalog-{tool}")
        page.click("Create")
        page.sees(f"{vmid} (fresh)", "Running", within=".page-head", seconds=300)
        for line in (f"{tool} stop {vmid}", f"{tool} destroy {vmid}", f"pveam remove {volume}"):
            on("hp1", line)

    def test_a_user_creates_a_vm_and_a_container_without_a_url(self):
        self.serve()
        add_user("builder", "PVEAdmin")
        self.addCleanup(on, "hp1", "pveum user delete builder@pve")
        self.as_user("builder")
        self.page.menu("Create", "Create VM")
        self.page.click("Cloud image")
        self.create("qm", "270", "Image", "Debian 13", "shared:import/debian-13-cloud_latest_amd64.qcow2")
        self.page.menu("Create", "Create container")
        template = "shared:vztmpl/ubuntu-24.04-standard_latest_amd64.tar.zst"
        self.create("pct", "271", "Template", "Ubuntu 24.04", template)
