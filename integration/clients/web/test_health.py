"""The list of findings, and their mutes."""

import json
import time
from datetime import datetime

from audit import audit
from case import INJECTED, MARKUP, Case
from cluster import add_user, on

PROBLEMS = "main .card"
FINDING = "BACKUP_JOB_BLOCKED of job:orphan"


def listed(what):
    return json.loads(on("hp1", "pvecm health list -o json"))[what]


class Health(Case):
    def test_a_finding_is_muted_unmuted_and_cleared(self):
        page = self.page
        on("hp1", "pvecm cfg put jobs.cfg", stdin="vzdump: orphan\n\tschedule yearly\n\tall 1\n\tstorage gone\n")
        self.addCleanup(on, "hp1", "pvecm cfg rm jobs.cfg")
        add_user("hana", "PVEAuditor")
        self.as_user("hana", "/cluster/health")
        page.sees("Error BACKUP_JOB_BLOCKED job:orphan since", within=PROBLEMS)
        (finding,) = [one for one in listed("findings") if one["id"] == "BACKUP_JOB_BLOCKED"]
        page.sees(finding["reason"][1:], finding["way_out"][1:], within=PROBLEMS)
        self.assertFalse(page.has("Mute*"))

        on("hp1", "pveum acl modify / --users hana@pve --roles Administrator")
        page.click(f"Mute {FINDING}")
        page.click("Mute")
        self.assertIn("required", page.error_of("Reason"))
        page.fill("Reason", MARKUP)
        page.choose("Expires after", "4 hours")
        page.click("Mute")
        page.sees("Muted findings", f"{FINDING} {MARKUP} hana@pve", within="main")
        page.misses("job:orphan", within=PROBLEMS)
        self.assertNotIn("No problems found", page.text())
        self.assertEqual(page.run(INJECTED), 0)
        (mute,) = listed("mutes")
        self.assertAlmostEqual(datetime.fromisoformat(mute["until"]).timestamp(), time.time() + 4 * 3600, delta=600)
        self.assertFalse(audit(page, "health-muted", "main .view"))

        page.click(f"Unmute {FINDING}")
        page.sees("job:orphan", within=PROBLEMS)
        page.picture("health-finding")
        self.assertEqual(listed("mutes"), [])
        on("hp1", "pvecm cfg put jobs.cfg", stdin="\n")
        page.click("Check again")
        page.misses("job:orphan")

    def test_a_list_that_cannot_be_loaded_is_not_healthy(self):
        page, devtools = self.page, self.page.driver.devtools
        self.tolerated.append("net::ERR_")
        self.as_root("/cluster/health")
        page.sees("Last checked", "Examined nodes")
        devtools("Network.enable")
        self.addCleanup(devtools, "Network.disable")
        self.addCleanup(devtools, "Network.setBlockedURLs", urls=[])
        devtools("Network.setBlockedURLs", urls=["*/ListFindings"])
        page.click("Check again")
        # The first view has an earlier list; the second has none.
        for path, title in (("/cluster/health", "Examined nodes"), ("/cluster/overview", "Recent events")):
            page.go(path)
            page.sees(title, "Health is unknown", "not responding")
            self.assertNotIn("No problems", page.text())
