"""What depends on Debian 13's kernel, firmware and tools, on one emulated host."""

import counter
from emulated import Emulated
from hosts import Lab
from tutorial import NETWORK_BY_HAND, Reader
from wait import until

SLICE = "/sys/fs/cgroup/guests.slice"
# Reads a file of lxcfs late in a container's shutdown.
WITNESS = """[Service]
RemainAfterExit=yes
ExecStart=true
ExecStop=sh -c 'sleep 5; head -n 1 /proc/meminfo >/witness 2>&1'
"""


class OneHost(Lab):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.host = Emulated(1, cls.work, 2048, icount=True)
        cls.sh = cls.host.sh
        cls.boot(cls.host)
        cls.sh("echo root:1000000:65536 | tee /etc/subuid >/etc/subgid")
        reader = Reader([cls.host], NETWORK_BY_HAND)
        reader.follow("Install the package")
        reader.follow("Configure the network")
        cls.sh("pvecm create lab --timeout 2m")
        cls.host.write("/root/counter.qcow2", counter.image())
        cls.sh("mkdir -p /var/lib/vz/template/cache; mv /root/debian-13.tar.zst /var/lib/vz/template/cache")
        options = "--storage local --rootfs 1 --memory 256 --unprivileged 0"
        cls.creation = cls.sh(f"pct create 200 local:vztmpl/debian-13.tar.zst {options} 2>&1")

    def create_vm(self, options=""):
        disk = "--virtio0 local:0,import-from=/root/counter.qcow2"
        self.sh(f"qm create 100 --memory 128 --vga none --serial0 socket {disk} {options}")
        self.addCleanup(self.sh, "qm stop 100 || true; qm destroy 100")

    def start_container(self, vmid, options):
        """Returns the output of the start, once the container has booted."""
        output = self.sh(f"pct set {vmid} {options} >&2; pct start {vmid} 2>&1")
        self.addCleanup(self.host.attempt, f"pct stop {vmid}")
        self.host.wait_for(f"pct exec {vmid} -- systemctl is-system-running --wait | grep -E 'running|degraded'")
        return output

    def failure(self, script):
        result = self.host.attempt(script)
        self.assertNotEqual(result.returncode, 0, result)
        return result.stdout + result.stderr

    def driver(self, device):
        return self.sh(f'basename "$(readlink /sys/bus/pci/devices/0000:{device}/driver)"').strip()

    def test_migrationd_finds_its_address_in_the_migration_network(self):
        self.create_vm()
        missing = "has no address in the migration network"
        self.assertIn(missing, self.failure("qm migrate 100 hp2 --migration_network 10.1.3.0/24"))
        error = self.failure("qm migrate 100 hp2 --migration_network 10.1.2.0/24")
        self.assertIn("'hp2'", error)
        self.assertNotRegex(error, f"{missing}|os error")

    def test_a_container_without_nesting_gets_a_warning_whose_remedy_works(self):
        remedy, services = "--features nesting=1", "pct exec 200 -- systemctl is-active systemd-journald systemd-logind"
        self.assertIn(remedy, self.creation)
        self.assertIn(remedy, self.start_container(200, "--features nesting=0"))
        self.assertIn("failed", self.host.attempt(services).stdout)
        self.sh("pct stop 200")
        self.assertNotIn("nesting", self.start_container(200, remedy))
        self.assertEqual(self.sh(services), "active\nactive\n")
        init = int(self.sh(f"cat {SLICE}/guest-ct-200.scope/lxc.payload.200/init.scope/cgroup.procs"))
        self.assertRegex(self.sh(f"cat /proc/{init}/attr/current"), r"^lxc-200_.*\(enforce\)")

    def test_a_container_that_reboots_itself_stays_in_its_scope(self):
        self.start_container(200, "--features nesting=1 --cpuunits 70")
        self.sh("pct exec 200 -- touch /run/first-boot")
        self.host.attempt("pct exec 200 -- systemctl reboot")
        self.host.wait_for("pct exec 200 -- sh -c 'test ! -e /run/first-boot && systemctl is-active multi-user.target'")
        self.assertIn("running", self.sh("pct status 200"))
        scope = f"{SLICE}/guest-ct-200*.scope"
        self.assertEqual(self.sh(f"cat /proc/$(cat {scope}/lxc.payload.200/init.scope/cgroup.procs)/comm"), "systemd\n")
        self.assertEqual(self.sh(f"cat {scope}/cpu.weight {scope}/lxc.payload.200/memory.max"), f"70\n{256 << 20}\n")

    def test_an_unprivileged_container_runs_although_root_had_another_id_range(self):
        self.assertEqual(self.sh("cat /etc/subuid /etc/subgid"), "root:1000000:65536\nroot:100000:65536\n" * 2)
        self.sh("pct create 201 local:vztmpl/debian-13.tar.zst --storage local --rootfs 1")
        self.start_container(201, "--features nesting=1")
        self.assertEqual(self.sh("pct exec 201 -- cat /proc/1/uid_map").split(), ["0", "100000", "65536"])

    def test_a_default_efi_disk_gets_firmware_that_exists(self):
        self.create_vm("--bios ovmf --efidisk0 local:1")
        self.assertRegex(self.sh("qm config 100"), "efidisk0: .*efitype=4m")
        self.sh("qm start 100")
        self.assertIn("OVMF_CODE_4M", self.sh("ls -l /proc/$(cat /run/quorate/guests/100/pid)/fd"))

    def test_a_part_of_an_iommu_group_is_rejected_and_a_whole_one_is_passed_through(self):
        self.create_vm("--hostpci0 00:11.0")
        self.assertIn("shares its IOMMU group with 0000:00:11.1 (virtio-pci)", self.failure("qm start 100"))
        self.assertEqual([self.driver("00:11.0"), self.driver("00:11.1")], ["virtio-pci"] * 2)
        self.sh("qm set 100 --hostpci0 00:11 --args=-no-such-option")
        self.assertIn("no-such-option", self.failure("qm start 100"))
        self.assertEqual([self.driver("00:11.0"), self.driver("00:11.1")], ["virtio-pci"] * 2)
        self.sh("qm set 100 --hostpci0 00:10.0 --delete args; qm start 100")
        self.assertEqual(self.driver("00:10.0"), "vfio-pci")
        self.assertGreater(counter.count(self.host, 100), 0)

    def test_the_oom_kill_of_a_vm_leaves_guestd_running(self):
        self.create_vm()
        self.sh("qm start 100")
        before = self.sh("systemctl show -P MainPID quorate-guestd")
        self.sh("echo 1000 >/proc/$(cat /run/quorate/guests/100/pid)/oom_score_adj; echo f >/proc/sysrq-trigger")
        self.host.wait_for("journalctl -u guest-vm-100.scope | grep 'OOM killer'")
        self.host.wait_for("qm status 100 | grep stopped")
        self.sh("qm start 100")
        self.assertGreater(counter.count(self.host, 100), 0)
        self.assertEqual(self.sh("systemctl show -P MainPID quorate-guestd"), before)

    def test_vms_and_containers_are_weighed_as_siblings_and_keep_their_limits(self):
        self.create_vm("--cpuunits 300")
        self.start_container(200, "--features nesting=1 --cpuunits 50")
        self.sh("qm start 100; qm set 100 --cpulimit 0.5")
        self.sh("systemctl daemon-reload; systemctl restart quorate-guestd")
        vm, container = f"{SLICE}/guest-vm-100.scope", f"{SLICE}/guest-ct-200.scope"
        self.sh(f"grep -x $(cat /run/quorate/guests/100/pid) {vm}/cgroup.procs")
        self.assertEqual(self.sh(f"cat {vm}/cpu.weight {container}/cpu.weight"), "300\n50\n")
        self.assertEqual(self.sh(f"cat {vm}/cpu.max"), "50000 100000\n")
        self.assertEqual(int(self.sh(f"cat {container}/lxc.payload.200/memory.max")), 256 << 20)
        self.sh("qm stop 100; pct stop 200")
        self.host.wait_for(f"test ! -e {vm}; test ! -e {container}")

    def test_a_power_off_shuts_a_container_down_before_lxcfs(self):
        self.start_container(200, "--features nesting=1")
        self.host.write("/root/witness.service", WITNESS)
        self.sh("pct exec 200 -- tee /etc/systemd/system/witness.service </root/witness.service")
        self.sh("pct exec 200 -- systemctl start witness")
        self.host.attempt("systemctl poweroff")
        until("the power-off", self.host.is_off, self.host.patience)
        self.host.power_on()
        self.host.wait_for_boot()
        self.host.wait_for("pct start 200")
        self.assertEqual(self.sh("pct exec 200 -- cat /witness").split(), ["MemTotal:", str(256 << 10), "kB"])

    def test_a_missing_volume_group_is_named(self):
        self.sh(r"printf '\nlvm: gone\n\tvgname absent\n' >>/etc/pve/storage.cfg")
        self.addCleanup(self.sh, "pvesm remove gone")
        self.assertIn("the volume group 'absent' does not exist", self.failure("pvesm list gone"))

    def test_a_guest_without_a_lock_has_its_host_load_and_arm_softdog(self):
        self.sh("systemctl restart quorate-had; modprobe -r softdog; truncate -s 1M /root/san")
        device = self.sh("losetup --find --show /root/san").strip()
        self.addCleanup(self.sh, f"losetup -d {device}")
        self.sh(f"qm create 100 --memory 128 --vga none --virtio0 {device},shared=1")
        self.addCleanup(self.host.wait_for, "qm stop 100; qm destroy 100")
        self.sh("ha-manager add vm:100")
        self.addCleanup(self.sh, "ha-manager remove vm:100")
        self.host.wait_for("qm status 100 | grep running && grep -x 'watched: vm:100' /run/quorate/ha-lease")
        softdog = "cd $(dirname $(grep -l Software /sys/class/watchdog/*/identity)); cat state timeout"
        self.assertEqual(self.sh(softdog).split(), ["active", "10"])

    def test_softdog_is_selected_although_the_chipset_has_the_first_watchdog(self):
        self.sh("modprobe softdog; echo 'watchdog = \"softdog\"' >>/etc/quorate/node.toml")
        self.addCleanup(self.sh, "sed -i /^watchdog/d /etc/quorate/node.toml; systemctl restart quorate-had")
        self.sh("systemctl restart quorate-had")
        self.create_vm()
        self.sh("ha-manager add vm:100")
        self.addCleanup(self.sh, "ha-manager remove vm:100")
        self.host.wait_for("ha-manager status | grep -F 'vm:100 (hp1, started)'; qm status 100 | grep running")
        self.host.wait_for("grep -x active /sys/class/watchdog/*/state")
        states = self.sh("for device in /sys/class/watchdog/*; do cat $device/identity $device/state; done")
        self.assertEqual(states.splitlines(), ["iTCO_wdt", "inactive", "Software Watchdog", "active"])
