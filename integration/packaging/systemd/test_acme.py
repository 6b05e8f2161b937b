"""ACME in the sandbox of the packaged units, against pebble on the private network."""

import json
import os
import subprocess

from hosts import SUBNET, Container, Lab, run
from wait import until

SERVER = f"{SUBNET}.1"
# A renewal is due after two thirds of this.
LIFETIME_SECONDS = 45
HOME = "/var/lib/quorate/clusterd/acme"
# Its data is the address of the DNS server. The hosts have no curl.
HOOK = r"""#!/bin/bash -e
read -r server
[ ! -w /usr ]
echo "$1 $2" >>~/calls
[ "$1" = add ] && action=set-txt || action=clear-txt
body="{\"host\":\"$2.\",\"value\":\"$3\"}"
request=$(mktemp)
printf 'POST /%s HTTP/1.0\r\nContent-Length: %s\r\n\r\n%s' $action ${#body} "$body" >"$request"
exec 3<>"/dev/tcp/$server/8055"
cat "$request" >&3
grep ' 200 ' <&3
"""


class Acme(Lab):
    def spawn(self, command: str) -> None:
        settings = {"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_WFE_NONCEREJECT": "0", "PEBBLE_AUTHZREUSE": "0"}
        environment = {"PATH": os.environ["PATH"], **settings}
        process = subprocess.Popen(command.split(), cwd=self.work, env=environment, stdout=subprocess.DEVNULL)
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)

    def fetch(self, *arguments: str) -> None:
        """Waits until a request succeeds."""
        command = ["curl", "--fail", "--noproxy", "*", "--max-time", "10", *arguments]
        until(arguments[-1], lambda: subprocess.run(command, cwd=self.work, capture_output=True).returncode == 0)

    def start_pebble(self, host: Container) -> None:
        """The host trusts it, and only web.lab.test resolves to the host."""
        run("ip", "link", "set", "lo", "up")
        request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out pem"
        names = f"-subj /CN=pebble -addext subjectAltName=IP:{SERVER} -addext basicConstraints=CA:FALSE"
        subprocess.run(f"{request} {names}".split(), cwd=self.work, capture_output=True, check=True)
        host.write("/etc/ssl/certs/ca-certificates.crt", (self.work / "pem").read_text())
        config = {
            "listenAddress": f"{SERVER}:14000",
            "managementListenAddress": f"{SERVER}:14001",
            "certificate": "pem",
            "privateKey": "key",
            "httpPort": 80,
            "certificateValidityPeriod": LIFETIME_SECONDS,
        }
        (self.work / "pebble.json").write_text(json.dumps({"pebble": config}))
        self.spawn("pebble-challtestsrv -http01= -https01= -tlsalpn01= -defaultIPv6=")
        self.spawn("pebble -config=pebble.json -dnsserver=127.0.0.1:8053")
        self.fetch("--cacert", "pem", "--output", "root", f"https://{SERVER}:14001/roots/0")
        record = json.dumps({"host": "web.lab.test", "addresses": [host.address]})
        self.fetch("--data", record, f"http://{SERVER}:8055/add-a")

    def verify(self, host: Container) -> None:
        for name in ("web.lab.test", "dns.lab.test"):
            self.fetch("--cacert", "root", "--resolve", f"{name}:8006:{host.address}", f"https://{name}:8006/")

    def test_a_certificate_is_ordered_with_both_challenges_and_renewed_after_a_reboot(self):
        host = Container(1, self.work)
        host.write("/etc/quorate/node.toml", f'name = "{host.name}"\naddress = "{host.address}"\n')
        self.start_pebble(host)
        self.boot(host)
        host.sh("dpkg --install /quorate.deb")
        host.wait_for("pvecm create lab")
        host.write("/root/hook", HOOK)

        host.sh(f"""install -D /root/hook /etc/quorate/acme-hooks/lab; echo {SERVER} >/root/data
            pvenode acme account register default a@lab.test --directory https://{SERVER}:14000/dir --accept-tos
            pvenode acme plugin add dns dns --api lab --validation-delay 0 --data /root/data
            pvenode config set --acmedomain0 web.lab.test --acmedomain1 dns.lab.test,plugin=dns
            pvenode acme cert order""")

        self.assertEqual(host.sh("ss --no-header --listening --tcp sport 80"), "")
        calls = [f"{action} _acme-challenge.dns.lab.test" for action in ("add", "remove")]
        self.assertEqual(host.sh(f"cat {HOME}/calls").splitlines(), calls)
        self.verify(host)

        host.attempt("systemctl reboot")
        until("the reboot", lambda: host.reboots == 1)
        read = "pvecm cfg get nodes/hp1/pveproxy-ssl.pem"
        host.wait_for(f"{read} >/root/old")
        host.wait_for(f"{read} >/root/new; ! cmp /root/old /root/new")
        host.wait_for("cd; pvecm doctor >report || :; grep '^hp1 ' report; ! grep -e ACME_ -e CHECK_ report")
        self.verify(host)
