"""Follows the README of scripts/examples/guestbook. Only the addresses differ: of the site, the git server and the registry.

The images of Python and PostgreSQL are made from Debian's packages, and pip finds its packages in the image. So nothing is downloaded.
"""

import json
import os
import re
import time

from rig.scene import outcome, same, says
from rig.shipyard import LOGIN, REGISTRY, Ship
from rig.sites import TOOLS
from rig.world import COMMAND_SECONDS, ROOT, Failed
from ship_deploy import reaches, state

EXAMPLE = ROOT / "scripts/examples/guestbook"
HOOK = "0f8e2b7c91d4a6355c1e"
PUSHES = int(os.environ.get("DISCO_PUSHES", "0"))  # further pushes, whose time is measured


def replaced(text: str, old: str, new: str) -> str:
    says(text, old)
    return text.replace(old, new)


def the_guestbook_goes_from_a_push_to_the_new_page(s: Ship) -> None:
    forge, repo = s.cluster.forge, s.repo()
    forge.publish("python:3.13-slim", (TOOLS / "ship/python.tar").read_bytes())
    forge.publish("postgres:17", (TOOLS / "images/postgres.tar").read_bytes())
    paths = [*EXAMPLE.iterdir(), *EXAMPLE.glob("migrations/*")]
    files = {str(file.relative_to(EXAMPLE)): file.read_text() for file in paths if file.is_file()}
    for file, old, new in [
        ("Dockerfile", "FROM ", f"FROM {REGISTRY}/"),
        ("cluster.js", '"postgres:', f'"{REGISTRY}/postgres:'),
        ("cluster.js", '"guestbook"', f'"{s.project}"'),
        ("cluster.js", 'public: "guestbook.example.org"', s.public()),
        ("README.md", '"guestbook"', f'"{s.project}"'),
        ("README.md", '"https://git.example.org/ann/guestbook.git"', f'"{repo.https}", ca: {json.dumps(forge.ca.read_text())}'),
    ]:
        files[file] = replaced(files[file], old, new)
    s.cluster.disco(s.cluster.home, "secret", "set", "db", "--project", s.project, stdin=b"7d1c0b9e4f\n")
    s.secret("guestbook-git", LOGIN)
    s.secret("guestbook-hook", HOOK)

    def until(words: str, began: float) -> float:
        while words not in str(outcome(s.page)):
            took = time.monotonic() - began
            # Asking for the state costs time, so a quick deploy is left alone.
            if took > COMMAND_SECONDS or (took > 30 and state(s)["failed"]):
                raise Failed(f"the page lacks `{words}`: {outcome(s.page)}\n{outcome(lambda: s.disco('logs', '--build'))}")
            time.sleep(0.1 if PUSHES and took < 30 else 1)
        return time.monotonic() - began

    def settle() -> None:
        reaches(s, "deployed", repo.git("rev-parse", "HEAD"))

    def push(changes: dict[str, str], words: str) -> float:
        began = time.monotonic()
        repo.push(changes)
        same("the webhook's answer", s.cluster.request(s.project, f"/.disco/deploy/{s.project}/{HOOK}", "POST")[0], 202)
        took = until(words, began)
        settle()
        return took

    began = time.monotonic()
    repo.push(files)
    s.admin(re.search(r"```js\n(.*?)```", files["README.md"], re.S)[1])
    cold = until("<h1>Guestbook</h1>", began)
    settle()
    same("the answer to a new entry", s.cluster.request(s.project, "/", "POST", "text=Ann+%3C3")[0], 303)
    with s.visitor() as visits:
        migration = re.search(r"```sql\n(.*?)```", files["README.md"], re.S)[1]
        push({"migrations/002-welcome.sql": migration, "app.py": replaced(files["app.py"], "<h1>Guestbook", "<h1>Guests")}, "<h1>Guests")
        titles = [f"<h1>Edition {number}<" for number in range(PUSHES)]
        cached = [push({"app.py": replaced(files["app.py"], "<h1>Guestbook<", title)}, title) for title in titles]
    same("entries", re.findall("<li>(.*?)</li>", s.page()), ["Welcome!", "Ann &lt;3"])
    if cached:
        times = ", ".join(f"{seconds:.1f}" for seconds in cached)
        print(f"nodes: {s.cluster.nodes}; cold: {cold:.1f} s; a changed line: {times} s; none of {visits.count} requests failed")


TOGETHER = [the_guestbook_goes_from_a_push_to_the_new_page]
