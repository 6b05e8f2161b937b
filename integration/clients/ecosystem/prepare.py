"""Forms the cluster and creates what the tests share: a bridge, a shared storage, users, and two running guests."""

import json
import shutil
import tarfile
from secrets import token_hex

from lab import CLUSTER, HERE, LAB, on, remember, start_container, start_vm

INIT = """\
#!/bin/busybox sh
trap 'exit 0' PWR
while :; do /bin/busybox sleep 3600 & wait; done
"""


def form_cluster() -> None:
    remember("join token", CLUSTER.form("lab")[0])
    (LAB / "ca.pem").write_text(on("hp1", "pvecm cfg get pve-root-ca.pem"))
    CLUSTER.prepare_for_guests()


def fill_storage() -> None:
    shared, root = CLUSTER.shared_directory("shared"), LAB / "rootfs"
    for directory in ("import", "template/cache"):
        (shared / directory).mkdir(parents=True)
    program = (HERE / "../../nodes/guests/data/guest.bin").read_bytes()
    (shared / "import/counter.raw").write_bytes(program.ljust(1 << 20, b"\0"))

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


def add_user(user: str, role: str) -> None:
    """Creates a user with a password, and the token `tests` with the same privileges."""
    on("hp1", f"pveum user add {user} --password {remember(user, token_hex(12))}")
    on("hp1", f"pveum acl modify / --users {user} --roles {role}")
    token = json.loads(on("hp1", f"pveum user token add {user} tests --privsep 0 --output-format json"))
    remember(token["full-tokenid"], token["value"])


if __name__ == "__main__":
    form_cluster()
    fill_storage()
    add_user("admin@pve", "Administrator")
    add_user("monitor@pve", "PVEAuditor")
    start_vm("hp1", 100, "bystander", "--onboot 1 --tags prod --net0 virtio,bridge=vmbr0")
    start_container("hp1", 101, "neighbor", "--onboot 1 --net0 name=eth0,bridge=vmbr0,ip=192.0.2.5/24")
