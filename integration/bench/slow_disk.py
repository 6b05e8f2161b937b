"""A file system on a disk with latency, without device-mapper: ext4 on a loop device, whose file FUSE serves.

Source: fuse(4), and include/uapi/linux/fuse.h at protocol 7.31.
"""

import errno
import os
import struct
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

GETATTR, OPEN, READ, WRITE, RELEASE, FSYNC, INIT, INTERRUPT = 3, 14, 15, 16, 18, 20, 26, 36
ASYNC_READ, BIG_WRITES, ASYNC_DIO, MAX_PAGES = 1 << 0, 1 << 5, 1 << 15, 1 << 22
REQUEST_BYTES_MAX = 1 << 20
QUEUE_DEPTH = 32
HEADER_BYTES = 40


@contextmanager
def slow_disk(point: Path, mib: int, seconds: float) -> Iterator[None]:
    """Mounts an empty file system at `point`. Each read, write and flush of its disk takes `seconds` longer."""
    image, served = point.with_suffix(".image"), point.with_suffix(".served")
    point.mkdir()
    served.touch()
    # Lazy initialization would write in the background.
    _run("mke2fs", "-q", "-t", "ext4", "-E", "lazy_itable_init=0,lazy_journal_init=0", image, f"{mib}M")
    with ExitStack() as undo:
        # Both stay open for the threads, which end with the mount or the process.
        device, file = os.open("/dev/fuse", os.O_RDWR), os.open(image, os.O_RDWR)
        options = "fd=0,rootmode=100600,user_id=0,group_id=0"
        subprocess.run(["mount", "-i", "-t", "fuse", "-o", options, "slow", served], stdin=device, check=True)
        undo.callback(_run, "umount", "--lazy", served)
        for _ in range(QUEUE_DEPTH):
            threading.Thread(target=_serve, args=(device, file, seconds), daemon=True).start()
        # With direct I/O, the loop device has several requests in flight.
        loop = _run("losetup", "--find", "--show", "--direct-io=on", served)
        undo.callback(_run, "losetup", "--detach", loop)
        _run("mount", loop, point)
        undo.callback(_run, "umount", point)
        yield


def _run(*command: str | Path) -> str:
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


def _serve(device: int, file: int, seconds: float) -> None:
    buffer = memoryview(bytearray(REQUEST_BYTES_MAX + 4096))
    while True:
        try:
            length = os.readv(device, [buffer])
        except OSError as error:
            if error.errno == errno.ENODEV:
                return
            raise
        _, opcode, unique = struct.unpack_from("IIQ", buffer)
        if opcode == INTERRUPT:
            continue
        if opcode in (READ, WRITE, FSYNC):
            time.sleep(seconds)
        try:
            status, reply = 0, _reply(file, opcode, buffer[HEADER_BYTES:length])
        except OSError as error:
            status, reply = -(error.errno or errno.EIO), b""
        os.writev(device, [struct.pack("IiQ", 16 + len(reply), status, unique), reply])


def _reply(file: int, opcode: int, body: memoryview) -> bytes:
    if opcode == INIT:
        flags = ASYNC_READ | BIG_WRITES | ASYNC_DIO | MAX_PAGES
        limits = (QUEUE_DEPTH, QUEUE_DEPTH, REQUEST_BYTES_MAX, 1, REQUEST_BYTES_MAX // 4096)
        return struct.pack("4I2H2IH34x", 7, 31, 0, flags, *limits)
    if opcode == GETATTR:
        # The attributes are valid for an hour: inode, size, mode and link count.
        return struct.pack("Q8x2Q44x2I20x", 3600, 1, os.fstat(file).st_size, 0o100600, 1)
    if opcode == OPEN:
        return bytes(16)
    if opcode in (READ, WRITE):
        offset, size = struct.unpack_from("8xQI", body)
        if opcode == READ:
            return os.pread(file, size, offset)
        return struct.pack("I4x", os.pwrite(file, body[-size:], offset))
    if opcode in (FSYNC, RELEASE):
        return b""
    raise OSError(errno.ENOSYS, "the operation is not implemented")
