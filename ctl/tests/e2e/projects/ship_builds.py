"""Builds on nodes."""

from __future__ import annotations

import os
import re
import shutil
import signal
import socket
import subprocess
import time
from pathlib import Path
from unittest.mock import patch
from urllib.request import urlopen

from rig.box import FILES, image
from rig.driver import ends_with, refusal_of
from rig.forge import write_files
from rig.pages import type_in
from rig.scene import becomes, not_run, outcome, same, says
from rig.shipyard import BASE, LOGIN, PRIVATE_REGISTRY, REGISTRY, Ship
from rig.world import MACHINE, ROOT, run, start

SITE = f'FROM {BASE}\nCOPY . /www\nCMD ["serve"]\n'


def web(options: str = "", rest: str = "") -> str:
    quick = 'stop: { signal: "SIGKILL" }, health: { grace: 0 }'
    return f'cluster.service("web", {{ build: {{ on: "cluster", {options} }}, {quick}, {rest} }});'


def waits_for(port: int) -> str:
    return f"{SITE}RUN echo step-$((6*7)); until nc {MACHINE} {port} -e true; do sleep 0.5; done"


def inside(s: Ship, script: str) -> str:
    return " ".join(s.disco("exec", "web", "--", "sh", "-c", script).split())


def fails(s: Ship, body: str, **env: str) -> str:
    return refusal_of(lambda: s.apply(body, **env))


def builds(s: Ship) -> list[str]:
    return [name for name in s.cluster.services(s.folder) if name.startswith(f"{s.project}/build~")]


def caches(s: Ship) -> list[Path]:
    return list(s.cluster.home.glob(".disco/instances/*/data/tasks/volumes/*/~builds"))


def begin(s: Ship, name: str, awaited: str) -> tuple[subprocess.Popen[bytes], Path]:
    """Starts an apply, and waits until it has printed `awaited`."""
    log = s.cluster.work / f"{s.project}-{name}.log"
    process = start(s.stack, "env", "-C", s.folder, s.cluster.program, "apply", "--yes", log=log)
    becomes(f"the apply prints {awaited}", lambda: awaited in log.read_text() or log.read_text())
    return process, log


def a_machine_without_a_builder_has_a_node_build(s: Ship) -> None:
    bare = {"PATH": "/nowhere"}
    s.files({"a.log": "", "keep.log": "", "out/junk": "", "index.html": "one", ".env": "KEY=1"})
    s.files({".dockerignore": "*.log\n!keep.log\nout\nDockerfile\n*.js\n*.yaml"})
    s.files({"Dockerfile": f'FROM {BASE}\nRUN echo step-$((6*7))\nCOPY . /app\nHEALTHCHECK --interval=1s CMD touch /checked'})
    s.files({"cluster.js": s.script('cluster.service("web", { build: ".", command: ["serve"], stop: { signal: "SIGKILL" } });')})
    s.host("ln -s .disco/admin.key link; chmod 751 index.html")
    planned = ends_with(2, lambda: s.disco("plan", **bare))
    same(f"a build, and its risk, in {planned}", ["is built in the cluster" in planned, "take control" in planned], [True, False])

    def apply_at_a_terminal() -> str:
        said = type_in(f"PATH=/nowhere {s.cluster.program} apply", s.folder)
        same(f"the questions in {said}", [said.count("[yes/no]"), "Build on a node" in said], [1, False])
        return said

    says(apply_at_a_terminal(), "step-42", "built image ./", "add the line `.env` to .dockerignore")
    found = inside(s, "cd /app; ls -A; stat -c %a index.html; cat link 2>&-; ls /checked")
    same("files", found, ".dockerignore .env index.html keep.log link 751 /checked")
    same("it builds again", "building on" in s.disco("apply", "--yes", **bare), False)
    s.host("rm .disco/images; touch -d 2020-01-01 . index.html")
    says(s.disco("apply", "--yes", **bare), "building on", "nothing to change")
    s.files({"index.html": "two"})
    same("the cached step runs", "step-42" in apply_at_a_terminal(), False)
    same("the page", inside(s, "cat /app/index.html"), "two")
    becomes("the builds", lambda: builds(s), [])


