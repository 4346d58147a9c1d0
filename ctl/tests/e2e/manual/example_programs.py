"""Runs the blocks that need other programs: Docker, restic, grpcurl and Prometheus."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
from pathlib import Path
from typing import TYPE_CHECKING

from rig.box import image
from rig.engines import Docker
from rig.forge import write_files
from rig.pages import commands, swapped, type_in
from rig.scene import becomes, processes, says
from rig.sites import TOOLS
from rig.world import ROOT, Failed, run, start

if TYPE_CHECKING:
    from example_stage import Stage


def need(program: str, folder: str) -> None:
    os.environ["PATH"] += f":{TOOLS / folder}"
    if not shutil.which(program):
        raise Failed(f"there is no {program}; `scripts/test manual/examples` installs it")


def instance(stage: Stage, name: str) -> Path:
    nodes = json.loads(stage.disco("node", "ls", "--json"))
    return stage.home / ".disco/instances" / next(node["instance"] for node in nodes if node["name"] == name)


def as_if_installed(stage: Stage, node: str) -> None:
    """Shows the node's data at /var/lib/disco, in this mount namespace."""
    (stage.work / "lib").mkdir()
    (stage.work / "lib/disco").symlink_to(instance(stage, node) / "data")
    run("mount", "-t", "overlay", "-o", f"lowerdir={stage.work}/lib:/var/lib", "lib", "/var/lib")


def start_docker(stage: Stage) -> None:
    Docker(stage.stack, stage.work)
    stage.stack.callback(run, "sh", "-c", "docker ps -aq | xargs -r docker rm -f")


def watch_docker(stage: Stage, text: str) -> None:
    start_docker(stage)
    Path("/var/run/docker.sock").symlink_to(stage.work / "docker.sock")
    run("docker", "load", stdin=image("box", {}))
    for name, port in (("postgres", "5432"), ("wiki", "3000")):
        run("docker", "run", "-d", "--name", name, "-e", f"NAME={name}", "-e", f"LISTEN={port}", "--expose", port, "box")
    folder = instance(stage, "n2")
    write_files(folder, {"disco.toml": text + (folder / "disco.toml").read_text()})
    os.kill(processes(folder, "--detach").pop(), signal.SIGKILL)  # the leader starts it again


def save_project(stage: Stage, text: str) -> None:
    write_files(stage.work / "hub", {"cluster.js": text})
    (stage.work / "hub/web.tar").write_bytes(image("web", {}))


def start_nodes_in_docker(stage: Stage, text: str) -> None:
    hub = stage.work / "hub"
    start_docker(stage)
    for line, _ in commands(text):
        type_in(line, hub)
    type_in("docker inspect -f '{{.NetworkSettings.Networks.hub.IPAddress}}:5080' $(docker ps -q) >.disco/addresses", hub)
    names = ["n1", "n2", "n3"]
    becomes("the nodes", lambda: sorted(node["name"] for node in json.loads(run("disco", "node", "ls", "--json", cwd=hub))), names)
    becomes("the service's page", lambda: run("disco", "exec", "web.2", "--", "get", "127.0.0.1", cwd=hub), "hello\n")


def restore_with_restic(stage: Stage, text: str) -> None:
    as_if_installed(stage, "n3")
    said = type_in(commands(text)[0][0], stage.home)
    if not (found := re.search(r"^(\w+) +(copies/\d+) on n3$", said, re.M)):
        raise Failed(f"no backup is on n3:\n{said}")
    os.environ.update(RESTIC_PASSWORD=found[1], RESTIC_CACHE_DIR=str(stage.work / "restic"))
    for line, _ in commands(swapped(text, {"copies/12": found[2], "sudo ": ""}))[1:]:
        type_in(line, stage.home)


def ask_with_grpcurl(stage: Stage, text: str) -> None:
    need("grpcurl", "grpcurl/bin")
    as_if_installed(stage, "n1")
    says(type_in(text, ROOT / "proto/proto"), '"SERVING"')


def start_prometheus(stage: Stage, text: str) -> None:
    need("prometheus", "prometheus/usr/bin")
    at = stage.work
    write_files(at, {"prometheus.yml": f"global: {{ scrape_interval: 5s }}\n{text}"})
    start(stage.stack, "disco", "--dir", stage.home, "metrics", "--listen", "127.0.0.1:9464", log=at / "metrics.log")
    start(stage.stack, "env", "-C", at, "prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", log=at / "prometheus.log")
