"""Debian's slapd and Glewlwyd, an OpenID provider, each with a private configuration."""

import contextlib
import http.client
import json
import socket
import sqlite3
import subprocess
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

from nodes import run
from wait import PATIENCE_SECONDS, until

PASSWORD = "provider's pässword"
CLIENT_KEY = "the-client-key"
BASE = "dc=example,dc=org"


def free_port(address: str = "127.0.0.1") -> int:
    """A TCP port that is unused now."""
    with socket.create_server((address, 0)) as probe:
        return int(probe.getsockname()[1])


def serve(undo: contextlib.ExitStack, address: str, port: int, *command: str) -> None:
    """Runs a server until `undo` closes, and waits until it listens."""
    process = undo.enter_context(subprocess.Popen(command))
    undo.callback(process.kill)

    def listens() -> bool:
        assert process.poll() is None, f"{command[0]} has exited"
        with socket.socket() as probe:
            return probe.connect_ex((address, port)) == 0

    until(f"{command[0]} listens", listens)


def person(name: str, more: str = "") -> str:
    """The LDIF of a user."""
    return f"dn: uid={name},{BASE}\nobjectClass: inetOrgPerson\ncn: {name}\nsn: Doe\nuserPassword: {PASSWORD}\n{more}\n"


def group(name: str, *members: str) -> str:
    """The LDIF of a group."""
    return f"dn: cn={name},{BASE}\nobjectClass: groupOfNames\n" + "".join(f"member: uid={m},{BASE}\n" for m in members)


class Directory:
    """slapd on loopback. Searches need a bind; `reader` gets all pages, and any other user two entries."""

    def __init__(self, undo: contextlib.ExitStack, home: Path, entries: list[str]) -> None:
        home.mkdir()
        self.ca = home / "cert.pem"
        request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=slapd"
        extensions = "-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
        run(*request.split(), *extensions.split(), "-keyout", home / "key.pem", "-out", self.ca)
        (home / "slapd.conf").write_text(f"""
include /etc/ldap/schema/core.schema
include /etc/ldap/schema/cosine.schema
include /etc/ldap/schema/inetorgperson.schema
modulepath /usr/lib/ldap
moduleload back_mdb
loglevel 0
allow bind_anon_dn
TLSCertificateFile {self.ca}
TLSCertificateKeyFile {home}/key.pem
database mdb
maxsize 100000000
suffix {BASE}
directory {home}
limits dn.exact="uid=reader,{BASE}" size=200 size.prtotal=unlimited
limits users size=2
access to * by users read by anonymous auth
""")
        top = f"dn: {BASE}\nobjectClass: domain\n"
        run("/usr/sbin/slapadd", "-q", "-f", home / "slapd.conf", stdin="\n".join([top, person("reader"), *entries]))
        self.port, self.tls_port = free_port(), free_port()
        urls = f"ldap://127.0.0.1:{self.port} ldaps://127.0.0.1:{self.tls_port}"
        serve(undo, "127.0.0.1", self.tls_port, "/usr/sbin/slapd", "-d0", "-f", f"{home}/slapd.conf", "-h", urls)


