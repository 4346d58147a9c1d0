"""An ordinary user who can run containers. Only the test's own mount namespace knows her."""

from __future__ import annotations

import shlex
import shutil
from contextlib import suppress
from pathlib import Path

from rig.world import run

FIRST_SUBORDINATE_ID = 900_000_000


def copy_unless_gone(source: str, target: str) -> None:
    """Another test's useradd has lock files in /etc for a moment."""
    with suppress(FileNotFoundError):
        shutil.copy2(source, target)


def add_user(work: Path, uid: int) -> list[str]:
    """Returns the words that run a command as her."""
    ids = f"ann:{FIRST_SUBORDINATE_ID}:65536\n"
    users = f"root:x:0:0::/root:/bin/sh\nann:x:{uid}:{uid}::{work}:/bin/sh\n"
    # A mount over a single file would vanish when another test's useradd replaces that file.
    shutil.copytree("/etc", work / "etc", symlinks=True, copy_function=copy_unless_gone)
    for name, text in {"subuid": ids, "subgid": ids, "passwd": users}.items():
        (work / "etc" / name).write_text(text)
    run("mount", "--bind", work / "etc", "/etc")
    # This is the default of systemd.
    Path("/proc/sys/net/ipv4/ping_group_range").write_text("0 2147483647")
    return ["setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups"]


def install(programs: Path, folder: Path) -> Path:
    """Copies the programs, because she may be unable to enter their folder."""
    folder.mkdir()
    for name in ("disco", "discod"):
        shutil.copy(programs / name, folder)
    return folder


def in_place_of_root(work: Path, programs: Path) -> Path:
    """Makes a folder whose `disco` runs as her, after it has given her what root has made for the project."""
    uid = 1000
    command = shlex.join([*add_user(work, uid), str(install(programs, work / "bin") / "disco")])
    give = f'find "$PWD" "$PWD".* -name .disco -prune -o -user 0 -exec chown -h {uid}:{uid} {{}} + 2>/dev/null'
    (work / "disco").write_text(f'#!/bin/sh\n{give}\nHOME=$PWD exec {command} "$@"\n')
    (work / "disco").chmod(0o755)
    shutil.chown(work, uid, uid)
    return work
