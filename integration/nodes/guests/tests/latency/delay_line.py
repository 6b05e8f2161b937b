"""Connects two tap devices, `near` and `far`, with a delay. Not every kernel has netem.

Each line of standard input sets the round-trip time in milliseconds. The end of input ends the program.
"""

import collections
import contextlib
import fcntl
import os
import select
import struct
import time

TUNSETIFF = 0x400454CA
IFF_TAP_NO_PI = 0x1002


def open_tap(name: bytes) -> int:
    tap = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH22x", name, IFF_TAP_NO_PI))
    return tap


def main() -> None:
    near, far = open_tap(b"near"), open_tap(b"far")
    queue: collections.deque[tuple[float, int, bytes]] = collections.deque()
    delay = 0.0
    # Without this privilege, a loaded host adds its own delay.
    with contextlib.suppress(PermissionError):
        os.nice(-20)
    while True:
        timeout = max(0.0, queue[0][0] - time.monotonic()) if queue else None
        for source in select.select([0, near, far], [], [], timeout)[0]:
            data = os.read(source, 65536)
            if source != 0:
                queue.append(
                    (time.monotonic() + delay, far if source == near else near, data)
                )
            elif data:
                delay = float(data.split()[-1]) / 2000
            else:
                return
        while queue and queue[0][0] <= time.monotonic():
            _, target, frame = queue.popleft()
            # A device that is still down rejects frames.
            with contextlib.suppress(OSError):
                os.write(target, frame)


if __name__ == "__main__":
    main()
