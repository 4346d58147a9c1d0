"""Decides which jobs start now. It starts nothing itself."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from job import Job
from weights import USUAL, Weight

# Values for nice(1). Each step of 1 gives a process a fifth less of a busy core.
NICE_CHEAP_CHECK = 4
NICE_LONG_BUILD = 13
NICE_LONG_TEST = 19


def awaited(waiting: Sequence[Job]) -> set[str]:
    return {name for job in waiting for name in job.after}


def cheap_checks(jobs: Sequence[Job]) -> set[str]:
    """The names of the cheap checks among these jobs, and of the builds that they need."""
    names = {job.name for job in jobs if job.cheap and not job.implied}
    while further := awaited([job for job in jobs if job.name in names]) - names:
        names |= further
    return names


def niceness(job: Job, waiting: Sequence[Job]) -> int:
    """Tests with deadlines get the CPU first, then the other cheap checks, then the builds for long tests, and then the rest."""
    if not job.patient:
        return 0
    if job.name in awaited(waiting):
        return 0 if job.cheap else NICE_LONG_BUILD
    return NICE_CHEAP_CHECK if job.cheap else NICE_LONG_TEST


def to_start(
    ready: Sequence[Job], running: Sequence[Job], waiting: Sequence[Job], weights: Mapping[str, Weight], cores: float
) -> list[Job]:
    """Cheap checks come first. Within each stage the longest tests start first, so that they do not run alone at the end. They fill the
    `cores` that their builds leave. `waiting` has all jobs that have not started, also the `ready` ones."""
    if any(job.cheap for job in [*running, *waiting]):
        ready = [job for job in ready if job.cheap or job.patient]
        waiting = [job for job in waiting if job.cheap]
    urgent = awaited(waiting)

    def weight(job: Job) -> Weight:
        return Weight(0, 1 if job.name in urgent else 0) if job.patient else weights.get(job.name, USUAL)

    locks = {job.lock for job in running}
    load = sum(weight(job).cores for job in running)
    full = False
    chosen: list[Job] = []
    for job in sorted(ready, key=lambda job: (not job.patient, not job.cheap, -weight(job).seconds)):
        if job.lock and job.lock in locks:
            continue
        # A test that must wait for the end of a build keeps no other waiting.
        builds = sum(weight(other).cores for other in [*running, *chosen] if other.patient)
        if not job.patient and builds > 0 and builds + weight(job).cores > cores:
            continue
        # Once a test does not fit, no shorter one passes it: they would keep it out for ever.
        full = full or (not job.patient and load > 0 and load + weight(job).cores > cores)
        if job.patient or not full:
            chosen.append(job)
            locks.add(job.lock)
            load += weight(job).cores
    return chosen
