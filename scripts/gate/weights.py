"""How long each test takes, and how many cores it keeps busy. `DISCO_WEIGH=1 scripts/test full` writes both to weights.tsv."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from job import Job, Outcome, Verdict

FILE = Path(__file__).with_name("weights.tsv")
# A cluster that mostly waits still needs a core now and then, and in time.
CORES_MIN = 0.3
# A test that is measured beside others gets less than it would take.
MARGIN = 1.2


class Weight(NamedTuple):
    seconds: float
    cores: float


# For the many short tests, which the file leaves out, and for new ones.
USUAL = Weight(seconds=10, cores=0.5)


def read() -> dict[str, Weight]:
    rows = (line.split("\t") for line in FILE.read_text().splitlines()[1:])
    return {name: Weight(float(seconds), float(cores)) for seconds, cores, name in rows}


def write(ended: list[tuple[Job, Outcome]], before: Mapping[str, Weight]) -> None:
    weights: dict[str, Weight] = {}
    for job, outcome in ended:
        if outcome.verdict is not Verdict.PASSED:
            weights |= {job.name: before[job.name]} if job.name in before else {}
        elif not job.patient and outcome.wall_s > USUAL.seconds:
            weights[job.name] = Weight(outcome.wall_s, max(CORES_MIN, MARGIN * outcome.cpu_s / outcome.wall_s))
    rows = [f"{weight.seconds:.0f}\t{weight.cores:.2f}\t{name}\n" for name, weight in sorted(weights.items())]
    FILE.write_text("".join(["seconds\tcores\ttest\n", *rows]))