def a_dockerfile_is_enough(s: Ship) -> None:
    dockerfile = f'FROM {BASE}\nENV LISTEN=8080\nEXPOSE $LISTEN\nCMD ["serve"]\n'
    on_node = {"DISCO_BUILD_ON": "cluster"}
    s.files({"Dockerfile": dockerfile, ".env": "NAME=file\nLISTEN=7181"})
    (s.folder / "cluster.js").unlink()
    s.disco("up", "-d", "--yes", "--project", s.project, **on_node)
    script = (s.folder / "cluster.js").read_text()
    s.files({"cluster.js": re.sub(r"cluster.*// as a site: (.*)public: \S+", rf"\1{s.public()}", script)})
    s.disco("apply", "--yes", **on_node)
    same("the site", s.first_page("/cgi-bin/name"), "file\n")
    # As `cluster.deploy` passes its `env`.
    s.disco("apply", "--yes", DISCO_DEPLOY_ENV_FILE='NAME="caller"', **on_node)
    becomes("the site", lambda: s.page("/cgi-bin/name"), "caller\n")

    folder = s.cluster.work / f"{s.project}-alone"
    write_files(folder, {"Dockerfile": dockerfile, ".env": "LISTEN=7182"})
    here = ("env", f"HOME={folder}-home", "DISCO_BUILD_ON=cluster", s.cluster.program, "--dir", folder)
    s.stack.callback(run, *here, "destroy", "--yes")
    says(run(*here, "up", "-d", errors=True), f"{folder.name}-web", "127.0.0.1:7182")
    becomes("the published port", lambda: urlopen("http://127.0.0.1:7182/cgi-bin/name", timeout=5).read(), b"hello\n")


def a_build_gets_its_options_and_leaves_no_secret(s: Ship) -> None:
    secret = os.urandom(8).hex()
    mounts = " ".join(f"--mount=type=secret,id={name}" for name in "abc")
    steps = f'ARG WORD\nCOPY --from=more x /x\nRUN {mounts} env; echo "$WORD" >/word; cat /run/secrets/? | wc -c >/count\nCMD ["serve"]'
    s.files({"other": f"FROM {PRIVATE_REGISTRY}/box AS live\n{steps}\nFROM live\nRUN false", "app/a": "", "more/x": "x ", "token": secret})
    body = web("""context: "app", dockerfile: "../other", target: "live", args: { WORD: "it's $A" }, contexts: { more: "more" },
        secrets: { a: { env: "TOKEN" }, b: { file: "token" }, c: secret("npm") }""")
    says(fails(s, body, TOKEN=secret), "the secret `npm` is not set")
    s.own_secret("npm", secret)
    s.own_secret(f"registry/{PRIVATE_REGISTRY}", LOGIN)
    said = s.apply(body, TOKEN=secret)
    same("the result", inside(s, "cat /x /word /count"), "x it's $A 48")
    same("a secret is in the log", secret in said or LOGIN in said, False)
    # The cache has the layers of the image as plain files.
    search = f"find .disco -type f -size -4M -print0 2>&- | xargs -0 grep -ls {secret}; true"
    same("files of nodes with the secret", run("sh", "-c", search, cwd=s.cluster.home), "")


def projects_share_no_build_cache(s: Ship) -> None:
    def has_cache(ship: Ship) -> bool:
        return any((path / f"cache/project-{ship.project}").exists() for path in caches(s))

    other = Ship(s.cluster, f"{s.project}-other", s.stack)
    for each in (s, other):
        each.files({"Dockerfile": f"FROM {BASE}\nRUN --mount=type=cache,target=/c echo >>/c/builds; echo builds-$(wc -l </c/builds)"})
        says(each.apply(web(rest="replicas: 0")), "builds-1")
        same("the project has a cache", has_cache(each), True)

    other.disco("project", "rm", other.project, "--yes")
    becomes("the removed project has a cache", lambda: has_cache(other), False)
    same("the remaining project has a cache", has_cache(s), True)


def a_compose_file_builds_a_git_address(s: Ship) -> None:
    repo = s.repo()
    repo.push({"web/Dockerfile": f"{SITE}ARG WORD\nENV WORD=$WORD", "web/index.html": "from git "})
    start(s.stack, "git", "daemon", "--export-all", f"--base-path={repo.bare.parent}", log=s.folder / "git.log")
    for word in ("one", "two"):
        build = f'context: "git://{MACHINE}/{repo.bare.name}#main:web", args: [WORD={word}]'
        s.write({"web": f"build: {{ {build} }}, stop_signal: SIGKILL"})
        s.disco("apply", "--yes", DISCO_BUILD_ON="cluster")
        s.expect("web", "cat /www/index.html; echo $WORD", f"from git {word}")


