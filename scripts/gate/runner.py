"""Runs jobs when the schedule says so, and collects how they end."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from job import Job, Outcome, Verdict
from schedule import cheap_checks, niceness, to_start
from weights import Weight

HERE = Path(__file__).resolve().parent
# Only a job that hangs reaches its limit. In scripts/soak, a test may take hours.
TEST_S_MAX, PATIENT_S_MAX = (0, 0) if os.environ.get("DISCO_SOAK") or os.environ.get("DISCO_ROUNDS") else (1500, 5400)
CANCELLED = Outcome(Verdict.NOT_RUN, "a cheap check has not passed")
# What `sudo` passes on to a job.
PASSED_ON = re.compile("PATH|HOME|TMPDIR|CI|PYTHON.*|DISCO_.*|CARGO.*|RUST.*|CLOUD_.*")


def is_same_test(one: Job, other: Job) -> bool:
    return one.command == other.command and one.env.get("DISCO_BEFORE") == other.env.get("DISCO_BEFORE")


@dataclass
class Runner:
    logs: Path
    weights: Mapping[str, Weight]
    cores: float
    # Why this machine cannot run a job, if it cannot.
    obstacle: Callable[[Job], str]
    on_end: Callable[[Job, Outcome], None]
    # The verdicts that make the run fail.
    bad: Sequence[Verdict] = (Verdict.FAILED,)
    ended: dict[str, tuple[Job, Outcome]] = field(default_factory=dict)
    waiting: list[Job] = field(default_factory=list)
    running: dict[int, tuple[Job, subprocess.Popen[bytes], float]] = field(default_factory=dict)
    # The processes that `cancel_long_jobs` has told to end.
    cancelled: set[int] = field(default_factory=set)
    began: float = field(default_factory=time.monotonic)

    def run(self, jobs: Sequence[Job]) -> None:
        self.waiting = list(jobs)
        try:
            while self.waiting or self.running:
                ready = self.ready()
                if any(job.cheap and outcome.verdict in self.bad for job, outcome in self.ended.values()):
                    self.cancel_long_jobs()
                    ready = [job for job in ready if job.name not in self.ended]
                running = [job for job, _, _ in self.running.values()]
                for job in to_start(ready, running, self.waiting, self.weights, self.cores):
                    self.start(job)
                if self.running or self.waiting:
                    self.reap()
        finally:
            self.stop()

    def log(self, job: Job) -> Path:
        return self.logs / (re.sub(r"[^\w.-]+", ".", job.name)[:240] + ".log")

    def ready(self) -> list[Job]:
        """The jobs that wait for no other. On the way, ends those that cannot run, and replaces those that stand for others."""
        ready = []
        todo = list(self.waiting)
        for job in todo:
            before = [self.ended[name] for name in job.after if name in self.ended]
            lost = [f"it needs `{other.name}`" for other, outcome in before if outcome.verdict is not Verdict.PASSED]
            if reason := self.obstacle(job) or ", ".join(lost):
                self.waiting.remove(job)
                self.end(job, Outcome(Verdict.NOT_RUN, reason))
            elif len(before) < len(job.after):
                continue
            elif job.expand:
                self.waiting.remove(job)
                found = self.expansion(job, job.expand)
                self.waiting += found
                todo += found
            else:
                ready.append(job)
        return ready

    def expansion(self, job: Job, expand: Callable[[Job], list[Job]]) -> list[Job]:
        try:
            found = expand(job)
        except (LookupError, OSError, subprocess.CalledProcessError) as error:
            self.end(job, Outcome(Verdict.FAILED, str(error)))
            return []
        # Two parts may have the same test.
        others = [*self.unfinished(), *(other for other, _ in self.ended.values())]
        return [new for new in found if not any(is_same_test(new, other) for other in others)]

    def unfinished(self) -> list[Job]:
        return [*self.waiting, *(job for job, _, _ in self.running.values())]

    def cancel_long_jobs(self) -> None:
        """The cheap checks go on, so that one run shows all their failures."""
        kept = cheap_checks(self.unfinished())
        self.ended |= {job.name: (job, CANCELLED) for job in self.waiting if job.name not in kept}
        self.waiting = [job for job in self.waiting if job.name in kept]
        for pid, (job, _, _) in self.running.items():
            if job.name not in kept and pid not in self.cancelled:
                self.cancelled.add(pid)
                with suppress(OSError):
                    os.kill(pid, signal.SIGTERM)

    def start(self, job: Job) -> None:
        self.waiting.remove(job)
        log = self.log(job)
        log.with_suffix(".not-run").write_text("")
        env = {**os.environ, **job.env, "DISCO_NOT_RUN": str(log.with_suffix(".not-run"))}
        nice = niceness(job, self.waiting)
        limit_s = PATIENT_S_MAX if job.patient or job.slow else TEST_S_MAX
        command = [sys.executable, "-I", str(HERE / "supervise.py"), str(nice), str(limit_s)]
        if job.apart and (os.geteuid() == 0 or "root" in job.needs):
            command.append(str(HERE.parent / "apart"))
        if "root" in job.needs and os.geteuid() != 0:
            command[:0] = ["sudo", "-n", "env", *(f"{name}={value}" for name, value in env.items() if PASSED_ON.fullmatch(name))]
        with log.open("w") as out:
            process = subprocess.Popen([*command, *job.command], cwd=job.folder, env=env, stdin=subprocess.DEVNULL, stdout=out, stderr=out)
        self.running[process.pid] = (job, process, time.monotonic())

    def reap(self) -> None:
        pid, status, usage = os.wait4(-1, 0)
        if pid not in self.running:
            return
        job, process, began = self.running.pop(pid)
        process.returncode = status
        notes = self.log(job).with_suffix(".not-run")
        reason = "; ".join(notes.read_text().splitlines())
        notes.unlink()
        verdict = Verdict.FAILED if status else Verdict.NOT_RUN if reason else Verdict.PASSED
        if status and pid in self.cancelled:
            verdict = CANCELLED.verdict
            reason = CANCELLED.reason
        self.end(job, Outcome(verdict, reason, began - self.began, time.monotonic() - began, usage.ru_utime + usage.ru_stime))

    def end(self, job: Job, outcome: Outcome) -> None:
        self.ended[job.name] = (job, outcome)
        self.on_end(job, outcome)

    def stop(self) -> None:
        for pid in self.running:
            with suppress(OSError):
                os.kill(pid, signal.SIGTERM)
        for _, process, _ in self.running.values():
            process.wait()
        for job in self.unfinished():
            self.ended[job.name] = (job, Outcome(Verdict.NOT_RUN, "the run was interrupted"))
