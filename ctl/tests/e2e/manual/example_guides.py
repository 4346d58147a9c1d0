"""What the guides assume: a folder with the stack `shop` that is set up for a cluster, and the people and servers around it."""

from __future__ import annotations

import os
import platform
import re
import shutil
import sys
import tarfile
import textwrap
from typing import TYPE_CHECKING

from example_providers import new_folder
from rig.box import image, tar
from rig.forge import Forge, write_files
from rig.internet import S3, start_bucket, start_hub
from rig.pages import swapped, type_in
from rig.scene import becomes, outcome
from rig.sites import TOOLS
from rig.world import MACHINE, ROOT, programs, run

if TYPE_CHECKING:
    from example_stage import Stage

IMPORT = 'import shop from "./compose.yaml" with { name: "shop", labels: "traefik", override: "local" };'
SHOP = """services:
  web:
    image: acme/shop:1.0
    expose: [8000]
    environment: { STRIPE_KEY: "${STRIPE_KEY:?}" }
    volumes: ["data:/data"]
    x-disco: { public: shop.example.org }
volumes: { data: }
"""


def in_shop(stage: Stage) -> None:
    stage.home = stage.cluster.home


def empty_shop(stage: Stage) -> None:
    """The guide brings the Compose file."""
    in_shop(stage)
    script = f"{IMPORT}\n{stage.cluster.head}export function configure(cluster) {{ cluster.stack(shop); }}\n"
    write_files(stage.home, {"cluster.js": script})
    stage.provide("image: acme/shop:1.0 image: acme/shop:1.1")


def shop_with_postgres(stage: Stage) -> None:
    """Both versions are Debian's PostgreSQL. They differ in the paths of their data, as the official images do."""
    empty_shop(stage)
    with tarfile.open(TOOLS / "images/postgres.tar") as archive:
        files = {member.name: file.read() for member in archive if (file := archive.extractfile(member))}
    moved = {"PGDATA=/var/lib/postgresql/data": "PGDATA=/var/lib/postgresql/18/docker", "/var/lib/postgresql/data": "/var/lib/postgresql"}
    for name, paths in (("postgres:17.2", {}), ("postgres:18.1", moved)):
        parts = files | {"config.json": swapped(files["config.json"].decode(), paths).encode()}
        stage.disco("image", "push", name, stdin=tar({path: (0o644, 0, data) for path, data in parts.items()}, {}))
        stage.known.add(name)


def running_shop(stage: Stage) -> None:
    empty_shop(stage)
    write_files(stage.home, {"compose.yaml": SHOP, ".env": "STRIPE_KEY=sk_live\n", "src/app": ""})
    stage.disco("up", "-d")


def backed_up_shop(stage: Stage) -> None:
    """As the guide to backups leaves it."""
    running_shop(stage)
    start_bucket(Forge(stage.stack, stage.work))
    stage.disco("secret", "set", "s3", stdin=b"ann:any-key-will-do")
    script = stage.home / "cluster.js"
    place = f'cluster.backups({{ to: "s3://my-bucket", endpoint: "{S3}" }});'
    script.write_text(script.read_text().replace("cluster.stack(", f"{place} cluster.stack("))
    stage.disco("apply", "--yes")
    stage.disco("exec", "web", "sh", "-c", "echo order 1 >/data/orders.txt")
    stage.disco("volume", "backup", "shop-data")
    type_in("disco backup", stage.home)
    os.environ["HOME"] = str(stage.work)
    stage.stack.callback(outcome, lambda: run("disco", "--dir", stage.work / ".local/share/disco/drill", "destroy", "--yes"))


def in_clone(stage: Stage) -> None:
    stage.home = shutil.copytree(stage.home, stage.work / "clone", ignore=shutil.ignore_patterns(".disco", ".env"))


def in_second_folder(stage: Stage) -> None:
    backed_up_shop(stage)
    stage.provide("image: acme/blog:1.0")
    stage.home = stage.work / "blog"


def outdated_shop(stage: Stage) -> None:
    """Its tag has moved since the deploy."""
    running_shop(stage)
    stage.disco("image", "push", "acme/shop:1.0", stdin=image("box", {"Env": ["LISTEN=8000", "PATCHED=yes"]}))


def outdated_again(stage: Stage) -> None:
    """The tag moves on from the image that was rolled back."""
    stage.disco("image", "push", "acme/shop:1.0", stdin=image("box", {"Env": ["LISTEN=8000", "PATCHED=again"]}))


def serve_release(stage: Stage) -> str:
    """Packs the programs as a release has them. Returns the address of its folder."""
    folder, name = stage.work / "release", f"disco-0-linux-{platform.machine()}"
    write_files(folder, {"install.sh": (ROOT / "scripts/releasing/install.sh").read_text()})
    with tarfile.open(folder / f"{name}.tar.gz", "w:gz", compresslevel=0, dereference=True) as archive:
        for program in ("disco", "discod"):
            archive.add(programs() / program, f"{name}/{program}")
    write_files(folder, {"SHA256SUMS": run("sha256sum", f"{name}.tar.gz", cwd=folder)})
    Forge(stage.stack, stage.work).serve(8099, sys.executable, "-m", "http.server", "--directory", folder, "8099")
    return f"http://{MACHINE}:8099"