def a_node_builds_the_base_of_another_service_first(s: Ship) -> None:
    web = 'build: { context: web, additional_contexts: ["parts=service:base"] }, stop_signal: SIGKILL'
    s.write({"base": "image: mybase, build: base, profiles: [build]", "web": web})
    s.files({"base/Dockerfile": SITE, "web/Dockerfile": "FROM mybase\nCOPY --from=parts /www/index.html /part"})
    for word in ("one", "two"):
        s.files({"base/index.html": f"{word} "})
        s.disco("apply", "--yes", DISCO_BUILD_ON="cluster")
        s.expect("web", "cat /www/index.html /part", f"{word} {word}")


def a_build_that_a_person_asks_for_reaches_the_service(s: Ship) -> None:
    def publish_base(version: str) -> None:
        with patch.dict(FILES, version=(0o644, 0, f"{version} ")):
            s.cluster.forge.publish(f"{s.project}:latest", image("box", {}))

    def after(*lines: str) -> list[str]:
        for line in lines:
            s.disco(*line.split(), DISCO_BUILD_ON="cluster")
        return s.sh("web", "cat /version /unique").split()

    s.write({"web": "build: app, stop_signal: SIGKILL, volumes: ['./app/src:/src:ro']"})
    s.files({"app/Dockerfile": f"FROM {REGISTRY}/{s.project}\nRUN cat /proc/sys/kernel/random/uuid >/unique", "app/src/main": "1"})
    publish_base("old")
    first = after("up -d")
    says(s.disco("up", "-d", "--build", DISCO_BUILD_ON="cluster"), "building on", "nothing to change")
    # Unlike `up`, `apply` asks even on this machine's node, but not before a build that it only repeats.
    s.host("sed -i 's/build: app,/build: app, pull_policy: build,/' compose.yaml")
    says(s.disco("apply", DISCO_BUILD_ON="cluster"), "building on", "nothing to change")
    s.host("sed -i 's/ pull_policy: build,//' compose.yaml")
    publish_base("patched")
    patched = after("build --pull", "up -d")
    same("the bases", (first[0], patched[0]), ("old", "patched"))
    same("the step is from the cache", after("build --no-cache", "up -d") == patched, False)
    for path, is_covered in (("app/src/main", True), ("app/lock", False)):
        s.files({path: "2"})
        same(f"the hint after {path}", "--no-build" in s.disco("up", "-d", DISCO_BUILD_ON="cluster"), is_covered)


def a_node_keeps_the_folder_and_a_sound_cache(s: Ship) -> None:
    def build(edit: str) -> tuple[str, str]:
        s.host(f"cd app; {edit}")
        return s.apply(web('context: "app"')), inside(s, "cd /app; find . -mindepth 1 | sort | cut -c3-")

    def reboot() -> None:
        for mark in cache.glob("boot-*"):
            mark.unlink()

    s.files({"app/Dockerfile": f'FROM {BASE}\nRUN echo step-$((6*7))\nCOPY . /app\nCMD ["serve"]', "app/.dockerignore": "*ocker*\n"})
    build("mkdir gone kind; touch same gone/a kind/a private; ln -s same link")
    [same_file] = (path for each in caches(s) for path in each.glob(f"cache/project-{s.project}/contexts/*/files/same"))
    cache, arrived = same_file.parents[4], same_file.stat().st_ctime_ns
    files = build("rm -r gone kind link; touch kind; mkdir link; touch link/a; echo private >>.dockerignore")[1]
    same("the files", files, "kind link link/a same")
    same("the node's files", sorted(os.listdir(same_file.parent)), files.replace("link/a", "").split())
    same("an unchanged file was sent", same_file.stat().st_ctime_ns != arrived, False)
    reboot()
    same("the cache is lost at a reboot", "step-42" in build("touch one")[0], False)
    reboot()
    (cache / "synced").unlink()
    said, files = build("touch two")
    says(said, "needs all of it", "step-42")
    same("the files after a power cut", files, "kind link link/a one same two")


