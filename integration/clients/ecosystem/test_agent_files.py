"""Reading and writing files through the real guest agent. It runs as `nobody` on the host, with only these commands."""

import base64
import os
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

from lab import LAB, SMALL_VM, by_token
from nodes import run
from sequence import Sequence
from wait import until


@unittest.skipUnless(os.environ["GUEST_AGENT"], "qemu-guest-agent is not installed")
class AgentFiles(Sequence):
    def start_agent(self, vmid):
        home = Path(self.enterContext(tempfile.TemporaryDirectory()))
        shutil.chown(home, "nobody")
        program = shutil.copy(f"{os.environ['GUEST_AGENT']}/usr/sbin/qemu-ga", home)
        blocked = [
            one for one in run(program, "-b", "help").split() if not one.startswith(("guest-file", "guest-sync"))
        ]
        command = [program, "-m", "unix-listen", "-p", home / "socket", "-t", home, "-b", ",".join(blocked)]
        process = self.enterContext(subprocess.Popen(command, user="nobody", group="nogroup", extra_groups=[]))
        self.addCleanup(process.kill)
        until("the agent's socket", (home / "socket").exists)
        port = LAB / f"nodes/hp2/run/quorate/guests/{vmid}/qga.sock"
        port.unlink()
        port.symlink_to(home / "socket")
        return home, process.pid

    def test_files_are_written_read_in_parts_and_closed(self):
        self.wait(self.node.qemu.post(vmid=8300, agent=1, start=1, **SMALL_VM))
        home, pid = self.start_agent(8300)
        agent, file = self.node.qemu(8300).agent, home / "file"
        read, write = agent("file-read").get, agent("file-write").post
        for text in ("", "grün\r\n"):
            write(file=file, content=text)
            self.assertEqual(read(file=file, count=7), {"content": text, "bytes-read": len(text.encode())})
        self.fails(400, "base64", write, file=file, content="%", encode=0)
        self.assertEqual(file.read_bytes(), "grün\r\n".encode())
        write(file=file, content="AP8=\n", encode=0)
        self.assertEqual(file.read_bytes(), b"\0\xff")

        file.write_bytes(os.urandom((2 << 20) + 5))
        parts = [read(file=file, decode=0, offset=offset) for offset in (0, 2 << 20)]
        self.assertEqual([part.get("truncated") for part in parts], [1, None])
        self.assertTrue(b"".join(base64.b64decode(part["content"]) for part in parts) == file.read_bytes())
        self.fails(500, "No such file", read, file=home / "missing")
        self.fails(500, "Is a directory", read, file=home)
        self.assertFalse({home, file} & {Path(os.path.realpath(fd)) for fd in Path(f"/proc/{pid}/fd").iterdir()})
        auditor = by_token("monitor@pve!tests").nodes("hp2").qemu(8300).agent
        self.fails(403, "FileRead", auditor("file-read").get, file=file)
