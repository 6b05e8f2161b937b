"""Rolling updates and shutdown policies on hosts that install the package and reboot through systemd."""

import http.client
import itertools
import json
import re
import ssl
import threading
import time
from pathlib import Path

from hosts import SUBNET, Container, Lab
from wait import until

FLOATING = f"{SUBNET}.100"
COUNTER = Path(__file__).parents[2] / "nodes/guests/data/guest.bin"
# Seconds between answers that no takeover and no timeout of a call explains.
OUTAGE = 30
# VM 10N runs on host N; the first is an HA resource.
VMS = (101, 102, 103)
# The first two hosts get a reason to reboot, each in its own way. While /hold exists, the command does not end.
COMMAND = "echo run >>/runs; dpkg --install /quorate.deb; {}; while [ -e /hold ]; do sleep 0.2; done"
REASONS = ("touch /run/reboot-required", "touch /boot/vmlinuz-next", "true")


class Client(threading.Thread):
    """Calls the floating address with one token, five times a second, and verifies each certificate."""

    def __init__(self, ca, token):
        super().__init__(daemon=True)
        self.context = ssl.create_default_context(cadata=ca)
        self.headers = {"Authorization": f"PVEAPIToken={token}"}
        self.answers, self.failures, self.rejections = [], [], []
        self.stop = threading.Event()

    def call(self):
        connection = http.client.HTTPSConnection(FLOATING, 8006, timeout=1, context=self.context)
        try:
            connection.connect()
            connection.sock.settimeout(10)
            connection.request("GET", "/api2/json/cluster/status", headers=self.headers)
            response = connection.getresponse()
            if response.status == 200:
                node = next(row["name"] for row in json.load(response)["data"] if row.get("local"))
                self.answers.append((time.time(), node))
            elif response.status < 500:
                self.rejections.append(response.reason)
            else:
                self.failures.append((time.time(), response.reason))
        except ssl.SSLCertVerificationError as error:
            self.rejections.append(error)
        except (OSError, http.client.HTTPException) as error:
            self.failures.append((time.time(), repr(error)))
        finally:
            connection.close()

    def run(self):
        while not self.stop.wait(0.2):
            self.call()

    def holder(self):
        seen = len(self.answers)
        return until("an answer from the floating address", lambda: self.answers[seen:])[-1][1]

    def report(self):
        for (begin, old), (end, new) in itertools.pairwise(self.answers):
            if old != new or end - begin > 2:
                causes = sorted({cause for at, cause in self.failures if begin < at < end})
                at = time.strftime("%T", time.localtime(begin))
                print(f"{at} {old} -> {new}: {end - begin:.1f} s between answers {causes}")


