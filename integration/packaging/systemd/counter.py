"""The counting guest (integration/nodes/guests/data/guest.S).

It checks its memory and records each count on its disk.
"""

import base64
import gzip
import re
import struct
import tempfile
from pathlib import Path

from hosts import Host, run

PROGRAM = Path(__file__).parents[2] / "nodes/guests/data/guest.bin"
SECTOR = 512
# Count N is recorded in sector FIRST + N. At two counts a second, the records last for over two hours.
FIRST, RECORDS = 8, 16376
TICKS_PER_COUNT = 9
GUEST_ID = 0x51554F52
# The memory that it checks, and how many of these pages it changes at each tick.
PAGES, PAGES_PER_TICK = 256, 2
# Prints five lines of a serial port: enough for a check of all pages. Every Debian has Perl.
READ = "perl -MIO::Socket::UNIX -e '$s = IO::Socket::UNIX->new(shift) or die $!; print scalar <$s> for 1..5'"


def image() -> bytes:
    """The guest's disk in qcow2 format."""
    disk = bytearray(PROGRAM.read_bytes().ljust((FIRST + RECORDS) * SECTOR, b"\0"))
    struct.pack_into("<7I", disk, 8, PAGES, PAGES_PER_TICK, FIRST, RECORDS, 1, GUEST_ID, TICKS_PER_COUNT)
    with tempfile.TemporaryDirectory() as directory:
        raw, qcow2 = Path(directory, "raw"), Path(directory, "qcow2")
        raw.write_bytes(disk)
        run("qemu-img", "convert", "-f", "raw", "-O", "qcow2", raw, qcow2)
        return qcow2.read_bytes()


def count(host: Host, vmid: int) -> int:
    """The last count that the running guest has written. It must not have seen a memory or disk error."""
    text = host.sh(f"timeout {host.patience} {READ} /run/quorate/guests/{vmid}/serial0.sock")
    lines = re.findall(r"C=\w{8} D=(\w{8}) P=\w{8} V=\w{8} E=(\w{8})", text)
    if not lines or int(lines[-1][1], 16):
        raise AssertionError(f"VM {vmid} on {host.name} does not count without errors: {text!r}")
    return int(lines[-1][0], 16)


def recorded(host: Host, path: str) -> int:
    """The count up to which a raw disk has every record."""
    disk = gzip.decompress(base64.b64decode(host.sh(f"test -f {path}; gzip -1 <$(echo {path}) | base64")))
    for number in range(1, RECORDS):
        if struct.unpack_from("<3I", disk, (FIRST + number) * SECTOR) != (number, number ^ 0xFFFFFFFF, GUEST_ID):
            return number - 1
    raise AssertionError(f"{path} is full")
