"""What the scheduler knows about a build or a test, and how it ended."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum


@dataclass(frozen=True)
class Job:
    """One command. Its name is that of its part, or `PART:TEST`. Each program in ctl/tests/e2e is a part."""

    name: str
    command: Sequence[str] = ()
    # Jobs that must have passed. They are added to a run that has this job.
    after: Sequence[str] = ()
    # What the machine must have: keys of `needs.FILES` and `needs.OTHERS`.
    needs: Sequence[str] = ()
    # It has no deadlines, like a build. It gets one core if others wait for it, and otherwise the CPU time that they leave.
    patient: bool = False
    # It has deadlines, but may take as long as a patient job.
    slow: bool = False
    # A cheap check, or something that one needs. Other tests wait for all of these, and do not run if one of them fails.
    cheap: bool = False
    # It is in this run only because another job needs it.
    implied: bool = False
    # Of the jobs with the same lock, one runs at a time.
    lock: str = ""
    # It gets a network of its own if it runs as root, so that it meets no other test and reaches nothing outside.
    apart: bool = False
    folder: str = "."
    env: Mapping[str, str] = field(default_factory=dict)
    # For a program in ctl/tests/e2e: the last words of `command`, which choose its scenes.
    scenes: Sequence[str] = ()
    # Finds the jobs that take this one's place, when those of `after` have passed.
    expand: Callable[[Job], list[Job]] | None = None

    @property
    def part(self) -> str:
        return self.name.partition(":")[0]


class Verdict(Enum):
    PASSED = "passed"
    FAILED = "FAILED"
    NOT_RUN = "not run"


@dataclass(frozen=True)
class Outcome:
    verdict: Verdict
    reason: str = ""
    began_s: float = 0
    wall_s: float = 0
    cpu_s: float = 0
