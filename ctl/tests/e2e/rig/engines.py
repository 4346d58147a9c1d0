"""The two engines that run a case: a Docker of the test's own, and a cluster of Disco."""

from __future__ import annotations

import json
import os
import re
import time
from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from rig.world import Failed, eventually, programs, run, start


class Engine(ABC):
    """Runs Compose projects. A project is named by its folder."""

    addresses: Sequence[str] = ("127.0.0.1",)  # where published ports may be

    @abstractmethod
    def open(self, project: Path, images: dict[str, bytes]) -> None: ...
    @abstractmethod
    def up(self, project: Path, wait: bool) -> list[str]:
        """Returns the warnings."""

    @abstractmethod
    def down(self, project: Path) -> None: ...
    @abstractmethod
    def exec(self, project: Path, service: str, script: str) -> str: ...
    @abstractmethod
    def restart(self, project: Path, service: str) -> None: ...
    @abstractmethod
    def logs(self, project: Path, service: str) -> str: ...
    @abstractmethod
    def command(self, project: Path, words: Sequence[str]) -> str:
        """Runs a command line of Compose, and returns its standard output."""

    @abstractmethod
    def close(self, project: Path) -> None: ...

    def crowded(self, project: Path) -> bool:
        """Whether all services are on one node, although there are others."""
        return False


GUARDS = ("seccomp", "apparmor", "systempaths")
# Less than --privileged, which Docker 20 cannot give on a machine that lacks any capability.
NODE_RIGHTS = ("--cap-add=SYS_ADMIN", "--cap-add=NET_ADMIN", *(f"--security-opt={it}=unconfined" for it in GUARDS))


class Docker(Engine):
    def __init__(self, stack: ExitStack, work: Path, tools: Path | None = None) -> None:
        """With the folder of `scripts/tools`, it is a current Docker with the containerd image store, and else the machine's."""
        for folder in filter(os.path.isdir, ("/run", "/etc/docker")):  # hides the sockets and settings of any other Docker
            run("mount", "-t", "tmpfs", "empty", folder)
        for name in [name for name in os.environ if name.startswith(("DOCKER_", "COMPOSE_"))]:
            del os.environ[name]
        os.environ.update(DOCKER_HOST=f"unix://{work}/docker.sock", DOCKER_CONFIG=str(work / "client"))
        group = work.name  # a control group below ours
        settings: dict[str, object]
        settings = {"data-root": f"{work}/data", "exec-root": "/run/parity", "pidfile": f"{work}/pid", "cgroup-parent": group}
        if tools:
            plugins = tools / "docker/usr/libexec/docker/cli-plugins"
            os.environ["PATH"] = f"{tools}/docker/usr/bin:{tools}/docker/usr/sbin:{plugins}:{os.environ['PATH']}"
            (work / "client").mkdir()
            (work / "client/cli-plugins").symlink_to(plugins)
            settings["features"] = {"containerd-snapshotter": True}
        (work / "daemon.json").write_text(json.dumps(settings))
        remove = ("find", "/sys/fs/cgroup", "-ignore_readdir_race", "-depth", "-type", "d", "-name", group, "-delete")
        stack.callback(eventually, lambda: run(*remove) == "", 5)  # find fails if a group of another test vanishes meanwhile
        start(stack, "dockerd", "-H", os.environ["DOCKER_HOST"], "--config-file", work / "daemon.json", log=work / "dockerd.log")
        if not eventually(lambda: run("docker", "version")):
            raise Failed((work / "dockerd.log").read_text()[-2000:])
        print("Docker", run("docker", "version", "-f", "{{.Server.Version}}").strip())

    def open(self, project: Path, images: dict[str, bytes]) -> None:
        for archive in images.values():
            run("docker", "load", stdin=archive)

    def up(self, project: Path, wait: bool) -> list[str]:
        run("docker-compose", "up", "--detach", "--remove-orphans", "--pull", "never", cwd=project)
        time.sleep(0.5)  # the programs have only just been started
        return []

    def down(self, project: Path) -> None:
        run("docker-compose", "down", cwd=project)

    def exec(self, project: Path, service: str, script: str) -> str:
        return run("docker-compose", "exec", "-T", service, "sh", "-c", script, cwd=project)

    def restart(self, project: Path, service: str) -> None:
        run("docker-compose", "restart", service, cwd=project)

    def logs(self, project: Path, service: str) -> str:
        return run("docker-compose", "logs", "--no-log-prefix", service, cwd=project)

    def command(self, project: Path, words: Sequence[str]) -> str:
        return run("docker-compose", *words, cwd=project)

    def close(self, project: Path) -> None:
        run("docker-compose", "--profile", "*", "down", "--remove-orphans", "--volumes", "--timeout", "0", cwd=project)


