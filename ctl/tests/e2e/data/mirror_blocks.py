"""Rounds without a database, after which the two files of a mirrored volume must have the same bytes.

A service that writes would hide a resync that is not on the mirror's disk, because each of its writes flushes that disk.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from pathlib import Path

from mirror_rounds import Managers
from rig.driver import refusal_of
from rig.mirror_machines import Machine
from rig.scene import same, says
from rig.servers import Lan
from rig.world import programs, run

VOLUME_MIB, NOISE_MIB = 40, 26
WRITES = "while :; do dd if=/dev/urandom of=/data/hot bs=4k count=8 conv=notrunc,fsync 2>/dev/null; sleep 1; done"
SERVICE = f"""cluster.service("db", {{ image: "./db.tar", command: ["sh", "-c", "{WRITES}"], volumes: ["db:/data"],
    stop: {{ signal: "SIGKILL" }} }});"""


def declare(nodes: Managers, mirrors: bool, service: str = "", waits: bool = True, mib: int = VOLUME_MIB) -> str:
    """Returns what `disco apply` says."""
    nodes.configure(f'cluster.volume("db", {{ size: "{mib}MiB", backup: false{", mirrors: 2" * mirrors} }});\n{service}')
    return run(programs() / "disco", "apply", "--yes", *([] if waits else ["--no-wait"]), cwd=nodes.lan.project, errors=True)


def fill(nodes: Managers) -> None:
    nodes.writer, nodes.mirror = nodes.machines
    declare(nodes, mirrors=False)
    data = nodes.lan.folder / "data"
    data.mkdir()
    (data / "noise").write_text("soon")
    nodes.wait("the volume exists", lambda: nodes.lan.disco("volume", "import", "db", str(data), "--node", nodes.writer.name) is not None)
    noise = f"head -c {NOISE_MIB << 20} /dev/urandom >/tmp/db/data/noise"
    nodes.writer.sh(f"mkdir /tmp/db; mount -o loop {nodes.file_on(nodes.writer)} /tmp/db; {noise}; umount /tmp/db; sync")


def until_in_step(nodes: Managers) -> None:
    nodes.wait("the mirror is in step, and the status has no problem", nodes.is_in_step)


def compare_and_unmirror(nodes: Managers) -> None:
    until_in_step(nodes)
    declare(nodes, mirrors=True)
    nodes.wait("the volume is unmounted", lambda: not nodes.writer.sh("ls /sys/fs/ext4 | grep drbd || true"))
    of_mirror, of_writer = (machine.sh(f"md5sum <{nodes.file_on(machine)}") for machine in (nodes.mirror, nodes.writer))
    same("the digest of the mirror's file", of_mirror, of_writer)
    nodes.say("  both files have the same bytes")
    declare(nodes, mirrors=False)
    nodes.wait("the mirror and its file are gone", lambda: nodes.volume()["mirror"] is None and not nodes.file_on(nodes.mirror))


def mirror_until(nodes: Managers, message: str, cuts_power: bool) -> None:
    """Begins a first resync, and returns when the mirror's kernel has logged `message`."""
    is_logged = threading.Event()

    def watch(line: str) -> None:
        if message in line:
            if cuts_power:
                nodes.mirror.cut_power()
            is_logged.set()

    nodes.mirror.on_line = watch
    declare(nodes, mirrors=True, waits=False)
    nodes.wait(f"the mirror's kernel says: {message}", lambda: is_logged.wait(30))
    nodes.mirror.on_line = lambda _: None


def off_in_resync(nodes: Managers) -> None:
    mirror_until(nodes, "Began resync as SyncTarget", cuts_power=False)
    # DRBD stores its bitmap after each 16 MiB.
    nodes.mirror.sh(f"while [ $(sed -n 's/.*oos://p' /proc/drbd) -gt {(VOLUME_MIB - 20) << 10} ]; do sleep 0.2; done")
    nodes.mirror.cut_power()
    same("the resync was cut short", nodes.writer.alone_since is not None, True)
    nodes.boot(nodes.mirror)


def off_after_resync(nodes: Managers) -> None:
    mirror_until(nodes, "disk( Inconsistent -> UpToDate )", cuts_power=True)
    nodes.boot(nodes.mirror)


def off_in_step(nodes: Managers) -> None:
    declare(nodes, mirrors=True)
    until_in_step(nodes)
    nodes.mirror.cut_power()
    nodes.boot(nodes.mirror)


def running(nodes: Managers) -> list[int]:
    return [task["pid"] for task in nodes.lan.status()["services"][0]["tasks"] if task["state"] == "running"]


