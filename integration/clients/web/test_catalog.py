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
BUILD = "/images/debian/trixie/amd64/default/20260101_05:24/"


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
        publish(f"images.linuxcontainers.org{BUILD}rootfs.tar.xz", lzma.compress(template, preset=0))
        index = f"debian;trixie;amd64;default;20260101_05:24;{BUILD}\n"
        publish("images.linuxcontainers.org/meta/1.0/index-system", index.encode())
        line = [*f"playground exec hp1 -- python3 -m http.server {PORT} -b 127.0.0.1 -d".split(), MIRROR]
        server = self.enterContext(subprocess.Popen(line, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))
        self.addCleanup(server.terminate)
        on("hp1", f"pvesh set /cluster/options --catalog_mirror http://127.0.0.1:{PORT}")
        self.addCleanup(on, "hp1", "pvesh set /cluster/options --delete catalog_mirror")
        until("the mirror", lambda: on("hp1", "pveam update"), retry=AssertionError)

    def create(self, tool, vmid, field, volume):
        page = self.page
        page.fill("Name" if tool == "qm" else "Host name", "fresh")
        page.fill("VMID", vmid)
        page.choose(field, "Debian 13 (download)")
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
        self.create("qm", "270", "Image", "shared:import/debian-13-cloud_latest_amd64.qcow2")
        self.page.menu("Create", "Create container")
        self.create("pct", "271", "Template", "shared:vztmpl/debian-13-standard_latest_amd64.tar.zst")
