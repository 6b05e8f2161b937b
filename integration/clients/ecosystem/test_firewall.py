"""The firewall's routes with proxmoxer and Ansible, and their effect on packets."""

import json
import socket
import unittest
from concurrent.futures import ThreadPoolExecutor
from secrets import token_hex

from lab import CLUSTER, by_token, on, remember, secrets, start_container
from proxmoxer import ResourceException
from test_ansible import play
from wait import until

FILES = ("firewall/cluster.fw", "nodes/hp2/host.fw", "firewall/100.fw")
ACCEPT = {"type": "in", "action": "ACCEPT", "enable": 1}


def passes(address, port):
    """Whether a packet gets to a closed port, which answers it."""
    try:
        socket.create_connection((address, port), 0.3).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return True


def stored(path):
    return on("hp1", "pvecm cfg get", path)


class Firewall(unittest.TestCase):
    def setUp(self):
        self.api = by_token()
        self.cluster = self.api.cluster.firewall
        self.clear()
        self.addCleanup(self.clear)

    def clear(self):
        for path in FILES:
            on("hp1", "pvecm cfg put", path, stdin="")

    def fails(self, status, text, call, **parameters):
        with self.assertRaises(ResourceException) as failure:
            call(**parameters)
        self.assertEqual(failure.exception.status_code, status, failure.exception)
        self.assertIn(text, str(failure.exception))

    def test_a_play_changes_nothing_when_run_again(self):
        remember("guest password", secrets().get("guest password", token_hex(12)))
        for count in (5, 0):
            changed, output = play("firewall.yml", "admin@pve!tests")
            self.assertEqual(changed, {"vm": count}, output)
        self.assertEqual(stored(FILES[2]), "[RULES]\nGROUP web\nIN ACCEPT -source +dc/office -p tcp -dport 22\n")

    def test_the_rules_of_a_node_apply_in_their_order(self):
        rules, address = self.api.nodes("hp2").firewall.rules, CLUSTER.address("hp2")
        self.cluster.options.put(enable=1)
        until("the policy", lambda: not passes(address, 8080))
        rules.post(**ACCEPT, proto="tcp", dport=8080)
        self.fails(500, "position 0 already exists", rules.post, **ACCEPT, proto="tcp", dport=8080)
        rules.post(type="in", action="DROP", proto="tcp", dport=8080, comment="<b> # [OPTIONS]")
        until("the rule", lambda: passes(address, 8080))
        first = rules(0).get()
        self.assertEqual((first["pos"], first["enable"], first["comment"]), ("0", 0, "<b> # [OPTIONS]"))
        rules(0).put(enable=1, delete="comment", digest=first["digest"])
        until("the enabled rule", lambda: not passes(address, 8080))
        self.fails(500, "detected modified configuration", rules(0).delete, digest=first["digest"])
        rules(0).put(moveto=2)
        until("the new order", lambda: passes(address, 8080))
        self.fails(500, "no rule at position 2", rules(2).get)
        self.fails(400, "dport", rules(0).put, dport="99999")
        self.fails(400, "comment", rules(0).put, comment="x\nIN ACCEPT")
        self.fails(500, "does not exist", self.api.nodes("hp9").firewall.rules.post, **ACCEPT)
        self.assertEqual(stored(FILES[1]), "[RULES]\nIN ACCEPT -p tcp -dport 8080\nIN DROP -p tcp -dport 8080\n")

    def test_a_tenant_filters_its_own_guest_and_nothing_else(self):
        on("hp1", "ip address add 198.51.100.1/24 dev vmbr0")
        self.addCleanup(on, "hp1", "ip address del 198.51.100.1/24 dev vmbr0")
        start_container("hp1", 170, "walled", "--net0 name=eth0,bridge=vmbr0,ip=198.51.100.2/24,firewall=1")
        self.addCleanup(on, "hp1", "pct destroy 170 --force")
        self.api.access.users.post(userid="wall@pve")
        self.addCleanup(self.api.access.users("wall@pve").delete)
        for vmid in (170, 171):
            self.api.access.acl.put(path=f"/vms/{vmid}", users="wall@pve", roles="PVEVMAdmin")
        remember("wall@pve!t", self.api.access.users("wall@pve").token("t").post(privsep=0)["value"])
        tenant = by_token("wall@pve!t", "hp2")
        node = tenant.nodes("hp1")
        own = node.lxc(170).firewall
        self.cluster.options.put(enable=1)
        self.cluster.groups.post(group="web")
        self.cluster.groups("web").post(**ACCEPT, macro="Web")
        self.cluster.aliases.post(name="lan", cidr="198.51.100.0/24")

        own.options.put(enable=1)
        until("the policy", lambda: not passes("198.51.100.2", 80))
        own.rules.post(type="group", action=tenant.cluster.firewall.groups.get()[0]["group"], enable=1)
        until("the group", lambda: passes("198.51.100.2", 80))
        self.assertFalse(passes("198.51.100.2", 81))
        self.assertEqual(own.refs.get(), [{"type": "alias", "name": "lan", "ref": "lan", "scope": "dc"}])
        own.rules.post(**ACCEPT, source="dc/lan")
        self.fails(500, "still used in firewall/170.fw", self.cluster.aliases("lan").delete)
        self.assertIn("wall@pve!t", on("hp1", "pvecm cfg history firewall/170.fw"))

        for other in (tenant.cluster.firewall, node.firewall, node.qemu(100).firewall):
            self.fails(403, "Permission check failed", other.rules.get)
            self.fails(403, "Permission check failed", other.options.put, enable=0)
        self.fails(403, "Sys.Audit", tenant.cluster.firewall.groups("web").get)
        self.fails(403, "Sys.Syslog", node.firewall.log.get)
        self.fails(403, "VM.Console", node.qemu(100).firewall.log.get)
        self.fails(403, "Sys.Modify", by_token("monitor@pve!tests").cluster.firewall.rules.post, **ACCEPT)
        self.fails(500, "guest 171 does not exist", node.lxc(171).firewall.rules.post, **ACCEPT)
        on("hp1", "pvecm cfg put firewall/170.fw", stdin="#" * 32000)
        self.fails(400, "32 KiB", own.rules.post, **ACCEPT, comment="x" * 1000)

    def test_names_are_edited_and_the_other_lines_stay(self):
        kept = "# by hand\n[FUTURE]\nkept\n[RULES]\nnonsense\n"
        # A put would reject these lines.
        on("hp1", "pvecm cfg put firewall/by-hand", stdin=kept)
        on("hp1", "pvecm cfg mv firewall/by-hand", FILES[0])
        self.assertIn("invalid direction", json.dumps(self.cluster.rules.get()[0]["errors"]))
        aliases, sets = self.cluster.aliases, self.cluster.ipset
        aliases.post(name="One", cidr="2001:db8::/32", comment="é")
        self.assertEqual([(it["name"], it["ipversion"], it["comment"]) for it in aliases.get()], [("One", 6, "é")])
        aliases("one").put(cidr="192.0.2.1", rename="two")
        self.fails(500, "no such alias", aliases("one").get)
        sets.post(name="old", comment="set")
        sets.post(name="new", rename="old", digest=sets.get()[0]["digest"])
        self.fails(500, "no such IPSet", sets("old").get)
        sets("new").post(cidr="192.0.2.0/24")
        member = sets("new")("192.0.2.0%2F24")
        member.put(nomatch=1)
        self.assertEqual(member.get()["nomatch"], 1)
        self.assertEqual(stored(FILES[0]), f"{kept}\n[ALIASES]\ntwo 192.0.2.1\n\n[IPSET new] # set\n!192.0.2.0/24\n")

        # Terraform replaces a set while rules use it.
        self.cluster.rules.post(**ACCEPT, source="+new")
        self.fails(500, "not empty", sets("new").delete)
        self.fails(500, "still used", sets("new").delete, force=1)
        member.delete()
        sets("new").delete()
        sets.post(name="new")
        self.assertNotIn("errors", self.cluster.rules(0).get())
        self.assertIn({"macro": "SSH", "descr": "tcp 22"}, self.cluster.macros.get())

    def test_concurrent_edits_on_two_nodes_all_take_effect(self):
        def add(port):
            by_token(node=f"hp{port % 2 + 1}").cluster.firewall.rules.post(**ACCEPT, proto="tcp", dport=port)

        with ThreadPoolExecutor(6) as pool:
            list(pool.map(add, range(1, 19)))
        self.assertEqual(sorted(int(rule["dport"]) for rule in self.cluster.rules.get()), list(range(1, 19)))
