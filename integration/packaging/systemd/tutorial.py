"""Runs the commands of docs/guide/tutorial.md on any kind of host, and checks what the page promises."""

import http.client
import re
import ssl
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import counter
from hosts import Host, Lab
from wait import until

PAGE = Path(__file__).parents[3] / "docs/guide/tutorial.md"
PROTECTED = "ha-manager status --verbose | grep -F 'protection vm:100 (protected)'"


def sections() -> dict[str, list[tuple[list[str], str]]]:
    """The scripts below each heading, with the names of their hosts. Consecutive ones for the same hosts are joined."""
    result: dict[str, list[tuple[list[str], str]]] = {}
    for section in PAGE.read_text().split("\n## "):
        heading = section.partition("\n")[0]
        for block in re.findall(r"^```.*?\n(.*?)^```", section, re.MULTILINE | re.DOTALL):
            before, *parts = re.split(r"^# On (.*)\n", block, flags=re.MULTILINE)
            if before:
                raise ValueError(f"{PAGE}: a block of '{heading}' does not begin with '# On HOST'")
            steps = result.setdefault(heading, [])
            for where, script in zip(parts[::2], parts[1::2], strict=True):
                names = re.split(", | and ", where)
                earlier = steps.pop()[1] if steps and steps[-1][0] == names else ""
                steps.append((names, earlier + script))
    return result


# For emulated hosts, which keep ifupdown and could miss a trial's deadline. They get all three networks at once.
NETWORK_BY_HAND = {
    "quorate_*.deb ifupdown2": "quorate_*.deb",
    sections()["Configure the network"][0][1]: """N=$(hostname -s | tr -dc 0-9)
systemctl stop networking
cat >/etc/network/interfaces <<EOF
auto lo vmbr0 eth1 eth2
iface lo inet loopback

iface vmbr0 inet static
    address 192.0.2.1$N/24
    gateway 192.0.2.1
    bridge_ports eth0
    bridge_fd 0

iface eth1 inet static
    address 10.1.1.1$N/24

iface eth2 inet static
    address 10.1.2.1$N/24
EOF
systemctl start networking
echo "address = '10.1.1.1$N'" >/etc/quorate/node.toml
systemctl start quorate.target
"""
}


class Reader:
    """Types the page's commands, and skips those for hosts that it does not have."""

    def __init__(self, hosts: Sequence[Host], substitutions: dict[str, str]) -> None:
        self.hosts, self.substitutions = hosts, substitutions
        self.remaining = sections()
        self.began = time.monotonic()
        for old in substitutions:
            if old not in PAGE.read_text():
                raise ValueError(f"{PAGE} no longer contains '{old}'")
        for host in hosts:
            host.sh("ln -s /quorate.deb /root/quorate_test.deb")

    def follow(self, heading: str) -> str:
        """Runs the next section, which must be `heading`, and returns the output of its last script."""
        if heading != next(iter(self.remaining)):
            raise ValueError(f"{PAGE}: expected the section '{heading}', found {list(self.remaining)}")
        print(f"[{time.monotonic() - self.began:.0f} s] {heading}")
        output = ""
        for names, script in self.remaining.pop(heading):
            for old, new in self.substitutions.items():
                script = script.replace(old, new)
            # The hosts have no terminal on which to ask for it.
            script = script.replace("--password\n", "--password secret\n")
            if "TOKEN" in script:
                script = script.replace("TOKEN", output.split()[-1])
            with ThreadPoolExecutor() as pool:
                runs = [pool.submit(host.sh, script) for host in self.hosts if host.name in names]
            output = "".join(run.result() for run in runs)
        return output


