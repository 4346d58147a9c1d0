"""The steps of the form `servers`. A number counts the servers that are on, and a step that needs two servers first adds the second."""

from __future__ import annotations

import json
import random
import shutil
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from random_fleet import OF_HOST, READERS, SERVICES, VOLUMES, WRITERS, Alarm, Fleet
from random_habits import expand
from rig.servers import Server
from rig.world import Failed

TIES = sorted(set(SERVICES) - {"plain"})
WEIGHTS = {
    "add": 5,
    "up": 2,
    f"declare:({'|'.join(TIES)})": 1,
    "again": 1,
    "run:(0|1|2)": 3,
    "copy:(0|1|2)": 1,
    "move:(0|1|2):(0|1|2)": 2,
    "drop:(0|1|2)": 2,
    "remove:(0|1|2)": 2,
    "replace:(0|1)": 1,
    "reboot:(0|1|2)": 1.5,
    "lose:(0|1|2)": 1.5,
    "ci": 1,
    "separate": 0.3,
}


def history(seed: int, length: int) -> list[str]:
    dice = random.Random(seed)
    steps = [expand(dice, step) for step in dice.choices(list(WEIGHTS), list(WEIGHTS.values()), k=length - 1)]
    return [":".join(["declare", *dice.sample(TIES, 3)]), *steps]


def pair(fleet: Fleet, number: str) -> tuple[Server, Server]:
    """That server, and the newest other one."""
    if len(fleet.servers) == 1:
        add(fleet)
        fleet.judge()
    others = fleet.servers
    return others.pop(int(number) % len(others)), others[-1]


def copy_folder(name: str, source: Server, target: Server) -> None:
    if (source.home / "srv" / name).exists():
        shutil.copytree(source.home / "srv" / name, target.home / "srv" / name, dirs_exist_ok=True)


def declare(fleet: Fleet, *services: str) -> None:
    fleet.services |= set(services)
    fleet.deploy()


def up(fleet: Fleet) -> None:
    fleet.release += 1
    fleet.deploy()


def again(fleet: Fleet) -> None:
    """The ties must outlast the tasks."""
    fleet.must("stop")
    fleet.deploy()


def run(fleet: Fleet, number: str) -> None:
    names = sorted(fleet.services & (WRITERS | READERS) or fleet.services)
    name = names[int(number) % len(names)]
    seen = fleet.must(f"run --yes --no-deps {name} busybox find / -maxdepth 2 -path /data/* -o -path /photos/*")
    if lost := [file for file in [*fleet.written.get(name, []), *(["photo"] if name in READERS else [])] if f"/{file}\n" not in seen]:
        raise Alarm(f"lost-files: a run of {name} lacks {lost}")


def add(fleet: Fleet) -> None:
    """With three servers, it deploys instead."""
    if len(fleet.servers) == 3:
        up(fleet)
        return
    before = fleet.tasks(*TIES)
    fleet.add()
    fleet.until_none("no-rest", fleet.unrest)
    if stopped := before - fleet.tasks():
        raise Alarm(f"new-server-stops: {stopped}")


def copy(fleet: Fleet, number: str) -> None:
    copy_folder("folder", *pair(fleet, number))


def move(fleet: Fleet, which: str, number: str) -> None:
    if not fleet.services & set(VOLUMES):
        declare(fleet, sorted(VOLUMES)[int(which)])
    names = sorted(fleet.services & set(VOLUMES))
    name = names[int(which) % len(names)]
    target = next(server for server in pair(fleet, number) if name not in fleet.services_on(server))
    has_obstacle = {"both": not (target.home / "srv/folder/photo").exists(), "written": any(target.home.glob("srv/written/*"))}
    if fleet.attempt(f"volume move {VOLUMES[name]} {target.name} --yes"):
        if name not in fleet.services_on(target):
            raise Alarm(f"false-success: {name} is not on {target.name}")
    elif not has_obstacle.get(name):
        raise Alarm(f"fails: nothing keeps {name} from {target.name}")


def drop(fleet: Fleet, number: str) -> None:
    """Tries to remove a server that alone has a folder, without a drain. If it has none, the user drains it, and thinks better of it."""
    server, _ = pair(fleet, number)
    holders = [one for one in fleet.servers if (one.home / "srv/folder/photo").exists()]
    if "replicas" in fleet.services_on(server) or (fleet.services & READERS and holders == [server]):
        if fleet.attempt(f"node rm {server.name} --yes"):
            raise Alarm(f"abandons-files: {server.name} is removed")
    elif fleet.attempt(f"node drain {server.name} --volumes --yes"):
        fleet.must(f"node drain {server.name} --off")


def untie(fleet: Fleet, server: Server, heir: Server) -> None:
    """Does what the refusals advise."""
    here = fleet.services_on(server)
    copy_folder("folder", server, heir)
    if "written" in here:
        shutil.rmtree(heir.home / "srv/written", ignore_errors=True)
    for name in here & OF_HOST:
        fleet.pins[name] = fleet.hosts[name] = heir.name
    fleet.deploy()
    if "replicas" in here:
        fleet.must("stop replicas")
        copy_folder("replicas", server, heir)
        shutil.rmtree(server.home / "srv/replicas")


def remove(fleet: Fleet, number: str) -> None:
    server, heir = pair(fleet, number)
    drain = f"node drain {server.name} --volumes --yes"
    if not fleet.attempt(drain):
        untie(fleet, server, heir)
        fleet.must(f"{drain} --to {heir.name}")
        fleet.must("start")
    fleet.check_ties()
    if not fleet.services & READERS:
        copy_folder("folder", server, heir)
    said = fleet.must(f"node rm {server.name} --yes")
    if ("`ci`" in said) != (server.name == "n1"):
        raise Alarm(f"login: only n1 is known to `ci`, but the removal of {server.name} says: {said}")
    fleet.until_none("stays", lambda: state_of(fleet, server) != "left")
    fleet.cut_power(server)


