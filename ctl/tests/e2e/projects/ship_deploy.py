"""The scenes of cluster.deploy()."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from rig.scene import LONG_PATIENCE, becomes, not_run, report, same, says
from rig.shipyard import BASE, LOGIN, Repo, Ship
from rig.world import MACHINE, Failed, eventually

HOOK = "hook-8d1c77e2"


def follow(s: Ship, repo: Repo, more: str = 'every: "1s"') -> str:
    s.secret(f"{s.project}-login", LOGIN)
    ca = json.dumps(s.cluster.forge.ca.read_text())
    return s.admin(f'cluster.deploy("{s.project}", {{ git: "{repo.https}", ca: {ca}, login: secret("{s.project}-login"), {more} }});')


def site(s: Ship, page: str, more: str = "", hooks: str = "") -> dict[str, str]:
    web = f'image: "{BASE}", ports: [8080], files: {{ "/www/index.html": "{page}" }}, {s.public()}, {more}'
    return {"cluster.js": s.script(f'cluster.service("web", {{ {web} }});\n{hooks}')}


def built(s: Ship, page: str, step: str = "true") -> dict[str, str]:
    script = s.script(f'cluster.service("web", {{ build: ".", ports: [8080], {s.public()} }});')
    return {"cluster.js": script, "index.html": page, "Dockerfile": f"FROM {BASE}\nCOPY . /www\nRUN {step}\n"}


def state(s: Ship) -> dict:
    return report(s.cluster.program, s.folder, "deploy")


def reaches(s: Ship, field: str, text: str) -> None:
    if not eventually(lambda: text in str(state(s)[field]), LONG_PATIENCE):
        raise Failed(f"`{text}` is not {field}: {state(s)}\n{s.problems()}\n{s.disco('logs', '--build', '-n', '30')}")


def commits(s: Ship) -> list[str]:
    return [version["commit"] for version in json.loads(s.disco("history", "--json"))]


def waits_for_branch(repo: Repo) -> str:
    """A build step that goes on until the repository has the branch `go`."""
    return f"echo waiting-$((6*7)); until wget -qO- http://{MACHINE}:3003/{repo.bare.name}/refs/heads/go; do sleep 0.3; done 2>/dev/null"


def build_waits(s: Ship) -> None:
    if not eventually(lambda: "waiting-42" in s.disco("logs", "--build"), LONG_PATIENCE):
        raise Failed(f"the build does not begin: {state(s)}")


def polled_twice(s: Ship, repo: Repo) -> None:
    """Without git, which names its version as the user agent."""

    def polls() -> int:
        lines = (s.cluster.forge.folder / "git.log").read_text().splitlines()
        return sum(f"/{repo.bare.name}/" in line and '" 200 ' in line and "git/disco" in line for line in lines)

    before = polls()
    becomes("further polls", lambda: polls() > before + 2)


def followers(s: Ship) -> dict[int, str]:
    """All processes of this project's task, with their first arguments."""
    found = {}
    for entry in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if f"DISCO_SERVICE=deploy-{s.project}".encode() in (entry / "environ").read_bytes().split(b"\0"):
                found[int(entry.name)] = (entry / "cmdline").read_text().split("\0")[1]
    return found


def only_waits(s: Ship) -> None:
    becomes("the processes between commits", lambda: list(followers(s).values()), ["__deploy"])


