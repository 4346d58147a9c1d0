"""Remembers each job that has failed until it passes, for `scripts/test --failed`."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from choice import scene_job
from job import Job, Outcome, Verdict
from parts import OPTIMIZED
from programs import Expand


class Failures:
    def __init__(self, file: Path) -> None:
        self.file = file
        # For each name, the optimized builds that the job had.
        self.jobs: dict[str, list[str]] = {}
        with suppress(FileNotFoundError, ValueError):
            self.jobs = json.loads(file.read_text())

    def record(self, job: Job, outcome: Outcome) -> None:
        # A job that has failed without a start was named wrongly, and there is nothing to repeat.
        if outcome.verdict is Verdict.FAILED and outcome.wall_s:
            self.jobs[job.name] = [build for build in OPTIMIZED if build in job.after]
            self.save()
        elif outcome.verdict is Verdict.PASSED and job.name in self.jobs:
            del self.jobs[job.name]
            self.save()

    def save(self) -> None:
        new = self.file.with_suffix(".new")
        new.write_text(json.dumps(self.jobs, indent=1))
        new.replace(self.file)

    def to_repeat(self, table: Sequence[Job]) -> list[Job]:
        """The failed jobs, with the same programs as before."""
        whole = {job.name for job in table} & self.jobs.keys()
        tests = self.jobs.keys() - whole
        chosen = []
        for job in table:
            own = {name for name in tests if name.startswith(f"{job.name}:")}
            if job.name in whole or any(job.name in builds for builds in self.jobs.values()):
                chosen.append(job)
            elif job.expand and own:
                chosen.append(replace(job, expand=self.only(own, job.expand)))
                tests -= own
        for name in sorted(tests):
            # A scene that no longer exists stays in `tests`.
            with suppress(LookupError):
                if scene := scene_job(name):
                    chosen.append(scene)
                    tests.remove(name)
        self.fail_once_for(tests)
        return chosen

    def only(self, names: set[str], expand: Expand) -> Expand:
        def failed(job: Job) -> list[Job]:
            found = expand(job)
            self.fail_once_for(names - {each.name for each in found})
            return [each for each in found if each.name in names]

        return failed

    def fail_once_for(self, gone: set[str]) -> None:
        """Tests that were renamed or deleted have not passed, but cannot be repeated either."""
        if gone:
            self.jobs = {name: builds for name, builds in self.jobs.items() if name not in gone}
            self.save()
            raise LookupError(f"no longer there: {', '.join(sorted(gone))}; run a renamed test by its new name, then `--failed` again")