class Reboots(Lab):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.shared = cls.work / "shared"
        cls.shared.mkdir()
        cls.hosts = [Container(number, cls.work, f"--bind={cls.shared}:/var/lib/vz") for number in (1, 2, 3)]
        for host, reason in zip(cls.hosts, REASONS, strict=True):
            settings = {"name": host.name, "address": host.address, "update_command": COMMAND.format(reason)}
            host.write("/etc/quorate/node.toml", "".join(f'{key} = "{value}"\n' for key, value in settings.items()))
        cls.boot(*cls.hosts)
        first = cls.hosts[0]
        for host in cls.hosts:
            host.sh("dpkg --install /quorate.deb")
            if host is first:
                host.wait_for("pvecm create lab")
            else:
                host.sh(f"pvecm add {first.address} --token {first.sh('pvecm token create').strip()}")
            host.wait_for("pvecm status")
        first.sh(r"printf 'dir: local\n\tpath /var/lib/vz\n\tcontent images\n\tshared 1\n' >/etc/pve/storage.cfg")
        for host, vmid in zip(cls.hosts, VMS, strict=True):
            serial = f"-chardev file,id=t,path=/var/lib/vz/{vmid}.log,append=on -serial chardev:t"
            host.sh(f"qm create {vmid} --memory 16 --vga none --kvm 0 --virtio0 local:0.01 --args '{serial}'")
            with (cls.shared / f"images/{vmid}/vm-{vmid}-disk-0.raw").open("r+b") as disk:
                disk.write(COUNTER.read_bytes())
            host.sh(f"qm start {vmid}")
        first.sh(f"ha-manager add vm:101; pvecm floating-address set {FLOATING}/24")
        first.sh("pveum user add watcher@pve; pveum acl modify / --users watcher@pve --roles PVEAuditor")
        token = json.loads(first.sh("pveum user token add watcher@pve test --privsep 0 --output-format json"))
        cls.client = Client(first.sh("cat /etc/pve/pve-root-ca.pem"), f"watcher@pve!test={token['value']}")
        cls.client.start()
        cls.addClassCleanup(cls.client.report)
        cls.addClassCleanup(cls.client.stop.set)
        cls.client.holder()

    def setUp(self):
        self.all_count_at_home()
        self.before = [host.reboots for host in self.hosts]
        for host in self.hosts:
            host.write("/runs", "")

    def finish(self, reboots, runs):
        self.all_count_at_home()
        self.assertEqual([host.reboots - old for host, old in zip(self.hosts, self.before, strict=True)], reboots)
        self.assertEqual([host.path("/runs").read_text().count("run") for host in self.hosts], runs)
        self.client.holder()
        self.assertEqual(self.client.rejections, [])
        times = [at for at, _ in self.client.answers]
        self.assertLess(max(end - begin for begin, end in itertools.pairwise(times)), OUTAGE)
        for host in self.hosts:
            self.assertEqual(host.sh("systemctl list-units --failed --no-legend --plain 'quorate-*'"), "")
            self.assertNotRegex(host.journal(), r"quorate-\S+: .*(timed out|Watchdog timeout)")

    def counted(self, vmid):
        """How far a VM has counted. A gap or a restart fails the test."""
        text = (self.shared / f"{vmid}.log").read_text(errors="replace").rpartition("\n")[0]
        counts = [int(count, 16) for count in re.findall(r"^C=([0-9A-F]{8})", text, re.MULTILINE)]
        self.assertEqual([pair for pair in itertools.pairwise(counts) if pair[1] != pair[0] + 1], [], f"VM {vmid}")
        return len(counts)

    def all_count_at_home(self):
        for host, vmid in zip(self.hosts, VMS, strict=True):
            host.wait_for(f"qm list | grep '{vmid} .* running'")
            goal = self.counted(vmid) + 3
            until(f"VM {vmid} to count", lambda vmid=vmid, goal=goal: self.counted(vmid) > goal)
        self.hosts[0].wait_for("ha-manager status | grep -F 'vm:101 (hp1, started)'")

    def ended_update(self):
        """Waits until the update has stopped, as all hosts see it."""

        def state():
            answers = [host.attempt("pvecm rolling-update status -o json").stdout for host in self.hosts]
            updates = [json.loads(answer or "null") or {} for answer in answers]
            return all(update.get("state") in ("succeeded", "failed") for update in updates) and updates[0]

        return until("the end of the update", state, 600)

    def test_an_update_installs_the_package_and_reboots_only_the_hosts_that_need_it(self):
        self.hosts[0].sh("pvecm rolling-update start --nodes hp2,hp1,hp3 --detach")
        update = self.ended_update()
        self.assertEqual(update["state"], "succeeded", update)
        log = self.hosts[2].sh(f"pvenode task log --follow '{update['upid']}'")
        for line in ("hp1> Setting up quorate", "hp1: rebooted", "hp2: rebooted", "3 of 3 nodes updated"):
            self.assertIn(line, log)
        self.finish(reboots=[1, 1, 0], runs=[1, 1, 1])

    def test_an_update_of_all_hosts_is_resumed_after_a_power_failure(self):
        first, second, _ = self.hosts
        second.write("/hold", "")
        first.sh("pvecm rolling-update start --reboot always --detach")
        until("hp2's command", second.path("/runs").read_text)
        second.wait_for("pgrep --full --exact 'sleep 0.2'")
        second.cut_power()
        second.path("/hold").unlink()
        second.power_on()
        self.assertIn("command of node 'hp2' was interrupted", json.dumps(self.ended_update()["failure"]))
        first.sh("pvecm rolling-update resume --detach")
        for host in self.hosts:
            host.wait_for("pvecm rolling-update status -o json | grep '\"state\": *\"running\"'")
        update = self.ended_update()
        self.assertEqual(update["state"], "succeeded", update)
        self.finish(reboots=[1, 1, 1], runs=[1, 2, 1])

    def test_an_update_waits_while_the_host_with_its_guest_and_the_address_is_without_power(self):
        first, second, third = self.hosts
        first.write("/hold", "")
        first.sh("pvecm rolling-update start --nodes hp1,hp2,hp3 --reboot always --detach")
        first.wait_for("pgrep --full --exact 'sleep 0.2'")
        victim, survivor = (second, third) if "101" in second.sh("qm list") else (third, second)
        victim.wait_for("test -e /run/quorate/guests/101/guard.pid")
        first.wait_for(f"grep '\"guarded\":.*101' /etc/pve/nodes/{victim.name}/lrm_status")
        if self.client.holder() != victim.name:
            survivor.sh("systemctl stop quorate-clusterd")
            until("the address to move", lambda: self.client.holder() == victim.name)
            survivor.sh("systemctl start quorate-clusterd")
        survivor.wait_for(f"pvecm floating-address show | grep '{survivor.name} .*quorate and healthy'")
        own = VMS[self.hosts.index(victim)]
        for vmid in VMS:
            self.counted(vmid)

        victim.cut_power()
        for vmid in (101, own):
            (self.shared / f"{vmid}.log").write_text("")
        first.path("/hold").unlink()
        self.assertEqual(self.client.holder(), survivor.name)
        survivor.wait_for("qm status 101 | grep running")
        # The reboot of hp1 would now end the quorum.
        first.wait_for(f"pvecm rolling-update status | grep \"node '{victim.name}' is offline\"")
        self.assertEqual(first.reboots, self.before[0])

        victim.power_on()
        update = self.ended_update()
        self.assertEqual(update["state"], "succeeded", update)
        victim.sh(f"qm start {own}")
        self.finish(reboots=[1, 1, 1], runs=[1, 1, 1])

    def test_the_shutdown_policy_migrate_moves_an_ha_guest_during_a_reboot_and_back(self):
        first, second, _ = self.hosts
        first.sh("echo 'ha: shutdown_policy=migrate' >/etc/pve/datacenter.cfg")
        second.sh("pvesh create /nodes/hp1/status --command reboot")
        second.wait_for(r"ha-manager status | grep 'vm:101 (hp[23], started)'")
        until("the reboot", lambda: first.reboots > self.before[0])
        self.finish(reboots=[1, 0, 0], runs=[0, 0, 0])
