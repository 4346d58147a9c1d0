"""Stand-ins for the services that the manual uses: Docker Hub, Let's Encrypt, S3 and APIs. Only the test's own network reaches them."""

from __future__ import annotations

import json
import ssl
import threading
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import NamedTuple
from urllib.request import Request, urlopen

from rig.forge import STORE, Forge
from rig.sites import TOOLS, nginx_settings
from rig.world import MACHINE, NAMES, PATIENCE, ROOT

ACME, S3 = f"https://{MACHINE}:14000/dir", "http://127.0.0.1:9000"
PYTHON = TOOLS / "cloud/venv/bin/python"  # has moto and PyYAML
MOTO = f"""import sys
sys.path.append("{ROOT}/scripts/cloud")
from buckets import strict
from moto.server import create_backend_app
from werkzeug.serving import make_server
make_server("127.0.0.1", 9000, strict(create_backend_app("s3")), threaded=True).serve_forever()"""


def start_hub(forge: Forge) -> Path:
    """Gives the forge's registry the name of Docker Hub. Returns the certificate that nodes must trust."""
    name, at = "registry-1.docker.io", forge.folder
    NAMES[name] = MACHINE
    authority = forge.certify("hub", f"DNS:{name}")
    server = f"""server {{ listen {MACHINE}:443 ssl; ssl_certificate {at}/hub.pem; ssl_certificate_key {at}/hub.key;
        location / {{ proxy_pass http://{STORE}; }} }}"""
    (at / "hub").mkdir()
    (at / "hub.conf").write_text(nginx_settings(at / "hub", server))
    forge.serve(443, "nginx", "-e", "stderr", "-c", at / "hub.conf")
    return authority


def start_pebble(forge: Forge) -> tuple[str, str]:
    """Returns the value for the option `certificates`, and the certificate that browsers must trust."""
    at, root = forge.folder, forge.certify("acme")
    settings = {"listenAddress": f"{MACHINE}:14000", "managementListenAddress": f"{MACHINE}:15000", "httpPort": 80, "tlsPort": 443}
    settings |= {"certificate": f"{at}/acme.pem", "privateKey": f"{at}/acme.key", "certificateValidityPeriod": 90 * 86400}
    (at / "pebble.json").write_text(json.dumps({"pebble": settings}))
    forge.serve(15000, "env", "PEBBLE_VA_NOSLEEP=1", "pebble", "-config", at / "pebble.json", "-dnsserver", f"{MACHINE}:53")
    with urlopen(f"https://{MACHINE}:15000/roots/0", context=ssl.create_default_context(cafile=root), timeout=PATIENCE) as answer:
        return json.dumps({"url": ACME, "root": root.read_text()}), answer.read().decode()


def start_bucket(forge: Forge) -> None:
    """Makes `my-bucket`, which takes any key."""
    forge.serve(9000, PYTHON, "-B", "-c", MOTO)
    urlopen(Request(f"{S3}/my-bucket", method="PUT"), timeout=PATIENCE).close()


class Call(NamedTuple):
    method: str
    path: str
    authorization: str
    body: str


def start_api(name: str, answer: Callable[[Call], tuple[int, object]]) -> None:
    """Serves JSON at http://NAME:8000, one call at a time. It has no TLS, because a script's `fetch` trusts only public authorities."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = self.rfile.read(int(self.headers.get("content-length", 0))).decode()
            status, value = answer(Call(self.command, self.path, self.headers.get("authorization", ""), body))
            self.send_response_only(status)
            self.send_header("content-type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(value).encode())

        do_POST = do_PUT = do_DELETE = do_GET

    NAMES[name] = MACHINE
    threading.Thread(target=HTTPServer((MACHINE, 8000), Handler).serve_forever, daemon=True).start()
