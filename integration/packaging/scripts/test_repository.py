"""scripts/repository, as the real apt reads it. The keys and apt's whole configuration are in a temporary directory."""

import os
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

SCRIPT = Path(__file__).resolve().parents[3] / "scripts/repository"
KEY = "repository@quorate.invalid"


@unittest.skipUnless(
    all(map(shutil.which, ("apt-get", "gpg", "dpkg-scanpackages"))), "apt, gpg and dpkg-dev are needed"
)
class Repository(unittest.TestCase):
    def setUp(self) -> None:
        self.home = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.repository = self.home / "published here"
        (self.home / "public").symlink_to(self.repository)
        for directory in (
            "gnupg",
            "etc/apt/apt.conf.d",
            "etc/apt/preferences.d",
            "etc/apt/sources.list.d",
            "var/lib/apt/lists/partial",
            "var/cache/apt",
        ):
            (self.home / directory).mkdir(0o700, parents=True)
        (self.home / "status").touch()
        (self.home / "apt.conf").write_text(
            f'Dir "{self.home}"; Dir::State::status "{self.home}/status"; APT::Sandbox::User "";\n'
        )
        (self.home / "etc/apt/sources.list").write_text(
            f"deb [signed-by={self.home}/trusted.gpg] copy:{self.home}/public stable main\n"
        )
        self.env = {
            **os.environ,
            "LC_ALL": "C",
            "GNUPGHOME": f"{self.home}/gnupg",
            "APT_CONFIG": f"{self.home}/apt.conf",
        }
        self.addCleanup(self.call, "gpgconf", "--kill", "gpg-agent")
        self.generate(KEY)
        self.call(SCRIPT, KEY, self.repository, self.package("1.0"))
        shutil.copy(self.repository / "quorate.gpg", self.home / "trusted.gpg")

    def call(self, *command: str | Path, succeeds: bool = True) -> str:
        done = subprocess.run(command, env=self.env, cwd=self.home, capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode == 0, succeeds, done.stdout + done.stderr)
        return done.stdout + done.stderr

    def generate(self, key: str) -> None:
        self.call("gpg", "--batch", "--passphrase", "", "--quick-generate-key", key, "ed25519", "sign", "never")

    def package(self, version: str, description: str = "a test") -> Path:
        architecture = self.call("dpkg", "--print-architecture").strip()
        (self.home / "tree/DEBIAN").mkdir(0o755, parents=True, exist_ok=True)
        (self.home / "tree/DEBIAN/control").write_text(
            f"Package: quorate\nVersion: {version}\nArchitecture: {architecture}\n"
            f"Maintainer: Test <{KEY}>\nDescription: {description}\n"
        )
        self.call("dpkg-deb", "--root-owner-group", "--build", "tree", "built.deb")
        return self.home / "built.deb"

    def update(self, succeeds: bool = True) -> str:
        return self.call("apt-get", "update", "--error-on=any", succeeds=succeeds)

    def test_apt_verifies_it_and_downloads_the_newest_and_an_earlier_version(self) -> None:
        package = self.package("1.1")
        for _ in range(2):
            self.call(SCRIPT, KEY, self.repository, package)
        self.assertNotIn("W:", self.update())
        self.call("apt-get", "download", "quorate")
        self.assertEqual([path.read_bytes() for path in self.home.glob("quorate_*")], [package.read_bytes()])
        self.call("apt-get", "download", "quorate=1.0")

    def test_apt_rejects_another_key(self) -> None:
        self.generate("other@quorate.invalid")
        self.call(SCRIPT, "other@quorate.invalid", self.repository, self.package("1.1"))
        self.assertIn("is not signed", self.update(succeeds=False))

    def test_a_rejected_addition_leaves_the_repository_as_it_was(self) -> None:
        def content() -> dict[Path, bytes]:
            return {path: path.read_bytes() for path in self.repository.rglob("*") if path.is_file()}

        before = content()
        said = self.call(SCRIPT, KEY, self.repository, self.package("1.0", "rebuilt"), succeeds=False)
        self.assertIn("raise the version", said)
        said = self.call(SCRIPT, "nobody", self.repository, self.package("1.1"), succeeds=False)
        self.assertIn("matches 0 secret keys", said)
        self.assertEqual(content(), before)
