"""The base of tests that send a client's requests, and decode the replies as strictly as that client does."""

import json
import unittest
from typing import Any

from lab import by_token, finish, guests, on, remember
from proxmoxer.core import ResourceException  # type: ignore

MAC = "^([0-9A-F]{2}:){5}[0-9A-F]{2}$"
# The keys that the Go clients decode as JSON numbers. They decode all others as strings.
COMMON_NUMBERS = {"cores", "cpuunits", "onboot", "protection", "template"}
NUMBERS = {
    "qemu": COMMON_NUMBERS | {"acpi", "balloon", "ciupgrade", "kvm", "numa", "sockets", "tablet"},
    "lxc": COMMON_NUMBERS | {"console", "memory", "swap", "tty", "unprivileged"},
}


def options(line: str) -> dict[str, str]:
    """The options of a property string. A value without a name has the empty one."""
    return {name: value for name, _, value in (part.rpartition("=") for part in line.split(","))}


def plan(wanted: dict[str, Any], state: dict[str, Any]) -> dict[str, Any]:
    """The keys that a provider would change. A dictionary stands for some options of a property string."""

    def differs(value: Any, read: Any) -> bool:
        if isinstance(value, dict):
            return any(options(read).get(name) != str(one) for name, one in value.items())
        return str(value) != str(read)

    return {key: (state.get(key), value) for key, value in wanted.items() if differs(value, state.get(key, ""))}


class Sequence(unittest.TestCase):
    """Its guests have VMIDs from 8000 to 8999. They are on hp2, and the requests go to hp1."""

    def setUp(self) -> None:
        self.admin = self.api = by_token()
        self.node = self.api.nodes("hp2")

    def tearDown(self) -> None:
        for vmid, guest in sorted(guests(self.admin).items(), reverse=True):
            if 8000 <= vmid < 9000:
                path = self.admin.nodes(guest["node"])(guest["id"])
                if path.status.current.get()["status"] == "running":
                    finish(self.admin, path.status.stop.post())
                finish(self.admin, path.delete(purge=1))

    def act_as(self, user: str, roles: dict[str, str]) -> None:
        """Sends further requests with the token of a new user, who has these roles by path."""
        self.admin.access.users.post(userid=user)
        self.addCleanup(self.admin.access.users(user).delete)
        for path, role in roles.items():
            self.admin.access.acl.put(path=path, users=user, roles=role)
        token = json.loads(on("hp1", f"pveum user token add {user} tests --privsep 0 --output-format json"))
        remember(token["full-tokenid"], token["value"])
        self.api = by_token(token["full-tokenid"])
        self.node = self.api.nodes("hp2")

    def wait(self, upid: str) -> Any:
        return finish(self.api, upid)

    def fails(self, status: int, text: str, call: Any, /, **parameters: Any) -> None:
        with self.assertRaises(ResourceException) as caught:
            call(**parameters)
        self.assertEqual(caught.exception.status_code, status, caught.exception)
        self.assertIn(text, f"{caught.exception.content} {caught.exception.errors}")

    def assert_types(self, reply: dict[str, Any], **types: type) -> None:
        self.assertEqual({key: type(reply.get(key)) for key in types}, types)

    def refresh(self, vmid: int) -> Any:
        """Finds a guest and returns its configuration, as each plan does."""
        found = guests(self.api)[vmid]
        self.assert_types(found, vmid=int, node=str, type=str, name=str, status=str, template=int, maxmem=int)
        guest = self.api.nodes(found["node"])(found["id"])
        self.assert_types(guest.status.current.get(), status=str, vmid=int, uptime=int, maxmem=int, maxdisk=int)
        config = guest.config.get()
        self.assert_types(config, **{key: int if key in NUMBERS[found["type"]] else str for key in config})
        self.assertRegex(config["digest"], "^[0-9a-f]{40}$")
        return config

    def pending(self, guest: Any) -> list[str]:
        """The keys for which a provider would restart the guest."""
        return [row["key"] for row in guest.pending.get() if {"pending", "delete"} & set(row)]