class OpenId:
    """Glewlwyd with the client `quorate`, which must use PKCE. The claim `groups` lists a user's groups."""

    def __init__(
        self, undo: contextlib.ExitStack, home: Path, redirects: list[str], address: str = "127.0.0.1"
    ) -> None:
        home.mkdir()
        self.address, self.port = address, free_port(address)
        self.origin = f"http://{address}:{self.port}"
        self.issuer = f"{self.origin}/api/oidc"
        schema = Path("/usr/share/dbconfig-common/data/glewlwyd/install/sqlite3").read_text()
        with contextlib.closing(sqlite3.connect(home / "db")) as database:
            database.executescript(f"PRAGMA synchronous=OFF; {schema}")
        (home / "none").mkdir()
        (home / "login.html").write_text("<title>Provider</title>The provider's login")
        (home / "conf").write_text(f"""
port={self.port}
bind_address="{address}"
external_url="{self.origin}"
api_prefix="api"
login_url="login.html"
static_files_path="{home}/"
static_files_mime_types=({{extension=".html" mime_type="text/html"}})
log_mode="file"
log_file="{home}/log"
log_level="DEBUG"
cookie_secure=0
user_module_path="/usr/lib/glewlwyd/user"
user_middleware_module_path="{home}/none"
client_module_path="/usr/lib/glewlwyd/client"
user_auth_scheme_module_path="/usr/lib/glewlwyd/scheme"
plugin_module_path="/usr/lib/glewlwyd/plugin"
database={{type="sqlite3" path="{home}/db"}}
""")
        serve(undo, address, self.port, "glewlwyd", f"--config-file={home}/conf")
        self.admin = self.session("admin", "password")
        self.sessions: dict[str, str] = {}
        for kind in ("user", "client"):
            module = json.loads(self.call(f"GET /api/mod/{kind}/database", self.admin)[1])
            module["parameters"]["pbkdf2-iterations"] = 10
            module["parameters"]["data-format"]["groups"] = {"multiple": True, "read": True, "write": True}
            self.call(f"PUT /api/mod/{kind}/database", self.admin, module)
            self.call(f"PUT /api/mod/{kind}/database/reset", self.admin)
        key = run("openssl", "genrsa", "2048")
        claims = {"preferred_username": "username", "groups": "groups"}
        parameters = {
            "iss": self.issuer,
            "jwt-type": "rsa",
            "jwt-key-size": "256",
            "key": key,
            "cert": run("openssl", "rsa", "-pubout", stdin=key),
            "auth-type-code-enabled": True,
            "access-token-duration": 3600,
            "code-duration": 600,
            "pkce-allowed": True,
            "pkce-required": True,
            "oauth-as-iss-id": True,
            "email-claim": "mandatory",
            "claims": [{"name": name, "user-property": of, "mandatory": True} for name, of in claims.items()],
        }
        self.call("POST /api/mod/plugin/", self.admin, {"module": "oidc", "name": "oidc", "parameters": parameters})
        client = {
            "client_id": "quorate",
            "confidential": True,
            "password": CLIENT_KEY,
            "redirect_uri": redirects,
            "authorization_type": ["code"],
            "token_endpoint_auth_method": ["client_secret_basic"],
        }
        self.call("POST /api/client/", self.admin, client)

    def call(self, line: str, cookie: str, body: object = None) -> tuple[http.client.HTTPMessage, bytes]:
        """The headers and the body of a successful response."""
        method, path = line.split()
        with contextlib.closing(http.client.HTTPConnection(self.address, self.port, PATIENCE_SECONDS)) as connection:
            headers = {"Cookie": cookie, "Content-Type": "application/json"}
            connection.request(method, path, json.dumps(body) if body else None, headers)
            response = connection.getresponse()
            assert response.status < 400, (line, response.status, response.read())
            return response.headers, response.read()

    def session(self, user: str, password: str) -> str:
        """Logs in, and returns the cookie."""
        headers, _ = self.call("POST /api/auth/", "", {"username": user, "password": password})
        return headers["Set-Cookie"].split(";")[0]

    def put_user(self, name: str, *groups: str) -> None:
        """Adds or changes a user, who is logged in and has given its consent."""
        user = {"username": name, "password": PASSWORD, "email": "a@example.org", "scope": ["openid"], "groups": groups}
        self.call(f"PUT /api/user/{name}" if name in self.sessions else "POST /api/user/", self.admin, user)
        self.sessions[name] = self.session(name, PASSWORD)
        self.call("PUT /api/auth/grant/quorate", self.sessions[name], {"scope": "openid"})

    def authorize(self, user: str, url: str) -> str:
        """Visits an authorization URL as this user, and returns the URL of the redirect."""
        return self.call(f"GET {url.removeprefix(self.origin)}&g_continue", self.sessions[user])[0]["Location"]


def query(url: str) -> dict[str, str]:
    """The parameters of a URL."""
    return dict(parse_qsl(urlsplit(url).query))