def a_failed_commit_and_a_rollback_both_outlast_polls(s: Ship) -> None:
    repo = s.repo()
    hooks = 'for (const name of ["commit", "deploy.done", "deploy.failed"]) cluster.on(name, (event) => cluster.key(name).set(event.text));'
    one = repo.push(site(s, "one", hooks=hooks))
    says(follow(s, repo), "grants it builds")
    reaches(s, "deployed", one)
    with s.visitor():
        bad = repo.push(site(s, "bad", "privileged: true"))
        reaches(s, "failed", bad)
        says(s.refused("status"), f"commit {bad[:12]}", "administrator's permission", "ends with:")
        for event, commit in {"deploy.done": one, "commit": bad, "deploy.failed": bad}.items():
            becomes(event, lambda event=event: s.disco("kv", "get", event).strip(), commit)
        polled_twice(s, repo)
        says(s.refused("deploy", "--retry"), bad)
        becomes("failures", lambda: s.disco("logs", "--build").count("`disco deploy --retry` tries again"), 2)
        two = repo.push(site(s, "two"), amend=True)
        reaches(s, "deployed", two)
        same("after a force push", (s.page(), state(s)["failed"], commits(s)), ("two", None, [one, two]))
        s.disco("apply", "--rollback", "--yes")
        three = repo.push(site(s, "three"))
        polled_twice(s, repo)
        same("after a rollback", [s.page(), *map(state(s).get, ("newest", "deployed", "building"))], ["one", three, one, None])
        s.disco("deploy", "--commit", two[:8])
        same("the pinned page", s.page(), "two")
        s.disco("deploy", "--unpin")
        same("the newest page", s.page(), "three")
        s.disco("deploy", "--commit", three)
        never = repo.push(site(s, "never", 'command: ["sleep", "999"], stop: { signal: "SIGKILL" }'))
        first = s.background("deploy", "--commit", never)
        reaches(s, "building", never)
        s.disco("deploy", "--commit", three)
        says(str(first.exception()), f"commit {never[:12]} was not deployed")


def a_compose_file_comes_over_ssh_once_the_keys_are_right(s: Ship) -> None:
    repo, forge, key = s.repo(), s.cluster.forge, f"{s.project}-key"
    repo.git("switch", "-c", "live")

    def push(more: str) -> str:
        return repo.push({"app/compose.yaml": f"services:\n  web: {{ image: '{BASE}', environment: {{ NAME: '${{WORD}}' }}, {more} }}\n"})

    def declare(host_key: str) -> None:
        options = f'branch: "live", folder: "app", every: "1s", env: {{ WORD: secret("{s.project}-word") }}'
        s.admin(f'cluster.deploy("{s.project}", {{ git: "{repo.ssh}", login: secret("{key}"), host_key: "{host_key}", {options} }});')

    one = push("")
    s.secret(f"{s.project}-word", "tulip")
    s.secret(key, forge.wrong_key)
    declare((forge.folder / "wrong.pub").read_text().strip())
    reaches(s, "git_error", "Host key verification failed")
    declare(forge.host_key)
    reaches(s, "git_error", "Permission denied")
    says(str(s.problems()), f"`{s.project}` gets no commits")
    s.secret(key, forge.key)
    reaches(s, "deployed", one)
    for path, why in {"/var/lib/deploy/checkout/key": "denied", "/proc/1/environ": "denied", ".disco/admin.key": "keys"}.items():
        reaches(s, "failed", push(f"env_file: {path}"))
        says(state(s)["failed"]["why"], why)
    # Compose stops the old task first.
    reaches(s, "failed", push("command: [sh, -c, 'echo no database; exit 3'], restart: always"))
    says(state(s)["failed"]["log"], "no database")
    becomes("the old version", lambda: s.sh("web", "get localhost"), "tulip")
    same("the key in the log", forge.key.splitlines()[2] in s.disco("logs", "--build"), False)


def a_chosen_compose_file_gets_its_env_file_and_keeps_its_data(s: Ship) -> None:
    repo, word = s.repo(), 'a"$b\\c'

    def push(volume: str, seed: str, variables: str = "env_file: .env") -> str:
        web = f"image: '{BASE}', {variables}, volumes: ['{volume}:/rows', '../data:/data']"
        compose = f"services:\n  web: {{ {web} }}\nvolumes: {{ {volume}: }}\n"
        return repo.push({"ops/live.yml": compose, "data/db": seed, "cluster.js": 'require("cluster");'})

    one = push("rows", "one")
    follow(s, repo, f'every: "1s", compose: "ops/live.yml", env: {{ WORD: {json.dumps(word)} }}')
    reaches(s, "deployed", one)
    s.expect("web", "echo mine | tee /rows/db >/data/db; env | grep WORD", f"WORD={word}")
    push("renamed", "one")
    reaches(s, "failed", "would begin empty")
    reaches(s, "deployed", push("rows", "two"))
    s.expect("web", "cat /rows/db /data/db", "mine mine")
    says(str(s.problems()), "./data")

    ignored = "env_file: [{ path: live.env, required: false }]"
    push("rows", "two", ignored)
    reaches(s, "failed", "would lose WORD")
    reaches(s, "deployed", push("rows", "two", f"environment: [WORD], {ignored}"))
    s.expect("web", "env | grep WORD", f"WORD={word}")
    # The other way that the hint names.
    for variables in ("init: true", ignored.replace("live", "other")):
        reaches(s, "deployed", push("rows", "two", variables))


