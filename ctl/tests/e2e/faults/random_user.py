"""The random user's hands and memory: it runs commands, and keeps what it may expect after them.

It does not model Disco. It knows little, and forgets whatever an interrupted or failed command leaves open.
"""

from __future__ import annotations

import os
import pty
import re
import select
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

from random_app import Process, Report, running
from random_site import Site, send
from random_stack import BROKEN_TAGS, DEADLINE_SECONDS, PORTS, Stack, Version, first_stack, role_of
from rig.witness import Witness
from rig.world import Failed

# A migration, its update, and the way back each have a deadline.
HANG_SECONDS = 4 * DEADLINE_SECONDS


@dataclass(frozen=True)
class Outcome:
    code: int
    said: str
    before: list[Process]
    after: list[Process]
    starts: list[Report]
    was_at_rest: bool  # the cluster had no work left when the command began
    is_disturbed: bool

    @property
    def last_words(self) -> str:
        return f"exit {self.code}: {' '.join(self.said.split())[-300:]}"


class Status:
    """What Disco claims."""

    def __init__(self, document: Any) -> None:
        self.document = document or {"services": [], "volumes": [], "problem_details": [{"code": "no answer"}]}
        self.problems: set[str] = {problem["code"] for problem in self.document["problem_details"]}
        services = [service for service in self.document["services"] if not re.search("~|-staging/", service["name"])]
        self.services = {re.split("[-/]", service["name"])[-1]: service for service in services}
        self.states = {name: self.state_of(service) for name, service in self.services.items()}
        self.is_at_rest = bool(document) and set(self.states.values()) <= {"ready", "stopped"}

    def state_of(self, service: Any) -> str:
        if service.get("condition"):
            return str(service["condition"]["state"])
        # Releases up to 88f832cc have no conditions.
        if service["stopped"]:
            return "stopped"
        if service["roll"] == "done" and service["healthy"] >= service["desired"]:
            return "ready"
        return "failed" if self.problems else "progressing"


class Visitor(Witness):
    """The witness, for a site that moves between ports and that its owner may turn off."""

    visit_pause = 3.0

    def __init__(self, site: Site) -> None:
        super().__init__(site.addresses, self.excuses)
        self.site = site
        self.turn = threading.Lock()  # held by a step that drops writes on purpose

    @contextmanager
    def watching(self) -> Iterator[None]:
        """The user collects the findings after each step, so there is no verdict at the end."""
        self.__enter__()
        try:
            yield
        finally:
            self.is_over.set()

    def get(self, address: str, path: str) -> str | None:
        return next((page for port in PORTS if (page := self.site.get(address, port, path))), None)

    def visit(self) -> None:
        with self.turn:
            super().visit()

    def excuses(self) -> set[str]:
        """The status costs CPU time, so it is read only when half of the patience is gone."""
        failing_since = min(self.failing_since.values(), default=time.monotonic())
        if time.monotonic() - max(failing_since, self.warned_at) < self.limit / 2:
            return set()
        try:
            status = Status(self.site.ask("status"))
        except (OSError, IndexError):
            return {"the machine is off"}
        if not {"web", "db"} <= {role_of(name) for name, state in status.states.items() if state == "ready"}:
            return {"the site is not said to be ready"}
        # Without a check or a predecessor, nobody can know that a program should listen.
        last_start = [report for report in self.site.outside.reports if report.role == "web"][-1:]
        if any(start.version.tag in BROKEN_TAGS for start in last_start):
            return {"the site has never listened"}
        return status.problems


class Dialogue:
    """A command at a terminal."""

    def __init__(self, site: Site, line: str) -> None:
        self.keyboard, terminal = pty.openpty()
        self.command = site.spawn(line.split(), terminal=terminal)
        os.close(terminal)
        self.line = line
        self.said = ""
        self.answers = 0

    def asks(self) -> bool:
        """Reads up to the next question, or to the end."""
        # Reading fails when the command has closed the terminal.
        with suppress(OSError):
            while self.said.count("[yes/no]") == self.answers:
                if not select.select([self.keyboard], [], [], HANG_SECONDS)[0]:
                    raise Failed(f"`disco {self.line}` hangs")
                self.said += os.read(self.keyboard, 65536).decode(errors="replace")
            return True
        self.command.wait(HANG_SECONDS)
        return False

    def answer(self, word: str) -> None:
        self.answers += 1
        os.write(self.keyboard, f"{word}\n".encode())

    def close(self) -> None:
        self.command.kill()
        os.close(self.keyboard)
        print(f"    $ disco {self.line}", *self.said.splitlines(), sep="\n    | ")
        print(f"    exit {self.command.wait()}")


class User:
    def __init__(self, site: Site) -> None:
        self.site = site
        self.outside = site.outside
        self.witness = Visitor(site)
        self.status = Status(None)  # after the last step
        self.alarms = 0
        self.judged_reports = 0
        self.disturbance: Callable[[subprocess.Popen[str]], None] | None = None  # happens during the next command
        self.squatters: list[socket.socket] = []  # other programs, which hold the published port

        self.file = first_stack()
        self.declared: Stack = {}  # the services whose declaration in the cluster is known
        self.worked: Stack = {}  # the last version that has worked, if known
        self.rollback_target: Stack = {}  # if known
        self.deployed: set[Version] = set()  # all that may have been ready once
        self.have_listened: set[str] = set()  # names of services
        self.stopped: set[str] = set()  # roles that nothing may start
        self.may_be_stopped: set[str] = set()  # roles that were stopped before a failed `up`
        self.behind_db: set[str] = set()  # roles whose next start must find the database ready
        site.write(self.file)

    def alarm(self, rule: str, detail: object) -> None:
        self.alarms += 1
        print(f"ALARM {rule}: {detail}")

    def forget_versions(self) -> None:
        self.declared, self.worked, self.rollback_target = {}, {}, {}

    def name_of(self, role: str) -> str:
        """As the cluster has it, which need not be as in the file."""
        if role in self.declared:
            return self.declared[role].name
        return next((name for name in self.status.services if role_of(name) == role), role)

    def unsound(self, stack: Stack) -> set[str]:
        """The roles that have a reason to fail."""
        if "registry" in self.outside.outages:
            return set(stack)
        troubled = self.outside.outages | ({"web"} if self.squatters else set())
        return {role for role, service in stack.items() if service.tag in BROKEN_TAGS or role in troubled}

    def read_status(self) -> Status:
        self.status = Status(self.site.ask("status") if self.site.is_on else None)
        return self.status

    def disco(self, line: str) -> Outcome:
        self.site.prepare(line.split())
        before = running()
        known_reports = len(self.outside.reports)
        disturbance, self.disturbance = self.disturbance, None
        command = self.site.spawn(line.split())
        if disturbance:
            disturbance(command)
        try:
            said = command.communicate(timeout=HANG_SECONDS)[0]
        except subprocess.TimeoutExpired:
            send(command, signal.SIGKILL)
            self.alarm("hangs", f"disco {line}\n{command.communicate()[0]}")
            raise Failed("a command hangs") from None
        after = running()
        starts = [report for report in self.outside.reports[known_reports:] if report.event == "start"]
        print(f"    $ disco {line}", *said.splitlines(), sep="\n    | ")
        print(f"    exit {command.returncode}; started {[start.version for start in starts]}; running {after}")
        if "panicked" in said:
            self.alarm("panic", said)
        return Outcome(command.returncode, said, before, after, starts, self.status.is_at_rest, disturbance is not None)
