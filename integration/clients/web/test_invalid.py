"""Invalid input is rejected when it is saved, in the editor and at the API."""

from case import Case
from cluster import on


class Invalid(Case):
    def test_the_editor_names_an_invalid_line_and_saves_nothing(self):
        page = self.page
        on("hp1", "pvecm cfg put --parents firewall/101.fw", stdin="[RULES]\n")
        self.addCleanup(on, "hp1", "pvecm cfg rm firewall/101.fw")
        self.as_root()
        for path, line in (("firewall/101.fw", "IN ALLOW -p tcp"), ("user.cfg", "acl:1:/vms/100:admin@pve")):
            with self.subTest(path):
                before = on("hp1", f"pvecm cfg get {path}").rstrip("\n")
                page.go(f"/cluster/files/{path}")
                page.click("Edit")
                page.fill(f"Content of {path}", f"{before}\n{line}\n")
                page.click("Save")
                page.sees(f"{path}:{before.count(chr(10)) + 2}: ", within="main .notice")
                self.assertEqual(on("hp1", f"pvecm cfg get {path}").rstrip("\n"), before)
                page.click("Discard")

    def test_the_api_rejects_what_could_never_work(self):
        config = "pvesh set /nodes/hp1/qemu/100/config"
        before = on("hp1", "qm config 100")
        for line, cause in (
            (f"{config} --balloon 64", "balloon"),
            (f"{config} --vcpus 9", "vcpus"),
            (f"{config} --cpu Pentium9", "Pentium9"),
            (f"{config} --keyboard us", "keyboard"),
            (f"{config} --ciuser admin:secret", "ciuser"),
            ("pvesh set /access/acl --path /pool/missing --users root@pam --roles PVEVMUser", "missing"),
            ("pvesh create /access/users/root@pam/token/late --expire 1", "expire"),
        ):
            with self.subTest(line), self.assertRaises(AssertionError) as rejection:
                on("hp1", line)
            self.assertIn(cause, str(rejection.exception).replace(line, ""))
        self.assertEqual(on("hp1", "qm config 100"), before)
