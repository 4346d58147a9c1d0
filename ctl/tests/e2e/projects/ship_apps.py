"""The scenes of previews, environments, tags, and repositories that have only a Dockerfile."""

from __future__ import annotations

import json
import time

from rig.box import image
from rig.scene import LONG_PATIENCE, becomes, outcome, same, says
from rig.shipyard import BASE, REGISTRY, Repo, Ship
from rig.sites import DOMAIN
from rig.world import MACHINE, Failed, eventually, run
from ship_deploy import follow, reaches, state


def previews(more: str) -> str:
    return f'previews: {{ branches: "feature/*", public: "*.{DOMAIN}", certificate: secret("site"), {more} }}'


def answers(s: Ship, site: str, page: str, path: str = "/") -> None:
    if not eventually(lambda: outcome(lambda: s.cluster.request(site, path)) == (200, page), LONG_PATIENCE):
        got = outcome(lambda: s.cluster.request(site, path))
        raise Failed(f"{site} answers {got}, not {page}: {state(s)}\n{s.problems()}")


def inside(s: Ship, project: str, script: str) -> list[str]:
    return s.cluster.disco(s.cluster.home, "exec", "-T", f"{project}/web", "sh", "-c", script).split()


def preview_projects(s: Ship) -> list[str]:
    listed = json.loads(s.cluster.disco(s.cluster.home, "project", "ls", "--json"))
    return [each["name"] for each in listed if str(each["name"]).startswith(f"{s.project}-")]


def shop(s: Ship, page: str) -> dict[str, str]:
    """It names no certificate of its own, as a preview would not have that secret."""
    web = f"""image: "{BASE}", ports: [8080], public: "{s.project}.{DOMAIN}", volumes: ["data:/data"],
        files: {{ "/www/index.html": "{page}", "/www/project": cluster.project, "/www/commit": SOURCE_COMMIT }},
        env: {{ DB: secret("db", {{ generate: 32 }}), PAY: secret("PAY") }}"""
    return {"cluster.js": 'import { SOURCE_COMMIT } from "disco/env";\n' + s.script(f'cluster.service("web", {{ {web} }});')}


def a_branch_has_a_site_that_sleeps_and_goes_with_it(s: Ship) -> None:
    repo, preview, site = s.repo(), f"{s.project}-feature-cart", "feature-cart-web"

    def folders() -> list[str]:
        return run("find", s.cluster.home / ".disco/instances", "-name", "only-in-the-preview").split()

    one = repo.push(shop(s, "live"))
    s.own_secret("PAY", "real-key")
    follow(s, repo, 'every: "1s", ' + previews('max: 1, sleep: "3s", env: { PAY: "test-key" }'))
    reaches(s, "deployed", one)
    repo.git("switch", "-c", "feature/Cart")
    two = repo.push(shop(s, "cart"))
    answers(s, site, "cart")
    same("what it knows", [s.cluster.request(site, path)[1] for path in ("/project", "/commit")], [preview, two])
    pay, password = inside(s, preview, "touch /data/only-in-the-preview; echo $PAY $DB")
    same("its secrets", (pay, len(password), [password] == inside(s, s.project, "echo $DB")), ("test-key", 32, False))
    becomes("it sleeps", lambda: "asleep" in s.disco("service", "ls", "--project", preview))
    answers(s, site, "cart")
    repo.push(shop(s, "cart 2"))
    answers(s, site, "cart 2")
    same("its data", inside(s, preview, "ls /data; echo $DB"), ["only-in-the-preview", password])
    says(s.disco("deploy"), f"https://{site}.{DOMAIN}")
    says(s.result_of("status").stdout, f"https://{site}.{DOMAIN}")

    repo.git("push", "origin", "HEAD:feature/more", "HEAD:other")
    becomes("it gives way", lambda: f"preview of {s.project}, parked" in s.disco("project", "ls"))
    repo.git("push", "origin", ":feature/more")
    answers(s, site, "cart 2")
    same("its data", inside(s, preview, "ls /data; echo $DB"), ["only-in-the-preview", password])
    repo.bare.rename(away := repo.bare.with_suffix(".away"))
    becomes("the failed poll", lambda: state(s)["git_error"] is not None)
    same("the previews", (preview_projects(s), len(folders())), ([preview], 1))
    away.rename(repo.bare)
    repo.git("push", "origin", ":feature/Cart")
    becomes("the previews", lambda: preview_projects(s), [])
    becomes("its data", folders, [])
    same("the name", s.cluster.disco(s.cluster.home, "volume", "ls").count(preview), 0)
    same("production", inside(s, s.project, "echo $PAY; cat /www/index.html"), ["real-key", "live"])


