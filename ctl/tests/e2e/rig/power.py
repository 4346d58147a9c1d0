"""Ends all processes of a local node at once, as a power cut does."""

import os
import signal
from contextlib import suppress
from pathlib import Path


def processes() -> dict[int, tuple[int, Path]]:
    """The parent and the program of each process."""
    found = {}
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            found[int(folder.name)] = int((folder / "stat").read_text().rpartition(")")[2].split()[1]), (folder / "exe").readlink()
    return found


def kill_together(pids: list[int]) -> None:
    # Stop all first, so that none of them can react to the end of another.
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)


def programs_of(instance: Path) -> dict[int, Path]:
    """All processes of a node. A process belongs to the node whose `discod` is its nearest ancestor: nodes start other nodes."""
    every = processes()

    def is_own(pid: int) -> bool:
        while pid in every and not every[pid][1].is_relative_to(instance.parent):
            pid = every[pid][0]
        return pid in every and every[pid][1].is_relative_to(instance)

    return {pid: program for pid, (_, program) in every.items() if is_own(pid)}
