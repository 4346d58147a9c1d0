"""What the scenes of `ship` get: a cluster with the builder image and a forge, a project in it, and a visitor."""

from __future__ import annotations

import http.client
import json
import os
import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from rig.box import image
from rig.forge import LOGIN, PRIVATE_REGISTRY, REGISTRY, Forge, Repo, write_files
from rig.power import kill_together, programs_of
from rig.scene import Scene, becomes, outcome, processes, report
from rig.sites import DOMAIN, Sites, listening
from rig.world import ROOT, Failed, programs, run

__all__ = ["BASE", "LOGIN", "PRIVATE_REGISTRY", "REGISTRY", "Repo", "Ship", "Yard"]
BASE = f"{REGISTRY}/box:latest"


class Yard(Sites):
    """The nodes trust the forge's registry, but not its git server."""

    def __init__(self, stack: ExitStack, work: Path, nodes: int) -> None:
        self.forge = Forge(stack, work)
        self.forge.publish("box:latest", image("box", {}))
        run("mount", "--bind", self.forge.registry_ca, "/etc/ssl/certs/ca-certificates.crt")
        for name in ("SSL_CERT_FILE", "SSL_CERT_DIR"):
            os.environ.pop(name, None)
        run("strip", "-o", work / "disco", programs() / "disco")
        run(ROOT / "scripts/builder-image", "--disco", work / "disco", "--out", work / "builder")
        os.environ.update(DISCO_BUILDER=str(work / "builder"))
        super().__init__(stack, work, nodes)
        self.lines: dict[str, str] = {}
        self.lock, self.port = threading.Lock(), 0

    def admin(self, owner: str, lines: str) -> str:
        """Replaces this owner's lines in configure() of the first project."""
        with self.lock:
            wanted = {**self.lines, owner: lines}
            body = "\n".join(wanted.values())
            (self.home / "cluster.js").write_text(f"{self.head}export function configure(cluster) {{\n{body}\n}}\n")
            said = run(self.program, "apply", "--yes", cwd=self.home, errors=True)
            self.lines = wanted
            return said

    def node_list(self) -> list[dict[str, Any]]:
        return json.loads(self.disco(self.home, "node", "ls", "--json"))

    def kill(self, node: dict[str, Any]) -> None:
        """Kills the processes of this node, and all that they have started."""
        kill_together(list(programs_of(self.home / ".disco/instances" / node["instance"])))
        self.port = 0

    def mend(self) -> None:
        """Starts the nodes again that a scene has killed."""
        self.disco(self.home, "bootstrap", "--yes")
        becomes("the nodes", lambda: [(node["state"], node["role"]) for node in self.node_list()], [("ready", "manager")] * self.nodes)

    def https_port(self) -> int:
        if not self.port:
            self.port = min((port for pid in processes(self.work, "ingress") for port in listening(pid) if 80 < port < 8880), default=0)
        if not self.port:
            raise Failed("no node has a port for visitors")
        return self.port

    def request(self, site: str, path: str = "/", method: str = "GET", body: str | None = None) -> tuple[int, str]:
        try:
            with closing(http.client.HTTPConnection(f"{site}.{DOMAIN}")) as connection:
                connection.sock = self.connect(self.https_port(), site)
                connection.request(method, path, body)
                answer = connection.getresponse()
                return answer.status, answer.read().decode()
        except (OSError, http.client.HTTPException) as error:
            self.port = 0
            raise Failed(repr(error)) from error


@dataclass
class Visits:
    count: int = 0
    failures: list[str] = field(default_factory=list)
    pages: set[str] = field(default_factory=set)


class Ship(Scene):
    """One project of the cluster, which is removed when the stack is closed."""

    cluster: Yard

    def __init__(self, cluster: Yard, project: str, stack: ExitStack) -> None:
        super().__init__(cluster, cluster.work / project)
        self.project, self.stack, self.repos, self.has_certificate = project, stack, 0, False
        # A scene may never have made its project.
        stack.callback(outcome, lambda: cluster.disco(cluster.home, "project", "rm", project, "--yes"))
        stack.callback(lambda: cluster.lines.get(project) and self.admin(""))

    def background(self, *words: str, **env: str) -> Future[str]:
        return self.stack.enter_context(ThreadPoolExecutor(1)).submit(self.disco, *words, **env)

    def files(self, files: dict[str, str]) -> None:
        write_files(self.folder, files)

    def script(self, body: str) -> str:
        return f'export const project = "{self.project}";\nexport function configure(cluster) {{\n{body}\n}}\n'

    def apply(self, body: str, *flags: str, **env: str) -> str:
        self.files({"cluster.js": self.script(body)})
        return self.disco("apply", "--yes", *flags, **env)

    def admin(self, lines: str) -> str:
        return self.cluster.admin(self.project, lines)

    def secret(self, name: str, value: str) -> None:
        """Sets a secret of the first project."""
        self.cluster.disco(self.cluster.home, "secret", "set", name, stdin=value.encode())

    def own_secret(self, name: str, value: str) -> None:
        self.cluster.disco(self.folder, "secret", "set", name, stdin=value.encode())

    def repo(self) -> Repo:
        self.repos += 1
        return Repo(self.cluster.forge, f"{self.project}-{self.repos}")

    def service(self, name: str) -> dict[str, Any]:
        if not (service := self.cluster.services(self.folder).get(f"{self.project}/{name}")):
            raise Failed(f"there is no service {name}")
        return service

    def problems(self) -> list[Any]:
        return report(self.cluster.program, self.folder)["problems"]

    def public(self) -> str:
        """The option that makes a service the site of `page`."""
        if not self.has_certificate:
            self.own_secret("site", self.cluster.pem.read_text())
            self.has_certificate = True
        return f'public: {{ names: ["{self.project}.{DOMAIN}"], certificate: secret("site") }}'

    def page(self, path: str = "/") -> str:
        status, body = self.cluster.request(self.project, path)
        if status != 200:
            raise Failed(f"{status}: {body[:200]}")
        return body

    def first_page(self, path: str = "/") -> str:
        """A node starts its ingress, and learns of a new site, a moment after the service runs."""
        becomes(f"the site has {path}", lambda: self.page(path) is not None)
        return self.page(path)

    @contextmanager
    def visitor(self, path: str = "/") -> Iterator[Visits]:
        """Asks for the page up to 20 times a second, each time on a new connection. No request may fail."""
        self.first_page(path)
        visits, over = Visits(), threading.Event()

        def visit() -> None:
            while not visits.count or not over.wait(0.05):
                visits.count += 1
                try:
                    visits.pages.add(self.page(path))
                except Failed as failure:
                    visits.failures.append(str(failure))

        with ThreadPoolExecutor(1) as pool:
            visiting = pool.submit(visit)
            try:
                yield visits
            finally:
                over.set()
        visiting.result()
        if visits.failures:
            raise Failed(f"{len(visits.failures)} of {visits.count} requests have failed: {visits.failures[:3]}")