def a_dockerfile_is_released_by_tags_and_by_ci(s: Ship) -> None:
    repo = s.repo()
    s.cluster.forge.publish("served:latest", image("served", {"ExposedPorts": {"8080/tcp": {}}}))

    def release(page: str, tag: str) -> str:
        start = f"FROM {REGISTRY}/served" if page == "new" else f"FROM {BASE}\nEXPOSE 8080"
        start += "\nARG WORD HIDDEN NAMED\nENV BUILT=$WORD,$HIDDEN,$NAMED"
        commit = repo.push({"Dockerfile": f"{start}\nCOPY index.html /www/\n", "index.html": page})
        repo.git("tag", "-a", "-m", tag, tag)
        repo.git("push", "origin", tag)
        return commit

    def runs() -> list[str]:
        return s.sh("web", "cat /www/index.html; echo ' '$SOURCE_COMMIT $WORD").split()

    repo.push({"Dockerfile": f"FROM {BASE}\n"})
    repo.git("push", "origin", "HEAD:refs/tags/v1.0")
    s.files({"cluster.js": s.script("")})
    s.secret(f"{s.project}-logins", "ann:open-sesame")
    options = f'every: "1s", tag: "v*", public: "{s.project}.{DOMAIN}", build_args: ["NAMED"], '
    options += f'env: {{ WORD: "tulip", HIDDEN: secret("{s.project}-logins"), NAMED: secret("{s.project}-logins") }}, '
    follow(s, repo, options + previews(f'password: secret("{s.project}-logins")'))
    reaches(s, "failed", "is public, but has no port")
    new, old, early = release("new", "v1.10"), release("old", "v1.9"), release("early", "v2.0-rc1")
    reaches(s, "deployed", new)
    same("the app", runs(), ["new", new, "tulip"])
    same("what it was told", inside(s, s.project, "echo $BUILT $DEPLOY_URL"), ["tulip,,ann:open-sesame", f"https://{s.project}.{DOMAIN}"])
    says(str(s.service(f"{s.project}-web")["public"]), f"{s.project}.{DOMAIN}")
    repo.git("push", "origin", f"{early}:refs/heads/feature/{s.project}")

    ci = s.cluster.work / f"{s.project}-ci"
    ci.mkdir()
    access = s.cluster.disco(s.cluster.home, "ca", "issue", "--deploy", s.project, "--allow", "builds", "-")
    s.cluster.disco(ci, "connect", "-", stdin=access.encode())
    says(s.cluster.disco(ci, "deploy", "--commit", old, "--project", s.project), f"deployed  {old}")
    same("the app", runs(), ["old", old, "tulip"])
    if not eventually(lambda: outcome(lambda: s.cluster.request(f"feature-{s.project}-web")[0]) == 401, LONG_PATIENCE):
        raise Failed(f"the preview asks for no password: {s.problems()}")


def a_compose_file_learns_its_address_and_the_newest_branch_is_previewed(s: Ship) -> None:
    repo = s.repo()
    app = {"image": BASE, "expose": [8080], "environment": {"URL": "${DEPLOY_URL}"}}
    first = repo.push({"compose.yaml": json.dumps({"services": {"app": app}})})
    repo.git("push", "origin", "HEAD:refs/heads/feature/ancient")
    # Git counts in seconds.
    time.sleep(1)
    repo.git("switch", "-c", "feature/today")
    repo.push({"news": "today"})
    s.files({"cluster.js": s.script("")})
    follow(s, repo, f'public: "{s.project}.{DOMAIN}", ' + previews("max: 1"))
    reaches(s, "deployed", first)
    preview = f"{s.project}-feature-today"
    same("the previews", preview_projects(s), [preview])
    becomes("the preview", lambda: f"preview of {s.project}, running" in s.disco("project", "ls"))
    for project, host in ((s.project, f"{s.project}.{DOMAIN}"), (preview, f"feature-today-web.{DOMAIN}")):
        says(s.cluster.disco(s.cluster.home, "exec", "-T", "--project", project, "app", "env"), f"URL=https://{host}")
        says(s.cluster.disco(s.cluster.home, "service", "inspect", "--json", f"{project}/app"), host)


def with_submodule(repo: Repo, inner: Repo, url: str, files: dict[str, str]) -> str:
    if not (repo.folder / "theme").exists():
        repo.git("clone", str(inner.bare), "theme")
    repo.git("-C", "theme", "pull")
    return repo.push({**files, ".gitmodules": f'[submodule "theme"]\npath = theme\nurl = {url}\n'})


def an_environment_gets_submodules_and_no_pointer_of_lfs(s: Ship) -> None:
    repo, theme = s.repo(), s.repo()
    web = f'image: "{BASE}", volumes: ["./theme:/www/theme:ro"], env: {{ AS: cluster.project, OF: SOURCE_COMMIT }}'
    script = 'import { SOURCE_COMMIT } from "disco/env";\n'
    script += f'export const project = "{s.project}";\nexport function configure(cluster) {{ cluster.service("web", {{ {web} }}); }}'
    s = Ship(s.cluster, f"{s.project}-staging", s.stack)
    s.files({"cluster.js": s.script("")})
    pointer = f"version https://git-lfs.github.com/spec/v1\noid sha256:{'0' * 64}\nsize 9\n"
    url = f"git@{MACHINE}:{theme.bare.name}"
    theme.push({"index.html": "theme", "logo.png": pointer, ".gitattributes": "*.png filter=lfs\n"})
    with_submodule(repo, theme, url, {"cluster.js": script})
    follow(s, repo, 'every: "1s", env: { SOURCE_COMMIT: "own" }')
    reaches(s, "failed", "logo.png is in Git LFS")
    theme.push({".gitattributes": "*.png filter=lfs export-ignore\n"})
    reaches(s, "deployed", with_submodule(repo, theme, url, {}))
    same("what runs", inside(s, s.project, "ls /www/theme; echo $AS $OF"), ["index.html", s.project, "own"])


TOGETHER = [
    a_branch_has_a_site_that_sleeps_and_goes_with_it,
    a_dockerfile_is_released_by_tags_and_by_ci,
    a_compose_file_learns_its_address_and_the_newest_branch_is_previewed,
    an_environment_gets_submodules_and_no_pointer_of_lfs,
]
