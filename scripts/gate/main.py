"""Chooses the jobs that the command line names, runs them, and reports. scripts/test starts it at the top of the repository."""

from __future__ import annotations

import fcntl
import os
import re
import signal
import sys
import time
from collections.abc import Sequence

import changes
import listing
import needs
import report
import weights
from choice import choose, with_earlier
from failures import Failures
from job import Job, Outcome, Verdict
from parts import JOBS
from programs import TARGET
from runner import Runner
from tiers import TIERS

HELP = """\
scripts/test              for everybody: format, unit tests, the logic, simulated histories, and some tests with real daemons and
                          containers. It needs no root, and installs nothing
scripts/test gate         what CI runs: also linters, memory, earlier releases, backups, failover and other real scenes. It needs
                          root or sudo, and asks before it installs packages
scripts/test full         the gate, and all other tests of the product. It runs each night. `all` is the same
scripts/test extra        the manual's examples, arm64 and macOS. It runs each night too
scripts/test changed [--list] [COMMIT]
                          the parts of `full` for the subjects that have changed since origin/main, or since COMMIT
scripts/test --failed     the tests that have failed in this clone, and have not passed since
scripts/test PART...      these parts. Of an end-to-end part, PART:TEXT has only the tests whose names contain TEXT,
                          and 'PART:!ONE,OTHER' those whose names contain neither
scripts/test FOLDER/PROGRAM[:VARIANT][:TEXT]
                          a program in ctl/tests/e2e, or its scenes whose names contain TEXT, like data/reboots:plain.
                          FOLDER/ has all programs of that folder that are in `full`
scripts/test --list [WORD...]
                          runs nothing, and lists all jobs with their tiers, or the jobs and scenes that the words select

The part `long` has the scenes of scripts/soak, and takes hours.
The cheap checks run first. If one fails, the other cheap checks finish, and the long tests do not run.
It ends with 1 if a test has failed. A test that cannot run here is listed with the reason. That is a failure too, unless you have
named only tiers and CI is not set. The logs are in target/test/logs. DISCO_CORES is the number of cores that tests may keep busy.
"""


def run(jobs: Sequence[Job], cores: float, failures: Failures, *, all_must_run: bool) -> bool:
    logs = TARGET / "test/logs"
    logs.mkdir(exist_ok=True)
    (logs / "times.tsv").write_text("began\tseconds\tCPU seconds\tjob\n")

    def on_end(job: Job, outcome: Outcome) -> None:
        failures.record(job, outcome)
        print(report.progress(job, outcome, time.monotonic() - runner.began), flush=True)
        with (logs / "times.tsv").open("a") as file:
            print(*(f"{seconds:.1f}" for seconds in (outcome.began_s, outcome.wall_s, outcome.cpu_s)), job.name, sep="\t", file=file)

    bad = [Verdict.FAILED, Verdict.NOT_RUN] if all_must_run else [Verdict.FAILED]
    runner = Runner(logs, weights.read(), cores, needs.obstacle, on_end, bad)
    print(f"Each test gets a line when it ends. A first build takes several minutes; the logs are in {os.path.relpath(logs)}.", flush=True)
    try:
        runner.run(jobs)
    finally:
        # Of a run that CI has ended, only this output remains.
        ended = list(runner.ended.values())
        print(report.summary(ended, runner.log, time.monotonic() - runner.began, all_must_run=all_must_run))
    if os.environ.get("DISCO_WEIGH"):
        weights.write(ended, runner.weights)
    return not any(outcome.verdict in bad for _, outcome in ended)


def refuse(why: str) -> int:
    print(f"error: {why}", file=sys.stderr)
    return 2


def changed_jobs(arguments: Sequence[str]) -> list[Job]:
    commits = [word for word in arguments if word != "--list"]
    if len(commits) > 1 or any(word.startswith("-") for word in commits):
        raise LookupError("`changed` takes only `--list` and one commit")
    since = commits[0] if commits else changes.default_base()
    files = changes.changed_files(since)
    if not files:
        print(f"Nothing differs from {since}. To compare with an earlier commit: scripts/test changed COMMIT")
        return []
    print("always:", *changes.ALWAYS)
    words = list(changes.ALWAYS)
    for file in files:
        tests = changes.tests_of(file)
        words += tests
        print(f"{file}:", " ".join(dict.fromkeys(tests)) or "nothing further in `full`")
    return [] if "--list" in arguments else choose(words)


def jobs_of(words: Sequence[str], failures: Failures) -> list[Job]:
    """If there is nothing to run, this says why."""
    if words[0] == "changed":
        return changed_jobs(words[1:])
    if "--list" in words:
        print(*listing.lines([word for word in words if word != "--list"]), sep="\n")
        return []
    if "--failed" not in words:
        return choose(words)
    if len(words) > 1:
        raise LookupError("`--failed` takes no other words")
    if not failures.jobs:
        raise LookupError("there is no failed test to repeat; if the last run could not start a test, repeat that run")
    print("This repeats only what has failed, and not the tests that were left out because of it.")
    return failures.to_repeat(JOBS)


def main(words: Sequence[str]) -> int:
    if {"-h", "--help"} & {*words}:
        print(HELP, end="")
        return 0
    failures = Failures(TARGET / "test/failed.json")
    try:
        jobs = jobs_of(words or ["basic"], failures)
    except LookupError as error:
        return refuse(f"{error}\nhint: scripts/test --help")
    if not jobs:
        return 0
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
        all_must_run = bool(os.environ.get("CI") or {*words} - {*TIERS})
        jobs = with_earlier(jobs, lambda job: not needs.obstacle(job))
        return 0 if run(jobs, float(cores), failures, all_must_run=all_must_run) else 1


if __name__ == "__main__":
    for number in (signal.SIGHUP, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(refuse("interrupted"))
    except BrokenPipeError:
        # The reader, like `head`, has seen enough. Python would report the error again when it flushes at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        sys.exit(1)
    except PermissionError as error:
        sys.exit(refuse(f"{error}; after a run as root, try `sudo chown -R $USER {TARGET}`"))
    except OSError as error:
        sys.exit(refuse(str(error)))