def a_commit_keeps_the_services_of_a_profile_and_of_a_further_file(s: Ship) -> None:
    repo, box = s.repo(), f"image: '{BASE}', stop_signal: SIGKILL"
    script = f'import stack from "./compose.yaml" with {{ name: "{s.project}" }};\n' + s.script("cluster.stack(stack);")
    dump = f"dump: {{ {box}, profiles: [backup], environment: [TOKEN] }}"

    def compose(*services: str) -> dict[str, str]:
        return {"compose.yaml": f"services: {{ {', '.join(services)} }}\n"}

    def services() -> list[str]:
        return sorted(name.removeprefix(f"{s.project}-") for name in s.disco("ps", "--services").split())

    first = compose(f"web: {{ {box} }}", f"old: {{ {box} }}", dump)
    one = repo.push(first)
    follow(s, repo)
    reaches(s, "deployed", one)
    s.files({**first, "cluster.js": script, "more.yaml": f"services: {{ extra: {{ {box} }} }}\n", ".env": "TOKEN=live\n"})
    s.disco("-f", "compose.yaml", "-f", "more.yaml", "--profile", "backup", "up", "-d", "--yes", "--send-var", "TOKEN")

    reaches(s, "deployed", repo.push(compose(f"web: {{ {box} }}", dump)))
    same("the services after a commit", services(), ["dump", "extra", "web"])
    s.expect("dump", "echo $TOKEN", "live")
    reaches(s, "deployed", repo.push(compose(f"web: {{ {box} }}")))
    same("the services after the profile's was deleted", services(), ["extra", "web"])


def of_two_pushes_during_a_build_the_newer_wins_and_no_step_sees_a_secret(s: Ship) -> None:
    repo = s.repo()

    def call(secret: str = HOOK) -> int:
        return s.cluster.request(s.project, f"/.disco/deploy/{s.project}/{secret}", "POST", "{}" * 50_000)[0]

    first = repo.push(built(s, "first", "{ env; cat /proc/[0-9]*/environ; find / -xdev; } 2>&1 | strings >/www/seen"))
    s.secret(f"{s.project}-hook", HOOK)
    follow(s, repo, f'every: "1h", webhook: secret("{s.project}-hook")')
    reaches(s, "deployed", first)
    seen = s.first_page("/seen")
    says(seen, "PATH=", "/www/index.html")
    with s.visitor():
        slow = repo.push(built(s, "slow", waits_for_branch(repo)))
        same("the webhook's answers", (call("wrong"), call()), (404, 202))
        build_waits(s)
        for page in ("skipped", "last"):
            last = repo.push(built(s, page))
            call()
            reaches(s, "wanted", last)
        repo.git("push", "origin", "HEAD:go")
        reaches(s, "deployed", last)
    same("what was deployed", (s.page(), commits(s)), ("last", [first, slow, last]))
    only_waits(s)
    # The next poll is due in an hour.
    asked = repo.push(site(s, "asked"))
    says(s.disco("deploy", "--retry"), f"deployed  {asked}")
    only_waits(s)
    seen += s.disco("logs", "--build") + s.disco("logs", "--build", "--requests") + s.disco("events", "--all")
    for secret in (LOGIN.split(":")[1], HOOK, "DEPLOY_", "PRIVATE KEY", "admin.key", "/www/.git"):
        same(f"{secret} in a step, the image or a log", secret in seen, False)


def outlives(s: Ship, is_victim: Callable[[dict], bool]) -> None:
    if s.cluster.nodes == 1:
        return not_run("the death of a node needs three nodes")
    s.cluster.mend()
    repo = s.repo()
    one = repo.push(built(s, "one", waits_for_branch(repo)))
    follow(s, repo)
    build_waits(s)
    s.cluster.kill(next(filter(is_victim, s.cluster.node_list())))
    repo.git("push", "origin", "HEAD:go")
    reaches(s, "deployed", one)
    becomes("the page", s.page, "one")
    same("a failure among the events", "deploy.failed" in s.disco("events"), False)
    s.cluster.mend()


def a_deploy_outlives_the_leader(s: Ship) -> None:
    outlives(s, lambda node: node["leader"])


