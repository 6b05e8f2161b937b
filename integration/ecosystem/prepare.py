"""Forms the cluster and creates what the tests share: a bridge, a shared storage, users, and two running guests."""

import json
import shutil
import tarfile
from secrets import token_hex

from lab import HERE, LAB, NODES, on, remember, start_container, start_vm

INIT = """\
#!/bin/busybox sh
trap 'exit 0' PWR
while :; do /bin/busybox sleep 3600 & wait; done
"""


def form_cluster() -> None:
    address = json.loads((LAB / "nodes/playground.json").read_text())["nodes"][0]["address"]
    on("hp1", "pvecm create lab")
    token = remember("join token", json.loads(on("hp1", "pvecm token create -o json"))["token"])
    on("hp2", f"pvecm add {address} --token {token}")
    (LAB / "ca.pem").write_text(on("hp1", "pvecm cfg get pve-root-ca.pem"))
    for node in NODES:
        on(node, "ip -batch -", stdin="link add vmbr0 type bridge\nlink set vmbr0 up\n")
        # The users of unprivileged containers must reach the node's /run, as on a real host.
        for directory in (LAB, LAB / "nodes", LAB / "nodes" / node, LAB / "nodes" / node / "run"):
            directory.chmod(0o711)


def fill_storage() -> None:
    shared, root = LAB / "shared", LAB / "rootfs"
    for directory in ("import", "template/cache"):
        (shared / directory).mkdir(parents=True)
    (shared / "import/counter.raw").write_bytes((HERE / "../guests/data/guest.bin").read_bytes().ljust(1 << 20, b"\0"))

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
    for node in NODES:
        (LAB / "nodes" / node / "shared").symlink_to(shared)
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
