"""Flips a bit of the store's checksum in the memory of a test node's configd. Run it in that node's root."""

import json
import subprocess
from pathlib import Path

status = json.loads(subprocess.check_output(["pvecm", "cfg", "status", "-o", "json"]))
# The lower part is computed on request.
checksum = bytes.fromhex(status["checksum"])[20:]
process = Path("/proc", Path("run/quorate/configd.pid").read_text().strip())
with (process / "mem").open("r+b", buffering=0) as memory:
    for span, access, *_ in map(str.split, (process / "maps").read_text().splitlines()):
        if access == "rw-p":
            start, end = (int(address, 16) for address in span.split("-"))
            memory.seek(start)
            content, offset = memory.read(end - start), -1
            while (offset := content.find(checksum, offset + 1)) >= 0:
                memory.seek(start + offset)
                memory.write(bytes([checksum[0] ^ 1]))
