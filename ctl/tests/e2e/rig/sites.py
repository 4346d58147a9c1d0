"""What the test and the benchmark of the ingress share: a cluster with a certificate, other proxies, and simple visitors."""

from __future__ import annotations

import json
import os
import re
import resource
import select
import socket
import ssl
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rig.engines import Disco
from rig.scene import becomes, processes, same
from rig.world import PATIENCE, Failed, run, start

TOOLS = Path(os.environ.get("DISCO_TOOLS") or Path.home() / ".cache/disco/tools").resolve()
DOMAIN = "site.test"
# The example of RFC 6455, 1.3.
WEBSOCKET_KEY, WEBSOCKET_PROOF = "dGhlIHNhbXBsZSBub25jZQ==", "s3pPLMBiTxaQ9kYGzzhZRbK+xOo="
UPGRADE = f"Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {WEBSOCKET_KEY}\r\n"
FILES_MAX = min(resource.getrlimit(resource.RLIMIT_NOFILE)[1], 65536)


@dataclass
class Front:
    """Where visitors arrive at 127.0.0.1, and the processes that serve them."""

    http: int
    https: int
    pids: list[int]


def instance(pid: int) -> str:
    """The instance that a `discod` belongs to. Each has the program in its own folder."""
    return Path(f"/proc/{pid}/exe").readlink().parent.name


def proc(pid: int, file: str, field: str) -> str:
    return re.search(rf"^{field}:\s*(\S+)", Path(f"/proc/{pid}/{file}").read_text(), re.M)[1]


def listening(pid: int) -> list[int]:
    return sorted(int(line.split()[3].rsplit(":")[-1]) for line in run("ss", "-Hltnp").splitlines() if f"pid={pid}," in line)


class Sites(Disco):
    """A cluster whose secret `site` is a certificate for all names in DOMAIN."""

    def __init__(self, stack: ExitStack, work: Path, nodes: int) -> None:
        resource.setrlimit(resource.RLIMIT_NOFILE, (FILES_MAX, FILES_MAX))
        super().__init__(stack, work, nodes)
        self.work, self.home, self.pem = work, work / "cluster", work / "site.pem"
        self.head = (self.home / "cluster.js").read_text()
        request = f"""req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 90 -subj /CN={DOMAIN} -keyout {work}/site.key
            -addext subjectAltName=DNS:*.{DOMAIN} -addext basicConstraints=critical,CA:FALSE"""
        self.pem.write_text(run("openssl", *request.split()) + (work / "site.key").read_text())
        self.disco(self.home, "secret", "set", "site", stdin=self.pem.read_bytes())
        self.tls = {protocol: ssl.create_default_context(cafile=self.pem) for protocol in ("http/1.1", "h2")}
        for protocol, context in self.tls.items():
            context.set_alpn_protocols([protocol])

    def apply(self, services: dict[str, str], settings: str = "") -> None:
        lines = "".join(f'  cluster.service("{name}", {{ {fields} }});\n' for name, fields in services.items())
        head = self.head.replace("new Cluster({", f"new Cluster({{ {settings}")
        (self.home / "cluster.js").write_text(f"{head}export function configure(cluster) {{\n{lines}}}\n")
        self.disco(self.home, "apply", "--yes")

    def tasks(self, service: str) -> list[dict[str, Any]]:
        return next(each["tasks"] for each in json.loads(self.disco(self.home, "service", "ls", "--json")) if each["name"] == service)

    def fronts(self, service: str) -> list[Front]:
        """The ingress of each node; first that on the node of this service's task."""
        instances = {node["id"]: node["instance"] for node in json.loads(self.disco(self.home, "node", "ls", "--json"))}
        near = instances[self.tasks(service)[0]["node"]]
        becomes("ports for clients", lambda: [len(listening(pid)) for pid in processes(self.work, "ingress")], [2] * self.nodes)
        pids = sorted(processes(self.work, "ingress"), key=lambda pid: instance(pid) != near)
        return [Front(*sorted(listening(pid), key=lambda port: 80 < port < 8880), [pid]) for pid in pids]

    def connect(self, port: int, site: str, source: str = "127.0.0.1", protocol: str = "http/1.1") -> ssl.SSLSocket:
        plain = socket.create_connection(("127.0.0.1", port), PATIENCE, (source, 0))
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return self.tls[protocol].wrap_socket(plain, server_hostname=f"{site}.{DOMAIN}")


