"""Makes jobs of the test programs that cargo has built."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path

from job import Job

TARGET = Path(os.environ.get("CARGO_TARGET_DIR") or "target").resolve()

Expand = Callable[[Job], list[Job]]


def messages(build: str) -> Path:
    """What `cargo build --message-format=json` has printed in the job of this name."""
    return TARGET / f"test/{build.replace(':', '.')}.json"


@cache
def made_by(build: str) -> dict[str, tuple[str, str]]:
    """The file and the package's folder of each test program. Those of `src/` are named `unit:CRATE`."""
    found = {}
    for message in map(json.loads, messages(build).read_text().splitlines()):
        if message["reason"] == "compiler-artifact" and message["profile"]["test"]:
            kind, name = message["target"]["kind"][0], message["target"]["name"]
            # A package's library and program may have the same name.
            name = {"test": name, "bin": f"unit:{name}-bin"}.get(kind, f"unit:{name}")
            found[name] = (message["executable"], os.path.dirname(message["manifest_path"]))
    return found


def built(job: Job) -> dict[str, tuple[str, str]]:
    """The test programs of the builds that this job has waited for."""
    builds = [name for name in job.after if name == "build" or name.startswith("compile:")]
    return {name: program for build in builds for name, program in made_by(build).items()}


def running(job: Job, program: str, *arguments: str) -> Job:
    file, folder = built(job)[program]
    return replace(job, command=[file, *arguments], folder=folder, env={**job.env, "CARGO_MANIFEST_DIR": folder}, expand=None)


def whole(*arguments: str, program: str = "") -> Expand:
    """A test program in one process; by default that with the part's name."""
    return lambda job: [running(job, program or job.part, *arguments)]


def units(job: Job) -> list[Job]:
    return [replace(running(job, name, "--test-threads=2"), name=name) for name in built(job) if name.startswith("unit:")]


def tests(program: str = "", *, only: Sequence[str] = (), without: Sequence[str] = ()) -> Expand:
    """Tests of a program, each in a process of its own; by default all of the program with the part's name."""

    def expand(job: Job) -> list[Job]:
        whose = program or job.part
        listed = subprocess.run([built(job)[whose][0], "--list", "--format=terse"], capture_output=True, text=True, check=True).stdout
        names = [line.removesuffix(": test") for line in listed.splitlines()]
        if unknown := {*only, *without} - {*names}:
            raise LookupError(f"`{whose}` has no test `{'`, `'.join(unknown)}`")
        # A test that is marked as ignored would pass without running.
        return [
            replace(running(job, whose, "--exact", name, "--include-ignored", "--nocapture"), name=f"{job.name}:{name}")
            for name in only or names
            if name not in without
        ]

    return expand


def scenarios(*, without: Sequence[str]) -> Expand:
    """Each default scenario of memprof, as the last argument of the job's command."""

    def expand(job: Job) -> list[Job]:
        names = subprocess.run([job.command[0], "scenarios"], capture_output=True, text=True, check=True).stdout.split()
        return [replace(job, name=f"{job.part}:{name}", command=[*job.command, name], expand=None) for name in names if name not in without]

    return expand
