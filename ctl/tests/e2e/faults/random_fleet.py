"""The random user's form `servers`: one to three servers, a service for each kind of tie, and the promises about them.

The truth comes from /proc: on which server each task runs, and which files it sees. random_fleet_steps.py has the steps.
"""

from __future__ import annotations

import json
import os
import time
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from random_site import Form, Site
from rig.servers import Server
from rig.witness import get
from rig.world import COMMAND_SECONDS, PATIENCE, Failed, eventually, has_panic

SERVICES: dict[str, dict[str, Any]] = {
    "plain": {"volumes": ["/etc/localtime:/etc/localtime:ro"], "ports": ["8081:80"], "command": "httpd -f -h /www"},
    "volume": {"volumes": ["data:/data"]},
    "written": {"volumes": ["/srv/written:/data"]},
    "replicas": {"volumes": ["/srv/replicas:/data"], "deploy": {"replicas": 2}},
    "folder": {"volumes": ["/srv/folder:/photos:ro"]},
    "both": {"volumes": ["index:/data", "/srv/folder:/photos:ro"]},
    "socket": {"volumes": ["/run/hostdb:/hostdb:ro"]},
    "network": {"network_mode": "host"},
    "gateway": {"extra_hosts": ["host.docker.internal:host-gateway"]},
}
VOLUMES = {"volume": "app-data", "both": "app-index", "written": "/srv/written"}
WRITERS = {*VOLUMES, "replicas"}
READERS = {"folder", "both"}
OF_HOST = {"socket", "network", "gateway"}


class Alarm(Failed):
    """`RULE: what was seen`. It ends the history, because later steps could not tell where the data should be."""


@dataclass(frozen=True)
class Task:
    service: str
    release: str
    server: str
    pid: int

    def path(self, inner: str) -> Path:
        return Path(f"/proc/{self.pid}/root/{inner}")


