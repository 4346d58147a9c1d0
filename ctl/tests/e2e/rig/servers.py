"""Small servers with a disk of their own, which can fill up, fail, lose power and reboot. A cluster of them serves the witness's site.

A server is a set of namespaces with an ext4 file system on a loop device at /var/lib. `server-init` is its first process.
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import platform
import shutil
import signal
import struct
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from rig.box import tar
from rig.driver import Driver
from rig.scene import becomes, outcome, play_all, same
from rig.witness import Witness, get
from rig.world import Failed, enter_world, eventually, programs, run

DAEMON_USER = 987
ETHERNET_HEADER_BYTES = 14
# The ioctl EXT4_IOC_SHUTDOWN, and its flag that drops all that is not on the disk yet.
SHUTDOWN, NO_FLUSH = 0x8004587D, 2
CGI = {
    "add": 'echo "$QUERY_STRING" >>/data/ledger && sync /data/ledger /data && printf "\\r\\nstored\\n"',
    "all": 'printf "\\r\\n"; cat /data/ledger && echo end',
}
# `web` is public, and passes each request for the ledger on to `db`.
SITE = """
cluster.service("db", { image: "./db.tar", ports: [80], volumes: ["data:/data"], stop: { signal: "SIGKILL" } });
cluster.service("web", { image: "./web.tar", ports: [80], public: true, links: ["db"], stop: { signal: "SIGKILL" }, ...web });
"""


def image(version: int = 0, noise_bytes: int = 0) -> bytes:
    """A web server whose first page is `version`. With a folder /data it keeps the ledger, and otherwise it asks `db`."""
    files = {"bin/busybox": (0o755, 0, Path(shutil.which("busybox") or "busybox").read_bytes()), "tmp/": (0o1777, 0, b"")}
    for name, script in CGI.items():
        forward = f'page=$(timeout 2 wget -qO- "http://db/cgi-bin/{name}?$QUERY_STRING") && printf "\\r\\n%s\\n" "$page"'
        files[f"www/cgi-bin/{name}"] = (0o755, 0, f"#!/bin/sh\nif [ -d /data ]; then {script}; else {forward}; fi\n".encode())
    applets = "cat dd echo fallocate head httpd ls nc printf rm sh sleep sync timeout wget"
    own = {"www/index.html": (0o644, 0, str(version).encode()), "noise": (0o644, 0, os.urandom(noise_bytes))}
    layers = {"base.tar": tar(files, {f"bin/{applet}": "busybox" for applet in applets.split()}), "own.tar": tar(own, {})}
    config = {
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
        "os": "linux",
        "config": {"Env": ["PATH=/bin"], "Cmd": ["httpd", "-f", "-h", "/www"]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}" for layer in layers.values()]},
    }
    manifest = [{"Config": "config.json", "RepoTags": ["app:latest"], "Layers": list(layers)}]
    parts = {"manifest.json": json.dumps(manifest).encode(), "config.json": json.dumps(config).encode(), **layers}
    return tar({name: (0o644, 0, data) for name, data in parts.items()}, {})


class Server:
    def __init__(self, lan: Lan, number: int, disk_mib: int, settings: list[str]) -> None:
        # The address 100 is this machine's.
        self.lan, self.name, self.address = lan, f"n{number}", f"{lan.prefix}.{number + (number >= 100)}"
        self.programs = lan.programs
        self.home, self.wire = lan.folder / self.name, f"{lan.bridge}-{number}"
        self.disk = self.home / "disk"
        self.process: subprocess.Popen[bytes] | None = None
        self.serves = False
        self.disk.mkdir(parents=True)
        (self.home / "srv").mkdir()
        with (self.home / "disk.img").open("wb") as file:
            file.truncate(disk_mib << 20)
        run("mkfs.ext4", "-q", "-b", "4096", "-e", "remount-ro", self.home / "disk.img")
        own = ['data_dir = "/var/lib/disco"', f'name = "{self.name}"', f'advertise = "{self.address}:5080"']
        (self.home / "disco.toml").write_text("\n".join([*own, *settings, ""]))

    def first_pid(self) -> int:
        pid = self.process.pid if self.process else 0
        return int(Path(f"/proc/{pid}/task/{pid}/children").read_text().split()[0])

    def run(self, *command: str | Path) -> str:
        return run("nsenter", "-n", "-m", "-p", "-t", str(self.first_pid()), *command)

    def mount(self) -> None:
        if not self.disk.is_mount():
            run("mount", "-o", "loop", self.home / "disk.img", self.disk)

    def boot(self) -> None:
        self.mount()
        run("install", "-d", "-m", "700", "-o", str(DAEMON_USER), "-g", str(DAEMON_USER), self.disk / "disco")
        init = [Path(__file__).with_name("server-init"), self.home, self.programs or programs(), self.address, f"{self.lan.prefix}.100"]
        with (self.home / "log").open("a") as log:
            command = ["unshare", "-nmpf", "--mount-proc", "--kill-child", *init]
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log, env={"PATH": os.environ["PATH"]})
        eventually(self.first_pid)
        # With the same MAC address, the neighbours need not forget the last one.
        peer = ["peer", "name", "eth0", "address", f"02:00:00:00:00:{int(self.name[1:]):02x}", "netns", str(self.first_pid())]
        run("ip", "link", "add", self.wire, "type", "veth", *peer)
        run("ip", "link", "set", self.wire, "master", self.lan.bridge, "up")
        self.serves = True

    def shut_down(self, in_order: bool = True) -> None:
        """`in_order`: as systemd does with today's units. Otherwise the tasks get their signal together with the daemon."""
        self.serves = False
        os.kill(self.first_pid(), signal.SIGUSR1 if in_order else signal.SIGUSR2)
        self.wait_until_off()

    def cut_power(self) -> None:
        self.serves = False
        if self.process:
            run("ip", "link", "set", self.wire, "down")
            disk = os.open(self.disk, os.O_RDONLY)
            if self.disk.is_mount():
                fcntl.ioctl(disk, SHUTDOWN, struct.pack("I", NO_FLUSH))
            os.close(disk)
            os.kill(self.first_pid(), signal.SIGKILL)
        self.wait_until_off()

    def wait_until_off(self) -> None:
        if self.process:
            self.process.wait(120)
        self.process = None
        with suppress(Failed):
            run("ip", "link", "del", self.wire)
        becomes("the disk is free", lambda: not self.disk.is_mount() or run("umount", self.disk) == "")
        becomes("the loop device is free", lambda: run("losetup", "-j", self.home / "disk.img"), "")

    def ip_bytes(self) -> int:
        """The traffic of the server's link so far, in both directions and with IP headers."""
        [counters] = json.loads(run("ip", "-json", "-stats", "link", "show", self.wire))
        ways = (counters["stats64"]["rx"], counters["stats64"]["tx"])
        return sum(int(way["bytes"] - ETHERNET_HEADER_BYTES * way["packets"]) for way in ways)

    def pids(self, role: str) -> list[str]:
        """As the server sees them."""
        return self.run("pgrep", "-f", f"^discod {role}").split()


