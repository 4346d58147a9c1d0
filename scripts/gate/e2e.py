"""Finds the programs in ctl/tests/e2e and their scenes. A program's name is its path below that folder, like `data/reboots`."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from dataclasses import replace
from functools import cache
from pathlib import Path

from job import Job

ROOT = Path(__file__).resolve().parents[2]
E2E = "ctl/tests/e2e/"

# These programs take no names of scenes. Each is one story whose steps build on each other, or one measurement.
INDIVISIBLE = {
    *("bench/devices", "bench/ingress-speed", "bench/round-trips", "bench/server-memory", "bench/server-work"),
    *("bench/site-memory", "bench/speed"),
    *("compose/habits", "compose/ordinary-user", "compose/real-programs", "compose/screens", "compose/wordpress"),
    *("data/files", "data/total-loss", "data/years", "docker/docker-api", "docker/docker-user", "faults/random-user"),
    *("faults/random-data", "machines/node-image", "machines/own-servers", "machines/plain-image", "machines/round-trips"),
    *("machines/share", "machines/smoke", "faults/random-edits", "manual/fleet", "manual/tutorial", "manual/two-commands"),
}
# These programs compute the names of their scenes, so they check a name themselves. The option prints the names.
LIST_OPTIONS = {"data/mirrors": "--help", "manual/examples": "--list"}
# The scenes of these programs are in the files PROGRAM_*.py beside them.
IN_MODULES = {"projects/ship", "watch/dashboard"}


def is_program(job: Job) -> bool:
    return "/" in job.part


def listed_functions(node: ast.AST, functions: set[str]) -> Iterator[str]:
    """The functions that are elements of a list, and the keys under which a dict has one.

    Skips code that runs only under a condition, like a scene that needs an earlier release. Such a scene has a job of its own.
    """
    if isinstance(node, ast.List):
        yield from (item.id for item in node.elts if isinstance(item, ast.Name) and item.id in functions)
    elif isinstance(node, ast.Dict):
        for key, value in zip(node.keys, node.values, strict=True):
            if isinstance(key, ast.Constant) and isinstance(value, ast.Name) and value.id in functions:
                yield str(key.value)
    if isinstance(node, ast.IfExp):
        yield from listed_functions(node.orelse, functions)
    elif not isinstance(node, ast.If):
        for child in ast.iter_child_nodes(node):
            yield from listed_functions(child, functions)


@cache
def scenes_of(program: str) -> list[str]:
    """The scenes that can run alone. This reads the source, because a program needs root and a build as soon as it starts."""
    path = ROOT / E2E / program
    if program in INDIVISIBLE or program in LIST_OPTIONS:
        return []
    if program == "compose/parity":
        return sorted(case.stem for case in path.parent.glob("cases/*.case"))
    names: list[str] = []
    for file in sorted(path.parent.glob(f"{path.name}_*.py")) if program in IN_MODULES else [path]:
        tree = ast.parse(file.read_text())
        names += listed_functions(tree, {node.name for node in tree.body if isinstance(node, ast.FunctionDef)})
    return list(dict.fromkeys(names))


def with_scenes(job: Job, text: str, name: str) -> Job:
    """Makes a job of this name that runs only the scenes whose names contain `text`, with the options and needs of `job`."""
    if job.part in INDIVISIBLE:
        raise LookupError(f"`{job.part}` has no scenes that run alone; `scripts/test --list {job.part}` shows its jobs")
    if not text or text.startswith("-") or not (job.part in LIST_OPTIONS or any(text in scene for scene in scenes_of(job.part))):
        raise LookupError(f"`{job.part}` has no scene with `{text}` in its name; `scripts/test --list {job.part}` shows its scenes")
    options = job.command[: len(job.command) - len(job.scenes)]
    return replace(job, name=name, command=[*options, text], scenes=[text])
