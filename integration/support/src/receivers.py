"""Usage: receivers.py http|insecure|starttls|tls USER PASSWORD

Serves on loopback until stdin closes.
Prints its port, and appends each message to the file `received` as a line of JSON.
"""

import asyncio
import email.policy
import http.server
import json
import logging
import ssl
import subprocess
import sys
import threading
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any


def record(message: dict[str, Any]) -> None:
    with open("received", "a") as file:
        file.write(json.dumps(message) + "\n")


class HttpHandler(http.server.BaseHTTPRequestHandler):
    def respond(self) -> None:
        body = self.rfile.read(int(self.headers.get("content-length", 0))).decode()
        headers = {name.lower(): value for name, value in self.headers.items()}
        status = int(Path("status").read_text())
        if self.path == "/small" and len(body) > 2000:
            status = 413
        if status < 300:
            record({"method": self.command, "path": self.path, "headers": headers, "body": body})
        self.send_response(status)
        self.end_headers()
        # Like many error pages, it repeats the request.
        self.wfile.write(f"{self.path} {headers} {body}".encode())

    do_GET = do_POST = do_PUT = respond

    def log_message(self, format: str, *args: Any) -> None:
        pass


class SmtpHandler:
    async def handle_RCPT(self, _server: Any, _session: Any, envelope: Any, address: str, _options: Any) -> str:
        if address.startswith("unknown@"):
            return "550 no such user"
        if address.startswith("full@"):
            return "452 mailbox full"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, _server: Any, _session: Any, envelope: Any) -> str:
        mail = email.message_from_bytes(envelope.content, policy=email.policy.default)
        body = mail.get_content().replace("\r\n", "\n")
        addresses = {"from": envelope.mail_from, "to": envelope.rcpt_tos}
        record({**addresses, "subject": mail["subject"], "body": body, "header_names": mail.keys()})
        return "250 OK"


def http_server() -> tuple[int, Callable[[], None]]:
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), HttpHandler)
    return server.server_port, server.serve_forever


def smtp_server(mode: str, user: str, password: str) -> tuple[int, Callable[[], None]]:
    from aiosmtpd.smtp import SMTP, AuthResult  # type: ignore[import-not-found]

    # The certificate is marked as a CA, as with the default configuration of openssl.
    command = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out ca.pem"
        " -subj /CN=smtp -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:TRUE -config /dev/null"
    )
    subprocess.run(command.split(), check=True, capture_output=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain("ca.pem", "key.pem")

    def authenticate(_server: Any, _session: Any, _envelope: Any, _mechanism: str, data: Any) -> Any:
        return AuthResult(success=(data.login.decode(), data.password.decode()) == (user, password), handled=False)

    def session() -> Any:
        options = {"tls_context": tls, "require_starttls": True} if mode == "starttls" else {"auth_require_tls": False}
        return SMTP(SmtpHandler(), hostname="smtp", authenticator=authenticate, auth_required=True, **options)

    loop = asyncio.new_event_loop()
    server = loop.run_until_complete(loop.create_server(session, "127.0.0.1", 0, ssl=tls if mode == "tls" else None))
    return server.sockets[0].getsockname()[1], loop.run_forever


logging.disable()
warnings.simplefilter("ignore")
port, serve = http_server() if sys.argv[1] == "http" else smtp_server(*sys.argv[1:])
threading.Thread(target=serve, daemon=True).start()
print(port, flush=True)
sys.stdin.read()