class Lan(Driver):
    """A network of servers, and the folder of their cluster."""

    shows_stderr = False

    def __init__(self, stack: ExitStack, folder: Path, number: int) -> None:
        self.folder, self.project, self.prefix, self.bridge = folder, folder / "project", f"10.77.{number}", f"lan{number}"
        self.servers: list[Server] = []
        self.stack = stack
        # The folder with `discod` for the servers that are added next, if it is not the usual one.
        self.programs: Path | None = None
        self.project.mkdir(parents=True)
        run("ip", "link", "add", self.bridge, "type", "bridge")
        run("ip", "address", "add", f"{self.prefix}.100/24", "dev", self.bridge)
        run("ip", "link", "set", self.bridge, "up")
        for name in ("db", "web"):
            (self.project / f"{name}.tar").write_bytes(image())

    def add(self, disk_mib: int = 300, role: str = "manager") -> Server:
        """The first server begins the cluster."""
        settings = ["originate = true", 'cluster_name = "home"']
        if self.servers:
            token = self.disco("token", "create", "--role", role).strip()
            settings = [f'seeds = ["{self.addresses()[0]}:5080"]', f'token = "{token}"']
        server = Server(self, len(self.servers) + 1, disk_mib, settings)
        self.servers.append(server)
        self.stack.callback(server.cut_power)
        server.boot()
        if len(self.servers) == 1:
            issue = [programs() / "disco", "--socket", "/var/lib/disco/control.sock", "ca", "issue", self.project, "--name", "admin"]
            becomes("the first node starts", lambda: server.run(*issue) is not None)
        self.wait_for(server)
        return server

    def wait_for(self, server: Server) -> None:
        becomes(f"{server.name} is ready", lambda: [n["state"] for n in self.status()["nodes"] if n["name"] == server.name], ["ready"])

    def project_folder(self) -> Path:
        return self.project

    def status(self) -> Any:
        done = self.result_of("status", "--json")
        status = json.loads(done.stdout or "{}")
        if "problems" not in status:
            raise Failed(done.stderr.strip() or done.stdout)
        return status

    def problems(self) -> set[str]:
        return {problem["code"] for problem in self.status()["problem_details"]}

    def nodes_of(self, service: str) -> list[str]:
        """The node of each running task."""
        status = self.status()
        names = {node["id"]: node["name"] for node in status["nodes"]}
        tasks = [task for one in status["services"] if one["name"] == service for task in one["tasks"]]
        return sorted(names[task["node"]] for task in tasks if task["state"] == "running")

    def init(self, options: str = "") -> str:
        """The beginning of cluster.js."""
        provider = f'await HostsProvider.init({{ name: "home", hosts: [{{ address: "{self.prefix}.1", user: "root" }}] }})'
        return f'export async function init() {{ return new Cluster({{ name: "home", provider: {provider}, {options} }}); }}\n'

    def apply(self, more: str = "", web: str = "", options: str = "") -> str:
        """Declares the site and `more`. `web`: further options of that service; `options`: of the cluster."""
        script = f"const web = {{ {web} }};\nexport function configure(cluster) {{{SITE}{more}\n}}\n"
        (self.project / "cluster.js").write_text(self.init(options) + script)
        return self.disco("apply", "--yes")

    def addresses(self) -> list[str]:
        return [server.address for server in self.servers if server.serves]

    def witness(self) -> Witness:
        return Witness(self.addresses, self.problems)

    def serves(self, version: int = 0) -> bool:
        """Whether each server that is on has this version of the site, and reaches the ledger."""
        return all(get(address) == str(version) and get(address, "/cgi-bin/add?x") == "stored" for address in self.addresses())

    def logs(self) -> str:
        return "".join(f"\n== {server.name}\n{(server.home / 'log').read_text()}" for server in self.servers)


def play_on_servers(scenes: Sequence[Callable[[Lan], None]], names: Sequence[str] = (), *, one_at_a_time: bool = False) -> bool:
    """Plays the scenes that `names` or else the command line chooses, each on a network of its own."""
    with ExitStack() as world:
        work = enter_world(world)

        def play(number: int, scene: Callable[[Lan], None]) -> None:
            with ExitStack() as stack:
                lan = Lan(stack, work / str(number), number)
                try:
                    scene(lan)
                except Failed as failure:
                    raise Failed(f"{failure}\n{outcome(lambda: lan.disco('status'))}{lan.logs()[-6000:]}") from None
                same("a panic", "panicked" in lan.logs() and lan.logs(), False)

        together, alone = ([], scenes) if one_at_a_time else (scenes, [])
        return play_all(play, names or sys.argv[1:] or [""], together, alone)
