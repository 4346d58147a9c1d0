"""The memory of Disco's processes on a server that has its own PID namespace."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path


def discod_processes(neighbour: int) -> list[Path]:
    """The /proc folders of all processes of `discod` on the server where the process `neighbour` runs."""
    found = []
    for process in Path(f"/proc/{neighbour}/root/proc").glob("[0-9]*"):
        with suppress(OSError):
            if "discod" in os.readlink(process / "exe"):
                found.append(process)
    return found


def megabytes(processes: Iterable[Path], field: str = "Pss") -> float:
    """Sums up a field of `smaps_rollup`. A process that has exited counts as 0."""
    kib = 0
    for process in processes:
        with suppress(OSError, IndexError):
            kib += int((process / "smaps_rollup").read_text().split(f"\n{field}:")[1].split()[0])
    return kib * 1024 / 1e6
