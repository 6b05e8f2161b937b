"""The editor and the history of the config store."""

from case import Case
from cluster import on


class Files(Case):
    def test_an_edit_that_conflicts_loses_neither_version(self):
        page = self.page
        with self.subTest("a file is changed in the browser and read on another node"):
            on("hp2", "pvecm cfg put datacenter.cfg", stdin="keyboard: de\n")
            self.as_root()
            page.click("Configuration", "link")
            page.click("datacenter.cfg", "link")
            page.sees("keyboard: de")
            page.click("Edit")
            on("hp3", "pvecm cfg put datacenter.cfg", stdin="keyboard: es\n")
            page.wait("the editor to follow", "probe.find('field', 'Content*').value.includes('keyboard: es')")
            page.fill("Content of datacenter.cfg", "keyboard: fr")
            on("hp3", "pvecm cfg put datacenter.cfg", stdin="keyboard: it\n")
            page.sees("The file was modified while you were editing it", "keyboard: it")
            page.click("Save")
            page.picture("conflict")
            page.click("Overwrite")
            page.sees("datacenter.cfg was saved")
            self.assertEqual(on("hp2", "pvecm cfg get datacenter.cfg"), "keyboard: fr")
            self.assertIn("root@pam", on("hp2", "pvecm cfg history datacenter.cfg"))
            page.click("History")
            page.sees("root@pam", "− keyboard: it", "+ keyboard: fr", within="main")