class Tutorial(Lab):
    """The stages of the tutorial. The counting guest stands in for the cloud image."""

    nodes: Sequence[Host]
    reader: Reader
    # The VM's disk on the node that runs it.
    disk = "/var/lib/vz/images/100/vm-100-disk-0.raw"

    def form_the_cluster(self) -> None:
        self.reader.follow("Install the package")
        self.reader.follow("Configure the network")
        self.reader.follow("Form the cluster")
        for node in self.nodes:
            self.assertRegex(node.sh("pvecm status"), rf"(?s)Nodes: +{len(self.nodes)}\n.*Quorate: +Yes")

    def separate_the_networks(self) -> None:
        self.reader.follow("Separate the networks")
        self.reader.follow("Enable the firewall")
        self.assertEqual(self.reader.remaining, {})
        for node in self.nodes:
            node.wait_for("grep network=10.1.2.0/24 /etc/pve/datacenter.cfg")
            node.wait_for("nft list ruleset | grep -F 192.0.2.0/24")
            self.check_the_gateway(node)

    def check_the_gateway(self, node: Host) -> None:
        """Port 8006 is open on all addresses, and the firewall admits only the management and cluster networks.

        The gateway reads the packaged manual from within its sandbox.
        """
        context = ssl.create_default_context(cadata=node.sh("cat /etc/pve/pve-root-ca.pem"))
        context.check_hostname = False
        public, cluster, migration = node.addresses
        for address in (public, cluster):
            connection = http.client.HTTPSConnection(address, 8006, timeout=node.patience, context=context)
            self.addCleanup(connection.close)
            for path, text in (("/", b"<title>Quorate"), ("/manual/guide/tutorial.html", b'id="back-it-up"')):
                connection.request("GET", path)
                self.assertIn(text, connection.getresponse().read())
        for address in ("127.0.0.1", migration):
            node.sh(f"bash -c ': </dev/tcp/{address}/8006'")
        with self.assertRaises(TimeoutError):
            http.client.HTTPConnection(migration, 8006, timeout=1).connect()

    def check_the_vm(self, node: Host) -> int:
        """The VM runs on this node only, in its own scope, on the bridge. Returns its count, all of it on disk."""
        count = counter.count(node, 100)
        self.assertGreaterEqual(counter.recorded(node, self.disk), count)
        cgroup = node.sh("grep ^0:: /proc/$(cat /run/quorate/guests/100/pid)/cgroup")
        self.assertEqual(cgroup, "0::/guests.slice/guest-vm-100.scope\n")
        self.assertIn("tap100i0", node.sh("ls /sys/class/net/vmbr0/brif"))
        search = "pgrep --full 'qemu-system.*/guests/[1]00/'"
        self.assertEqual([other.name for other in self.nodes if other.attempt(search).stdout], [node.name])
        return count

    def create_the_vm(self) -> None:
        self.nodes[0].write("/root/debian.qcow2", counter.image())
        self.reader.follow("Create a VM")

    def protect_the_vm(self) -> None:
        """The VM does not reboot for it."""
        owner = self.nodes[0]
        pid = owner.sh("cat /run/quorate/guests/100/pid")
        self.reader.follow("Protect it")
        self.nodes[1].wait_for(PROTECTED)
        self.assertEqual(owner.sh("cat /run/quorate/guests/100/pid"), pid)

    def migrate_the_vm(self, source: Host) -> None:
        target = self.nodes[0]
        # A guest that was restarted instead would report a lower count.
        until("the VM to count", lambda: counter.count(source, 100) > 30, source.patience)
        before = self.check_the_vm(source)
        print(self.reader.follow("Move the VM back"))
        self.wait_until_protected_on(target)
        self.assertGreater(self.check_the_vm(target), before)

    def wait_until_protected_on(self, node: Host) -> None:
        node.wait_for(f"ha-manager status | grep -F 'vm:100 ({node.name}, started)'")
        for other in self.nodes:
            other.wait_for(PROTECTED)

    def back_up_the_vm(self) -> None:
        """The second backup is an increment, and is the one that the page restores."""
        owner = self.nodes[0]
        before = counter.count(owner, 100)
        output = self.reader.follow("Back it up")
        self.assertEqual(len(re.findall(r"virtio0: read .* MiB, as an increment", output)), 1, output)
        last = re.findall(r"finished backup of VM 100: (\S+)", output)[-1]
        self.assertEqual(owner.sh("pvesm list vault").splitlines()[-1].split()[0], last)
        self.assertGreaterEqual(counter.recorded(owner, "/var/lib/vz/images/101/vm-101-disk-0.raw"), before)

    def fail_over(self) -> Host:
        """Returns the VM's new node."""
        victim, observer = self.nodes[:2]
        # The new boot counts from 1, and must still be below this when it is checked.
        until("the VM to count", lambda: counter.count(victim, 100) > 60, victim.patience)
        written = self.check_the_vm(victim)
        victim.cut_power()
        cut = time.monotonic()
        self.reader.follow("Cut the power")

        def running() -> list[Host]:
            return [node for node in self.nodes if re.search(r"100 .* running", node.attempt("qm list").stdout)]

        def status() -> str:
            return observer.sh("ha-manager status")

        (heir,) = until("the recovery", running, observer.patience, seen=status, pause=2)
        print(f"the VM runs on {heir.name}, {time.monotonic() - cut:.0f} s after the power failure")
        # The new boot has not yet rewritten the last records of the old one.
        self.assertGreaterEqual(counter.recorded(heir, self.disk), written)
        self.assertLess(self.check_the_vm(heir), written)

        victim.power_on()
        victim.wait_for_boot()
        self.wait_until_protected_on(heir)
        self.check_the_vm(heir)
        return heir

    def check_the_journals(self) -> None:
        """No daemon has crashed, hung, or run into its sandbox."""
        crash = r"quorate-\S+: (Failed with|Watchdog timeout)|panicked|ordering cycle"
        # EPERM, EACCES, EROFS and EAFNOSUPPORT.
        denial = r"os error (1|13|30|97)\)"
        for node in self.nodes:
            self.assertEqual([line for line in node.journal().splitlines() if re.search(f"{crash}|{denial}", line)], [])
