"""Finds the jobs that the words of a command line name."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from difflib import get_close_matches

from job import Job
from parts import JOBS, OPTIMIZED, with_programs
from programs import Expand
from tiers import TIERS


def narrowed(expand: Expand, texts: Sequence[str]) -> Expand:
    def matching(job: Job) -> list[Job]:
        found = {each.name.removeprefix(job.name): each for each in expand(job)}
        for text in texts:
            if not any(text in name for name in found):
                # Only these jobs have several tests in one process.
                hint = f"; try `cargo test {text}`" if job.name in ("unit", "house", "rules", "plays") else ""
                raise LookupError(f"`{job.name}` has no job with `{text}` in its name{hint}")
        return [each for name, each in found.items() if any(text in name for text in texts)]

    return matching


def unknown(word: str) -> LookupError:
    if word in ("changed", "--list"):
        return LookupError(f"`{word}` works only in this form: scripts/test changed [--list] [COMMIT]")
    if others := [job.name for job in JOBS if job.part == word.partition(":")[0]]:
        return LookupError(f"there is no `{word}`, only: {' '.join(others)}")
    if near := get_close_matches(word, ["--failed", "changed", *TIERS, *(job.part for job in JOBS)], n=1, cutoff=0.75):
        return LookupError(f"there is no part `{word}`; did you mean `{near[0]}`?")
    return LookupError(f"there is no part `{word}`; to find a test by its name, use `cargo test NAME` or `scripts/test PART:NAME`")


def choose(words: Sequence[str]) -> list[Job]:
    """The jobs of these tiers, parts and tests."""
    whole: set[str] = set()
    texts: dict[str, list[str]] = {}
    for word in (part for given in words for part in TIERS.get(given, [given])):
        if named := {job.name for job in JOBS if word in (job.part, job.name)}:
            whole |= named
        elif owners := [job.name for job in JOBS if job.expand and word.startswith(f"{job.name}:")]:
            texts.setdefault(owners[0], []).append(word.removeprefix(f"{owners[0]}:"))
        else:
            raise unknown(word)
    some = [replace(job, expand=narrowed(job.expand, texts[job.name])) for job in JOBS if job.expand and job.name in texts.keys() - whole]
    return [job for job in JOBS if job.name in whole] + some


def with_earlier(jobs: Sequence[Job], can_run: Callable[[Job], bool]) -> list[Job]:
    """Adds the builds and downloads that these jobs need."""
    chosen = {job.name: job for job in jobs}
    for job in reversed(JOBS):
        if job.name not in chosen and any(job.name in other.after and can_run(other) for other in chosen.values()):
            chosen[job.name] = replace(job, implied=True)
    ordered = [chosen[job.name] for job in JOBS if job.name in chosen]
    for build in OPTIMIZED:
        if build in chosen and can_run(chosen[build]):
            return with_programs(ordered, build)
    return ordered
