"""The consoles of a real VM on hp2, through the WebSockets of hp1, as noVNC and xterm.js clients use them."""

import base64
import hashlib
import http.client
import json
import os
import shutil
import ssl
import struct
import subprocess
import unittest
from pathlib import Path
from urllib.parse import urlencode

from nodes import Cluster
from wait import PATIENCE_SECONDS, until

ECHO = Path(__file__).parent / "../../nodes/guests/data/echo.bin"
VM = "/nodes/hp2/qemu/100"
KEY = "dGhlIHNhbXBsZSBub25jZQ=="
UPGRADE = {
    "Connection": "keep-alive, Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": KEY,
    "Sec-WebSocket-Protocol": "binary",
}


class Closed(Exception):
    """A close frame, as `CODE REASON`."""


class WebSocket:
    """The byte stream of an upgraded connection."""

    def __init__(self, socket, file):
        self.socket, self.file, self.buffer = socket, file, b""

    def send(self, data):
        self.socket.sendall(bytes([0x82, 0x80 + len(data), 0, 0, 0, 0]) + data)

    def read(self, count):
        while len(self.buffer) < count:
            kind, length = self.file.read(2)
            if length > 125:
                length = int.from_bytes(self.file.read(2 if length == 126 else 8), "big")
            data = self.file.read(length)
            if kind == 0x88:
                raise Closed(f"{int.from_bytes(data[:2], 'big')} {data[2:].decode()}")
            if kind == 0x82:
                self.buffer += data
        data, self.buffer = self.buffer[:count], self.buffer[count:]
        return data

    def read_until(self, expected):
        seen = b""
        while not seen.endswith(expected):
            seen += self.read(1)

    def end(self):
        try:
            while True:
                self.read(1)
        except Closed as closed:
            return str(closed)


def vnc_response(challenge, password):
    key = bytes(int(f"{byte:08b}"[::-1], 2) for byte in password.encode()[:8])
    command = ["openssl", "enc", "-des-ede3", "-nopad", "-K", key.hex() * 3]
    return subprocess.run(command, input=challenge, capture_output=True, check=True).stdout


