"""No secret of the other tests is in a log or a task. This module runs last, by its name."""

import json
import unittest

from lab import LAB, NODES, by_token, secrets


class Secrets(unittest.TestCase):
    def test_logs_and_tasks_hold_no_secret(self):
        api = by_token()
        texts = {"the cluster log": json.dumps(api.cluster.log.get(max=10000))}
        for node in NODES:
            logs = [path for path in (LAB / "nodes" / node / "var/log").rglob("*") if path.is_file()]
            self.assertLessEqual({"gatewayd.log", "guestd.log"}, {path.name for path in logs})
            texts |= {str(path): path.read_text(errors="replace") for path in logs}
            for task in api.nodes(node).tasks.get(source="all", limit=1000):
                texts[task["upid"]] = json.dumps([task, api.nodes(node).tasks(task["upid"]).log.get(limit=10000)])
        self.assertTrue(any("TASK OK" in text for text in texts.values()))
        found = [(name, place) for name, secret in secrets().items() for place, text in texts.items() if secret in text]
        self.assertEqual(found, [])
