"""Times a cold start, or a backup and a restore of an archive.

Usage, on a fresh node: waits.py cold-start GUESTS, or waits.py archives MIB ROUNDS.
"""

import os
import statistics
import subprocess
import sys
import time

TEMPLATE = """
mkdir -p tree/bin tree/sbin tree/dev tree/proc tree/sys var/lib/vz/template/cache point
cp "$(command -v busybox)" tree/bin/
printf '#!/bin/busybox sh\\nexec /bin/busybox sleep 100000\\n' >tree/sbin/init
chmod -R 755 tree
tar -cf var/lib/vz/template/cache/idle.tar -C tree .
"""
# The copy of a mounted image is what a power cut leaves.
CRASH = """
for image in var/lib/vz/images/2*/*.raw; do
    unshare --mount sh -ec 'mount -o loop "$0" point; cp "$0" crashed; umount point' "$image"
    mv crashed "$image"
done
"""
SMALL = "--memory 16 --vga none --kvm 0"


def run(script: str) -> float:
    """Runs shell commands, and returns their duration in seconds."""
    begun = time.monotonic()
    done = subprocess.run(["sh", "-ec", script], capture_output=True, text=True, check=False)
    if done.returncode != 0:
        sys.exit(f"{script}: {done.stdout}{done.stderr}")
    return time.monotonic() - begun


def cold_start(count: int) -> None:
    """Starts containers and as many VMs."""
    run(TEMPLATE)
    for number in range(count):
        run(f"qm create {1000 + number} {SMALL} --scsi0 local:0.01")
        run(f"pct create {2000 + number} local:vztmpl/idle.tar --rootfs local:0.016 --memory 32")
    print(f"{count} containers and {count} VMs after a power cut")
    for name, setup, options in [
        ("together", "", ""),
        ("one by one", "", "--max-workers 1"),
        ("together, on a shared storage", "pvesm set local --shared 1", ""),
        ("one container alone, on a shared storage", "", "--vms 2000"),
    ]:
        run(CRASH + setup)
        print(f"{name}: {run(f'pvenode startall --force {options}'):.1f} s", flush=True)
        run("pvenode stopall --timeout 100ms")


def archives(mib: int, rounds: int) -> None:
    """Backs up and restores a disk of real files, with as many holes. Both sides sync their result."""
    run(f"tar --sort=name -cf - -C /usr . | head -c {mib}M >disk.raw; truncate -s {2 * mib}M disk.raw; mkdir dump")
    run(f"qm create 100 {SMALL} --scsi0 local:0,format=qcow2,import-from=$PWD/disk.raw; sync")
    convert = "qemu-img convert -m 16"
    rows = {
        "backup": (
            f"{convert} -O raw var/lib/vz/images/100/*.qcow2 copy.raw; zstd -q -T0 --rm copy.raw; sync copy.raw.zst",
            "vzdump 100 --dumpdir dump",
        ),
        "restore": (
            f"zstd -q -d copy.raw.zst; {convert} -t writeback -O qcow2 copy.raw copy.qcow2",
            "qmrestore dump/*.vma.zst 101",
        ),
    }
    times: dict[str, list[list[float]]] = {name: [] for name in rows}
    for _ in range(rounds):
        for name, scripts in rows.items():
            times[name].append([run(script) for script in scripts])
        run("qemu-img compare disk.raw var/lib/vz/images/101/*; qm destroy 101; rm copy.* dump/*")
    subprocess.run("qemu-img --version | head -n 1; zstd --version", shell=True, check=True)
    for name, pairs in times.items():
        theirs, ours = (statistics.median(side) for side in zip(*pairs, strict=True))
        print(f"{name} of {mib} MiB: {ours:.2f} s, qemu-img and zstd {theirs:.2f} s; ratio {theirs / ours:.2f}")


if __name__ == "__main__":
    os.chdir(os.environ["QUORATE_ROOT"])
    if sys.argv[1] == "cold-start":
        cold_start(int(sys.argv[2]))
    else:
        archives(int(sys.argv[2]), int(sys.argv[3]))
