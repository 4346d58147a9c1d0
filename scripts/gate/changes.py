"""Chooses the parts of `full` by the subjects of the changed files, for `scripts/test changed`."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path
from typing import NamedTuple

from e2e import E2E, ROOT, is_program
from needs import succeeds
from parts import BASIC, CHECKS, FULL, SEEDS
from tiers import parts

ALWAYS = parts(*BASIC, SEEDS, *CHECKS)


class Subject(NamedTuple):
    # A file has the subject if a word of its path begins with one of these.
    stems: str
    tests: str


SUBJECTS = {
    "cluster": Subject(
        "cluster raft peers store pki startup upgrade renew migrations",
        "node cluster chaos faults/trouble faults/controls upgrade containers:stored:: machines/share memprof:idle "
        "memprof:leader-changes memprof:snapshot memprof:joins memprof:load memprof:requests faults/slow-servers",
    ),
    "machines": Subject(
        "machine provider install sigv4 cloud aws hetzner hosts node_image",
        "node:providers:: cluster:grows:: cloud machines machine machines/load machines/node-image manual/two-commands "
        "machines/own-servers machines/round-trips memprof:launches memprof:provider",
    ),
    "projects": Subject(
        "project script agent/spec/ deploy build secret folder guestbook",
        "node:script:: cluster:declared:: cluster:projects:: containers:versions:: projects/ship projects/ship:deploy projects/scripting "
        "projects/sockets memprof:script memprof:hooks memprof:deploys sim:everyday sim:team manual/two-commands "
        "manual/examples:guides-as-ci faults/random-edits data/checkouts",
    ),
    "services": Subject(
        "service task runner runtime container image health rollout drain namespace",
        "node:process_runtime:: cluster:live_services:: root compose/rootless compose/rootless:memory compose/rootless:upgrade containers "
        "compose/parity compose/kept faults/updates compose/wordpress machine memprof:tasks memprof:containers memprof:everyday "
        "memprof:nine compose/node-files compose/real-programs faults/drains",
    ),
    "compose": Subject(
        "compose everyday docker neighbours taken transfer",
        "containers:compose:: containers:stacks:: compose/parity compose/kept compose/habits compose/folders compose/images "
        "compose/colleagues docker/docker-api docker/beside compose/screens compose/ordinary-user docker/from-docker "
        "manual/examples:guides",
    ),
    "volumes": Subject(
        "volume copies backup restore restoring drill bucket storage disk files archive",
        "restic containers:copied:: containers:stored:: compose/kept data/files data/restoring faults/trouble data/total-loss "
        "compose/shared-folders memprof:copies data/years data/full-disk data/first-import faults/random-data sim:everyday",
    ),
    "devices": Subject("device fleet", "manual/fleet machine network/device-port sim:turns"),
    "dashboard": Subject("ui/ top/", "watch/dashboard cluster:live_services:: projects/ship"),
    "memory": Subject("memory cgroups hungry", "faults/small-server machine memprof:containers"),
    "losses": Subject("loss failover", "data/three-servers data/reboots data/reboots:short sim:losses"),
    "mirrors": Subject("mirror lease", "data/mirrors sim:mirrors"),
    "network": Subject(
        "net ingress link dns acme certificate traefik",
        "node:ingress:: node:links:: node:network:: root:certificates:: cluster:public:: containers:https:: containers:linked:: "
        "network/network network/visitors network/edge network/transfers network/protection memprof:visitors",
    ),
}

# The tests of files that are not the product's source. The first pattern that matches the beginning of the path counts.
OTHER_FILES = {
    r"README\.md|scripts/images/(wordpress|mariadb)/": "compose/wordpress data/first-import",
    r"docs/guides/servers\.md": "manual/examples:guides data/three-servers",
    r"docs/guides/fleet\.md": "manual/fleet",
    r"docs/guides/": "manual/examples:guides",
    r"docs/start/server\.md": "manual/two-commands",
    r"docs/reference/disco\.d\.ts": "node:script::",
    r".*\.(md|swp)$|docs/|\.github/": "",
    r"Cargo\.(toml|lock)|scripts/tools$|agent/testkit/src/": "full",
    r"\.ci/|scripts/(test$|lib\.sh|apart|debug-rustc|gate/(parts|tiers)\.py)": "gate",
    r"memprof/|scripts/(order/|static)": "memprof release",
    r"scripts/releasing/smoke/": "packages machines/smoke",
    r"scripts/(release$|releasing/(?!ui-picture))|ctl/tests/e2e/machines/plain-image": "packages machines/smoke node:install::",
    r"scripts/released|agent/examples/": "upgrade cluster:upgrade::",
    r"scripts/(up$|down$|examples/(local|containers)/)": "up cluster",
    r"scripts/(builder|images/(builder|python)/|examples/guestbook/)": "projects/ship projects/ship:deploy",
    r"ctl/tests/e2e/projects/(ship_|dockerfiles)": "projects/ship projects/ship:deploy",
    r"scripts/(cloud/|examples/(aws|hetzner|hosts|site)/)": "cloud node:providers:: machines",
    r"scripts/examples/project/": "cluster:projects::",
    r"scripts/images/programs/": "compose/real-programs",
    r"scripts/images/network/": "network/network",
    r"scripts/images/|ctl/tests/stacks/": "root containers",
    r"scripts/vm$": "machine",
    r"scripts/|[^/]*$": "",
    r"ctl/tests/e2e/compose/cases/": "compose/parity compose/kept",
    r"ctl/tests/e2e/compose/histories/": "compose/ordinary-user",
    r"ctl/tests/e2e/watch/dashboard_": "watch/dashboard",
    r"ctl/tests/e2e/network/webapp/": "network/visitors",
    r"ctl/tests/e2e/rig/server-init": "faults/trouble network/edge faults/updates faults/random-data",
    r"ctl/tests/containers/renewed": "upgrade upgrade-defaults",
}


def default_base() -> str:
    """Commits on main that are not pushed count too."""
    return "origin/main" if succeeds("git", "rev-parse", "--verify", "origin/main") else "main"


def changed_files(since: str) -> list[str]:
    """Committed or not. A renamed file counts under both names."""

    def git(*words: str) -> str:
        return subprocess.run(["git", *words], capture_output=True, text=True, check=True).stdout

    try:
        base = git("merge-base", "HEAD", "--end-of-options", since).strip()
    except subprocess.CalledProcessError:
        raise LookupError(f"there is no commit `{since}` to compare with: scripts/test changed [--list] [COMMIT]") from None
    listed = git("diff", "-z", "--name-only", "--no-renames", base) + git("ls-files", "-z", "--others", "--exclude-standard")
    return listed.split("\0")[:-1]


def with_imports(program: str) -> set[str]:
    """A program in ctl/tests/e2e, and the modules that it needs."""
    files, folder = [program], f"{Path(program).parent}/"
    for file in files:
        # A deleted module counts too, because its users now fail.
        text = (ROOT / file).read_text() if (ROOT / file).exists() else ""
        names = re.findall(r"^\s*(?:from|import) ([\w.]+)", text, re.MULTILINE)
        for listed in re.findall(r"^from rig import (.+)", text, re.MULTILINE):
            names += [f"rig.{name}" for name in listed.split(", ")]
        # Each folder has a link to `rig`. Other modules are beside the program.
        modules = {f"{E2E if name.startswith('rig.') else folder}{name.replace('.', '/')}.py" for name in names}
        files += modules.difference(files)
    return set(files)


def tests_of(file: str) -> list[str]:
    for pattern, tests in OTHER_FILES.items():
        if re.match(pattern, file):
            return tests.split()
    if file.startswith(E2E):
        return [job.name for job in FULL if is_program(job) and file in with_imports(job.command[0])]
    if "/src/" not in file and (program := re.search(r"/tests/(\w+)", file)):
        return [part for part in parts(*FULL) if part == program[1]]
    subjects = [each for each in SUBJECTS.values() if any(re.search(f"(^|[/_]){stem}", file) for stem in each.stems.split())]
    # Code without a subject serves all of them, and the gate has a scene of each.
    words = [word for subject in subjects for word in subject.tests.split()] or ["gate"]
    return [*words, "sim"] if file.startswith(("agent/core/", "agent/model/")) else words