class Fleet(Site):
    def __init__(self, stack: ExitStack, work: Path) -> None:
        super().__init__(stack, work, Form(is_compose=True, servers=0))
        self.services = {"plain"}
        self.release = 0
        self.pins: dict[str, str] = {}  # the option `place.node`
        self.hosts: dict[str, str] = {}  # the server on which each service of OF_HOST must stay
        self.written: dict[str, set[str]] = {name: set() for name in WRITERS}
        photos = self.add().home / "srv/folder"
        photos.mkdir()
        (photos / "photo").touch()
        self.first_login = work / "login"
        self.first_login.write_text(self.lan.disco("ca", "issue", "-", "--name", "ci"))

    @property
    def servers(self) -> list[Server]:
        """Those that are on."""
        return [server for server in self.machines if server.serves]

    def add(self) -> Server:
        server = self.lan.add(1000)
        self.registries[server.name] = self.registry_on(server)
        self.await_node(server)
        return server

    def await_node(self, machine: Server) -> None:
        self.lan.wait_for(machine)
        machine.run("sh", "-c", "mkdir -p /run/hostdb; touch /run/hostdb/socket")

    def tasks(self, *services: str) -> set[Task]:
        """Of these services, or of all."""
        found = set()
        for server in self.servers:
            pids = [server.first_pid()]
            for pid in pids:
                with suppress(OSError):
                    env = dict(pair.partition("=")[::2] for pair in Path(f"/proc/{pid}/environ").read_text("latin-1").split("\0"))
                    if "RELEASE" in env:
                        found.add(Task(env["NAME"], env["RELEASE"], server.name, pid))
                        continue
                    for children in Path(f"/proc/{pid}/task").glob("*/children"):
                        with suppress(OSError):
                            pids += map(int, children.read_text().split())
        return {task for task in found if task.service in services or not services}

    def services_on(self, server: Server) -> set[str]:
        return {task.service for task in self.tasks() if task.server == server.name}

    def disco(self, line: str) -> tuple[int, str]:
        command = self.spawn(line.split())
        said = command.communicate(timeout=COMMAND_SECONDS)[0]
        print(f"    $ disco {line} [{command.returncode}]", *said.splitlines(), sep="\n    | ")
        if has_panic(said) or command.returncode < 0:
            raise Alarm(f"panic: disco {line}")
        return command.returncode, said

    def must(self, line: str) -> str:
        code, said = self.disco(line)
        if code:
            raise Alarm(f"fails: disco {line}: {' '.join(said.split())[-400:]}")
        return said

    def attempt(self, line: str) -> bool:
        """A move either succeeds, or is refused before anything stops."""
        before = self.tasks(*WRITERS, *OF_HOST)
        code, _ = self.disco(line)
        if code and (stopped := before - self.tasks()):
            raise Alarm(f"refusal-stops: disco {line}: {stopped}")
        if not code and (missing := self.missing(self.services - {"plain"})):
            raise Alarm(f"false-success: disco {line}: {missing} do not run")
        return not code

    def deploy(self) -> None:
        services = {}
        for name in sorted(self.services):
            options = {"image": "127.0.0.1:5000/app:1", "command": "sleep 99999", "stop_signal": "SIGKILL", "restart": "unless-stopped"}
            own = {"environment": {"NAME": name, "RELEASE": str(self.release)}, **SERVICES[name]}
            place = {"place": {"node": self.pins[name]}} if name in self.pins else {}
            services[name] = options | own | {"x-disco": {"health": {"grace": "100ms"}, **place}}
        (self.folder / "compose.yaml").write_text(json.dumps({"name": "app", "services": services, "volumes": {"data": {}, "index": {}}}))
        script = 'import app from "./compose.yaml";\nexport function configure(cluster) { cluster.stack(app); }\n'
        (self.folder / "cluster.js").write_text(script + self.lan.init())
        self.must("up -d --yes")
        # `plain` may be on its way home.
        if missing := self.missing(self.services - {"plain"}):
            raise Alarm(f"false-success: disco up: {missing} do not run")
        self.check_ties()

    def missing(self, services: Iterable[str]) -> set[str]:
        counts = Counter(task.service for task in self.tasks() if task.release == str(self.release))
        return {name for name in services if counts[name] < (2 if name == "replicas" else 1)}

    def check_ties(self) -> None:
        for task in self.tasks():
            if task.service in OF_HOST and self.hosts.setdefault(task.service, task.server) != task.server:
                raise Alarm(f"leaves-host: {task} needs {self.hosts[task.service]}")
            # The task may end meanwhile.
            with suppress(OSError):
                if task.service in READERS and not os.listdir(task.path("photos")):
                    raise Alarm(f"empty-folder: {task}")
                if task.service in WRITERS and (lost := self.written[task.service] - set(os.listdir(task.path("data")))):
                    raise Alarm(f"lost-files: {task} lacks {len(lost)} of {len(self.written[task.service])}")

    def write_files(self) -> None:
        for task in self.tasks(*WRITERS):
            name = str(time.monotonic_ns())
            with task.path(f"data/{name}").open("w") as file:
                os.fsync(file)
            self.written[task.service].add(name)

    def until_none(self, rule: str, faults: Callable[[], object]) -> None:
        """The ties must hold all that time."""
        began = time.monotonic()
        while found := faults():
            self.check_ties()
            waited = time.monotonic() - began
            if waited > PATIENCE:
                raise Alarm(f"{rule}: {found}")
            time.sleep(min(0.2 + waited / 10, 1))
        self.check_ties()

    def unrest(self) -> object:
        status = self.ask("status")
        if not status or "nodes" not in status:
            return "no status"
        nodes = [node for node in status["nodes"] if node["state"] != "left"]
        if {node["name"] for node in nodes} != {server.name for server in self.servers}:
            return f"the nodes are {[node['name'] for node in nodes]}"
        if len(nodes) == 3 and any(node["role"] != "manager" for node in nodes):
            return "not all three are managers"
        return status["problems"] or [one["name"] for one in status["services"] if one["condition"]["state"] != "ready"]

    def judge(self) -> None:
        """Each step leaves all servers on, so all must become well."""
        self.until_none("does-not-run", lambda: self.missing(self.services))
        self.until_none("no-rest", self.unrest)
        for server in self.servers:
            if not eventually(lambda at=server.address: get(f"{at}:8081") is not None):
                raise Alarm(f"port-closed: at {server.name}")
        self.write_files()
        self.check_ties()
