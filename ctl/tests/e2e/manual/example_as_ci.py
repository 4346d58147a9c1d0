"""Stands in for `disco` in `examples --as-ci`: runs the commands of a deploy script with a plain deploy certificate.

The guide then checks the result as it does for an administrator. If the command is refused, it must name the login that works and
change nothing; the administrator repeats it, so that the guide can go on.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

from rig.world import programs, run

COMMANDS = ("apply", "up", "plan", "pull", "run", "exec", "restart", "logs", "history")
# The guides that deploy to a cluster from a folder. The guides to CI and git use a deploy certificate anyway.
GUIDES = ("automate", "backups", "databases", "domains", "jobs", "maintenance", "rollback", "sites", "staging", "variables", "watching")


def install(work: Path) -> Path:
    """Puts the stand-in first in PATH, and returns it. It lists its commands in the file `outcomes` beside it."""
    program = work / "as-ci/disco"
    program.parent.mkdir()
    program.write_text(f'#!/bin/sh\nexec {sys.executable} {__file__} {program.parent} "$@"\n')
    program.chmod(0o755)
    os.environ["PATH"] = f"{program.parent}:{os.environ['PATH']}"
    return program


def project_of(line: str) -> str:
    script = Path("cluster.js").read_text() if Path("cluster.js").exists() else ""
    found = re.search(r"(?:^-p|--project) (\S+)", line) or re.search(r'export const project = "(.+?)"', script)
    return found[1] if found else "/"


def with_certificate(logins: Path, project: str) -> list[str | Path]:
    """The words that start `disco` with a deploy certificate in place of this folder's own."""
    disco, login = programs() / "disco", logins / f"{Path.cwd().name}-{project.strip('/')}"
    if not login.exists():
        login.mkdir()
        run(disco, "connect", "-", cwd=login, stdin=run(disco, "ca", "issue", "--deploy", project, "--name", login.name).encode())
    mounts = f'for file in admin.key admin.crt; do mount --bind {login}/.disco/$file .disco/$file; done; exec "$@"'
    return ["unshare", "-m", "sh", "-ec", mounts, "-", disco]


def deployed() -> object:
    """What a refused command must leave as it is."""
    services = json.loads(run(programs() / "disco", "service", "ls", "--all", "--json"))
    return run(programs() / "disco", "project", "ls", "--json"), [(service["name"], service["version"]) for service in services]


def start_stopped() -> None:
    """A deploy skips the services that another login has stopped, and its warning names `disco start`. Here that login is the
    administrator's, because a deploy certificate may stop nothing."""
    services = json.loads(run(programs() / "disco", "service", "ls", "--json"))
    if stopped := [service["name"] for service in services if service["stopped"]]:
        run(programs() / "disco", "start", *stopped)


def main(logins: Path, words: list[str]) -> int:
    line, as_administrator = " ".join(words), [programs() / "disco", *words]
    if not re.match(rf"(-p \S+ |--env-file \S+ )*({'|'.join(COMMANDS)}|hook ls)\b", line) or not Path(".disco/admin.key").exists():
        os.execv(as_administrator[0], as_administrator)

    as_ci = [*with_certificate(logins, project_of(line)), *words]
    before = deployed()
    # The caller searches a plan's output for errors, so a refusal must not precede the administrator's plan.
    attempt = subprocess.run(as_ci, stderr=subprocess.PIPE if words == ["plan"] else None, check=False)
    code = attempt.returncode

    # The first attempt had the terminal, so only a second one shows why it has failed.
    is_refused = (
        code == 1
        and deployed() == before
        and b"`disco ca issue" in subprocess.run(as_ci, stdin=subprocess.DEVNULL, capture_output=True, check=False).stderr
    )
    with (logins / "outcomes").open("a") as outcomes:
        print("refused" if is_refused else "allowed", line, file=outcomes)
    if is_refused:
        return subprocess.call(as_administrator)
    if code == 0 and words == ["up", "-d"]:
        start_stopped()

    sys.stderr.buffer.write(attempt.stderr or b"")
    return code


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), sys.argv[2:]))
