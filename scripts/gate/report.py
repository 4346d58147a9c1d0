"""What a person reads during a run, and at its end."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path

from job import Job, Outcome, Verdict

Ended = Sequence[tuple[Job, Outcome]]
TROUBLE = re.compile("^error|^violation|panicked at|FAILED|failed:|too much")
LINES_MAX, COLUMNS_MAX = 40, 600
NAMES_MAX = 10


def clock(seconds: float) -> str:
    return f"{int(seconds) // 60}:{int(seconds) % 60:02}"


def progress(job: Job, outcome: Outcome, now_s: float) -> str:
    return f"{clock(now_s):>6} {outcome.verdict.value:7} {outcome.wall_s:6.1f} s  {job.name}" + (outcome.reason and f": {outcome.reason}")


def excerpt(log: Path) -> str:
    """The lines that explain a failure, each with the next three, and the end of the log."""
    lines = log.read_text(errors="replace").splitlines()
    early = lines[:-LINES_MAX]
    numbers = sorted({near for number, line in enumerate(early) if TROUBLE.search(line) for near in range(number, number + 4)})
    shown = [lines[number] for number in numbers[:LINES_MAX]] + ["…"] * bool(early) + lines[-LINES_MAX:]
    return "\n".join(f"    {line[:COLUMNS_MAX]}" for line in shown)


def table(ended: Ended, wall_s: float) -> str:
    """Parts run side by side, so their times add up to more than the run's."""
    width = max([12, *(len(job.part) for job, _ in ended)])
    rows = [f"{'part':{width}}{'passed':>7}{'failed':>7}{'not run':>8}{'began':>8}{'ended':>8}{'sum':>8}{'CPU':>8}"]

    def row(name: str, outcomes: Sequence[Outcome]) -> str:
        counts = Counter(outcome.verdict for outcome in outcomes)
        ran = [outcome for outcome in outcomes if outcome.wall_s]
        began = min((outcome.began_s for outcome in ran), default=0)
        last = max((outcome.began_s + outcome.wall_s for outcome in ran), default=0)
        times = (began, last, sum(outcome.wall_s for outcome in ran), sum(outcome.cpu_s for outcome in ran))
        numbers = f"{counts[Verdict.PASSED]:7}{counts[Verdict.FAILED]:7}{counts[Verdict.NOT_RUN]:8}"
        return f"{name:{width}}{numbers}" + "".join(f"{clock(seconds) if ran else '':>8}" for seconds in times)

    for part in dict.fromkeys(job.part for job, _ in sorted(ended, key=lambda each: each[1].began_s)):
        rows.append(row(part, [outcome for job, outcome in ended if job.part == part]))
    return "\n".join([*rows, row("in all", [outcome for _, outcome in ended]), f"The run took {clock(wall_s)} minutes."])


def listed(names: Sequence[str]) -> str:
    """A long list has only the parts."""
    if len(names) <= NAMES_MAX:
        return ", ".join(names)
    return f"{len(names)} jobs of {', '.join(dict.fromkeys(name.partition(':')[0] for name in names))}"


def summary(ended: Ended, log: Callable[[Job], Path], wall_s: float, *, all_must_run: bool) -> str:
    failed, not_run = ([each for each in ended if each[1].verdict is verdict] for verdict in (Verdict.FAILED, Verdict.NOT_RUN))
    reasons: dict[str, list[str]] = {}
    for job, outcome in not_run:
        reasons.setdefault(outcome.reason, []).append(job.name)
    return "\n".join(
        [
            *(f"\n== why {job.name} failed ({log(job)})\n{excerpt(log(job))}" for job, outcome in failed if outcome.wall_s),
            f"\n{table(ended, wall_s)}",
            *(f"{'error: ' * all_must_run}not run: {listed(names)}: {reason}" for reason, names in reasons.items()),
            *(f"error: failed: {job.name}" if end.wall_s else f"error: {end.reason}" for job, end in failed),
            *(["hint: `scripts/test --failed` repeats what has failed"] if any(end.wall_s for _, end in failed) else []),
            f"{len(ended) - len(failed) - len(not_run)} passed, {len(failed)} failed, {len(not_run)} skipped",
        ]
    )
