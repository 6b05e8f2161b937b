"""One command is one trace: from pvecm through the daemons to the apply on every node, and from qm over both nodes of a migration."""

import importlib.util
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
import unittest

from nodes import BIN, PATIENCE_SECONDS, Cluster
from wait import until

# Between two looks at what has arrived: the exporters hand over what they have every few seconds.
EVERY_SECONDS = 0.2
PUT = "quorate.config.v1.ConfigService/Put"
NODES = {"hp1", "hp2", "hp3"}
# Longer than the period of the usage sampling and of the HA lease renewal.
IDLE_SECONDS = 11


class Sink:
    """The collector that keeps what it gets, and perhaps another one in front of it."""

    def __init__(self, case, *identity):
        self.case = case
        self.path = os.path.join(tempfile.mkdtemp(prefix="quorate-spans-"), "spans.jsonl")
        sink = self.start(sys.executable, "trace_sink.py", "127.0.0.1:0", self.path, *identity, stdout=subprocess.PIPE)
        self.address = sink.stdout.readline().strip()

    def start(self, *command, **options):
        """Runs a program until the tests of the case are over."""
        process = subprocess.Popen(command, text=True, **options)
        self.case.addClassCleanup(process.communicate)
        self.case.addClassCleanup(process.kill)
        return process

    def rotel(self, program):
        """Puts rotel in front of the sink; its address."""
        port = free_port()
        address = f"127.0.0.1:{port}"
        self.start(
            program,
            *("start", "--otlp-grpc-endpoint", address, "--otlp-http-endpoint", "127.0.0.1:0"),
            *("--exporter", "otlp", "--otlp-exporter-endpoint", f"http://{self.address}"),
            *("--otlp-exporter-protocol", "grpc"),
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        until("rotel to listen", lambda: socket.create_connection(("127.0.0.1", port)), retry=OSError).close()
        return address

    def spans(self):
        """All spans that have arrived."""
        if not os.path.exists(self.path):
            return []
        with open(self.path, encoding="utf-8") as file:
            return [json.loads(line) for line in file if line.endswith("\n")]


def free_port():
    """A port that nobody listens on at present."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def rotel_program():
    """Where the collector rotel lies, if it is installed."""
    package = importlib.util.find_spec("rotel")
    program = os.path.join(os.path.dirname(package.origin), "rotel-agent") if package else None
    return program if program and os.access(program, os.X_OK) else None


def orphans(traces):
    """The spans whose parent has not arrived: every daemon exports at its own time, so a child may come first."""
    known = {span["span"] for trace in traces for span in trace}
    return [span for trace in traces for span in trace if span["parent"] and span["parent"] not in known]


class Traced:
    """Nodes that export to a collector, as do pvecm and qm there."""

    nodes = 3

    @classmethod
    def setUpClass(cls):
        cls.sink = Sink(cls)
        exporting = {"OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{cls.collector()}", "OTEL_BSP_SCHEDULE_DELAY": "200"}
        cls.cluster = cls.enterClassContext(Cluster(cls.nodes, **exporting))

    @classmethod
    def collector(cls):
        """Where they export to."""
        return cls.sink.address

    def traces(self, command):
        """The spans that have arrived of each trace that began with this command."""
        spans = self.sink.spans()
        roots = [span for span in spans if span["service"] == command.split()[0] and span["name"] == command]
        return [[span for span in spans if span["trace"] == root["trace"]] for root in roots]

    def wait_for(self, what, command, look):
        """Waits until `look` finds what is wanted of a command."""
        return until(what, look, PATIENCE_SECONDS / 4, seen=lambda: self.traces(command), pause=EVERY_SECONDS)


class OneTrace(Traced):
    """What a write must leave in a collector."""

    def test_a_write_is_one_trace_with_an_apply_on_every_node(self):
        self.cluster.pvecm("hp2", "cfg", "put", "traced.cfg", stdin="a: b\n")
        self.check_write("pvecm cfg put", PUT, through_gateway=False)

    def test_a_write_through_the_gateway_has_its_spans_too(self):
        self.cluster.pvecm("hp2", "cfg", "mkdir", "traced", "--at", "hp2")
        self.check_write("pvecm cfg mkdir", PUT.replace("/Put", "/Mkdir"), through_gateway=True)

    def check_write(self, command, method, through_gateway):
        client, server, producer, consumer = 3, 2, 4, 5
        gateway = (("gatewayd", method, server), ("gatewayd", method, client))
        commit = (
            ("pvecm", command, client),
            ("pvecm", method, client),
            *(gateway if through_gateway else ()),
            ("configd", method, server),
            ("configd", "config.commit", producer),
        )

        def complete():
            traces = self.traces(command)
            applied = {span["node"] for trace in traces for span in trace if span["name"] == "config.apply"}
            names = {(span["service"], span["name"]) for trace in traces for span in trace}
            whole = {(service, name) for service, name, _ in commit}
            return traces if applied == NODES and names >= whole and not orphans(traces) else None

        traces = self.wait_for("an apply on hp1, hp2 and hp3", command, complete)
        self.assertEqual(len(traces), 1)
        by_id = {span["span"]: span for span in traces[0]}

        def path(span):
            own = (span["service"], span["name"], span["kind"])
            return (*path(by_id[span["parent"]]), own) if span["parent"] else (own,)

        applies = [span for span in traces[0] if span["name"] == "config.apply"]
        self.assertEqual({span["node"] for span in applies}, NODES)
        for span in applies:
            self.assertEqual(path(span), (*commit, ("configd", "config.apply", consumer)), span["node"])
        self.assertEqual(len(traces[0]), len(commit) + len(NODES))


class TraceInTheSink(OneTrace, unittest.TestCase):
    """Straight into the sink."""


@unittest.skipUnless(shutil.which("qemu-system-x86_64"), "there is no QEMU: scripts/install-deps test")
class TraceOfAMigration(Traced, unittest.TestCase):
    """What the move of a running guest must leave in a collector."""

    nodes = 2
    # What each node does for it, as service and name.
    WANTED = {
        "hp1": {
            ("migrationd", "migration"),
            ("migrationd", "migration.preparing"),
            ("migrationd", "migration.precopy"),
            ("migrationd", "migration.switching"),
            ("migrationd", "migration.committed"),
            ("guestd", "quorate.guest.v1.MigrationSupportService/Commit"),
            ("guestd", "quorate.guest.v1.MigrationSupportService/ReleaseSource"),
        },
        "hp2": {
            ("migrationd", "quorate.migration.v1.MigrationPeerService/Receive"),
            ("guestd", "quorate.guest.v1.MigrationSupportService/StartIncoming"),
            ("guestd", "quorate.guest.v1.MigrationSupportService/Resume"),
        },
    }

    def test_a_migration_is_one_trace_over_both_nodes_with_its_phases(self):
        self.cluster.qm("hp1", "create", "100", "--memory", "16", "--vga", "none", "--kvm", "0")
        self.cluster.qm("hp1", "start", "100")
        self.cluster.qm("hp1", "migrate", "100", "hp2", "--online")

        def complete():
            traces = self.traces("qm migrate")
            seen = {(span["node"], span["service"], span["name"]) for trace in traces for span in trace}
            wanted = {(node, *span) for node, spans in self.WANTED.items() for span in spans}
            return traces if wanted <= seen and not orphans(traces) else None

        (trace,) = self.wait_for("the spans of both nodes, each with its parent", "qm migrate", complete)
        (whole,) = [span for span in trace if span["name"] == "migration"]
        phases = sorted(
            (span for span in trace if span["name"].startswith("migration.")), key=lambda span: span["start"]
        )
        order = [span["name"].removeprefix("migration.") for span in phases]
        self.assertEqual(order, ["preparing", "precopy", "switching", "committed"])
        for span in phases:
            self.assertEqual(span["parent"], whole["span"], span["name"])
        for before, after in zip(phases, phases[1:]):
            self.assertLessEqual(before["end"], after["end"])
        self.check_idle()
        # By now every span has arrived.
        for command in ("qm create", "qm start", "qm migrate", "ha-manager add"):
            (trace,) = self.traces(command)
            self.assertEqual([span for span in trace if span["error"]], [], command)

    def check_idle(self):
        """A cluster with a running HA guest exports nothing while nobody uses it."""
        self.cluster.playground("exec", "hp1", "--", "ha-manager", "add", "vm:100")
        status = ("exec", "hp1", "--", "ha-manager", "status")
        self.wait_for(
            "HA to adopt the guest", "ha-manager add", lambda: "hp2, started" in self.cluster.playground(*status)
        )
        began = time.time_ns()
        time.sleep(IDLE_SECONDS)
        ended = time.time_ns()
        self.cluster.pvecm("hp1", "cfg", "put", "awake.cfg", stdin="a: b\n")

        def applied():
            return {
                span["node"]
                for trace in self.traces("pvecm cfg put")
                for span in trace
                if span["name"] == "config.apply"
            }

        self.wait_for("the export to resume on both nodes", "pvecm cfg put", lambda: len(applied()) == self.nodes)
        idle = {
            (span["node"], span["service"], span["name"]) for span in self.sink.spans() if began < span["start"] < ended
        }
        self.assertEqual(idle, set())


class TraceOverMutualTls(unittest.TestCase):
    """Commands without a node, and a collector that requires a client certificate."""

    def test_a_trusted_collector_may_have_a_certificate_that_is_marked_as_a_ca(self):
        directory = self.enterContext(tempfile.TemporaryDirectory(prefix="quorate-tls-"))
        certificate, key = os.path.join(directory, "cert.pem"), os.path.join(directory, "key.pem")
        request = (
            "openssl req -x509 -nodes -days 1 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=collector"
            " -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:TRUE -config /dev/null"
        )
        subprocess.run([*request.split(), "-out", certificate, "-keyout", key], check=True, capture_output=True)
        sink = Sink(type(self), certificate, key)
        variables = {
            "OTEL_EXPORTER_OTLP_ENDPOINT": sink.address,
            "OTEL_EXPORTER_OTLP_CERTIFICATE": certificate,
            "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE": certificate,
            "OTEL_EXPORTER_OTLP_CLIENT_KEY": key,
        }
        line = [os.path.join(BIN, "qm"), "--root", directory, "list"]
        subprocess.run(line, env=os.environ | variables, capture_output=True, timeout=PATIENCE_SECONDS, check=False)
        self.assertIn("qm list", [span["name"] for span in sink.spans()])

    def test_each_program_exports_its_failure_under_its_own_name(self):
        directory = self.enterContext(tempfile.TemporaryDirectory(prefix="quorate-tls-"))
        certificate, key = os.path.join(directory, "cert.pem"), os.path.join(directory, "key.pem")
        request = "openssl req -x509 -nodes -days 1 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=collector"
        extensions = "-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
        subprocess.run(
            [*request.split(), *extensions.split(), "-out", certificate, "-keyout", key],
            check=True,
            capture_output=True,
        )
        sink = Sink(type(self), certificate, key)
        anonymous = {"OTEL_EXPORTER_OTLP_ENDPOINT": sink.address, "OTEL_EXPORTER_OTLP_CERTIFICATE": certificate}
        known = {
            **anonymous,
            "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE": certificate,
            "OTEL_EXPORTER_OTLP_CLIENT_KEY": key,
        }

        def run(command, variables):
            program, *arguments = command.split()
            line = [os.path.join(BIN, program), "--root", directory, *arguments]
            subprocess.run(
                line, env={**os.environ, **variables}, capture_output=True, timeout=PATIENCE_SECONDS, check=False
            )

        run("qm list", anonymous)
        self.assertEqual(sink.spans(), [])
        commands = ["pvecm nodes", "qm list", "pct list", "pvesm status", "ha-manager status", "pve-firewall status"]
        for command in commands:
            run(command, known)
        roots = [(span["service"], span["name"], span["error"]) for span in sink.spans() if not span["parent"]]
        self.assertEqual(roots, [(command.split()[0], command, True) for command in commands])


@unittest.skipUnless(rotel_program(), "the collector rotel cannot be installed here")
class TraceThroughRotel(OneTrace, unittest.TestCase):
    """Through rotel, a collector that others have written."""

    @classmethod
    def collector(cls):
        return cls.sink.rotel(rotel_program())


if __name__ == "__main__":
    unittest.main()
