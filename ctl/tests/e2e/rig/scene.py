"""A scene is a test that has one project of a shared cluster to itself."""

from __future__ import annotations

import json
import os
import time
import traceback
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

from rig.driver import Driver
from rig.engines import Disco
from rig.world import PATIENCE, Failed, eventually, execute, run

# For waits that may include a build, an election or a browser's start. Only a test that fails waits this long.
LONG_PATIENCE = 2 * PATIENCE


class Scene(Driver):
    """One project of the cluster, with a Compose file."""

    cluster: Disco | None = None  # None in a folder that uses the machine's own node

    def __init__(self, cluster: Disco, folder: Path) -> None:
        self.cluster, self.folder = cluster, folder
        folder.mkdir()
        cluster.open(folder, {})

    def launcher(self) -> list[str | Path]:
        return [self.cluster.program] if self.cluster else super().launcher()

    def host(self, script: str) -> None:
        run("sh", "-ec", script, cwd=self.folder)

    def write(self, services: dict[str, str], top: str = "") -> None:
        lines = "".join(f"  {name}: {{ {fields} }}\n" for name, fields in services.items())
        (self.folder / "compose.yaml").write_text(f"services:\n{lines}{top}\n")
        self.cluster.declare(self.folder, stack=True)

    def up(self, **services: str) -> str:
        self.write(services)
        return self.disco("apply", "--yes")

    def name(self, service: str) -> str:
        return f"{self.folder.name}-{service}"

    def tasks(self, service: str) -> list[dict[str, Any]]:
        tasks = self.cluster.services(self.folder)[f"{self.folder.name}/{self.name(service)}"]["tasks"]
        return [task for task in tasks if task["wanted"]]

    def task(self, service: str) -> dict[str, Any]:
        return self.tasks(service)[0]

    def sh(self, service: str, script: str) -> str:
        return " ".join(self.cluster.exec(self.folder, service, script).split())

    def expect(self, service: str, script: str, wanted: str) -> None:
        if (got := self.sh(service, f"exec 2>&1; {script}; true")) != wanted:
            raise Failed(f"`{script}` in {service} gives `{got}`, not `{wanted}`")

    def until(self, service: str, script: str) -> None:
        if not eventually(lambda: self.sh(service, script) is not None, LONG_PATIENCE):
            raise Failed(f"`{script}` in {service} never succeeds")


def report(program: Path, folder: Path, command: str = "status") -> Any:
    """The JSON of a command that exits with 1 if it reports a problem. Raises Failed if there is no report."""
    done = execute(program, command, "--json", cwd=folder)
    if not done.stdout:
        raise Failed(done.stderr)
    return json.loads(done.stdout)


def says(text: str, *words: str) -> None:
    for each in words:
        if each not in text:
            raise Failed(f"`{each}` is missing in: {text}")


def not_run(reason: str) -> None:
    """Says that a scene cannot run here. `scripts/test` then lists it with the reason, and does not count it as passed."""
    if not (path := os.environ.get("DISCO_NOT_RUN")):
        raise Failed(f"cannot run here: {reason}")
    with open(path, "a") as file:
        print(reason, file=file)


def outcome(action: Callable[[], object]) -> object:
    try:
        return action()
    except (Failed, OSError) as failure:
        return str(failure)
    except LookupError as missing:
        return repr(missing)


def same(what: str, got: object, wanted: object) -> None:
    if got != wanted:
        raise Failed(f"{what}: `{got}`, not `{wanted}`")


def becomes(what: str, action: Callable[[], object], wanted: object = True) -> None:
    if not eventually(lambda: outcome(action) == wanted, LONG_PATIENCE):
        same(what, outcome(action), wanted)


def processes(work: Path, role: str) -> set[int]:
    """The processes of this test's cluster with this first argument."""
    found = set()
    for entry in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (entry / "exe").readlink().is_relative_to(work) and (entry / "cmdline").read_text().split("\0")[1:2] == [role]:
                found.add(int(entry.name))
    return found


def play_all(play: Callable[[int, Any], None], names: Sequence[str], together: Sequence[Any], alone: Sequence[Any]) -> bool:
    """Calls `play` with a number and the function of each scene whose name contains one of `names`. Returns whether all have passed."""

    def passes(scene: Any) -> bool:
        began = time.monotonic()
        try:
            play([*together, *alone].index(scene), scene)
        except Exception as failure:
            print(f"FAILED {scene.__name__}: {failure if isinstance(failure, Failed) else traceback.format_exc()}")
            return False
        print(f"ok     {scene.__name__} ({time.monotonic() - began:.0f} s)")
        return True

    def chosen(scenes: Sequence[Any]) -> list[Any]:
        return [scene for scene in scenes if any(name in scene.__name__ for name in names)]

    with ThreadPoolExecutor(4) as pool:
        results = list(pool.map(passes, chosen(together)))
    results += map(passes, chosen(alone))
    print(f"{sum(results)} passed, {results.count(False)} failed")
    return bool(results) and all(results)
