"""The program in the random user's containers, and the truth about it, for which Disco is never asked.

/proc shows what runs. Each process also reports its start to a server outside of the cluster, so that even the shortest is seen without
polling. That server is the registry too, and its outages are the failures with an outer cause.
"""

from __future__ import annotations

import hashlib
import json
import platform
import shutil
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from random_stack import Version, role_of
from rig.box import tar
from rig.servers import CGI
from rig.world import MACHINE

OCI = "application/vnd.oci.image."
RUN_EXIT_CODE = 7
APP = f"""#!/bin/sh
mode=$1
report() {{ wget -qO /dev/null "http://{MACHINE}:5000/report/$1/$mode/$NAME/$TAG/$SETTING"; }}
pause() {{ sleep $1 & wait $!; }}
trap '[ -d /data ] && sleep 1; exit 143' TERM
[ $mode = once ] && echo "I am $NAME:$TAG:$SETTING" && exit {RUN_EXIT_CODE}
report start || {{ [ $mode = serve ] || pause 3; exit 1; }}
case $TAG in
    exit) exit 1 ;;
    late) pause 3; exit 1 ;;
    deaf) pause 99999 ;;
    slow) pause 8 ;;
esac
[ $mode = serve ] || {{ report done; exit; }}
httpd -f -p 8080 -h /www &
wait
"""


@dataclass(frozen=True)
class Process:
    pid: int
    mode: str  # `serve`, `job`, `before` for a migration, or `once` for `disco run`
    version: Version
    listens: bool

    @property
    def role(self) -> str:
        return role_of(self.version.name)

    def __repr__(self) -> str:
        return f"{self.version}({self.mode} {self.pid}{', listens' if self.listens else ''})"


@dataclass(frozen=True)
class Report:
    event: str  # `start`, or `done` when a job has succeeded
    mode: str
    version: Version
    running: list[Process]  # at that moment, with the reporter

    @property
    def role(self) -> str:
        return role_of(self.version.name)


def running() -> list[Process]:
    """The main process of each container. A history has a PID namespace of its own, so these are all its own."""
    parents: dict[str, dict[int, int]] = {"app": {}, "httpd": {}}
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, KeyError):
            name, _, rest = (folder / "stat").read_text().partition("(")[2].rpartition(")")
            parents[name][int(folder.name)] = int(rest.split()[1])
    found = []
    for pid, parent in parents["app"].items():
        if parent not in parents["app"]:
            with suppress(OSError, LookupError):
                env = dict(pair.partition("=")[::2] for pair in Path(f"/proc/{pid}/environ").read_text().split("\0"))
                mode = Path(f"/proc/{pid}/cmdline").read_text().split("\0")[2]
                found.append(Process(pid, mode, Version(env["NAME"], env["TAG"], env["SETTING"]), pid in parents["httpd"].values()))
    return found


def layer() -> bytes:
    texts = {"bin/app": APP, "www/index.html": ""}
    for name, script in CGI.items():
        forward = f'page=$(wget -qO- "http://db:8080/cgi-bin/{name}?$QUERY_STRING") && printf "\\r\\n%s\\n" "$page"'
        texts[f"www/cgi-bin/{name}"] = f"#!/bin/sh\nif [ -d /data ]; then {script}; else {forward}; fi\n"
    files = {path: (0o755, 0, text.encode()) for path, text in texts.items()}
    files["bin/busybox"] = (0o755, 0, Path(shutil.which("busybox") or "busybox").read_bytes())
    return tar(files, {f"bin/{applet}": "busybox" for applet in ("cat", "httpd", "sh", "sleep", "sync", "wget")})


class Outside:
    """The registry, which has the app under any name and tag, and the server without which no process can start."""

    def __init__(self) -> None:
        self.reports: list[Report] = []
        self.outages: set[str] = set()  # the roles that are turned away, and `registry`
        self.stalls_once = False
        self.blobs: dict[str, bytes] = {}
        self.layer = self.store("layer.v1.tar", layer())

    def store(self, kind: str, data: bytes) -> dict[str, object]:
        self.blobs[digest_of(data)] = data
        return {"mediaType": OCI + kind, "digest": digest_of(data), "size": len(data)}

    def manifest(self, name: str, tag: str) -> bytes:
        config = {
            "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
            "os": "linux",
            "config": {"Env": ["PATH=/bin", f"IMAGE={name}", f"TAG={tag}"]},
            "rootfs": {"type": "layers", "diff_ids": [self.layer["digest"]]},
        }
        parts = {"config": self.store("config.v1+json", json.dumps(config).encode()), "layers": [self.layer]}
        manifest = json.dumps({"schemaVersion": 2, "mediaType": OCI + "manifest.v1+json", **parts}).encode()
        self.store("manifest.v1+json", manifest)
        return manifest

    def answer(self, path: str) -> tuple[int, bytes]:
        match path.split("/")[1:]:
            case ["report", event, mode, name, tag, setting]:
                self.reports.append(Report(event, mode, Version(name, tag, setting), running()))
                return 503 if event == "start" and role_of(name) in self.outages else 200, b""
            case _ if "registry" in self.outages:
                return 503, b""
            case ["v2", _, _, digest] if digest in self.blobs:
                if self.stalls_once:
                    self.stalls_once = False
                    time.sleep(9)
                return 200, self.blobs[digest]
            case ["v2", name, "manifests", tag] if tag != "missing":
                return 200, self.manifest(name, tag)
        return 200 if path == "/v2/" else 404, b""

    def listen(self) -> ThreadingHTTPServer:
        """Serves in the network namespace of the calling thread."""
        answer = self.answer

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_HEAD(self) -> bytes:
                status, body = answer(self.path)
                self.send_response_only(status)
                self.send_header("Content-Type", OCI + "manifest.v1+json")
                self.send_header("Content-Length", str(len(body)))
                self.send_header("Docker-Content-Digest", digest_of(body))
                self.end_headers()
                return body

            def do_GET(self) -> None:
                self.wfile.write(self.do_HEAD())

            def log_message(self, format: str, *arguments: object) -> None:
                """Each client tries TLS first, which would fill the log."""

            def handle(self) -> None:
                # Callers are killed all the time.
                with suppress(ConnectionError):
                    super().handle()

        server = ThreadingHTTPServer(("", 5000), Handler)
        threading.Thread(target=server.serve_forever, args=[0.5], daemon=True).start()
        return server


def digest_of(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"
