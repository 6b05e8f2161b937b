"""Forms the cluster and creates what the tests share: a bridge, a shared storage, a pool and four stopped guests."""

import shutil
import tarfile
from pathlib import Path

from cluster import CLUSTER, ECHO_IMAGE, LAB, ROOT_PASSWORD_FILE, on, playground, shared_directory
from host import prepare_hosts

INIT = """\
#!/bin/busybox sh
while :; do /bin/busybox setsid -c /bin/busybox sh <>/dev/console >&0 2>&0; /bin/busybox sleep 1; done
"""


def form_cluster() -> None:
    # A browser takes all processors at times. A node that waits for its turn must not count as lost.
    CLUSTER.form("lab", "--token-coefficient", "4000")
    ROOT_PASSWORD_FILE.write_text(playground("passwd").strip())
    CLUSTER.prepare_for_guests()


def fill_storage() -> None:
    shared, root = shared_directory("shared"), LAB / "rootfs"
    for directory in ("import", "template/cache"):
        (shared / directory).mkdir(parents=True)
    program = (Path(__file__).parent / "../../nodes/guests/data/echo.bin").read_bytes()
    ECHO_IMAGE.write_bytes(program.ljust(1 << 20, b"\0"))
    shutil.copy(ECHO_IMAGE, shared / "import/base.raw")

    for directory in ("bin", "sbin", "dev", "etc", "proc", "root", "sys", "tmp"):
        (root / directory).mkdir(parents=True)
    shutil.copy(str(shutil.which("busybox")), root / "bin/busybox")
    (root / "etc/passwd").write_text("root:x:0:0::/root:/bin/sh\n")
    (root / "etc/shadow").write_text("root::0:0:99999:7:::\n")
    (root / "etc/os-release").write_text("ID=alpine\nVERSION_ID=3.12.0\n")
    (root / "sbin/init").write_text(INIT)
    for path in (root, *root.iterdir(), root / "sbin/init"):
        path.chmod(0o755)
    with tarfile.open(shared / "template/cache/busybox.tar", "w") as archive:
        archive.add(root, ".")
    on("hp1", "pvesm add dir shared --path /shared --shared 1 --content images,rootdir,vztmpl,import,iso,backup")


def create_guests() -> None:
    on("hp1", "pveum pool add dev")
    disk = "shared:0,import-from=shared:import/base.raw,format=qcow2"
    vm = f"--memory 32 --kvm 0 --net0 virtio,bridge=vmbr0 --virtio0 {disk}"
    on("hp1", f"qm create 100 --name shop --tags prod;web {vm}")
    on("hp2", f"qm create 101 --name ci-runner --pool dev --tags test {vm}")
    on("hp3", f"qm create 102 --name base-image {vm}")
    on("hp3", "qm template 102")
    container = "shared:vztmpl/busybox.tar --rootfs shared:0.016 --memory 32 --unprivileged 1 --cmode console"
    on("hp2", f"pct create 103 {container} --hostname resolver --tags prod")


if __name__ == "__main__":
    prepare_hosts()
    form_cluster()
    fill_storage()
    create_guests()
