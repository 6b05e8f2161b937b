"""What the nodes find on their hosts: packages for the real apt, and a trust store. run-tests sets their paths."""

from pathlib import Path

from cluster import CLUSTER, LAB
from nodes import run

APT = LAB / "apt"


def write(path: Path, text: str, mode: int = 0o644) -> Path:
    """Creates a file and its directories."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(mode)
    return path


def self_signed(stem: str, subject: str, name: str) -> tuple[Path, Path]:
    """Creates a server's certificate and key. `name` is such as `DNS:hp1`."""
    certificate, key = LAB / f"{stem}.pem", LAB / f"{stem}.key"
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90"
    extensions = ("-addext", f"subjectAltName={name}", "-addext", "basicConstraints=CA:FALSE")
    run(*request.split(), *extensions, "-subj", f"/CN={subject}", "-out", certificate, "-keyout", key)
    return certificate, key


def prepare_hosts() -> None:
    """Makes one update pending, and creates the certificate for servers on the browser's host."""
    self_signed("trust", "desk", f"IP:{CLUSTER.address('desk')}")
    for name in ("var/lib/apt/lists/partial", "var/cache/apt/archives/partial", "etc/apt/apt.conf.d"):
        (APT / name).mkdir(parents=True)
    package = "Package: editor\nArchitecture: all\nDescription: edits <mark-up>\n"
    write(APT / "apt.conf", f'Dir "{APT}/";\nDir::State::status "{APT}/status";\n')
    write(APT / "status", f"{package}Version: 1.0\nStatus: install ok installed\n")
    write(APT / "repository/Packages", f"{package}Version: 1.1\nFilename: editor.deb\nSize: 1\n")
    write(APT / "etc/apt/sources.list", f"deb [trusted=yes] copy:{APT}/repository ./\n")
    run("apt-get", "update", "-oAPT::Sandbox::User=", APT_CONFIG=str(APT / "apt.conf"))
