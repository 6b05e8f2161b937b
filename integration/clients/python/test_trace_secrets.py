"""No secret that passes through the gRPC or REST API is in an exported span, whether its call succeeds or fails."""

import base64
import hashlib
import hmac
import http.client
import http.server
import json
import ssl
import threading
import time
import unittest
from collections import Counter
from pathlib import Path
from secrets import token_bytes, token_hex
from urllib.parse import quote, urlencode

import grpc
import test_trace
from google.protobuf.message_factory import GetMessageClass
from nodes import PATIENCE_SECONDS, Cluster
from quorate_files import ConfigClient, open_channel

SERVER = 2
TICKET = "access.v1.TicketService/CreateTicket"
USERS = "access.v1.UserService"
SET_CONFIG = "guest.v1.GuestService/SetConfig"
QUERY_URL = "guest.v1.ContentService/QueryUrl"
DOWNLOAD = "guest.v1.ContentService/DownloadContent"
JOIN = "gateway.v1.ClusterService/JoinCluster"


class Files(http.server.BaseHTTPRequestHandler):
    """Serves /a.iso, whatever the query."""

    def do_HEAD(self):
        self.send_response(200 if self.path.startswith("/a.iso") else 404)
        self.send_header("Content-Length", "1")
        self.end_headers()

    def do_GET(self):
        self.do_HEAD()
        self.wfile.write(b"x")

    def log_message(self, *_):
        pass


