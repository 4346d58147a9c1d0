"""Where the random user works: a project folder with installed servers, or with a laptop on which `disco up` starts the node."""

from __future__ import annotations

import ctypes
import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from http.server import ThreadingHTTPServer
from pathlib import Path
from typing import Any

from random_app import Outside
from random_stack import Stack, as_compose, as_script
from rig.scene import becomes
from rig.servers import Lan, Server
from rig.witness import get
from rig.world import COMMAND_SECONDS, Failed, programs, run

DISK_MIB = 2000
# /srv is not on the machine's disk.
SECOND_DISK = "/srv/backups"
PASSPHRASE = "correct horse battery"
LIBC = ctypes.CDLL(None, use_errno=True)


@dataclass(frozen=True)
class Form:
    is_compose: bool
    servers: int


FORMS = {
    "laptop": Form(is_compose=True, servers=0),
    "script-1": Form(is_compose=False, servers=1),
    "compose-1": Form(is_compose=True, servers=1),
    "script-2": Form(is_compose=False, servers=2),
    "compose-2": Form(is_compose=True, servers=2),
}


@contextmanager
def network_of(machine: Server) -> Iterator[None]:
    """Sockets that this thread opens meanwhile belong to the machine."""
    with open("/proc/thread-self/ns/net") as own, open(f"/proc/{machine.first_pid()}/ns/net") as other:
        if LIBC.setns(other.fileno(), 0):
            raise OSError(ctypes.get_errno(), f"cannot enter the network of {machine.name}")
        try:
            yield
        finally:
            LIBC.setns(own.fileno(), 0)


class Site:
    """Installed servers, which the user reaches over the network."""

    def __init__(self, stack: ExitStack, work: Path, form: Form) -> None:
        self.form = form
        self.lan = Lan(stack, work / "1", 1)
        self.machines = self.lan.servers
        self.folder = self.lan.project  # where the next command runs
        self.passphrase = work / "passphrase"
        self.passphrase.write_text(PASSPHRASE)
        self.is_on = True
        self.outside = Outside()
        self.outside.listen()
        self.add_machines()
        self.registries = {machine.name: self.registry_on(machine) for machine in self.machines}

    def add_machines(self) -> None:
        for _ in range(self.form.servers):
            self.lan.add(DISK_MIB)

    def registry_on(self, machine: Server) -> ThreadingHTTPServer:
        """Only a registry at a loopback address needs no certificate."""
        with network_of(machine):
            return self.outside.listen()

    def files(self, stack: Stack) -> dict[str, str]:
        if not self.form.is_compose:
            return {"cluster.js": f"{self.lan.init()}export function configure(cluster) {{\n{as_script(stack)}}}\n"}
        script = 'import app from "./compose.yaml";\nexport function configure(cluster) { cluster.stack(app); }\n'
        return as_compose(stack) | {"cluster.js": script + self.lan.init()}

    def write(self, stack: Stack) -> None:
        for name, text in self.files(stack).items():
            (self.lan.project / name).write_text(text)

    @contextmanager
    def in_checkout(self, stack: Stack) -> Iterator[None]:
        """Commands run in a colleague's folder, which gets all files of this stack but .env."""
        checkout = self.lan.folder / "checkout"
        if not checkout.exists():
            checkout.mkdir()
            run(programs() / "disco", "connect", "-", cwd=checkout, stdin=self.lan.disco("ca", "issue", "-").encode())
        for name, text in self.files(stack).items():
            if name != ".env":
                (checkout / name).write_text(text)
        self.folder = checkout
        try:
            yield
        finally:
            self.folder = self.lan.project

    def shell(self) -> list[str]:
        """What stands before each command."""
        return ["env", f"HOME={self.lan.folder}"]

    def spawn(self, words: list[str], errors: int = subprocess.STDOUT, terminal: int | None = None) -> subprocess.Popen[str]:
        # A program in the background inherits that SIGINT is ignored.
        command = [*self.shell(), "env", "--default-signal", "-C", str(self.folder), str(programs() / "disco"), *words]
        env = {"PATH": os.environ["PATH"], "NO_COLOR": "1"}
        if terminal is not None:
            return subprocess.Popen(command, env=env, stdin=terminal, stdout=terminal, stderr=terminal, text=True, start_new_session=True)
        with open(self.passphrase if words[0] in ("backup", "restore") else os.devnull) as typed:
            return subprocess.Popen(command, env=env, stdin=typed, stdout=subprocess.PIPE, stderr=errors, text=True, start_new_session=True)

    def ask(self, *words: str) -> Any:
        """The JSON that a command prints, or None."""
        return json.loads(self.spawn([*words, "--json"], subprocess.DEVNULL).communicate(timeout=COMMAND_SECONDS)[0] or "null")

    def prepare(self, words: list[str]) -> None:
        """Called before each command of a step."""

    def addresses(self) -> list[str]:
        return self.lan.addresses()

    def get(self, address: str, port: int, path: str) -> str | None:
        return get(f"{address}:{port}", path)

    def cut_power(self, machine: Server) -> None:
        machine.cut_power()
        self.registries[machine.name].shutdown()
        self.registries[machine.name].server_close()

    def boot(self, machine: Server) -> None:
        machine.boot()
        self.registries[machine.name] = self.registry_on(machine)
        self.await_node(machine)

    def kill_daemon(self, machine: Server) -> None:
        with suppress(Failed):
            machine.run("sh", "-c", "kill -9 $(pgrep -f '^[^ ]*discod .*--config')")
        self.await_node(machine)

    def await_node(self, machine: Server) -> None:
        # The leader may not have missed the node yet, so the node itself must answer.
        becomes(f"{machine.name} is back", lambda: {node["answered"] for node in self.ask("top") or []}, {True})
        self.lan.wait_for(machine)

    def logs(self) -> str:
        return self.lan.logs()