class Disco(Engine):
    """One cluster; each case is a project of it."""

    def __init__(self, stack: ExitStack, work: Path, nodes: int, folder: Path | None = None) -> None:
        self.program = (folder or programs()) / "disco"
        self.nodes = nodes
        home = work / "cluster"
        home.mkdir()
        self.disco(home, "init")
        (home / "client.js").write_text((home / "client.js").read_text().replace("scale(3)", f"scale({nodes})"))
        (home / "cluster.js").write_text((home / "cluster.js").read_text().split("export function configure")[0])
        stack.callback(self.disco, home, "destroy", "--yes")
        self.disco(home, "bootstrap")
        self.access = self.disco(home, "ca", "issue", "-").encode()
        listed = json.loads(self.disco(home, "node", "ls", "--json"))
        self.addresses = ["127.0.0.1", *(node["address"].split(":")[0] for node in listed)]

    def disco(self, project: Path, *words: str, stdin: bytes = b"") -> str:
        return run(self.program, *words, cwd=project, stdin=stdin)

    def declare(self, project: Path, stack: bool) -> None:
        head, body = ('import app from "./compose.yaml";', "cluster.stack(app);") if stack else ("", "")
        text = f'{head}\nexport const project = "{project.name}";\nexport function configure(cluster) {{ {body} }}\n'
        (project / "cluster.js").write_text(text)

    def services(self, project: Path) -> dict[str, Any]:
        listed = json.loads(self.disco(project, "service", "ls", "--json"))
        return {service["name"]: service for service in listed if service["project"] == project.name}

    def open(self, project: Path, images: dict[str, bytes]) -> None:
        self.declare(project, stack=False)
        self.disco(project, "connect", "-", stdin=self.access)
        for name, archive in images.items():
            self.disco(project, "image", "push", name, stdin=archive)

    def up(self, project: Path, wait: bool) -> list[str]:
        self.declare(project, stack=True)
        said = run(self.program, "apply", "--yes", *([] if wait else ["--no-wait"]), cwd=project, errors=True)
        return re.findall(r"^warning: (?:compose.yaml:\d+: )?(.*)", said, flags=re.M)

    def down(self, project: Path) -> None:
        self.declare(project, stack=False)
        self.disco(project, "apply", "--yes")

    def exec(self, project: Path, service: str, script: str) -> str:
        return self.disco(project, "exec", f"{project.name}-{service}", "--", "sh", "-c", script)

    def restart(self, project: Path, service: str) -> None:
        self.disco(project, "service", "restart", f"{project.name}-{service}")

    def logs(self, project: Path, service: str) -> str:
        return re.sub(r"^\S+ +\| ?", "", self.disco(project, "logs", f"{project.name}-{service}"), flags=re.M)

    def command(self, project: Path, words: Sequence[str]) -> str:
        self.declare(project, stack=True)
        return self.disco(project, *words)

    def close(self, project: Path) -> None:
        self.disco(project, "project", "rm", project.name, "--yes")

    def crowded(self, project: Path) -> bool:
        return self.nodes > 1 and len({task["node"] for each in self.services(project).values() for task in each["tasks"]}) == 1
