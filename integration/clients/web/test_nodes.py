"""The loss of other nodes, of the node that serves the page, and of quorum."""

import re

from case import Case
from cluster import playground, start_node

FINDINGS = "[...document.querySelectorAll('main .card:first-child .cluster-findings > li')].map((li) => li.innerText)"


class Nodes(Case):
    def test_lost_nodes_are_shown_and_the_session_continues_on_a_survivor(self):
        page = self.page
        # Requests to a dead node fail.
        self.tolerated.append("net::ERR_")
        for node in ("hp3", "hp1"):
            self.addCleanup(start_node, node)
        self.as_root()
        page.sees("Quorate 3 of 3 votes")

        playground("kill", "hp3")
        page.sees("Quorate 2 of 3 votes", "Missing: hp3 (lost", "If one more node fails")
        page.picture("node-lost")
        page.click("Health", "link")
        page.sees("Examined nodes", "NODE_UNREACHABLE")
        page.settle()
        # A busy host also has findings about the latency of the survivors.
        findings = [text for text in page.run(FINDINGS) if re.search("hp3|node 3|LINK_DOWN|UNREACHABLE", text)]
        self.assertEqual(len(findings), 1, findings)
        self.assertRegex(findings[0], r"^hp3:\s+Offline since")
        page.go("/cluster/guests")
        page.sees("base-image", within="main table")

        page.go("/cluster/files/corosync.conf")
        page.sees("cluster_name: lab")
        self.assertTrue(page.has("Edit"))
        playground("kill", "hp1")
        page.sees("hp1 has not responded")
        page.picture("node-silent")
        page.click("Continue on hp2", "link")
        page.sees("via hp2", "root@pam", "No quorum 1 of 3 votes", "cluster_name: lab")
        page.picture("no-quorum")
        self.assertFalse(page.has("Edit"))

        page.click("What to do", "link")
        page.sees("Only if they are powered off and will stay off, run pvecm expected 1")
        page.go("/cluster/health")
        page.sees("Offline since", "If it will not return")
        for node in ("hp1", "hp3"):
            playground("start", node)
        page.sees("Quorate 3 of 3 votes")
        page.misses("Offline since")