def a_node_gets_only_what_the_steps_copy(s: Ship) -> None:
    def build(files: dict[str, str]) -> str:
        s.files(files)
        return s.apply(web())

    steps = 'COPY parts/web /app\nCMD ["serve"]'
    build({"Dockerfile": f"FROM {BASE}\n{steps}", "parts/web/page": "one ", "parts/other/page": "one"})
    kept = (path for each in caches(s) for path in each.glob(f"cache/project-{s.project}/contexts/*/files/parts/*"))
    same("the node's files", [path.name for path in kept], ["web"])
    same("another part's edit builds", "building on" in build({"parts/other/page": "two"}), False)
    build({"parts/web/page": "two "})
    same("the page", inside(s, "cat /app/page"), "two")
    # This step would also succeed without the other part.
    s.cluster.forge.publish("triggers:latest", image("box", {"Env": ["PATH=/bin"], "OnBuild": ["COPY parts /all"]}))
    says(build({"Dockerfile": f"FROM {REGISTRY}/triggers\n{steps}"}), "needs the whole folder")
    says(build({"parts/other/page": "three"}), "building on")
    same("the file of ONBUILD", inside(s, "cat /all/other/page"), "three")


def errors_and_known_differences_name_their_line(s: Ship) -> None:
    s.files({"Dockerfile": f"FROM {BASE} AS base\n\nARG A\nFROM base\nRUN --network=none true\n# why\nRUN false\nCMD serve"})
    says(fails(s, web()), "warning: line 5 of the Dockerfile", "line 7 of the Dockerfile has failed")
    s.files({"Dockerfile": f"FROM {BASE}\nRNU true"})
    says(fails(s, web()), "line 2 of the Dockerfile: there is no instruction RNU")
    s.cluster.forge.publish("preset:latest", image("box", {"Env": ["PATH=/bin", "MODE=base", "BLANK="], "Shell": ["/bin/sh", "-ec"]}))
    steps = {
        f"FROM {REGISTRY}/preset:latest AS base": "",
        "ARG MODE=own OTHER=1": "MODE keeps the value",
        "ENV A=${BLANK-a} B=${NONE-b}": "empty BLANK",
        "CMD serve": "SHELL",
        "FROM base": "",
        "COPY --link Dockerfile /seed/": "`--link`",
        "RUN --mount=from=base,target=/base mkdir -p /theirs/cache; chown 7 /theirs": "runs again",
        "USER ann": "",
        "RUN --mount=type=cache,target=/theirs/cache true": "root may get /theirs",
        "COPY --from=base /seed/fil* /": "",
        "COPY --from=base /none* /": "must match",
        "COPY --chmod=u+x Dockerfile /": "only a number",
        "ONBUILD RUN true": "ONBUILD",
    }
    s.files({"Dockerfile": "\n".join(steps)})
    said = fails(s, web())
    warnings = dict(re.findall(r"warning: line (\d+) of the Dockerfile: (.*)", said))
    wanted = {str(line): words for line, words in enumerate(steps.values(), 1) if words}
    same(f"the lines with a warning in {said}", set(warnings), set(wanted))
    for line, words in wanted.items():
        says(warnings[line], words)


def folders_above_a_mount_get_another_second_and_only_new_ones_wait(s: Ship) -> None:
    traced = "/dev/pipes/busybox sh -x /dev/pipes/touch-above"
    steps = [
        "RUN mkdir /new; before=$(stat -c %Y /new); /dev/pipes/touch-above /new/cache; [ $(stat -c %Y /new) != $before ]",
        f"RUN mkdir /old; touch -d 2020-01-01 /old; {traced} /old/cache 2>/trace; grep 'touch -c /old' /trace && ! grep sleep /trace",
    ]
    s.files({"Dockerfile": "\n".join([f"FROM {BASE}", *steps, 'CMD ["serve"]'])})
    s.apply(web())


def root_of_a_build_is_an_ordinary_user_of_the_node(s: Ship) -> None:
    # The kernel's files belong to root of the node. No step may make a device.
    steps = "RUN touch /own; chown 70000:7 /own; if [ -O /proc/version ]; then echo root; else echo user; fi >/who; ! mknod /null c 1 3"
    s.files({"Dockerfile": f'FROM {BASE}\n{steps}\nCMD ["serve"]'})
    for options, who in (("", "user"), ("user_namespace: false", "root"), ("user_namespace: true", "user")):
        if options:
            s.admin(f"cluster.builds({{ {options} }});")
        s.files({"edit": options})
        s.apply(web())
        same(f"the image with {{ {options} }}", inside(s, "cat /who; stat -c %u:%g /who /own"), f"{who} 0:0 70000:7")
        files = (path for each in caches(s) for path in each.glob(f"cache/project-{s.project}/store/overlay/*/diff/who"))
        same("the file's owner on the node", {path.stat().st_uid for path in files}, {0 if who == "root" else 2_010_000_000})


