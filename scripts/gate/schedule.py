"""Decides which jobs start now. It starts nothing itself."""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set

from job import Job
from weights import USUAL, Weight


def to_start(ready: Sequence[Job], running: Sequence[Job], awaited: Set[str], weights: Mapping[str, Weight], cores: float) -> list[Job]:
    """The longest tests start first, so that they do not run alone at the end. They fill the `cores` that awaited builds leave."""

    def weight(job: Job) -> Weight:
        return Weight(0, 1 if job.name in awaited else 0) if job.patient else weights.get(job.name, USUAL)

    locks = {job.lock for job in running}
    load = sum(weight(job).cores for job in running)
    full = False
    chosen: list[Job] = []
    for job in sorted(ready, key=lambda job: (not job.patient, -weight(job).seconds)):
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
