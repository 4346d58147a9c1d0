"""What it costs a node to follow repositories, and to have previews. It needs the release, and `--nodes 1`."""

import json
import os
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from rig.power import programs_of
from rig.scene import becomes, report, same
from rig.shipyard import LOGIN, Ship
from rig.sites import proc
from rig.world import Failed
from ship_apps import answers, previews, shop
from ship_deploy import HOOK, follow, reaches, site

REST_BYTES_MAX = 10_000_000
POLL_BYTES_MAX = 12_500_000
# Each repository is polled once in this time.
SECONDS = 65


def pss(pids: Iterable[int]) -> list[tuple[int, str]]:
    """The bytes and the first argument of each process."""
    found = []
    for pid in pids:
        # It may have ended.
        with suppress(OSError, TypeError, IndexError):
            found.append((int(proc(pid, "smaps_rollup", "Pss")) * 1024, Path(f"/proc/{pid}/cmdline").read_text().split("\0")[1]))
    return found


def total(sample: list[tuple[int, str]]) -> int:
    return sum(size for size, _ in sample)


def rests_below_ten_megabytes(s: Ship) -> None:
    # A node gives memory back 20 s after its last request.
    time.sleep(25)
    node = s.cluster.home / ".disco/instances/i-1"
    samples, programs, until = [], set(), time.monotonic() + SECONDS
    while time.monotonic() < until:
        running = {pid: program for pid, program in programs_of(node).items() if program.name != "busybox"}
        programs.update(program.name for program in running.values())
        samples.append(pss(running))
        time.sleep(0.02)
    samples.sort(key=total)
    print(f"       {total(samples[len(samples) // 2]) / 1e6:.1f} MB, and {total(samples[-1]) / 1e6:.1f} MB at most")
    print("      ", ", ".join(f"{role} {size / 1e6:.2f}" for size, role in samples[len(samples) // 2]))

    same("polls with git", programs & {"git", "ssh"}, set())
    # The polls take less than a tenth of the time.
    for sample, most in ((samples[len(samples) * 9 // 10], REST_BYTES_MAX), (samples[-1], POLL_BYTES_MAX)):
        if total(sample) >= most and "DISCO_NO_BUDGETS" not in os.environ:
            raise Failed(f"the node took more than {most} bytes: {sample}")


def ten_repositories_keep_a_node_below_ten_megabytes(s: Ship) -> None:
    forge = s.cluster.forge
    for name, value in {"login": LOGIN, "key": forge.key, "hook": HOOK}.items():
        s.secret(name, value)
    projects = [Ship(s.cluster, f"site{number}", s.stack) for number in range(10)]
    repos = [project.repo() for project in projects]
    commits = [repo.push({"cluster.js": project.script("")}) for project, repo in zip(projects, repos, strict=True)]
    commits[0] = repos[0].push(site(projects[0], "one"))
    https = [f'git: "{repo.https}", ca: {json.dumps(forge.ca.read_text())}, login: secret("login")' for repo in repos[:7]]
    ssh = [f'git: "{repo.ssh}", host_key: "{forge.host_key}", login: secret("key")' for repo in repos[7:]]
    s.admin("".join(f'cluster.deploy("site{n}", {{ {git}, webhook: secret("hook") }});\n' for n, git in enumerate(https + ssh)))
    for project, commit in zip(projects, commits, strict=True):
        reaches(project, "deployed", commit)
    projects[0].first_page()

    rests_below_ten_megabytes(s)
    repos[0].push(site(projects[0], "two"))
    s.cluster.request("site0", f"/.disco/deploy/site0/{HOOK}", "POST")
    becomes("the new page", projects[0].page, "two")


def twenty_sleeping_previews_keep_a_node_below_ten_megabytes(s: Ship) -> None:
    repo = s.repo()
    s.own_secret("PAY", "real-key")
    repo.push(shop(s, "page"))
    repo.git("push", "origin", *(f"HEAD:refs/heads/feature/{number}" for number in range(20)))
    follow(s, repo, previews('sleep: "5s", env: { PAY: "test-key" }'))
    for number in sorted(map(str, range(20))):
        answers(s, f"feature-{number}-web", "page")
    becomes("the sleepers", lambda: sum(each["asleep"] for each in report(s.cluster.program, s.cluster.home)["services"]), 20)
    rests_below_ten_megabytes(s)
    answers(s, "feature-7-web", "page")


BY_NAME = [ten_repositories_keep_a_node_below_ten_megabytes, twenty_sleeping_previews_keep_a_node_below_ten_megabytes]
