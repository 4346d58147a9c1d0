"""What `scripts/test --list` prints. It builds nothing, and needs no root."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from choice import choose
from e2e import E2E, LIST_OPTIONS, is_program, scenes_of
from job import Job
from parts import JOBS

TIER_ORDER = ("basic", "gate", "full", "extra", "long")


def scene_names(job: Job) -> list[str]:
    return [scene for scene in scenes_of(job.part) if any(text in scene for text in job.scenes or [""])]


def lines(words: Sequence[str]) -> Iterator[str]:
    """One line for each job that the words select, with the first tier that runs it. Each name works on the command line.

    Without words, this lists all jobs. With words, it also lists the scenes of the programs in ctl/tests/e2e.
    """
    tiers = {tier: {job.name: job for job in choose([tier])} for tier in TIER_ORDER}
    table = {job.name: job for job in JOBS}
    jobs = choose(words) if words else JOBS
    for job in sorted(jobs, key=lambda job: job.part if is_program(job) else ""):
        # A tier may have only some tests of a job, and a later tier all of them.
        found = [(tier, chosen[job.name] is table[job.name]) for tier, chosen in tiers.items() if job.name in chosen]
        whole = next((tier for tier, is_whole in found if is_whole), "")
        partly = f" (partly {found[0][0]})" if found and not found[0][1] else ""
        yield f"{job.name:44}{whole}{partly}".rstrip()
        if words and is_program(job):
            prefix = job.name if job.name in table else job.name.rpartition(":")[0]
            yield from (f"  {prefix}:{scene}" for scene in scene_names(job))
            if job.part in LIST_OPTIONS:
                yield f"  # `{E2E}{job.part} {LIST_OPTIONS[job.part]}` lists the scenes"
