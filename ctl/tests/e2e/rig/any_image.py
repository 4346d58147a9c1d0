"""Stand-ins for Docker Hub and for `docker build`. Each image is busybox, with a web server at port 80.

Run as a module, this file is the command `docker`.
"""

from __future__ import annotations

import hashlib
import os
import re
import ssl
import sys
import threading
from collections import Counter
from http.server import ThreadingHTTPServer
from pathlib import Path

from rig.box import image, tar
from rig.registry import FILES, SlowRegistry, publish_archive
from rig.world import MACHINE, NAMES, run

REGISTRIES = ["registry-1.docker.io", "ghcr.io"]
# Each of these programs only prints its command line.
PROGRAMS = ["python", "psql", "pg_dump", "pg_isready", "redis-cli", "nginx"]
VOLUMES = {"library/postgres": "/var/lib/postgresql/data", "library/redis": "/data"}


def make_image(files: dict[str, bytes], volume: str = "") -> bytes:
    programs = {f"bin/{name}": f'#!/bin/sh\necho {name} "$@"\n'.encode() for name in PROGRAMS}
    layer = tar({path: (0o755, 0, data) for path, data in (programs | files).items()}, {})
    settings = {"Cmd": ["sh", "-c", "echo listening; exec serve"], "Env": ["LISTEN=80"], "Volumes": {volume: {}} if volume else {}}
    return image("any", settings, layer)


class AnyRegistry(SlowRegistry):
    """Has an image for every name and tag. Its file /release has the tag, and how often `releases` has moved it."""

    pause = 0
    releases: Counter[str] = Counter()

    def do_HEAD(self) -> bytes:
        if asked := re.fullmatch(r"/v2/(.+)/manifests/([^:]+)", self.path):
            name, tag = asked.groups()
            release = f"{tag} {self.releases[name.removeprefix('library/')]}"
            key = f"{name} {release}".replace("/", " ")
            if key not in FILES:
                publish_archive(key, make_image({"release": release.encode(), "name": name.encode()}, VOLUMES.get(name, "")))
            self.path = f"/v2/{name}/manifests/{key}"
        return super().do_HEAD()


def start_registry(work: Path) -> bytes:
    """Returns the certificate that nodes must trust."""
    NAMES.update(dict.fromkeys(REGISTRIES, MACHINE))
    new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 90"
    names = ",".join(f"DNS:{name}" for name in REGISTRIES)
    signed = f"-CA ca.pem -CAkey ca.key -addext subjectAltName={names} -addext basicConstraints=CA:FALSE"
    run(*f"{new} -subj /CN=ca -keyout ca.key -out ca.pem".split(), cwd=work)
    run(*f"{new} -subj /CN=hub -keyout hub.key -out hub.pem {signed}".split(), cwd=work)

    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(work / "hub.pem", work / "hub.key")
    server = ThreadingHTTPServer((MACHINE, 443), AnyRegistry)
    server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return (work / "ca.pem").read_bytes()


def install_docker(folder: Path) -> None:
    """Writes the command `docker` into a folder of the PATH."""
    (folder / "docker").write_text(f"""#!/bin/sh
case $1 in
    version | info | rmi) ;;
    save) cat "$HOME/built.tar" ;;
    build) PYTHONPATH='{Path(__file__).resolve().parents[1]}' exec '{sys.executable}' -B -m rig.any_image "$@" ;;
    *) exit 1 ;;
esac
""")
    (folder / "docker").chmod(0o755)


def build(arguments: list[str]) -> None:
    """Copies the Python files of the context to /app, whatever the Dockerfile says."""
    context = Path(arguments[-1])
    built = make_image({f"app/{path.relative_to(context)}": path.read_bytes() for path in sorted(context.rglob("*.py"))})
    Path(os.environ["HOME"], "built.tar").write_bytes(built)
    Path(arguments[arguments.index("--iidfile") + 1]).write_text(f"sha256:{hashlib.sha256(built).hexdigest()}")


if __name__ == "__main__":
    build(sys.argv[1:])
