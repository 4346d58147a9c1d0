"""Chooses the jobs that the command line names, runs them, and reports. scripts/test starts it at the top of the repository."""

from __future__ import annotations

import fcntl
import os
import shutil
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
scripts/test PART...      these parts; PART:TEXT has only the tests whose names contain TEXT

It ends with 1 if a test has failed. A test that cannot run here is listed with the reason; if CI is set, that is a failure too.
The logs are in target/test/logs. DISCO_CORES is the number of cores that tests may keep busy.
"""


def narrowed(expand: Expand, words: Sequence[str]) -> Expand:
    def matching(job: Job) -> list[Job]:
        if found := [each for each in expand(job) if any(word.partition(":")[2] in each.name for word in words)]:
            return found
        raise LookupError(f"no test matches `{'`, `'.join(words)}`")

    return matching


def choose(words: Sequence[str]) -> list[Job]:
    """The jobs of these groups, parts and tests."""
    words = [part for word in words for part in GROUPS.get(word, [word])]
    chosen: dict[str, Job] = {}
    for word in words:
        part = word.partition(":")[0]
        of_part = [job for job in JOBS if job.part == part]
        if not of_part:
            raise LookupError(f"there is no part `{part}`")
        if part in words or (named := [job for job in of_part if job.name.startswith(word)]):
            chosen |= {job.name: job for job in (of_part if part in words else named)}
        elif expand := of_part[0].expand:
            chosen[of_part[0].name] = replace(of_part[0], expand=narrowed(expand, [each for each in words if each.startswith(f"{part}:")]))
        else:
            raise LookupError(f"`{part}` has no test `{word}`; it has: {' '.join(job.name for job in of_part)}")
    return list(chosen.values())


def with_earlier(jobs: Sequence[Job], can_run: Callable[[Job], bool]) -> list[Job]:
    """Adds the builds and downloads that these jobs need."""
    chosen = {job.name: job for job in jobs}
    for job in reversed(JOBS):
        if job.name not in chosen and any(job.name in other.after and can_run(other) for other in chosen.values()):
            chosen[job.name] = job
    return with_release([chosen[job.name] for job in JOBS if job.name in chosen])


def run(jobs: Sequence[Job]) -> bool:
    logs = TARGET / "test/logs"
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir()

    def on_end(job: Job, outcome: Outcome) -> None:
        print(report.progress(job, outcome, time.monotonic() - runner.began), flush=True)
        with (logs / "times.tsv").open("a") as file:
            print(*(f"{seconds:.1f}" for seconds in (outcome.began_s, outcome.wall_s, outcome.cpu_s)), job.name, sep="\t", file=file)

    cores = float(os.environ.get("DISCO_CORES") or len(os.sched_getaffinity(0)))
    runner = Runner(logs, weights.read(), cores, needs.obstacle, on_end)
    print(f"Each test gets a line when it ends. A first build takes several minutes; the logs are in {os.path.relpath(logs)}.", flush=True)
    runner.run(jobs)
    ended = list(runner.ended.values())
    if os.environ.get("DISCO_REWRITE"):
        weights.write(ended, runner.weights)
    print(report.summary(ended, runner.log, time.monotonic() - runner.began))
    bad = [Verdict.FAILED, Verdict.NOT_RUN] if os.environ.get("CI") else [Verdict.FAILED]
    return not any(outcome.verdict in bad for _, outcome in ended)


def main(words: Sequence[str]) -> int:
    usage = HELP + "".join(f"\n{group + ':':7}{' '.join(parts)}" for group, parts in GROUPS.items())
    if {"-h", "--help"} & {*words}:
        print(usage)
        return 0
    try:
        jobs = choose(words or ["basic"])
    except LookupError as error:
        print(f"error: {error}\n\n{usage}", file=sys.stderr)
        return 2
    (TARGET / "test").mkdir(parents=True, exist_ok=True)
    with (TARGET / "test/lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            print("error: scripts/test is running in this clone already; wait for it, or end it", file=sys.stderr)
            return 2
        if {*words} - {"basic"}:
            needs.install(with_earlier(jobs, needs.lacks_only_packages))
        for number in (signal.SIGHUP, signal.SIGTERM):
            signal.signal(number, signal.default_int_handler)
        try:
            return 0 if run(with_earlier(jobs, lambda job: not needs.obstacle(job))) else 1
        except KeyboardInterrupt:
            print("error: interrupted", file=sys.stderr)
            return 130


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
