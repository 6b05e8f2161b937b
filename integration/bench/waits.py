"""Times a cold start, or a backup and a restore of an archive.

Usage, on a fresh node: waits.py cold-start GUESTS, or waits.py archives MIB ROUNDS.
"""

import os
import statistics
import subprocess
import sys
import time
from pathlib import Path

from slow_disk import slow_disk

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
LATENCY_SECONDS = 0.002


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


def compare(what: str, peer: str, rounds: int, rows: dict[str, tuple[str, str]], check: str, before: str = "") -> None:
    """Prints the medians of each row's two scripts, the peer's and ours. `check` ends a round."""
    times: dict[str, list[list[float]]] = {name: [] for name in rows}
    for _ in range(rounds):
        for name, scripts in rows.items():
            times[name].append([])
            for script in scripts:
                run(before)
                times[name][-1].append(run(script))
        run(check)
    for name, pairs in times.items():
        theirs, ours = (statistics.median(side) for side in zip(*pairs, strict=True))
        print(f"{name} of {what}: {ours:.2f} s, {peer} {theirs:.2f} s; ratio {theirs / ours:.2f}", flush=True)


def vm_archives(what: str, rounds: int, storage: str, path: str, before: str = "") -> None:
    """Backs up a VM with the contents of disk.raw from the storage at `path`, and restores it there."""
    run(f"qm create 100 {SMALL} --scsi0 {storage}:0,format=qcow2,import-from=$PWD/disk.raw; sync -f {path}")
    convert = "qemu-img convert -m 16"
    rows = {
        "backup": (
            f"{convert} -O raw {path}/images/100/*.qcow2 copy.raw; zstd -q -T0 --rm copy.raw; sync copy.raw.zst",
            "vzdump 100 --dumpdir dump",
        ),
        "restore": (
            f"zstd -q -d copy.raw.zst; {convert} -t writeback -O qcow2 copy.raw {path}/copy.qcow2",
            f"qmrestore dump/*.vma.zst 101 --storage {storage}",
        ),
    }
    check = f"qemu-img compare disk.raw {path}/images/101/*; qm destroy 101; rm copy.* {path}/copy.* dump/*"
    compare(what, "qemu-img and zstd", rounds, rows, check, before)
    run("qm destroy 100")


def container_archives(mib: int, rounds: int) -> None:
    """Backs up and restores a stopped container with the files in disk.raw."""
    # The archive is cut off within a file, which tar reports.
    run("mkdir -p tree/data; tar -xf disk.raw -C tree/data --no-same-owner || [ -d tree/data/bin ]")
    run(TEMPLATE)
    run(f"pct create 200 local:vztmpl/idle.tar --rootfs local:{(2 * mib + 64) / 1024} --memory 32; sync -f .")
    rows = {
        "backup": ("tar -I 'zstd -T0' -cf copy.zst -C tree .; sync copy.zst", "vzdump 200 --dumpdir dump"),
        "restore": (
            "mkdir copy; tar -I zstd -xf copy.zst -C copy; sync -f copy",
            "pct restore 201 dump/*.tar.zst --storage local",
        ),
    }
    check = """
    unshare --mount sh -ec 'mount -o loop,ro var/lib/vz/images/201/*.raw point
        diff -r --no-dereference tree/data point/data'
    pct destroy 201; rm -r copy copy.zst dump/*
    """
    compare(f"a container with {mib} MiB", "tar and zstd", rounds, rows, check)


def archives(mib: int, rounds: int) -> None:
    """Backs up and restores real files, in a disk with as many holes and in a container. Both sides sync."""
    subprocess.run("for tool in qemu-img zstd tar; do $tool --version | head -n 1; done", shell=True, check=True)
    run(f"tar --sort=name -cf - -C /usr . | head -c {mib}M >disk.raw; mkdir dump")
    container_archives(mib, rounds)
    run(f"truncate -s {2 * mib}M disk.raw")
    vm_archives(f"a VM with {mib} MiB", rounds, "local", "var/lib/vz")
    with slow_disk(Path("slow"), 8 * mib + 2048, LATENCY_SECONDS):
        run("pvesm add dir slow --path /slow --content images")
        evict = "for image in slow/images/100/*; do dd if=$image iflag=nocache count=0; done"
        vm_archives(f"that VM with {LATENCY_SECONDS * 1000:.0f} ms of storage latency", rounds, "slow", "slow", evict)
        run("pvesm remove slow")


if __name__ == "__main__":
    os.chdir(os.environ["QUORATE_ROOT"])
    if sys.argv[1] == "cold-start":
        cold_start(int(sys.argv[2]))
    else:
        archives(int(sys.argv[2]), int(sys.argv[3]))
