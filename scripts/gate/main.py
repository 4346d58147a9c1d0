"""Chooses the jobs that the command line names, runs them, and reports. scripts/test starts it at the top of the repository."""

from __future__ import annotations

import fcntl
import os
import re
import signal
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import replace

import needs
import report
import weights
from job import Job, Outcome, Verdict
from parts import GROUPS, JOBS, with_release
from programs import TARGET, Expand
from runner import Runner

HELP = """\
scripts/test              for everybody: format, unit tests, the logic, simulated histories, and some tests with real daemons and
                          containers. It needs no root, and installs nothing
scripts/test all          the gate, which CI runs. It needs root or sudo, and asks before it installs packages
scripts/test changed      what your changes since main can reach
scripts/test extra        what runs only before a release
scripts/test PART...      these parts. Of an end-to-end part, PART:TEXT has only the tests whose names contain TEXT

It ends with 1 if a test has failed. A test that cannot run here is listed with the reason. That is a failure too if you have
named its part, or if CI is set. The logs are in target/test/logs. DISCO_CORES is the number of cores that tests may keep busy.
"""


def narrowed(expand: Expand, texts: Sequence[str]) -> Expand:
    def matching(job: Job) -> list[Job]:
        found = {each.name.removeprefix(job.name): each for each in expand(job)}
        for text in texts:
            if not any(text in name for name in found):
                hint = f"; to choose among tests that share a process: cargo test --workspace --locked {text}"
                raise LookupError(f"`{job.name}` has no job with `{text}` in its name{hint}")
        return [each for name, each in found.items() if any(text in name for text in texts)]

    return matching


def choose(words: Sequence[str]) -> list[Job]:
    """The jobs of these groups, parts and tests."""
    whole: set[str] = set()
    texts: dict[str, list[str]] = {}
    for word in (part for given in words for part in GROUPS.get(given, [given])):
        if named := {job.name for job in JOBS if word in (job.part, job.name)}:
            whole |= named
        elif owners := [job.name for job in JOBS if job.expand and word.startswith(f"{job.name}:")]:
            texts.setdefault(owners[0], []).append(word.removeprefix(f"{owners[0]}:"))
        else:
            others = [job.name for job in JOBS if job.part == word.partition(":")[0]]
            raise LookupError(f"there is no `{word}`, only: {' '.join(others)}" if others else f"there is no part `{word}`")
    some = [replace(job, expand=narrowed(job.expand, texts[job.name])) for job in JOBS if job.expand and job.name in texts.keys() - whole]
    return [job for job in JOBS if job.name in whole] + some


def with_earlier(jobs: Sequence[Job], can_run: Callable[[Job], bool]) -> list[Job]:
    """Adds the builds and downloads that these jobs need."""
    chosen = {job.name: job for job in jobs}
    for job in reversed(JOBS):
        if job.name not in chosen and any(job.name in other.after and can_run(other) for other in chosen.values()):
            chosen[job.name] = job
    ordered = [chosen[job.name] for job in JOBS if job.name in chosen]
    return with_release(ordered) if "static" in chosen and can_run(chosen["static"]) else ordered


def run(jobs: Sequence[Job], cores: float, *, all_must_run: bool) -> bool:
    logs = TARGET / "test/logs"
    logs.mkdir(exist_ok=True)
    (logs / "times.tsv").write_text("began\tseconds\tCPU seconds\tjob\n")

    def on_end(job: Job, outcome: Outcome) -> None:
        print(report.progress(job, outcome, time.monotonic() - runner.began), flush=True)
        with (logs / "times.tsv").open("a") as file:
            print(*(f"{seconds:.1f}" for seconds in (outcome.began_s, outcome.wall_s, outcome.cpu_s)), job.name, sep="\t", file=file)

    runner = Runner(logs, weights.read(), cores, needs.obstacle, on_end)
    print(f"Each test gets a line when it ends. A first build takes several minutes; the logs are in {os.path.relpath(logs)}.", flush=True)
    try:
        runner.run(jobs)
    finally:
        # Of a run that CI has ended, only this output remains.
        ended = list(runner.ended.values())
        print(report.summary(ended, runner.log, time.monotonic() - runner.began, all_must_run=all_must_run))
    if os.environ.get("DISCO_WEIGH"):
        weights.write(ended, runner.weights)
    bad = [Verdict.FAILED, Verdict.NOT_RUN] if all_must_run else [Verdict.FAILED]
    return not any(outcome.verdict in bad for _, outcome in ended)


def refuse(why: str) -> int:
    print(f"error: {why}", file=sys.stderr)
    return 2


def main(words: Sequence[str]) -> int:
    usage = HELP + "".join(f"\n{group + ':':7}{' '.join(parts)}" for group, parts in GROUPS.items())
    if {"-h", "--help"} & {*words}:
        print(usage)
        return 0
    try:
        jobs = choose(words or ["basic"])
    except LookupError as error:
        return refuse(f"{error}\n\n{usage}")
    cores = os.environ.get("DISCO_CORES") or str(len(os.sched_getaffinity(0)))
    if not re.fullmatch(r"[1-9]\d*(\.\d+)?", cores):
        return refuse(f"DISCO_CORES must be a number from 1 up, not `{cores}`")
    (TARGET / "test").mkdir(parents=True, exist_ok=True)
    with (TARGET / "test/lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return refuse("scripts/test is running in this clone already; wait for it, or end it")
        if {*words} - {"basic"}:
            needs.install(with_earlier(jobs, needs.lacks_only_packages))
        all_must_run = bool(os.environ.get("CI") or {*words} - {*GROUPS})
        return 0 if run(with_earlier(jobs, lambda job: not needs.obstacle(job)), float(cores), all_must_run=all_must_run) else 1


if __name__ == "__main__":
    for number in (signal.SIGHUP, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(refuse("interrupted"))
    except PermissionError as error:
        sys.exit(refuse(f"{error}; after a run as root, try `sudo chown -R $USER {TARGET}`"))
    except OSError as error:
        sys.exit(refuse(str(error)))
