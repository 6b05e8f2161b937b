"""prometheus-pve-exporter with all its collectors, as an auditor."""

import os
import subprocess
import unittest

import requests
from lab import LAB, secrets
from prometheus_client.parser import text_string_to_metric_families
from wait import PATIENCE_SECONDS, until

# Free, because the tests have a network namespace of their own.
ADDRESS = "127.0.0.1:9221"


def scrape():
    """The samples of one scrape by metric and `id`; None until the exporter listens."""
    try:
        reply = requests.get(f"http://{ADDRESS}/pve?target=hp1&cluster=1&node=1", timeout=PATIENCE_SECONDS)
    except requests.ConnectionError:
        return None
    assert reply.ok, (LAB / "exporter.log").read_text()
    families = text_string_to_metric_families(reply.text)
    return {(sample.name, sample.labels.get("id")): sample for family in families for sample in family.samples}


class Exporter(unittest.TestCase):
    def test_every_collector_reports(self):
        token = {
            "PVE_USER": "monitor@pve",
            "PVE_TOKEN_NAME": "tests",
            "PVE_TOKEN_VALUE": secrets()["monitor@pve!tests"],
        }
        log = self.enterContext(open(LAB / "exporter.log", "w"))
        command = ["pve_exporter", "--web.listen-address", ADDRESS]
        exporter = self.enterContext(subprocess.Popen(command, env={**os.environ, **token}, stdout=log, stderr=log))
        self.addCleanup(exporter.terminate)

        def sampled():
            self.assertIsNone(exporter.poll(), (LAB / "exporter.log").read_text())
            samples = scrape()
            return samples if samples and samples["pve_disk_read_bytes_total", "qemu/100"].value else None

        samples = until("the first usage of VM 100", sampled)
        for key, value in {
            ("pve_up", "cluster/lab"): 1,
            ("pve_up", "node/hp2"): 1,
            ("pve_up", "qemu/100"): 1,
            ("pve_up", "lxc/101"): 1,
            ("pve_up", "storage/hp2/shared"): 1,
            ("pve_node_info", "node/hp2"): 1,
            ("pve_storage_shared", "storage/hp1/shared"): 1,
            ("pve_memory_size_bytes", "qemu/100"): 16 << 20,
            ("pve_memory_size_bytes", "lxc/101"): 32 << 20,
            ("pve_disk_size_bytes", "qemu/100"): 1 << 20,
            ("pve_not_backed_up_info", "lxc/101"): 1,
            ("pve_onboot_status", "qemu/100"): 1,
            ("pve_onboot_status", "lxc/101"): 1,
            ("pve_subscription_info", "node/hp1"): 1,
        }.items():
            with self.subTest(key):
                self.assertEqual(samples[key].value, value)
        for key in [
            *(("pve_memory_usage_bytes", name) for name in ("node/hp1", "node/hp2", "qemu/100", "lxc/101")),
            *(("pve_uptime_seconds", name) for name in ("node/hp2", "qemu/100")),
            *(("pve_disk_usage_bytes", name) for name in ("node/hp2", "storage/hp2/shared", "lxc/101")),
            ("pve_cpu_usage_limit", "node/hp2"),
        ]:
            with self.subTest(key):
                self.assertGreater(samples[key].value, 0)
        self.assertEqual(samples["pve_cluster_info", "cluster/lab"].labels["nodes"], "2")
        self.assertEqual(samples["pve_guest_info", "qemu/100"].labels["tags"], "prod")
        self.assertRegex(samples["pve_version_info", None].labels["version"], r"^9\.\d+\.\d+$")
