"""Installing prerequisites does not damage the host: real apt and dpkg, in an overlay, with a local repository."""

import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

TOP = Path(__file__).resolve().parents[3]
# What debhelper generates for a package with a service.
POSTINST = """#!/bin/sh
deb-systemd-helper enable probe.service
/usr/sbin/policy-rc.d probe start; [ $? = 101 ] || touch /started
"""
SERVICE = {"lib/systemd/system/probe.service": "[Install]\nWantedBy=multi-user.target\n", "DEBIAN/postinst": POSTINST}


class Host(unittest.TestCase):
    def setUp(self):
        work = Path(self.enterContext(tempfile.TemporaryDirectory()))
        subprocess.run(["mount", "-t", "tmpfs", "none", work], check=True)
        self.addCleanup(subprocess.run, ["umount", "--recursive", work], check=True)
        self.root = work / "root"
        for name in ("root", "upper", "work"):
            (work / name).mkdir()
        layers = f"lowerdir=/,upperdir={work}/upper,workdir={work}/work"
        subprocess.run(["mount", "-t", "overlay", "-o", layers, "none", self.root], check=True)
        shutil.copytree(TOP / "scripts", self.root / "scripts")
        self.ok("""rm -rf /dev/null /etc/apt/sources.list.d /usr/sbin/policy-rc.d /var/lib/dpkg
            (umask 0; mknod /dev/null c 1 3); mkdir -p /repository /var/lib/dpkg; touch /var/lib/dpkg/status
            echo 'deb [trusted=yes] file:/repository ./' >/etc/apt/sources.list""")

    def shell(self, script):
        command = ["chroot", self.root, "sh", "-ec", f"exec 2>&1; {script}"]
        return subprocess.run(command, env={"PATH": "/usr/sbin:/usr/bin"}, capture_output=True, text=True, timeout=300)

    def ok(self, script):
        done = self.shell(script)
        self.assertEqual(done.returncode, 0, done.stdout)
        return done.stdout

    def rejected(self, script, message):
        done = self.shell(script)
        self.assertEqual(done.returncode, 1, done.stdout)
        self.assertIn(message, done.stdout)

    def publish(self, name, version=1, fields="", files=None):
        control = f"Package: {name}\nVersion: {version}\nArchitecture: all\nMaintainer: none\nDescription: x\n{fields}"
        for path, text in {"DEBIAN/control": control, **(files or {})}.items():
            file = self.root / "packages" / name / path
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text)
            file.chmod(0o755)
        self.ok(f"cd /repository; dpkg-deb --build /packages/{name} .; dpkg-scanpackages . >Packages")
        # apt would take an index from the same second for unchanged.
        self.ok("rm -f /var/lib/apt/lists/_repository* /var/cache/apt/*.bin")

    def installed(self):
        return self.ok("dpkg-query -W -f '${Package}=${Version} '").split()

    def test_a_conflict_removes_nothing(self):
        self.publish("quorate", fields="Conflicts: corosync\n")
        self.publish("corosync")
        self.ok("/scripts/apt-install quorate")
        self.rejected("/scripts/apt-install --disposable corosync", "keeps every installed package")
        self.assertEqual(self.installed(), ["quorate=1"])

    def test_the_service_of_a_dependency_is_named_and_neither_started_nor_enabled(self):
        self.publish("probe", files=SERVICE)
        self.publish("tool", fields="Depends: probe\n")
        links = "find /etc/systemd/system -type l | sort"
        before = self.ok(links)
        output = self.ok("/scripts/apt-install tool")
        self.assertIn("with dependencies: probe tool", output)
        self.assertIn("disabling probe.service", output)
        self.assertEqual(self.ok(links), before)
        self.ok("test ! -e /started; test ! -e /usr/sbin/policy-rc.d")

    def test_a_failed_installation_leaves_no_service_enabled(self):
        self.publish("probe", files={**SERVICE, "DEBIAN/postinst": POSTINST + "exit 1\n"})
        self.rejected("/scripts/apt-install probe", "disabling probe.service")
        self.ok("test ! -L /etc/systemd/system/multi-user.target.wants/probe.service; test ! -e /usr/sbin/policy-rc.d")

    def test_systemd_is_upgraded_only_on_a_disposable_machine(self):
        self.publish("systemd")
        self.ok("/scripts/apt-install --disposable systemd")
        self.publish("systemd", version=2)
        self.publish("tool", fields="Depends: systemd (>= 2)\n")
        self.rejected("/scripts/apt-install tool", "would change systemd")
        self.assertEqual(self.installed(), ["systemd=1"])
        self.assertIn("upgrading, as these require: systemd", self.ok("/scripts/apt-install --disposable tool"))

    def test_the_system_tests_reject_a_node(self):
        self.ok("/scripts/require-disposable-host")
        self.publish("quorate")
        self.ok("/scripts/apt-install quorate")
        self.rejected("/scripts/install-deps system", "the package quorate is installed")
        self.ok("dpkg --purge quorate; mkdir -p /etc/quorate; touch /etc/quorate/node.toml")
        self.rejected("/scripts/install-deps system", "/etc/quorate/node.toml exists")
