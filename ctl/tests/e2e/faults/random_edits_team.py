"""The parties of `random-edits`, their steps, and what production must have after each step.

An edit changes the party's checkout and `Team.wanted` together. Nothing else may change production.
"""

from __future__ import annotations

import json
import random
import shutil
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Any, TextIO

from rig import box, registry
from rig.driver import Driver
from rig.scene import becomes, same, says
from rig.servers import Lan
from rig.world import Failed, Result, run

COMPOSE = """x-box: &box { image: "127.0.0.1:5000/box", restart: always }
services:
  web:
    <<: *box
    volumes: ["./site:/site", "./uploads:/uploads", "./conf:/conf:ro", "./dist:/dist:ro"]
    env_file: web.env
    secrets: [token]
    environment:
      V_SETTING: "0"
      V_KEY: ${V_KEY:?}
      V_DEBUG: ${V_DEBUG:-off}
  worker: { <<: *box, volumes: ["./site:/site"] }
  job: { image: "127.0.0.1:5000/box", command: ["true"], volumes: ["./site:/site"], x-disco: { schedule: "* * * * *" } }
  db: { <<: *box, image: "127.0.0.1:5000/%s", volumes: ["data:/data"] }
  tools: { <<: *box, profiles: [tools] }
volumes: { data: {} }
secrets: { token: { file: token.txt } }
"""
TRACKED = {
    ".gitignore": ".disco/\n.env\nweb.env\ntoken.txt\ndist/\n*.key\nuploads/*\n!uploads/.gitkeep",
    "extra.yaml": 'services: { extra: { image: "127.0.0.1:5000/box" } }',
}
PAGES = {"site/index": "home", "site/news/first": "news", "site/about": "about", "conf/main": "main", "conf/more": "more"}
OWNERS_FILES = {"uploads/first.jpg": "photo", "conf/tls.key": "key"}
# Each party's untracked variables, by file. Anna's differ from production's, and she has further ones.
VARIABLES = {
    "owner": {".env": {"V_KEY": "live-key"}, "web.env": {"V_MAIL": "live-mail"}},
    "anna": {".env": {"V_KEY": "test-key", "V_DEBUG": "on"}, "web.env": {"V_MAIL": "test-mail", "V_TRACE": "on"}},
}
TOKEN = "run/secrets/token"
COMMANDS = {"up": "up -d", "apply": "apply --yes", "up_web": "up -d web", "pull": "up -d --pull always", "restart": "restart web"}
# These have no edited option or file in any history, so their tasks must keep running.
BYSTANDERS = ["db", "tools", "extra"]
# A further crash would be a crash loop, which `up` answers with a restart.
CRASHES_MAX = 2


def publish(tag: str, build: str) -> None:
    registry.publish_archive(tag, box.image("box", {"Env": ["PATH=/bin", f"BUILD={build}"], "StopSignal": "SIGKILL"}))


class Checkout(Driver):
    def __init__(self, folder: Path, log: TextIO) -> None:
        self.folder, self.log = folder, log
        self.variables = {file: dict(lines) for file, lines in VARIABLES.get(folder.name, {}).items()}
        self.photos: list[str] = []  # those that this folder has uploaded
        self.has_deployed = False

    def result_of(self, *words: str | Path, stdin: bytes | None = None, **env: str) -> Result:
        result = super().result_of(*words, stdin=stdin, **env)
        if words[0] not in ("exec", "service", "ca") or result.code:
            print(f"{self.folder.name}$ disco", *words, f"[{result.code}]\n{result.stdout}{result.stderr}", file=self.log)
        return result

    def git(self, *words: str | Path) -> None:
        run("git", "-c", "user.name=test", "-c", "user.email=test@example.org", *words, cwd=self.folder)

    def write(self, path: str, text: str) -> None:
        (self.folder / path).parent.mkdir(parents=True, exist_ok=True)
        (self.folder / path).write_text(text + "\n")

    def write_variables(self) -> None:
        for file, lines in self.variables.items():
            self.write(file, "\n".join(f"{name}={value}" for name, value in lines.items()))

    def replace_in_compose(self, old: str, new: str) -> None:
        self.write("compose.yaml", (self.folder / "compose.yaml").read_text().rstrip().replace(old, new))

    def push(self) -> None:
        self.git("add", "-A")
        self.git("commit", "-q", "--allow-empty", "-m", "edit")
        self.git("push", "-q", "origin", "HEAD:main")


