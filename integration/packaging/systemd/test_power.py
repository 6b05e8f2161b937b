"""A reboot and a cluster shutdown through the packaged units, with the default commands."""

from hosts import Container, Lab
from wait import until

CRASH = "[Service]\nKillSignal=SIGKILL\nRestartSec=1min\n"
SHORT_TIMEOUT = "[Service]\nTimeoutStopSec=10s\n"


class Power(Lab):
    def test_a_host_reboots_and_the_cluster_powers_off_and_brings_its_guests_back(self):
        first, second = hosts = [Container(number, self.work) for number in (1, 2)]
        for host in hosts:
            host.write("/etc/quorate/node.toml", f'name = "{host.name}"\naddress = "{host.address}"\n')
        self.boot(*hosts)
        for host in hosts:
            host.sh("dpkg --install /quorate.deb")
        first.wait_for("pvecm create lab")
        second.sh(f"pvecm add {first.address} --token {first.sh('pvecm token create').strip()}")

        first.sh("pvesh create /nodes/hp2/status --command reboot --force 1")
        until("the reboot", lambda: second.reboots == 1)
        second.wait_for("pvecm shutdown --dry-run")

        guests = {101: first, 102: second}
        for vmid, host in guests.items():
            host.wait_for(f"qm create {vmid} --memory 16 --vga none --kvm 0 --startup down=1")
        first.sh("qm start 101; ha-manager add vm:102")
        second.wait_for("qm status 102 | grep running")
        self.assertIn("2 node(s) are powering off", first.sh("pvecm shutdown --yes"))
        until("the power-off", lambda: not any(host.firmware.is_alive() for host in hosts))

        for host in hosts:
            host.power_on()
        for vmid, host in guests.items():
            host.wait_for(f"qm list | grep '{vmid} .* running'")
            self.assertNotRegex(host.journal(), r"quorate-\S+\.service: .*(timed out|Watchdog timeout)")

        self.assertNotIn("repeating the shutdown", second.journal())

        # had dies in a reboot before it has extended the lease, and then just before a reboot.
        # The guest's time exceeds both the lease and the unit's timeout.
        second.wait_for("qm set 102 --startup down=15")
        second.write("/etc/systemd/system/quorate-had.service.d/crash.conf", CRASH)
        second.write("/etc/systemd/system/quorate-ha-shutdown.service.d/short.conf", SHORT_TIMEOUT)
        second.sh("systemctl daemon-reload")
        for count in (1, 2):
            second.wait_for("ha-manager status | grep 'vm:102 (hp2, started)' && qm status 102 | grep running")
            if count == 2:
                second.sh("kill -KILL $(systemctl show --value -p MainPID quorate-had)")
                second.wait_for("systemctl show -p SubState quorate-had | grep auto-restart")
            second.attempt("systemctl reboot")
            until("the next reboot", lambda count=count: second.reboots == 1 + count)
            journal = second.journal()
            self.assertNotRegex(journal, r"by fencing|quorate-ha\S+\.service: .*timed out")
            repetitions = journal.split("repeating the shutdown")[1:]
            self.assertEqual(len(repetitions), count)
            self.assertRegex(repetitions[-1], r"finished handling HA guests for shutdown.*in_time=true")
