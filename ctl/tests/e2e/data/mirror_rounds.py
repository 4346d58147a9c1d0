"""The faults that a mirrored volume must survive. Each round begins and ends with a mirror that is in step."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from rig.mirror_database import Bench, Postgres
from rig.mirror_machines import Machine, stamped
from rig.scene import outcome, same, says
from rig.servers import Lan, Server
from rig.world import Failed, eventually

VOLUME_MIB = 64
SERVICE = 'cluster.service("db", { image: "./postgres.tar", volumes: ["db:/data"], ports: [{ port: 5432, public: 5432, mode: "host" }] });'
# Only a test that fails waits this long.
SECONDS_MAX = 600
# Longer than a lease, and than the takeover after it.
HOLD_SECONDS = 45


class Managers:
    """Two machines that can have the volume, and a third manager. `writer` and `mirror` are the roles at the beginning of a round."""

    writer: Machine
    mirror: Machine

    def __init__(self, lan: Lan, machines: list[Machine]) -> None:
        self.lan, self.machines, self.third = lan, machines, lan.servers[0]
        # What a witness has found.
        self.findings: list[str] = []

    def say(self, text: str) -> None:
        print(line := stamped(text))
        with (self.lan.folder / "log").open("a") as log:
            print(line, file=log)

    def wait(self, what: str, test: Callable[[], object]) -> None:
        if not eventually(lambda: self.findings or test(), SECONDS_MAX):
            raise Failed(f"waited in vain until {what}: {outcome(test)}")
        if self.findings:
            raise Failed(f"the witness says: {self.findings[0]}")
        self.say(f"  {what}")

    def configure(self, body: str) -> None:
        (self.lan.project / "cluster.js").write_text(f"{self.lan.init()}export function configure(cluster) {{\n{body}\n}}\n")

    def volume(self) -> Any:
        return json.loads(self.lan.disco("volume", "ls", "--json"))[0]

    def file_on(self, machine: Machine) -> str:
        """Empty if the machine has no file for the volume."""
        return machine.sh(f"find /var/lib/disco-runner/volumes -type f -name db.{self.volume()['number']} 2>/dev/null || true")

    def has_problem(self, code: str) -> None:
        self.wait(f"the status has the problem {code}", lambda: code in self.lan.problems())

    def is_in_step(self) -> bool:
        """The kernels must agree, because the status may not know of the last fault yet."""
        if any(machine.alone_since for machine in self.machines):
            return False
        return not self.lan.problems() and self.volume()["mirror"]["state"] == "in_step"

    def boot(self, machine: Machine) -> None:
        machine.boot()
        machine.wait_for_boot()
        self.say(f"  {machine.name} has booted")


class Trio(Managers):
    """With PostgreSQL on the volume."""

    def __init__(self, lan: Lan, postgres: Postgres, machines: list[Machine]) -> None:
        super().__init__(lan, machines)
        self.postgres = postgres
        self.bench = Bench(postgres, machines, lan.problems)
        self.findings = self.bench.findings
        # Whether the service had to wait in this round, so that its pause has no bound.
        self.has_waited = False

    def declare(self, mirrors: bool, service: str = SERVICE, has_size: bool = True) -> None:
        volume = f'cluster.volume("db", {{ size: "{VOLUME_MIB}MiB"{", mirrors: 2" * mirrors} }});' * has_size
        self.configure(f"{volume}\n{service}")
        self.bench.is_mirrored &= mirrors
        self.lan.disco("apply", "--yes", "--no-wait")

    def serves(self) -> Machine:
        now = time.monotonic()
        self.wait("the database serves", lambda: len(self.bench.writers_since(now)) >= 10)
        return self.bench.commits[-1][1]

    def settle(self) -> None:
        self.wait("the mirror is in step, and the status has no problem", self.is_in_step)
        self.bench.is_mirrored = True
        self.writer = self.serves()
        self.mirror = next(machine for machine in self.machines if machine is not self.writer)
        volume, ids = self.volume(), {node["name"]: node["id"] for node in self.lan.status()["nodes"]}
        same("writer and mirror", (volume["node"], volume["mirror"]["node"]), (ids[self.writer.name], ids[self.mirror.name]))
        self.bench.check(self.writer)

    def must_wait(self) -> None:
        self.has_waited, began = True, time.monotonic()
        self.has_problem("volume_waits")
        if eventually(lambda: self.mirror in self.bench.writers_since(began), HOLD_SECONDS):
            raise Failed("a mirror that may be stale has taken over")
        same("the mirror's state", self.volume()["mirror"]["state"], "waiting")


def writer_killed(trio: Trio) -> None:
    trio.writer.cut_power()
    same("the new writer", trio.serves().name, trio.mirror.name)
    trio.has_problem("volume_alone")
    trio.boot(trio.writer)


def lose_mirror(trio: Trio) -> None:
    trio.mirror.cut_power()
    trio.serves()
    trio.has_problem("volume_alone")


def mirror_killed(trio: Trio) -> None:
    lose_mirror(trio)
    trio.boot(trio.mirror)


def cut(links: str, trio: Trio) -> None:
    """`links`: words like `writer>mirror`. The sender gets a wrong hardware address for the receiver, so its packets vanish unnoticed."""

    def neighbour(action: str, rest: str = "") -> None:
        for link in links.split():
            sender, receiver = (getattr(trio, role) for role in link.split(">"))
            command = f"ip neighbour {action} {receiver.address} dev eth0 {rest}"
            sender.run(*command.split()) if isinstance(sender, Server) else sender.sh(command)

    neighbour("replace", "lladdr 02:00:00:00:00:ff nud permanent")
    time.sleep(HOLD_SECONDS)
    trio.bench.check(trio.serves())
    neighbour("delete")


def kill_during_resync(trio: Trio, victim: Machine) -> None:
    lose_mirror(trio)
    trio.postgres.ask(trio.writer, "psql", "-Xc", "update accounts set filler = reverse(filler)", "-c", "vacuum", "-c", "checkpoint")
    is_killed = threading.Event()

    def watch(line: str) -> None:
        if "Began resync as SyncTarget" in line:
            victim.cut_power()
            is_killed.set()

    trio.mirror.on_line = watch
    trio.mirror.boot()
    trio.wait(f"the resync has begun, and {victim.name} is killed", is_killed.is_set)
    trio.mirror.on_line = lambda _: None
    same("the resync was cut short", trio.writer.alone_since is not None, True)


def mirror_killed_in_resync(trio: Trio) -> None:
    kill_during_resync(trio, trio.mirror)
    trio.serves()
    trio.boot(trio.mirror)


def writer_killed_in_resync(trio: Trio) -> None:
    kill_during_resync(trio, trio.writer)
    trio.must_wait()
    trio.boot(trio.writer)


@contextmanager
def full_disk(trio: Trio, spare_mib: int) -> Iterator[None]:
    script = f"cd /var/lib; fallocate -l {spare_mib + 1}M spare; fallocate -l 1G filler || true; cat /dev/zero >rest || true"
    trio.mirror.sh(f"{script}; truncate -s 1M spare")
    trio.has_problem("node_disk_full")
    yield
    time.sleep(HOLD_SECONDS / 2)
    trio.bench.check(trio.serves())
    trio.mirror.sh("cd /var/lib; rm spare filler rest")


def mirror_full(trio: Trio) -> None:
    with full_disk(trio, 0):
        # These rows go to blocks that were never written.
        rows = "create table rows as select generate_series(1, 100000); checkpoint; drop table rows"
        trio.postgres.ask(trio.writer, "psql", "-Xc", rows)


def unmirror(trio: Trio, has_size: bool = True) -> None:
    trio.declare(mirrors=False, has_size=has_size)
    trio.wait("the mirror and its file are gone", lambda: trio.volume()["mirror"] is None and not trio.file_on(trio.mirror))
    trio.wait("the status has no problem", lambda: not trio.lan.problems())
    trio.bench.check(trio.serves())


def new_mirror_full(trio: Trio) -> None:
    """The volume is a plain folder before, like most that get a mirror."""
    unmirror(trio, has_size=False)
    with full_disk(trio, VOLUME_MIB // 2):
        try:
            trio.declare(mirrors=True)
        except Failed as refusal:
            says(str(refusal), "room")
        else:
            trio.has_problem("volume_alone")
    # The plan may not know of the room yet.
    trio.wait("the mirror is declared", lambda: trio.declare(mirrors=True) is None)


def rebooted(role: str, trio: Trio) -> None:
    machine = getattr(trio, role)
    machine.shut_down()
    trio.say(f"  {machine.name} has shut down")
    trio.boot(machine)


def all_off(trio: Trio) -> None:
    for node in (*trio.machines, trio.third):
        node.cut_power()
    trio.third.boot()
    trio.boot(trio.mirror)
    trio.must_wait()
    trio.boot(trio.writer)


def promoted(trio: Trio) -> None:
    """The mirror has all data, because it has shut down in order. But the cluster cannot know that."""
    trio.writer.cut_power()
    rebooted("mirror", trio)
    trio.must_wait()
    trio.lan.disco("volume", "promote", "db", trio.mirror.name, "--yes")
    trio.serves()
    trio.boot(trio.writer)


def moved(trio: Trio) -> None:
    trio.lan.disco("volume", "move", "db", trio.mirror.name, "--yes")
    same("the new writer", trio.serves().name, trio.mirror.name)


def drained(trio: Trio) -> None:
    trio.lan.disco("node", "drain", trio.writer.name, "--yes")
    same("the new writer", trio.serves().name, trio.mirror.name)
    trio.lan.disco("node", "drain", trio.writer.name, "--off")


PLAIN = [writer_killed, mirror_killed, mirror_killed_in_resync, writer_killed_in_resync, mirror_full, new_mirror_full]
ROUNDS: dict[str, Callable[[Trio], None]] = {play.__name__: play for play in [*PLAIN, all_off, promoted, moved, drained]}
ROUNDS |= {f"{role}_rebooted": partial(rebooted, role) for role in ("writer", "mirror")}
for one, other in (("writer", "mirror"), ("third", "writer"), ("mirror", "third")):
    ROUNDS[f"cut_{one}_to_{other}"] = partial(cut, f"{one}>{other}")
    ROUNDS[f"cut_{one}_and_{other}"] = partial(cut, f"{one}>{other} {other}>{one}")
ROUNDS["writer_cut_off"] = partial(cut, "writer>mirror mirror>writer writer>third third>writer")
# The last round shows that the mirror still has everything.
SOAK = [*ROUNDS, "writer_killed"]