class Team:
    def __init__(self, lan: Lan, seed: int, log: TextIO) -> None:
        self.lan, self.log, self.dice = lan, log, random.Random(seed)
        self.project = f"shop{seed}"
        self.home = lan.folder / self.project
        self.counts: Counter[str] = Counter()
        self.edits = 0
        self.pages = list(PAGES)
        self.asset = "dist/app-0.js"  # what CI builds
        self.newest_build = "0"  # of the database's tag
        # Production: the files and variables of `web`, and the build of `db`.
        self.wanted = {**PAGES, **OWNERS_FILES, TOKEN: "live-token", "V_SETTING": "0", "V_DEBUG": "off", "BUILD": "0"}
        self.wanted |= {name: value for lines in VARIABLES["owner"].values() for name, value in lines.items()}
        self.tasks: dict[str, list[str]] = {}

    def begin(self) -> None:
        """The owner deploys, with a profile and a further Compose file that no later command selects. Anna clones."""
        self.home.mkdir()
        run("git", "init", "-q", "--bare", "-b", "main", self.home / "origin")
        publish(self.project, "0")
        self.owner = self.clone("owner", self.lan.disco("ca", "issue", "-", "--name", f"owner-{self.project}"))
        script = f'import app from "./compose.yaml";\nexport const project = "{self.project}";\n'
        script += "export function configure(cluster) { cluster.stack(app) }"
        image = f"{self.dice.choice(['postgres', 'store'])}:{self.project}"
        own = {"compose.yaml": f"name: {self.project}\n{COMPOSE % image}", "cluster.js": script, "token.txt": "live-token"}
        for path, text in {**TRACKED, **PAGES, **OWNERS_FILES, **own}.items():
            self.owner.write(path, text)
        (self.owner.folder / "uploads/.gitkeep").touch()
        self.owner.write_variables()
        self.owner.push()
        self.owner.disco("--profile", "tools", "-f", "compose.yaml", "-f", "extra.yaml", "up", "-d", "--yes")
        self.owner.has_deployed, self.owner.photos = True, ["uploads/first.jpg"]

        self.anna = self.clone("anna", self.lan.disco("ca", "issue", "-", "--name", f"anna-{self.project}"))
        self.anna.write("token.txt", "test-token")
        self.anna.write_variables()
        self.ci_login = self.lan.disco("ca", "issue", "--deploy", self.project)
        self.tasks = self.running_tasks()
        self.compare([])

    def end(self) -> None:
        self.owner.disco("project", "rm", self.project, "--yes")

    def clone(self, name: str, login: str, *flags: str) -> Checkout:
        checkout = Checkout(self.home / name, self.log)
        shutil.rmtree(checkout.folder, ignore_errors=True)
        run("git", "clone", "-q", *flags, f"file://{self.home}/origin", checkout.folder)
        checkout.disco("connect", "-", stdin=login.encode())
        return checkout

    def take(self, step: str) -> None:
        print(f"== {step}", file=self.log)
        words = step.split(":")
        if len(words) == 1:
            getattr(self, step)()
            self.compare(["web", *BYSTANDERS])
        else:
            self.deploy(*words)
        self.counts.update(words)

    def deploy(self, party: str, edit: str, command: str) -> None:
        before = dict(self.wanted)
        if party == "ci":
            # Somebody has pushed the edit from a machine that does not deploy.
            checkout = self.clone("ci", self.ci_login, "--depth", "1")
        else:
            checkout = self.owner if party == "owner" else self.anna
            checkout.git("pull", "-q", "origin", "main")
        self.edits += 1
        getattr(self, edit)(checkout, f"edit-{self.edits}")
        checkout.push()
        if party == "ci":
            checkout.write(self.asset, "asset")
            self.wanted[self.asset] = "asset"
            # CI has production's file among its own secrets.
            checkout.write("token.txt", self.wanted[TOKEN])

        result = checkout.result_of(*COMMANDS[command].split(), *["--yes"] * (party == "ci" and command != "apply"))
        if party == "anna" and not checkout.has_deployed:
            same(f"the exit code of a first deploy that leaves values ({result.stderr})", result.code, 1)
            says(result.stdout + result.stderr, "V_KEY")
        else:
            result.text()
        checkout.has_deployed = True

        # A restart leaves some edits to `up`, and says so. It must then have changed nothing.
        if command == "restart" and "`disco up`" in result.stderr:
            self.counts["restart that leaves the edit"] += 1
            self.compare(BYSTANDERS, before)
            checkout.disco("up", "-d", "web")

        is_web_untouched = before == self.wanted and command != "restart"
        if command == "pull":
            self.wanted["BUILD"] = self.newest_build
        is_db_untouched = before["BUILD"] == self.wanted["BUILD"]
        self.compare([*["web"] * is_web_untouched, *(name for name in BYSTANDERS if name != "db" or is_db_untouched)])

    def compare(self, untouched: list[str], wanted: dict[str, str] | None = None) -> None:
        """Checks production against `wanted`, by default `self.wanted`, and that the `untouched` services still have their tasks."""
        wanted = wanted or self.wanted
        look = f"cd /; grep -r . site uploads conf dist; grep -H . {TOKEN}; env | sed -n '/^V_/s/=/:/p'"
        found = dict(line.split(":", 1) for line in self.sh("web", look).splitlines())
        found["BUILD"] = self.sh("db", "echo $BUILD").strip()
        if wrong := sorted(name for name in found | wanted if found.get(name) != wanted.get(name)):
            raise Failed("; ".join(f"production has {name} = {found.get(name)}, not {wanted.get(name)}" for name in wrong))
        tasks = self.running_tasks()
        same("the services", sorted(tasks), sorted(["web", "worker", "job", *BYSTANDERS]))
        for name in untouched:
            same(f"the tasks of {name}", tasks[name], self.tasks[name])
        self.tasks = tasks

    def sh(self, service: str, script: str) -> str:
        return self.owner.result_of("exec", f"{self.project}-{service}", "--", "sh", "-c", script).text()

    def services(self) -> dict[str, Any]:
        listed = json.loads(self.owner.result_of("service", "ls", "--json").text())
        return {service["name"].rpartition("-")[2]: service for service in listed if service["project"] == self.project}

    def running_tasks(self) -> dict[str, list[str]]:
        return {name: [task["id"] for task in service["tasks"] if task["wanted"]] for name, service in self.services().items()}

    # Edits. Each gets the checkout, and a text that no earlier edit has used.

    def none(self, checkout: Checkout, text: str) -> None:
        pass

    def setting(self, checkout: Checkout, text: str) -> None:
        checkout.replace_in_compose(f'V_SETTING: "{self.wanted["V_SETTING"]}"', f'V_SETTING: "{text}"')
        self.wanted["V_SETTING"] = text

    def add_page(self, checkout: Checkout, text: str) -> None:
        self.pages.append(f"{self.dice.choice(['site', 'site/news', 'conf'])}/{text}")
        self.put(checkout, self.pages[-1], text)

    def change_page(self, checkout: Checkout, text: str) -> None:
        self.put(checkout, self.dice.choice(self.pages), text)

    def delete_page(self, checkout: Checkout, _: str) -> None:
        """Leaves a file in each folder, because an empty or missing writable folder deletes nothing."""
        if pages := [page for page in self.pages if page not in ("site/index", "conf/main")]:
            self.remove(checkout, self.pages, self.dice.choice(pages))

    def add_photo(self, checkout: Checkout, text: str) -> None:
        checkout.photos.append(f"uploads/{text}.jpg")
        self.put(checkout, checkout.photos[-1], text)

    def delete_photo(self, checkout: Checkout, text: str) -> None:
        """Replaces a photo by another, so that the folder is not empty."""
        if checkout.photos:
            self.remove(checkout, checkout.photos, self.dice.choice(checkout.photos))
        self.add_photo(checkout, text)

    def build(self, _: Checkout, text: str) -> None:
        self.wanted.pop(self.asset, None)
        self.asset = f"dist/app-{text}.js"

    def variable(self, checkout: Checkout, text: str) -> None:
        lines = checkout.variables[self.dice.choice(list(checkout.variables))]
        name = self.dice.choice(list(lines))
        lines[name] = text
        checkout.write_variables()
        if checkout.has_deployed:
            self.wanted[name] = text

    def new_variable(self, checkout: Checkout, text: str) -> None:
        """The Compose file names a further variable. CI has no .env, so its deploy takes the default."""
        name = f"V_NEW{self.edits}"
        checkout.replace_in_compose("    environment:\n", f"    environment:\n      {name}: ${{{name}:-default}}\n")
        self.wanted[name] = "default"
        if checkout.variables:
            checkout.variables[".env"][name] = self.wanted[name] = text
            checkout.write_variables()

    def secret_file(self, checkout: Checkout, text: str) -> None:
        checkout.write("token.txt", text)
        if checkout.has_deployed:
            self.wanted[TOKEN] = text

    def put(self, checkout: Checkout, path: str, text: str) -> None:
        checkout.write(path, text)
        self.wanted[path] = text

    def remove(self, checkout: Checkout, paths: list[str], path: str) -> None:
        """Like `git rm`, this also removes a folder that becomes empty. Otherwise the others' `git pull` would delete it."""
        (checkout.folder / path).unlink()
        with suppress(OSError):
            (checkout.folder / path).parent.rmdir()
        paths.remove(path)
        del self.wanted[path]

    # Events, which deploy nothing.

    def move_tag(self) -> None:
        self.newest_build = str(int(self.newest_build) + 1)
        publish(self.project, self.newest_build)

    def crash(self) -> None:
        if self.counts["crash"] < CRASHES_MAX:
            started = "cut -d' ' -f22 /proc/$(main)/stat"
            before = self.sh("worker", started)
            # The command may end with the task.
            self.owner.result_of("exec", f"{self.project}-worker", "--", "sh", "-c", "kill -USR1 $(main)")
            becomes("the worker runs again", lambda: self.sh("worker", started) not in (before, ""))

    def run_job(self) -> None:
        def ended_runs() -> set[str]:
            return {one["task"] for one in self.services()["job"]["runs"] if one["ended_ms"]}

        before = ended_runs()
        # This is refused while a scheduled run is in progress, which serves as well.
        self.owner.result_of("service", "restart", f"{self.project}-job")
        becomes("the job has run", lambda: bool(ended_runs() - before))

    def visitor_uploads(self) -> None:
        path = f"uploads/visitor-{self.counts['visitor_uploads']}"
        self.sh("web", f"echo theirs >/{path}")
        self.wanted[path] = "theirs"

    def run_once(self) -> None:
        self.owner.git("pull", "-q", "origin", "main")
        self.owner.disco("run", "worker", "true")

    def run_with_draft(self) -> None:
        """Without a terminal, nobody can agree to deploy the owner's unfinished edit."""
        self.owner.git("pull", "-q", "origin", "main")
        self.owner.write("site/index", "draft")
        says(self.owner.refused("run", "worker", "true"), "site")
        self.owner.git("checkout", "site/index")
