"""Three hosts with plain NICs get their networks from a browser, and mistakes undo themselves. Tests run in order."""

import time

import counter
from audit import audit
from browser import Browser
from hosts import SUBNET, Container, Lab, run
from wait import until
from webdriver import chromium

FILE = "/etc/network/interfaces"
# As Debian's installer writes it.
INSTALLED = """source /etc/network/interfaces.d/*

auto lo
iface lo inet loopback

# The primary network interface
auto eth0
iface eth0 inet static
\taddress {}/24
\tgateway 192.0.2.1
\tdns-search example.org
"""
PASSWORD = "host secret"
MARKUP = "<img src=x> $(reboot)"
UNDONE_SECONDS = 60
# With a running guest on the bridge.
UNDONE_EARLY_SECONDS = 24
VM = 100


class FromTheBrowser(Lab):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        shared = cls.work / "shared"
        shared.mkdir()
        cls.hosts = [Container(number, cls.work, f"--bind={shared}:/var/lib/vz") for number in (1, 2, 3)]
        first, *others = cls.hosts
        for host in cls.hosts:
            host.write(FILE, INSTALLED.format(host.address))
            host.write("/etc/quorate/node.toml", f'name = "{host.name}"\naddress = "{host.address}"\n')
        cls.boot(*cls.hosts)
        for host in cls.hosts:
            host.sh(f"echo 'root:{PASSWORD}' | chpasswd; dpkg --install /quorate.deb")
        first.wait_for("pvecm create lab")
        for host in others:
            host.sh(f"pvecm add {first.address} --token {first.sh('pvecm token create').strip()}")
        first.sh(r"printf 'dir: local\n\tpath /var/lib/vz\n\tcontent images\n\tshared 1\n' >/etc/pve/storage.cfg")
        run("ip", "link", "set", "lo", "up")
        # The browser and the gateway must not answer on the other two networks.
        run("sysctl", "--quiet", "net.ipv4.conf.lab1.arp_ignore=1", "net.ipv4.conf.lab2.arp_ignore=1")
        cls.page = Browser(cls.enterClassContext(chromium()))
        cls.page.open(first.sh("pvecm web").strip())
        cls.page.sees("root@pam", "hp3")

    def tearDown(self):
        self.page.picture(self.id().rpartition(".")[2])
        self.assertEqual([line for line in self.page.complaints() if "net::ERR_" not in line], [])
        for host in self.hosts:
            self.assertEqual(host.sh("systemctl list-units --failed --no-legend --plain 'quorate-*' 'network*'"), "")

    def audit(self, name, within="main .view"):
        self.assertEqual(audit(self.page, f"network-{name}", within), [])

    def submit(self, action):
        self.page.click(action)
        self.page.wait("the dialog to close", "!document.querySelector('[role=dialog]')")

    def outcome(self, text):
        self.page.sees("Dismiss", seconds=180)
        self.assertIn(text, self.page.text("main .view .notice"))
        self.page.picture(f"network-outcome-{time.strftime('%H%M%S')}")
        self.page.click("Dismiss")

    def edit(self, host, interface):
        self.page.go(f"/node/{host.name}/network")
        self.page.menu(f"Actions for {interface}", "Edit")

    def apply(self, interrupted=None):
        self.page.click("Apply")
        if interrupted:
            self.page.sees(f"The changes can cut off the running guest {interrupted}")
            self.assertFalse(self.page.has("Start trial"))
            self.audit("interruption", ".dialog")
            self.page.click(f"Accept an interruption of the guest {interrupted}", "checkbox")
        self.page.fill("Root password of hp1", PASSWORD)
        self.page.click("Start trial")

    def start_trials(self):
        self.page.fill("Root password of hp1", PASSWORD)
        self.submit("Start trials")

    def discard(self):
        self.page.click("Discard")
        self.submit("Discard")
        self.page.misses("Pending changes")

    def plug_the_bridge_into_the_wrong_nic(self, host, interrupted=None):
        self.edit(host, "vmbr0")
        for port in ("eth0", "eth2"):
            self.page.click(port, "checkbox")
        self.submit("Save")
        if interrupted:
            self.page.sees(f"the uplink of running guests ({interrupted})")
        self.apply(interrupted)
        host.wait_for("cd /sys/class/net/vmbr0/brif; test -e eth2; test ! -e eth0")

    def wait_until_back(self, host, text):
        host.wait_for("test -e /sys/class/net/vmbr0/brif/eth0; pvecm status | grep 'Total votes: *3'")
        self.assertEqual(host.path(FILE).read_text(), text)

    def test_1_the_nic_of_every_host_becomes_a_bridge(self):
        page = self.page
        macs = [host.sh("cat /sys/class/net/eth0/address") for host in self.hosts]
        page.go("/node/hp1/network")
        page.sees("hp1 has no bridge", "eth2")
        self.audit("fresh")
        page.click("Create bridge")
        page.click("On all nodes", "checkbox")
        page.click("Review")
        page.sees("iface vmbr0 inet static")
        self.audit("review", ".dialog.wide")
        self.start_trials()
        waiting = {host.name for host in self.hosts}
        while waiting:
            name = until("a trial", lambda: [n for n in waiting if page.has(f"Keep changes on {n}")], seen=page.text)[0]
            page.picture(f"network-trial-{name}")
            if len(waiting) == 2:
                page.reload()
            page.click(f"Keep changes on {name}")
            waiting.remove(name)
        self.outcome("Finished")
        for host, mac in zip(self.hosts, macs, strict=True):
            self.assertEqual(host.sh("cat /sys/class/net/vmbr0/address"), mac)
            self.assertIn(f"via {SUBNET}.1 dev vmbr0", host.sh("ip route show default"))
            self.assertEqual(host.sh(f"ip -brief address show to {host.address} | cut -d ' ' -f 1"), "vmbr0\n")
            for kept in ("source /etc", "# The primary", "dns-search example.org"):
                self.assertIn(kept, host.path(FILE).read_text())

    def test_2_a_host_that_cuts_itself_off_returns_and_its_ha_guest_runs_on(self):
        # It also serves the page, and has only this link.
        page, (host, peer, _) = self.page, self.hosts
        host.write("/root/counter.qcow2", counter.image())
        devices = "--serial0 socket --net0 virtio,bridge=vmbr0 --virtio0 local:0,import-from=/root/counter.qcow2"
        host.sh(f"qm create {VM} --memory 16 --vga none --kvm 0 --boot order=virtio0 {devices}; qm start {VM}")
        host.sh(f"ha-manager add vm:{VM} --replica none")
        peer.wait_for(f"grep '\"guarded\":.*{VM}' /etc/pve/nodes/hp1/lrm_status")
        processes = "pgrep --exact 'qemu-system-x86|kvm' || true"
        before = [one.sh(processes) for one in self.hosts]
        self.assertTrue(before[0])
        text, count = host.path(FILE).read_text(), counter.count(host, VM)

        self.plug_the_bridge_into_the_wrong_nic(host, interrupted=VM)
        began = time.monotonic()
        # The early rollback can precede the ring's and the page's timeouts, so the switch is slow to forward again.
        run("bridge", "link", "set", "dev", host.ports[0], "state", "disabled")
        try:
            host.wait_for("test -e /sys/class/net/vmbr0/brif/eth0")
            self.assertLess(time.monotonic() - began, UNDONE_EARLY_SECONDS)
            peer.wait_for("pvecm status | grep 'Total votes: *2'")
            page.sees("hp1 does not respond")
            page.picture("network-cut-off")
        finally:
            run("bridge", "link", "set", "dev", host.ports[0], "state", "forwarding")
        self.wait_until_back(host, text)
        print(f"undone after {(seconds := time.monotonic() - began):.0f} s")
        self.assertLess(seconds, UNDONE_SECONDS)

        self.outcome("The change failed")
        peer.wait_for(f"ha-manager status | grep -F 'vm:{VM} (hp1, started)'")
        self.assertGreater(counter.count(host, VM), count)
        self.assertEqual([one.sh(processes) for one in self.hosts], before)
        self.assertIn(f"tap{VM}i0", host.sh("ls /sys/class/net/vmbr0/brif"))
        self.discard()

    def test_3_a_host_that_loses_power_in_a_trial_boots_with_its_previous_network(self):
        host = self.hosts[2]
        text = host.path(FILE).read_text()
        self.plug_the_bridge_into_the_wrong_nic(host)
        host.cut_power()
        host.power_on()
        self.wait_until_back(host, text)
        self.outcome("The change failed")
        self.discard()

    def test_4_a_host_returns_without_its_clusterd(self):
        host = self.hosts[1]
        text = host.path(FILE).read_text()
        self.plug_the_bridge_into_the_wrong_nic(host)
        began = time.monotonic()
        host.sh("systemctl kill --signal KILL quorate-clusterd; systemctl stop quorate-clusterd")
        self.wait_until_back(host, text)
        self.assertLess(time.monotonic() - began, UNDONE_SECONDS)
        host.sh("systemctl start quorate-clusterd")
        self.outcome("The change failed")
        self.discard()

    def test_5_a_change_stays_only_if_confirmed_and_the_confirmation_outlasts_an_outage(self):
        page, host = self.page, self.hosts[1]
        page.go("/node/hp2/network")
        page.menu("Add interface", "Bridge")
        page.fill("Comment", MARKUP)
        self.submit("Add")
        self.apply()
        page.sees("Keep changes on hp2")
        self.assertIn("vmbr1", host.sh("ls /sys/class/net"))
        self.outcome("confirm")
        self.assertNotIn("vmbr1", host.sh("ls /sys/class/net"))

        self.apply()
        page.sees("Keep changes on hp2")
        page.driver.devtools("Network.enable")
        page.driver.devtools("Network.setBlockedURLs", urls=["*"])
        page.click("Keep changes on hp2")
        page.sees("hp2 does not respond", "It returns to the previous configuration in")
        page.driver.devtools("Network.setBlockedURLs", urls=[])
        self.outcome("Finished")
        page.sees(MARKUP, within="main table")
        self.assertIn("vmbr1", host.sh("ls /sys/class/net"))

    def test_6_mistakes_are_shown_with_their_lines_before_a_trial(self):
        page = self.page
        page.go("/node/hp1/network")
        page.menu("Add interface", "Bond")
        for member in ("eth1", "eth2"):
            page.click(member, "checkbox")
        self.audit("bond", ".dialog")
        self.submit("Add")
        page.menu("Add interface", "VLAN")
        page.choose("Parent", "bond0")
        page.fill("VLAN ID", "20")
        self.submit("Add")
        page.menu("Actions for vmbr0", "Delete")
        self.submit("Delete")
        page.sees("bond-slaves eth1 eth2", "+iface bond0.20", f"{FILE}, line", "link 0", f"VM {VM}")
        self.assertFalse(page.has("Apply"))
        self.audit("pending")
        self.discard()

    def test_7_the_other_nics_become_a_second_link_and_the_migration_network(self):
        page, (first, second, _) = self.page, self.hosts
        # Unlike the changes of the other NICs, this one needs an acceptance.
        self.edit(first, "vmbr0")
        page.click("On all nodes", "checkbox")
        page.point(".dialog summary")
        page.fill("MTU", "1500")
        page.click("Review")
        page.sees(f"The changes can cut off the running guest {VM}")
        self.assertFalse(page.has("Start trials"))
        page.click(f"Accept an interruption of the guest {VM}", "checkbox")
        page.click("Wait for my confirmation on each node", "checkbox")
        self.start_trials()
        self.outcome("Finished")

        for index in (1, 2):
            self.edit(first, f"eth{index}")
            page.click("On all nodes", "checkbox")
            for host in self.hosts:
                page.fill(f"Address of {host.name}", f"{host.addresses[index]}/24")
            page.picture("network-addresses")
            page.click("Review")
            page.click("Wait for my confirmation on each node", "checkbox")
            self.start_trials()
            self.outcome("Finished")

        page.go("/cluster/links")
        page.click("Add link")
        page.choose("Network", "10.1.1.0/24")
        page.fill("Root password of hp1", "wrong")
        page.click("Add")
        self.assertIn("wrong", page.error_of("Root password of hp1"))
        self.audit("link", ".dialog")
        page.fill("Root password of hp1", PASSWORD)
        self.submit("Add")
        self.outcome("Finished")
        page.click("Edit the migration network")
        page.fill("Network", "10.1.3.0/24")
        page.sees("The nodes share")
        page.click("Save")
        self.assertIn("hp3", page.error_of("Network"))
        page.fill("Network", "10.1.2.0/24")
        self.submit("Save")
        page.sees("2 links", "Migrations use 10.1.2.0/24")
        self.audit("links")

        received = "cat /sys/class/net/eth2/statistics/rx_bytes"
        before = int(second.sh(received))
        first.sh(f"qm migrate {VM} hp2 --online")
        second.wait_for(f"ha-manager status | grep -F 'vm:{VM} (hp2, started)'")
        self.assertGreater(int(second.sh(received)) - before, counter.PAGES * 4096)

    def test_8_the_networks_survive_a_reboot_and_the_second_link_carries_the_ring(self):
        page, host = self.page, self.hosts[2]
        host.attempt("systemctl reboot")
        until("the reboot", lambda: host.reboots)
        host.wait_for("pvecm status | grep 'Total votes: *3'")
        page.go("/node/hp3/network")
        page.sees("Guests, Cluster link 0", "Cluster link 1", "Migration", within="main table")
        page.picture("network-complete")
        run("bridge", "link", "set", "dev", host.ports[0], "state", "disabled")
        host.wait_for("echo written | pvecm cfg put --parents notes/link")
        run("bridge", "link", "set", "dev", host.ports[0], "state", "forwarding")

        page.go("/cluster/links")
        page.click("Link 0")
        page.click("Link 1")
        page.click("Delete link 1")
        page.fill("Root password of hp1", PASSWORD)
        self.submit("Delete")
        self.outcome("Finished")
        self.assertNotIn("ring1_addr", host.sh("cat /etc/pve/corosync.conf"))