@unittest.skipUnless(shutil.which("qemu-system-x86_64"), "there is no QEMU: scripts/install-deps test")
class Consoles(unittest.TestCase):
    """`user` and `other` have VM.Console on the VM; `auditor` does not."""

    def setUp(self):
        self.cluster = self.enterContext(Cluster(2))
        self.tls = ssl.create_default_context(cafile=self.cluster.credentials("hp1")["ca"])
        self.tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        self.tokens = {}
        for name, role in (("user", "PVEVMUser"), ("other", "PVEVMUser"), ("auditor", "PVEAuditor")):
            self.pvesh(f"create /access/users --userid {name}@pve")
            self.pvesh(f"set /access/acl --path /vms/100 --roles {role} --users {name}@pve")
            token = self.pvesh(f"create /access/users/{name}@pve/token/t --privsep 0")
            self.tokens[name] = f"PVEAPIToken={token['full-tokenid']}={token['value']}"
        self.qm(
            "hp2", "create 100 --memory 32 --kvm 0 --serial0 socket --ide0 local:0.001,format=raw --boot order=ide0"
        )
        with open(os.path.join(self.cluster.dir, "hp2/var/lib/vz/images/100/vm-100-disk-0.raw"), "r+b") as disk:
            disk.write(ECHO.read_bytes())

    def qm(self, node, line, *more):
        self.cluster.qm(node, *line.split(), *more)

    def pvesh(self, line):
        printed = self.cluster.playground("exec", "hp1", "--", "pvesh", *line.split(), "--output-format", "json")
        return json.loads(printed or "null")

    def request(self, method, path, who, headers=(), **parameters):
        connection = http.client.HTTPSConnection(
            self.cluster.address("hp1"), 8006, context=self.tls, timeout=PATIENCE_SECONDS
        )
        self.addCleanup(connection.close)
        headers = {"Authorization": self.tokens[who], **dict(headers)}
        connection.request(method, f"/api2/json{path}?{urlencode(parameters)}", headers=headers)
        return connection.sock, connection.getresponse()

    def ticket(self, path, who="user", **parameters):
        _, response = self.request("POST", path, who, **parameters)
        self.assertEqual(response.status, 200, response.reason)
        return json.load(response)["data"]

    def rejection(self, path, who="user", **parameters):
        _, response = self.request("POST", path, who, **parameters)
        return f"{response.status} {json.load(response)['message']}"

    def upgrade(self, ticket, who="user", headers=UPGRADE):
        return self.request("GET", f"{VM}/vncwebsocket", who, headers, port=ticket["port"], vncticket=ticket["ticket"])

    def connect(self, ticket, who="user"):
        socket, response = self.upgrade(ticket, who)
        accept = base64.b64encode(hashlib.sha1(f"{KEY}258EAFA5-E914-47DA-95CA-C5AB0DC85B11".encode()).digest())
        found = (
            response.status,
            response.getheader("Sec-WebSocket-Accept"),
            response.getheader("Sec-WebSocket-Protocol"),
        )
        self.assertEqual(found, (101, accept.decode(), "binary"))
        return WebSocket(socket, response.fp)

    def terminal(self, vm=VM):
        ticket = self.ticket(f"{vm}/termproxy", serial="serial0")
        terminal = self.connect(ticket)
        terminal.send(f"{ticket['user']}:{ticket['ticket']}\n".encode())
        return terminal

    def display(self, ticket, who, password):
        display = self.connect(ticket, who)
        display.send(display.read(12))
        self.assertEqual(display.read(2), b"\x01\x02")
        display.send(b"\x02")
        display.send(vnc_response(display.read(16), password))
        return display

    def wait_for_boot(self):
        """Until the guest's greeting starts the text screen; input before it is lost."""
        first = hex(ord("E"))
        until("the guest to boot", lambda: first in self.cluster.qm("hp2", "monitor", "100", "xp /1xb 0xb8000"))

    def test_display_and_serial_port_through_another_node(self):
        self.assertRegex(self.rejection(f"{VM}/vncproxy"), "^500 VM 100 is not running")
        self.qm("hp2", "start 100")
        self.assertRegex(self.rejection(f"{VM}/vncproxy", "auditor"), r"^403 .*\(/vms/100, VM.Console\)")
        self.assertRegex(self.rejection(f"{VM}/termproxy", serial="serial1"), "^500 .*no serial port serial1")

        # A ticket is for one user and port, from the same origin.
        ticket = self.ticket(f"{VM}/vncproxy", "other", websocket=1)
        self.assertRegex(ticket["upid"], "^UPID:hp2:.*:vncproxy:100:other@pve!t:$")
        for status, attempt in (
            (401, (ticket, "user")),
            (403, (ticket, "auditor")),
            (401, (ticket | {"port": 5901}, "other")),
            (403, (ticket, "other", UPGRADE | {"Origin": "https://other.invalid"})),
            (400, (ticket, "other", {})),
        ):
            self.assertEqual(self.upgrade(*attempt)[1].status, status, attempt[1:])
        wrong = self.display(ticket, "other", "mistaken")
        self.assertEqual(wrong.read(4), b"\0\0\0\1")
        self.assertRegex(wrong.end(), "^1008 ")

        # Old clients take the ticket for the password.
        display = self.display(ticket, "other", ticket["ticket"])
        self.assertEqual(display.read(4), bytes(4))
        display.send(b"\x01")
        width, height, bits, name_length = struct.unpack(">HHB15xI", display.read(24))
        display.read(name_length)
        display.send(struct.pack(">BBHHHH", 3, 0, 0, 0, width, height))
        kind, _, columns, rows, encoding = struct.unpack(">BxH4xHHi", display.read(16))
        self.assertEqual((kind, encoding, columns * rows > 0), (0, 0, True))
        display.read(columns * rows * bits // 8)

        self.wait_for_boot()
        terminal = self.terminal()
        self.assertEqual(terminal.read(2), b"OK")
        for part in (b"1:80:24:20:5:he", b"llo"):
            terminal.send(part)
        terminal.read_until(b"hello")
        for is_down in (1, 0):
            display.send(struct.pack(">BB2xI", 4, is_down, ord("z")))
        terminal.read_until(b"z")
        self.assertRegex(self.terminal().end(), "^4008 CONSOLE_IN_USE: ")

        def log():
            return [(entry["user"], entry["msg"]) for entry in self.pvesh("get /cluster/log")]

        until("the entry of hp2", lambda: ("other@pve!t", "opened the display of guest 100") in log(), seen=log)

        self.pvesh("set /access/acl --path /vms/100 --roles PVEVMUser --users other@pve --delete 1")
        self.assertRegex(display.end(), "^4007 PERMISSION_DENIED: ")
        self.qm("hp2", "migrate 100 hp1 --online --with-local-disks")
        self.assertRegex(terminal.end(), "^4009 GUEST_ELSEWHERE: ")
        moved = "/nodes/hp1/qemu/100"
        terminal = self.terminal(moved)
        terminal.send(b"0:5:again")
        terminal.read_until(b"OKagain")
        self.qm("hp1", "stop 100")
        self.assertRegex(terminal.end(), "^4009 GUEST_STOPPED: ")

        # Ctrl-Alt-2 would show this monitor.
        self.qm("hp1", "set 100", "--args=-monitor vc")
        self.qm("hp1", "start 100")
        self.assertRegex(self.rejection(f"{moved}/vncproxy"), "^403 .*QEMU's monitor")
        self.assertEqual(self.pvesh(f"create {moved}/vncproxy")["user"], "root@pam")