def a_deploy_certificate_needs_a_permission_to_build(s: Ship) -> None:
    s.admin("cluster.builds();")
    s.files({"Dockerfile": SITE})

    def connect(*allow: str) -> None:
        shutil.rmtree(s.folder / ".disco")
        issued = s.cluster.disco(s.cluster.home, "ca", "issue", "--deploy", s.project, *allow)
        s.cluster.disco(s.folder, "connect", "-", stdin=issued.encode())

    connect()
    says(fails(s, web()), "can take control of the node", "--allow builds")
    connect("--allow", "builds")
    says(fails(s, web(rest='capabilities: { add: ["SYS_ADMIN"] }')), "--allow node")
    says(s.apply(web()), "built image")


def only_a_build_as_root_needs_a_yes(s: Ship) -> None:
    # On the user's own machine, only `apply` asks about builds.
    def apply(page: str, *flags: str) -> str:
        s.files({"index.html": page})
        return s.disco("apply", *flags)

    def push_builder(folder: Path) -> None:
        s.cluster.disco(s.cluster.home, "image", "push", "disco-builder", str(next(folder.glob("disco-builder-*.tar"))))

    s.files({"Dockerfile": SITE, "cluster.js": s.script(web())})
    apply("one", "--yes")
    says(refusal_of(lambda: apply("two")), "built image", "Update web? no")

    # The kernel refuses the ids that this builder image asks for, as it refuses the usual ones in an LXC container.
    broken = s.cluster.work / "no-namespace"
    isolate = (ROOT / "scripts/builder/disco-isolate").read_text().replace("first=2010000000", "first=4294967295")
    write_files(broken, {"files/usr/local/bin/disco-isolate": isolate})
    (broken / "files/usr/local/bin/disco-isolate").chmod(0o755)
    run(ROOT / "scripts/builder-image", "--disco", s.cluster.work / "disco", "--out", broken, "--add", broken / "files")
    push_builder(broken)
    s.stack.callback(push_builder, s.cluster.work / "builder")
    refused = refusal_of(lambda: apply("three"))
    says(refused, "gives builds no user namespace", "Build on a node, and")
    same("a step has run without consent", "STEP" in refused, False)
    says(apply("three", "--yes"), "the steps run as its root")
    same("a build with consent", inside(s, "cat /www/index.html"), "three")


def a_missing_builder_image_is_explained(s: Ship) -> None:
    def is_removed() -> bool:
        outcome(lambda: s.disco("image", "rm", "disco-builder"))
        return "disco-builder" not in s.cluster.disco(s.cluster.home, "image", "ls", "--json")

    becomes("the builder image is removed", is_removed)
    s.files({"Dockerfile": SITE})
    says(fails(s, web(), DISCO_BUILDER=str(s.folder)), "lacks the builder image", f"{s.folder}/disco-builder-", "scripts/builder-image")


def a_build_ends_at_its_limits_and_costs_no_request(s: Ship) -> None:
    s.admin('cluster.builds({ memory: "200MiB" });')
    s.files({"Dockerfile": SITE, "index.html": "one"})
    body = web(rest=f'ports: [8080], replicas: "every-node", {s.public()}')
    s.apply(body)
    same("the page", s.first_page(), "one")
    with s.visitor():
        # Two processes that take up to 1 GB each, so that a fault of the limit does not harm the test's machine.
        eater = """awk 'BEGIN { for (n = 0; n < 100000; n++) all[n] = sprintf("%10000d", n); system("sleep 60") }'"""
        s.files({"Dockerfile": f"{SITE}USER 1000\nRUN {eater} & {eater}"})
        says(fails(s, body), "out of memory", "200 MiB")
        s.admin('cluster.builds({ deadline: "1s" });')
        s.files({"Dockerfile": f"{SITE}RUN sleep 600"})
        says(fails(s, body), "took more than 1 s")