def totp(key):
    digest = hmac.digest(key, (int(time.time()) // 30).to_bytes(8), "sha1")
    return f"{(int.from_bytes(digest[digest[-1] & 15 :][:4]) & 0x7FFFFFFF) % 1000000:06}"


class SecretsInTraces(unittest.TestCase):
    """Calls go to hp1, and those for the VM on to hp2."""

    def setUp(self):
        self.secrets, self.calls = {}, Counter()
        self.sink = test_trace.Sink(type(self))
        endpoint = f"http://{self.sink.address}"
        self.cluster = Cluster(2, OTEL_EXPORTER_OTLP_ENDPOINT=endpoint, OTEL_BSP_SCHEDULE_DELAY="200")
        self.addCleanup(self.cluster.__exit__)
        self.cluster.playground("up", "--nodes", "2")
        self.cluster.pvecm("hp1", "create", "secrets")
        node = self.cluster.credentials("hp1")
        self.pool = ConfigClient(self.enterContext(open_channel(**node))).pool
        trust = grpc.ssl_channel_credentials(Path(node["ca"]).read_bytes())
        self.channel = self.enterContext(grpc.secure_channel(node["target"], trust))
        self.tls = ssl.create_default_context(cafile=node["ca"])
        self.tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        server = self.enterContext(http.server.HTTPServer(("127.0.0.1", 0), Files))
        threading.Thread(target=server.serve_forever).start()
        self.addCleanup(server.shutdown)
        self.files = f"me:{self.secret('URL password')}@127.0.0.1:{server.server_port}"
        self.query = f"signature={self.secret('URL signature')}"

    def secret(self, name, value=None):
        """Registers a secret; by default a new one."""
        value = token_hex(12) if value is None else value
        self.assertGreaterEqual(len(value), 12, name)
        self.secrets[value] = name
        return value

    def on(self, node, line):
        return self.cluster.playground("exec", node, "--", *line.split())

    def rpc(self, method, auth=None, ok=True, **fields):
        """The last message of a gRPC call."""
        descriptor = self.pool.FindServiceByName(f"quorate.{method.split('/')[0]}").methods_by_name[
            method.split("/")[1]
        ]
        request, response = GetMessageClass(descriptor.input_type), GetMessageClass(descriptor.output_type)
        invoke = self.channel.unary_stream(f"/quorate.{method}", request.SerializeToString, response.FromString)
        self.calls[method] += 1
        replies = invoke(
            request(**fields), timeout=PATIENCE_SECONDS, metadata=[("authorization", auth)] if auth else []
        )
        if ok:
            return list(replies)[-1]
        self.assertRaises(grpc.RpcError, list, replies)
        return None

    def rest(self, line, method, headers, ok=True, **parameters):
        """The data of a REST call that leads to the gRPC `method`. The parameters are in the URL."""
        verb, path = line.split()
        host = self.cluster.address("hp1")
        connection = http.client.HTTPSConnection(host, 8006, context=self.tls, timeout=PATIENCE_SECONDS)
        self.addCleanup(connection.close)
        connection.request(verb, f"/api2/json{path}?{urlencode(parameters)}", headers=headers)
        response = connection.getresponse()
        body = json.load(response)
        self.assertEqual(response.status == 200, ok, (line, body))
        self.calls.update([method] if method else [])
        return body["data"]

    def join(self):
        token = self.secret("join token", json.loads(self.on("hp1", "pvecm token create -o json"))["token"])
        revoked = json.loads(self.on("hp1", "pvecm token create -o json"))
        self.on("hp1", f"pvecm token revoke {revoked['token_id']}")
        address = self.cluster.address("hp1")
        for wrong in (self.secret("revoked join token", revoked["token"]), self.secret("cut join token", token[:-9])):
            self.assertRaises(AssertionError, self.on, "hp2", f"pvecm add {address} --token {wrong}")
        by_rest = f"pvesh create /cluster/config/join --hostname {address} --password"
        ca = ssl.PEM_cert_to_DER_cert(self.on("hp1", "pvecm cfg get pve-root-ca.pem"))
        wrong = f"{self.secret('root password')} --fingerprint {hashlib.sha256(ca).digest().hex(':')}"
        self.assertRaises(AssertionError, self.on, "hp2", f"{by_rest} {wrong}")
        self.on("hp2", f"{by_rest} {token}")
        self.calls.update([JOIN, "gateway.v1.ClusterService/AdmitNode", "gateway.v1.AccessService/RequestJoinToken"])

    def use_grpc(self, admin):
        user, password, key = "grpc@pve", self.secret("password"), token_bytes(20)
        self.rpc(f"{USERS}/CreateUser", admin, user=user, password=password)
        self.rpc(f"{USERS}/CreateUser", admin, ok=False, user=user, password=self.secret("unused password"))
        self.rpc(TICKET, ok=False, user=user, password=self.secret("wrong password"))
        login = self.rpc(TICKET, user=user, password=password)
        self.secret("CSRF token", login.csrf_token)
        own = f"PVEAuthCookie={self.secret('ticket', login.ticket)}"
        self.secret("token", self.rpc(f"{USERS}/CreateToken", own, user=user, name="t").secret)
        for wrong in (f"PVEAPIToken={user}!t=", "PVEAPIToken=", "PVEAuthCookie=", "Bearer ", ""):
            self.rpc(f"{USERS}/ListUsers", wrong + self.secret(f"wrong '{wrong}'"), ok=False)
        confirmed = {"user": user, "current_password": password}
        uri = f"otpauth://totp/x?secret={self.secret('TOTP secret', base64.b32encode(key).decode())}"
        self.rpc(f"{USERS}/AddTotp", own, ok=False, uri=f"{uri}&digits=x", code=totp(key), **confirmed)
        self.rpc(f"{USERS}/AddTotp", own, ok=False, uri=uri, code="x", **confirmed)
        self.rpc(f"{USERS}/AddTotp", own, uri=uri, code=totp(key), **confirmed)
        keys = [
            self.secret("recovery key", key) for key in self.rpc(f"{USERS}/CreateRecoveryKeys", own, **confirmed).keys
        ]
        for ok in (True, False):
            self.rpc(TICKET, ok=ok, user=user, password=password, second_factor=keys[0])
        entries = [{"key": "cipassword", "value": self.secret("cloud-init password")}]
        self.rpc(SET_CONFIG, admin, vmid=100, entries=entries)
        self.rpc(
            SET_CONFIG, admin, ok=False, vmid=100, entries=[{**entries[0], "value": f"{entries[0]['value']}\n"}] * 2
        )
        for url, ok in self.urls():
            self.rpc(QUERY_URL, admin, ok, url=url)
            self.rpc(DOWNLOAD, admin, ok, url=url, file={"storage": "local", "content": "iso", "filename": f"{ok}.iso"})

    def use_rest(self, admin):
        user, password, key = "rest@pve", self.secret("password"), token_bytes(20)
        for ok in (True, False):
            self.rest("POST /access/users", f"{USERS}/CreateUser", admin, ok, userid=user, password=password)
        log_in = ("POST /access/ticket", TICKET, {})
        self.rest(*log_in, ok=False, username=user, password=self.secret("wrong password"))
        ticket = self.secret("ticket", self.rest(*log_in, username=user, password=password)["ticket"])
        csrf = self.secret("CSRF token", self.rest(*log_in, username=user, password=ticket)["CSRFPreventionToken"])
        own = {"Cookie": f"PVEAuthCookie={quote(ticket)}", "CSRFPreventionToken": csrf}
        create_token = f"POST /access/users/{user}/token/t"
        forms = {"Cookie": "PVEAuthCookie=", "CSRFPreventionToken": "", "Authorization": f"PVEAPIToken={user}!t="}
        for header, prefix in forms.items():
            wrong = {header: prefix + self.secret(f"wrong {header}")}
            self.rest(create_token, None, own | wrong if header in own else wrong, ok=False)
        self.secret("token", self.rest(create_token, f"{USERS}/CreateToken", own)["value"])
        uri = f"otpauth://totp/x?secret={self.secret('TOTP secret', base64.b32encode(key).decode())}"
        factors = f"POST /access/tfa/{user}"
        for ok, code in ((False, "x"), (True, totp(key))):
            self.rest(factors, f"{USERS}/AddTotp", own, ok, type="totp", totp=uri, value=code, password=password)
        created = self.rest(factors, f"{USERS}/CreateRecoveryKeys", own, type="recovery", password=password)
        keys = [self.secret("recovery key", key) for key in created["recovery"]]
        for ok in (True, False):
            self.rest(*log_in, ok, username=user, password=password, otp=keys[0])
        configure = ("PUT /nodes/hp2/qemu/100/config", SET_CONFIG, admin)
        self.rest(*configure, cipassword=self.secret("cloud-init password"))
        self.rest(*configure, ok=False, cipassword=self.secret("cloud-init password"), digest="0" * 40)
        for url, ok in self.urls():
            self.rest("GET /nodes/hp2/query-url-metadata", QUERY_URL, admin, ok, url=url)
        file = {"url": self.urls()[0][0], "content": "iso", "filename": "a.iso"}
        self.rest("POST /nodes/hp2/storage/local/download-url", DOWNLOAD, admin, **file)

    def urls(self):
        """URLs with credentials, and whether each can be read."""
        places = [("http", "a.iso", True), ("http", "missing", False), ("https", "a.iso", False), ("x", "a.iso", False)]
        return [(f"{scheme}://{self.files}/{name}?{self.query}", ok) for scheme, name, ok in places]

    def test_no_span_and_no_task_has_a_secret(self):
        self.join()
        self.on("hp2", f"qm create 100 --cipassword {self.secret('cloud-init password')}")
        self.on("hp1", f"pveum user add admin@pve --password {self.secret('password')}")
        self.on("hp1", "pveum acl modify / --users admin@pve --roles Administrator")
        token = json.loads(self.on("hp1", "pveum user token add admin@pve t --privsep 0 --output-format json"))
        admin = f"PVEAPIToken=admin@pve!t={self.secret('token', token['value'])}"
        self.use_grpc(admin)
        self.use_rest({"Authorization": admin})
        # A daemon exports its remaining spans when it stops.
        for node in ("hp2", "hp1"):
            self.cluster.playground("stop", node)

        spans = self.sink.spans()
        served = [span for span in spans if (span["service"], span["kind"]) == ("gatewayd", SERVER)]
        self.assertEqual(self.calls - Counter(span["name"].removeprefix("quorate.") for span in served), Counter())
        failed = {span["name"].removeprefix("quorate.") for span in spans if span["message"]}
        self.assertLessEqual({JOIN, SET_CONFIG, QUERY_URL, DOWNLOAD}, failed)
        texts = [(f"{span['service']} {span['name']}", span["encoded"]) for span in spans]
        files = [path for path in Path(self.cluster.dir).glob("*/var/lib/quorate/tasks/**/*") if path.is_file()]
        texts += [(str(path), path.read_text()) for path in files]
        # The search does find what a span or a task has.
        for known in ("rpc.response.status_code", "unknown join token", ":clusterjoin:"):
            self.assertTrue(any(known in text for _, text in texts), known)
        found = {
            (name, place)
            for secret, name in self.secrets.items()
            for form in {secret, quote(secret), quote(secret, safe="")}
            for place, text in texts
            if form in text
        }
        self.assertEqual(found, set())