def ask(visitor: ssl.SSLSocket, path: str = "/", headers: str = "") -> tuple[int, bytes]:
    """Sends a GET. Returns the status, and what has arrived of the body together with the head."""
    visitor.sendall(f"GET {path} HTTP/1.1\r\nHost: {visitor.server_hostname}\r\n{headers}\r\n".encode())
    head, body = read_until(visitor, b"\r\n\r\n").split(b"\r\n\r\n", 1)
    return int(head.split()[1]), body


def read_until(visitor: socket.socket, mark: bytes, got: bytes = b"") -> bytes:
    while mark not in got:
        if not (more := visitor.recv(16384)):
            raise Failed(f"the connection has closed before {mark}, after {got[-300:]}")
        got += more
    return got


def closed(visitors: list[ssl.SSLSocket]) -> int:
    watch = select.poll()
    for visitor in visitors:
        watch.register(visitor, select.POLLRDHUP)
    return len(watch.poll(0))


def source(number: int) -> str:
    """One of 200 addresses for visitors."""
    return f"127.9.0.{1 + number % 200}"


def h2load(port: int, url: str, count: int, *flags: str) -> None:
    said = run("h2load", f"--connect-to=127.0.0.1:{port}", "-n", str(count), *flags, url)
    same(f"answers to h2load {' '.join(flags)} {url} at {port}", re.findall(r"(\d+) (?:succeeded|2xx)", said), [str(count)] * 2)


def nginx_settings(folder: Path | str, servers: str) -> str:
    temporary = "".join(f"{kind}_temp_path {folder}/nginx-{kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    # nginx reserves memory for each of `worker_connections` when it starts.
    return f"""daemon off; master_process off; user root; pid {folder}/nginx.pid; error_log stderr;
        events {{ worker_connections 22000; }}
        http {{ access_log off; keepalive_requests 100000000; keepalive_timeout 300s; {temporary} {servers} }}"""


def start_front(stack: ExitStack, work: Path, port: int, settings: str, *command: str) -> Front:
    """Starts a proxy that has HTTP at `port`, and HTTPS at the next one. The file with its settings is the last argument."""
    file, log = work / f"{port}.conf", work / f"{port}.log"
    file.write_text(settings)
    process = start(stack, *command, file, log=log)
    stack.callback(process.kill)
    becomes(f"{command[0]} listens", lambda: process.poll() is not None or {port, port + 1} <= set(listening(process.pid)))
    if process.poll() is not None:
        raise Failed(log.read_text())
    return Front(port, port + 1, [process.pid])


def nginx(stack: ExitStack, work: Path, port: int, target: str, scheme: str = "http", more: str = "") -> Front:
    servers = f"""upstream up {{ server {target}; keepalive 2000; keepalive_requests 100000000; }}
        map $http_upgrade $connection_kind {{ default upgrade; '' ''; }}
        server {{
            listen 127.0.0.1:{port} backlog=4096; listen 127.0.0.1:{port + 1} ssl http2 backlog=4096;
            ssl_certificate {work}/site.pem; ssl_certificate_key {work}/site.pem; ssl_protocols TLSv1.3; {more}
            location / {{
                proxy_pass {scheme}://up; proxy_ssl_protocols TLSv1.3; proxy_http_version 1.1; proxy_buffering off; proxy_read_timeout 300s;
                proxy_buffer_size 16k; proxy_buffers 4 16k; client_max_body_size 0;
                proxy_set_header Host $host; proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection $connection_kind;
                proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for; proxy_set_header X-Forwarded-Proto $scheme;
                proxy_set_header X-Forwarded-Host $host;
            }}
        }}"""
    return start_front(stack, work, port, nginx_settings(work, servers), "nginx", "-e", "stderr", "-c")


def haproxy(stack: ExitStack, work: Path, port: int, sections: str) -> Front:
    settings = f"""global\n nbthread 1\n maxconn 11000\n no strict-limits
        defaults\n timeout client 300s\n timeout server 300s\n timeout connect 60s\n{sections}\n"""
    return start_front(stack, work, port, settings, "haproxy", "-db", "-f")