def a_full_build_cache_loses_its_oldest_images(s: Ship) -> None:
    def build(megabytes: int) -> str:
        s.files({"Dockerfile": f'FROM {BASE}\nRUN head -c {megabytes}000000 /dev/zero >/large\nCMD ["serve"]'})
        said = s.apply(web(), "--no-wait")
        cache = max(caches(s), key=lambda path: (path / "cache").stat().st_mtime)
        same("the cache is within its size", int(run("du", "-sk", cache).split()[0]) <= 16 * 1024, True)
        return said

    other = Ship(s.cluster, f"{s.project}-other", s.stack)
    s.admin('cluster.builds({ cache: "16MiB" });')
    says(build(20), "cache is emptied")
    # On the same node, this must make room.
    other.files({"Dockerfile": f"FROM {BASE}\nRUN head -c 10000000 /dev/zero >/large"})
    other.apply(web(rest="replicas: 0"))
    same("the cache is emptied", "emptied" in build(8) + build(9), False)
    becomes("the file", lambda: inside(s, "wc -c </large"), "9000000")
    same("volumes of builds", "build" in s.disco("volume", "ls", "--json"), False)


def a_build_waits_for_its_turn_and_ends_with_its_client(s: Ship) -> None:
    s.files({"Dockerfile": f"{SITE}RUN echo step-$((6*7)); sleep 600", "cluster.js": s.script(web())})
    first, _ = begin(s, "first", "step-42")
    s.files({"Dockerfile": SITE})
    second, log = begin(s, "second", "waits for another build")
    first.kill()
    becomes("the second apply", lambda: second.poll() == 0 or log.read_text())
    becomes("the builds", lambda: builds(s), [])


def a_build_begins_again_when_its_node_dies(s: Ship) -> None:
    if s.cluster.nodes == 1:
        return not_run("the death of a node needs three nodes")
    s.stack.callback(s.cluster.mend)
    s.files({"Dockerfile": waits_for(7076), "index.html": "one", "cluster.js": s.script(web())})
    process, log = begin(s, "apply", "step-42")
    name = re.findall(r"building on (\S+)", log.read_text())[0]
    s.cluster.kill(next(node for node in s.cluster.node_list() if node["name"] == name))
    s.stack.enter_context(socket.create_server((MACHINE, 7076)))
    becomes("the apply", lambda: process.poll() == 0 or log.read_text())
    says(log.read_text(), "begins again")
    same("the page", inside(s, "cat /www/index.html"), "one")
    becomes("the builds", lambda: builds(s), [])


def a_build_outlasts_an_election(s: Ship) -> None:
    if s.cluster.nodes == 1:
        return not_run("an election needs three nodes")
    s.files({"Dockerfile": waits_for(7077), "cluster.js": s.script(web())})
    process, log = begin(s, "apply", "step-42")
    first = next(node for node in s.cluster.node_list() if node["leader"])
    pid = int(re.findall(r"pid=(\d+)", run("ss", "-Hltnp", "src", first["address"]))[0])

    def is_replaced() -> bool:
        os.kill(pid, signal.SIGSTOP)
        time.sleep(2)
        os.kill(pid, signal.SIGCONT)
        return any(node["leader"] and node["id"] != first["id"] for node in s.cluster.node_list())

    becomes("another leader", is_replaced)
    s.stack.enter_context(socket.create_server((MACHINE, 7077)))
    becomes("the apply", lambda: process.poll() == 0 or log.read_text())
    same("tries", log.read_text().count("building on"), 1)


TOGETHER = [
    a_machine_without_a_builder_has_a_node_build,
    a_dockerfile_is_enough,
    a_build_gets_its_options_and_leaves_no_secret,
    a_compose_file_builds_a_git_address,
    a_node_builds_the_base_of_another_service_first,
    projects_share_no_build_cache,
    a_build_that_a_person_asks_for_reaches_the_service,
    a_node_gets_only_what_the_steps_copy,
    errors_and_known_differences_name_their_line,
    folders_above_a_mount_get_another_second_and_only_new_ones_wait,
]
ALONE = [
    a_node_keeps_the_folder_and_a_sound_cache,
    root_of_a_build_is_an_ordinary_user_of_the_node,
    only_a_build_as_root_needs_a_yes,
    a_missing_builder_image_is_explained,
    a_deploy_certificate_needs_a_permission_to_build,
    a_build_ends_at_its_limits_and_costs_no_request,
    a_full_build_cache_loses_its_oldest_images,
    a_build_waits_for_its_turn_and_ends_with_its_client,
    a_build_begins_again_when_its_node_dies,
]
SOAK = [a_build_outlasts_an_election]