def module_fails(nodes: Managers) -> None:
    declare(nodes, mirrors=False, service=SERVICE)
    before = running(nodes)
    nodes.mirror.sh("rmmod drbd || true; mkdir -p /etc/modprobe.d; echo install drbd /bin/false >/etc/modprobe.d/drbd.conf")
    says(declare(nodes, mirrors=True, service=SERVICE), f"warning: volume db has no mirror: {nodes.mirror.name} cannot load the module")
    nodes.has_problem("volume_alone")
    same("the service's process", running(nodes), before)
    nodes.mirror.sh("rm /etc/modprobe.d/drbd.conf")


def noise_on(nodes: Managers, machine: Machine) -> str:
    return machine.sh(f"debugfs -cR 'cat /data/noise' {nodes.file_on(machine)} 2>/dev/null | md5sum").split()[0]


def damage_mirror(nodes: Managers) -> None:
    declare(nodes, mirrors=True)
    until_in_step(nodes)
    file = nodes.file_on(nodes.mirror)
    block = nodes.mirror.sh(f"debugfs -cR 'bmap /data/noise 2048' {file} 2>/dev/null")
    nodes.mirror.sh(f"dd if=/dev/zero of={file} bs=4k seek={block} count=2 conv=notrunc,fsync")


def upgrade_folders(lan: Lan) -> list[Path]:
    """The folders with the programs of 0.4.0, and with this build's, which cannot run beside an older release."""
    return [Path(os.environ["DISCO_BETWEEN"].split(":")[-1]), lan.folder.parent / "bin"]


def upgrade_programs(nodes: Managers) -> None:
    for number, folder in enumerate(upgrade_folders(nodes.lan)):
        os.environ["DISCO_BIN"] = str(folder)
        nodes.third.shut_down()
        nodes.third.boot()
        for machine in nodes.machines:
            until_in_step(nodes)
            machine.upgrade(number)


def finish_and_choose(nodes: Managers) -> None:
    lan, good, damaged = nodes.lan, nodes.writer, nodes.mirror
    nodes.wait("the upgrade is finished", lambda: lan.disco("upgrade", "--finish", "--yes") is not None)
    nodes.has_problem("volume_differs")
    found = f"differ in 8 KiB; {damaged.name} has 8 KiB of zeros"
    nodes.wait("all is compared", lambda: found in nodes.volume()["mirror"]["why"])
    lan.disco("volume", "promote", "db", good.name, "--yes")
    until_in_step(nodes)


def upgraded(nodes: Managers) -> None:
    """Begins with release 88f832cc, whose mirror gets zeros, and then becomes the writer."""
    before = noise_on(nodes, nodes.writer)
    damage_mirror(nodes)
    nodes.lan.disco("volume", "move", "db", nodes.mirror.name, "--yes")
    until_in_step(nodes)
    declare(nodes, mirrors=True, service=SERVICE)
    upgrade_programs(nodes)
    finish_and_choose(nodes)
    says(nodes.lan.disco("exec", "db", "--", "busybox", "md5sum", "/data/noise"), before)


def upgraded_and_killed(nodes: Managers) -> None:
    """The mirror with the zeros takes over before the comparison, and DRBD would send them to the crashed writer."""
    before = noise_on(nodes, nodes.writer)
    damage_mirror(nodes)
    upgrade_programs(nodes)
    until_in_step(nodes)
    says(refusal_of(lambda: declare(nodes, mirrors=True, mib=2 * VOLUME_MIB)), "disco upgrade --finish")
    move = ("volume", "move", "db", nodes.third.name, "--yes")
    nodes.wait("a third node is refused", lambda: "must first be compared" in refusal_of(lambda: nodes.lan.disco(*move)))
    first = nodes.volume()["node"]
    nodes.writer.cut_power()
    nodes.wait("the mirror has taken over", lambda: nodes.volume()["node"] != first)
    nodes.boot(nodes.writer)
    nodes.has_problem("volume_differs")
    finish_and_choose(nodes)
    same("the data", [noise_on(nodes, machine) for machine in nodes.machines], [before] * 2)


PLAIN = [off_in_resync, off_after_resync, off_in_step, module_fails, upgraded, upgraded_and_killed]
BLOCK_ROUNDS: dict[str, Callable[[Managers], None]] = {one.__name__: one for one in PLAIN}


def play_blocks(nodes: Managers, rounds: list[str]) -> None:
    fill(nodes)
    for number, name in enumerate(rounds, 1):
        nodes.say(f"round {number}: {name}")
        BLOCK_ROUNDS[name](nodes)
        compare_and_unmirror(nodes)