def a_deploy_outlives_the_node_of_its_task(s: Ship) -> None:
    outlives(s, lambda node: f"@{node['name']} " in s.disco("logs", "--build", "-n", "1"))


def each_mistake_on_the_way_to_a_first_deploy_is_named(s: Ship) -> None:
    repo, theme = s.repo(), s.repo()
    says(s.refused("deploy"), "does not come from git")
    for git, why in {f"https://{MACHINE}:3009/closed.git": "connect", repo.open_https: "certificate"}.items():
        s.admin(f'cluster.deploy("{s.project}", {{ git: "{git}" }});')
        reaches(s, "git_error", why)
    follow(s, repo, 'every: "1s", folder: "app"')
    for login, why in {"token": "USER:TOKEN", "ann:wrong": "Authentication failed", LOGIN: "no branch"}.items():
        s.secret(f"{s.project}-login", login)
        reaches(s, "git_error", why)
    for path, why in {"a": "no folder ./app", "app/a": "neither cluster.js", "app/cluster.js": "exports no `project`"}.items():
        repo.push({path: "export function configure() {}"})
        reaches(s, "failed", why)
    theme.push({"index.html": "theme"})
    repo.git("clone", str(theme.bare), "theme")
    script = s.script(f'cluster.service("web", {{ build: {{ context: ".." }}, ports: [8080], {s.public()} }});')
    modules = f'[submodule "theme"]\npath = theme\nurl = ../{theme.bare.name}\n'
    repo.push({"app/cluster.js": script, ".gitmodules": modules, "Dockerfile": f"FROM {BASE}\nRUN {waits_for_branch(repo)}"})
    build_waits(s)
    one = repo.push({"Dockerfile": f"FROM {BASE}\nCOPY . /www\nRUN test ! -e /www/app/.disco/admin.key"})
    says(s.disco("deploy", "--retry"), f"deployed  {one}")
    same("the page of the submodule", s.first_page("/theme/"), "theme")
    says(s.refused("deploy", "--commit", "main"), "git rev-parse")
    says(s.refused("deploy", "--commit", "1" * 40), "cannot fetch it")
    s.disco("deploy", "--unpin")
    same("the versions", commits(s), [one])


def a_commit_sends_the_files_of_the_app_and_deletes_its_own(s: Ship) -> None:
    def seen() -> list[str]:
        return s.disco("exec", "web", "--", "sh", "-c", "find /pages/* /www/*.js 2>/dev/null; true").split()

    repo = s.repo()
    web = f'build: ".", ports: [8080], volumes: ["./pages:/pages:ro"], {s.public()}'
    files = {"cluster.js": s.script(f'cluster.service("web", {{ {web} }});'), "client.js": "alert(1)", "pages/a": "a", "pages/b": "b"}
    one = repo.push(built(s, "one") | files)
    follow(s, repo)
    reaches(s, "deployed", one)
    same("the files", seen(), ["/pages/a", "/pages/b", "/www/client.js"])
    repo.git("rm", "pages/b")
    reaches(s, "deployed", repo.push({"client.js": "export async function init() {}"}))
    becomes("the files", seen, ["/pages/a"])


def deploys_go_on_with_a_new_certificate_authority(s: Ship) -> None:
    repo = s.repo()
    one = repo.push(site(s, "one"))
    follow(s, repo)
    reaches(s, "deployed", one)
    s.cluster.disco(s.cluster.home, "ca", "rotate", "--yes")
    s.cluster.access = s.cluster.disco(s.cluster.home, "ca", "issue", "-").encode()
    repo.push(site(s, "two"))
    becomes("the new page", s.page, "two")


TOGETHER = [
    a_chosen_compose_file_gets_its_env_file_and_keeps_its_data,
    a_commit_sends_the_files_of_the_app_and_deletes_its_own,
    a_failed_commit_and_a_rollback_both_outlast_polls,
    a_compose_file_comes_over_ssh_once_the_keys_are_right,
    a_commit_keeps_the_services_of_a_profile_and_of_a_further_file,
    of_two_pushes_during_a_build_the_newer_wins_and_no_step_sees_a_secret,
]
ALONE = [a_deploy_outlives_the_leader]
SOAK = [
    each_mistake_on_the_way_to_a_first_deploy_is_named,
    a_deploy_outlives_the_node_of_its_task,
    deploys_go_on_with_a_new_certificate_authority,
]