def replace(fleet: Fleet, number: str) -> None:
    if len(fleet.servers) == 3:
        remove(fleet, number)
        add(fleet)
    else:
        old = int(number) % len(fleet.servers)
        add(fleet)
        remove(fleet, str(old))


def state_of(fleet: Fleet, server: Server) -> str | None:
    nodes = fleet.ask("node", "ls")
    return next((str(node["state"]) for node in nodes if node["name"] == server.name), "left") if isinstance(nodes, list) else None


def switch_off(fleet: Fleet, server: Server) -> bool:
    """Compares what follows with the forecast. Returns whether the others keep a leader."""
    loss = fleet.ask("node", "inspect", server.name)["loss"]
    print(f"    {server.name} goes off; forecast: {loss}")
    down = {one["service"].removeprefix("app-") for one in loss["services"] if one["back_after_ms"] is None}
    fleet.cut_power(server)
    if loss["keeps_majority"]:
        fleet.until_none("loss-unnoticed", lambda: state_of(fleet, server) != "lost")
    fleet.until_none("forecast", lambda: fleet.missing(fleet.services - down))
    return bool(loss["keeps_majority"])


def reboot(fleet: Fleet, number: str) -> None:
    server, _ = pair(fleet, number)
    if switch_off(fleet, server) and fleet.services & OF_HOST:
        # Time for a failover that must not happen.
        time.sleep(6)
    fleet.check_ties()
    fleet.boot(server)


def lose(fleet: Fleet, number: str) -> None:
    """For good. The volumes have fresh backups, and the user has copies of the other folders."""
    server, heir = pair(fleet, number)
    here = fleet.services_on(server)
    for name in sorted(here & set(VOLUMES)):
        fleet.must(f"volume backup {VOLUMES[name]} --to {heir.name}")
    has_leader = switch_off(fleet, server)
    copy_folder("folder", server, heir)
    if "replicas" in here:
        copy_folder("replicas", server, heir)
    if "written" in here:
        for other in fleet.servers:
            shutil.rmtree(other.home / "srv/written", ignore_errors=True)
    for name in here & OF_HOST:
        fleet.hosts.pop(name)
        fleet.pins.pop(name, None)
    if not has_leader:
        # It is refused until the survivor has missed the leader.
        fleet.until_none("no-recovery", lambda: fleet.disco("recover --consent home")[0])
        if (state := state_of(fleet, server)) not in ("lost", "left"):
            raise Alarm(f"loss-unnoticed: {server.name} is {state} after the recovery")
    if "written" in here:
        # No restore writes into a bind mount.
        fleet.must(f"cp /srv/written@backup:/ {heir.home}/srv/written")
        fleet.must("volume rm /srv/written --yes")
    if here & {"volume", "both"}:
        # Services with other ties wait for the removal, and the restore ends with 1 because of them.
        tied = here & {*OF_HOST, "replicas"}
        code, _ = fleet.disco(f"node restore {server.name} --yes")
        if code != bool(tied) or fleet.missing(here & {"volume", "both"}):
            raise Alarm(f"restore: it ends with {code}, and {fleet.missing(here)} do not run")
    # A recovery removes a node without data by itself.
    if state_of(fleet, server) != "left":
        fleet.must(f"node rm {server.name} --yes")


def ci(fleet: Fleet) -> None:
    """Deploys from a new checkout, with the present hosts.js and the login from the time of the first server."""
    fleet.folder = Path(tempfile.mkdtemp(dir=fleet.lan.folder))
    (fleet.folder / "hosts.js").write_text(f"export const hosts = {json.dumps([{'address': at} for at in fleet.addresses()])};")
    fleet.must(f"connect {fleet.first_login}")
    up(fleet)
    fleet.folder = fleet.lan.project


def separate(fleet: Fleet) -> None:
    """The two followers cannot reach each other for a while."""
    while len(fleet.servers) < 3:
        add(fleet)
    followers = {node["name"] for node in fleet.ask("node", "ls") if not node["leader"]}
    one, other = [server for server in fleet.servers if server.name in followers]
    before = fleet.tasks(*TIES)
    one.run("ip", "route", "add", "blackhole", other.address)
    fleet.until_none("cut-unnoticed", lambda: not any(one.name in text and other.name in text for text in fleet.ask("status")["problems"]))
    one.run("ip", "route", "del", "blackhole", other.address)
    if stopped := before - fleet.tasks():
        raise Alarm(f"cut-stops: {stopped}")


STEPS: dict[str, Callable[..., None]] = {
    step.__name__: step for step in (declare, up, again, run, add, copy, move, drop, remove, replace, reboot, lose, ci, separate)
}


def play(stack: ExitStack, work: Path, steps: list[str]) -> bool:
    fleet = Fleet(stack, work)
    began = time.monotonic()
    try:
        for number, step in enumerate(steps, 1):
            print(f"step {number} {step} (at {time.monotonic() - began:.0f} s)")
            name, *arguments = step.split(":")
            if number == 1 and name != "declare":
                fleet.deploy()
            STEPS[name](fleet, *arguments)
            fleet.judge()
            print("   ", {server.name: sorted(fleet.services_on(server)) for server in fleet.servers})
        if "panicked" in fleet.logs():
            raise Alarm("panic: in the log of a node")
    except Failed as failure:
        print(f"ALARM {failure}" if isinstance(failure, Alarm) else f"ALARM failed: {failure}")
        fleet.disco("status")
        fleet.disco("events")
        print(fleet.logs())
        return False
    return True
