"""Markup in names, notes, comments, files and logs stays text."""

from case import INJECTED, MARKUP, Case
from cluster import on


class Text(Case):
    def test_markup_stays_text(self):
        page = self.page
        # `qm` rejects such a name, but a file can have it.
        config = f"#{MARKUP}\nmemory: 32\nname: <mark-up>name\nscsi0: shared:400/<mark-up>.raw\n"
        on("hp1", "pvecm cfg put nodes/hp1/qemu-server/400.conf", stdin=config)
        self.addCleanup(on, "hp1", "pvecm cfg rm nodes/hp1/qemu-server/400.conf")
        on("hp1", "pvecm cfg put --parents notes/<mark-up>", stdin=MARKUP)
        on("hp1", "pveum user add mallory@pve --comment", MARKUP)
        on("hp1", "pveum pool add marked --comment", MARKUP)
        on("hp1", "qm snapshot 100 marked --description", MARKUP)
        self.addCleanup(on, "hp1", "qm delsnapshot 100 marked")
        self.as_root()
        for path, text in [
            ("/cluster/guests", "<mark-up>name"),
            ("/guest/400/summary", MARKUP),
            ("/guest/100/snapshots", MARKUP),
            ("/cluster/files/notes/%3Cmark-up%3E", MARKUP),
            ("/cluster/access/users", MARKUP),
            ("/pool/marked", MARKUP),
            ("/guest/%3Cmark-up%3E", "<mark-up>"),
        ]:
            with self.subTest(path):
                page.go(path)
                page.sees(text, within="main")
                self.assertEqual(page.run(INJECTED), 0)

        with self.subTest("an error and a task log"):
            page.go("/guest/400/tasks")
            page.click("Start")
            page.sees("<mark-up>.raw", within="main table")
            page.click("Start VM 400*", "link")
            page.sees("<mark-up>.raw", within="[role=log]")
            self.assertEqual(page.run(INJECTED), 0)