def run_workflow(stage: Stage, text: str) -> None:
    """Runs each step of the workflow after a push, on a runner that has neither `disco` nor `.env`."""
    runner, checkout = stage.work / "runner", stage.work / "checkout"
    # The test is root already.
    write_files(runner, {"local/bin/sudo": '#!/bin/sh\nexec "$@"\n'})
    (runner / "local/bin/sudo").chmod(0o755)
    write_files(stage.home, {".gitignore": ".env\n*.tar\n", "compose.yaml": SHOP.replace("environment: {", "environment: { FROM: ci,")})
    run("sh", "-ec", "git init; git add -A; git -c user.name=Ann -c user.email=ann@example.org commit -m Change", cwd=stage.home)
    login = (stage.work / "ci-login").read_text().strip()
    values = {"runner.temp": str(runner), "vars.DISCO_RELEASE": serve_release(stage), "secrets.DISCO_LOGIN": login}
    steps = re.sub(r"\$\{\{ (\S+) \}\}", lambda name: values[name[1]], textwrap.dedent(text.partition("steps:\n")[2]))
    for step in re.split(r"^- ", steps, flags=re.MULTILINE)[1:]:
        if step.startswith("uses: actions/checkout@"):
            run("git", "clone", stage.home, checkout)
            continue
        head, script = step.split("run: ")
        fields = dict(re.findall(r"([\w-]+): (.+)", head))
        folder = checkout / fields.pop("working-directory", ".")
        env = [f"{name}={value}" for name, value in {"PATH": "/usr/local/bin:/usr/bin:/bin", "HOME": runner, **fields}.items()]
        on_runner = ["unshare", "-m", "sh", "-ec", f'mount --bind {runner}/local /usr/local; exec "$@"', "-"]
        run(*on_runner, "env", "-i", *env, "bash", "-ec", script.removeprefix("|"), cwd=folder)


def on_laptop(stage: Stage) -> None:
    """The guide starts the machine's node itself, so its images come from a stand-in for Docker Hub."""
    forge = Forge(stage.stack, stage.work)
    for name in ("library/nginx:1.27", "acme/shop:1.0"):
        forge.publish(name, image("box", {"Cmd": ["sh", "-c", "httpd -p 8000 -h /www; exec serve"]}))
    run("mount", "--bind", start_hub(forge), "/etc/ssl/certs/ca-certificates.crt")
    for name in ("SSL_CERT_FILE", "SSL_CERT_DIR", "XDG_DATA_HOME", "DISCO_UPLOAD"):
        os.environ.pop(name, None)
    stage.known.add("nginx:1.27")
    new_folder(stage, "site")
    for folder in (stage.home, stage.work / "cluster"):
        stage.stack.callback(outcome, lambda folder=folder: run("disco", "--dir", folder, "--local", "destroy", "--yes"))


def boot_servers(stage: Stage, folder: str, *numbers: int) -> None:
    """Moves to a new folder, as a person who has logged in to these servers."""
    key = new_folder(stage, folder)
    with key.with_name("known_hosts").open("a") as known:
        for address in (f"10.0.0.{number}" for number in numbers):
            (stage.lan.folder / address / "runner").mkdir(parents=True)  # a disk that can hold containers
            known.write(f"{address} {stage.lan.boot(address, '--authorized-key', key).read_text()}")


def on_first_server(stage: Stage) -> None:
    """Boots three servers, and makes a cluster of the first."""
    boot_servers(stage, "shop", 11, 12, 13)
    stage.disco("init", "--provider", "hosts")
    write_files(stage.home, {"hosts.js": 'export const hosts = [{ address: "10.0.0.11", user: "admin" }];'})
    stage.disco("bootstrap", "--yes")


def shop_on_server(stage: Stage) -> None:
    """Sets the folder up for 10.0.0.11, from a machine that is called `ann@laptop`. The shop has one order."""
    write_files(stage.home, {"compose.yaml": f"name: shop\n{SHOP}", ".env": "STRIPE_KEY=sk_live\n"})
    stage.disco("init", "--host", "admin@10.0.0.11")
    # The server reaches no registry and no certificate authority.
    (stage.home / "shop.tar").write_bytes(image("box", {"Env": ["LISTEN=8000"]}))
    script = stage.home / "cluster.js"
    script.write_text(swapped(script.read_text(), {"stack(shop)": 'stack(shop, { web: { image: "./shop.tar", public: true } })'}))
    run("unshare", "-u", "sh", "-ec", "hostname laptop; USER=ann disco up -d", cwd=stage.home)
    stage.disco("exec", "web", "sh", "-c", "echo order 1 >/data/orders.txt")


def on_only_server(stage: Stage) -> None:
    """Replaces the page's cluster with a single server. A bigger one stands ready."""
    stage.disco("destroy", "--yes")
    boot_servers(stage, "small", 20)
    shop_on_server(stage)


def after_boot(stage: Stage) -> None:
    """The shop's only server has lost power, and has come back without anybody's help."""
    boot_servers(stage, "shop", 11)
    shop_on_server(stage)
    stage.lan.power_cycle("10.0.0.11")
    becomes("the shop is back", lambda: bool(run("sh", "-ec", "curl -fsS 10.0.0.11/cgi-bin/name; disco status", cwd=stage.home)))


def after_theft(stage: Stage) -> None:
    """The thief has the folder `stolen`. Its owner has a clone, and a new SSH key that has replaced the old one on the server."""
    boot_servers(stage, "stolen", 11)
    shop_on_server(stage)
    run("sh", "-ec", """ssh-keygen -qt ed25519 -N '' -f new; ssh admin@10.0.0.11 'cat >.ssh/authorized_keys' <new.pub
        mv new id_ed25519; mv new.pub id_ed25519.pub""", cwd=stage.work / "person/.ssh")
    in_clone(stage)