class Laptop(Site):
    """One machine, on which the commands run too. Nothing starts its node but the user."""

    def add_machines(self) -> None:
        machine = Server(self.lan, 1, DISK_MIB, [])
        (machine.home / "disco.toml").write_text("")
        second_disk = machine.home / "srv"
        second_disk.mkdir(exist_ok=True)
        run("mount", "-t", "tmpfs", "-o", "mode=755", "disk", second_disk)
        self.lan.stack.callback(run, "umount", "--lazy", second_disk)
        self.machines.append(machine)
        self.lan.stack.callback(machine.cut_power)
        machine.boot()
        self.await_node(machine)

    def files(self, stack: Stack) -> dict[str, str]:
        return as_compose(stack)

    def shell(self) -> list[str]:
        return ["nsenter", "-n", "-m", "-p", "-t", str(self.machines[0].first_pid()), "env", "HOME=/var/lib"]

    def prepare(self, words: list[str]) -> None:
        if not self.is_on and words[0] not in ("up", "restore"):
            self.ask("autostart", "--now")
        self.is_on = True

    def get(self, address: str, port: int, path: str) -> str | None:
        with suppress(OSError, IndexError), network_of(self.machines[0]):
            return get(f"127.0.0.1:{port}", path)
        return None

    def replace_machine(self) -> None:
        """Only the project's folder and the second disk are left."""
        [machine] = self.machines
        self.cut_power(machine)
        run("mkfs.ext4", "-qF", "-b", "4096", machine.home / "disk.img")
        self.boot(machine)

    def await_node(self, machine: Server) -> None:
        self.is_on = False
        becomes("the laptop has booted", lambda: machine.run("pgrep", "-P", "1", "-xf", "sleep 1000") != "")

    def logs(self) -> str:
        logs = (self.machines[0].disk / ".local/share/disco/node").rglob("discod.log")
        return "".join(log.read_text(errors="replace") for log in logs)


def send(command: subprocess.Popen[str], number: signal.Signals) -> None:
    with suppress(ProcessLookupError):
        os.killpg(command.pid, number)
