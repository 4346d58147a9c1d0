"""What the guides assume: a folder with the stack `shop` that is set up for a cluster, and the people and servers around it."""

from __future__ import annotations

import os
import shutil
import textwrap
from typing import TYPE_CHECKING

from box import image
from example_lan import Lan
from example_providers import new_folder
from forge import Forge, write_files
from internet import S3, start_bucket, start_hub
from pages import type_in
from scene import outcome
from world import run

if TYPE_CHECKING:
    from example_stage import Stage

IMPORT = 'import shop from "./compose.yaml" with { name: "shop", labels: "traefik" };'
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
    running_shop(stage)
    stage.home = stage.work / "blog"
    write_files(stage.home, {"compose.yaml": "services: { web: { image: 'acme/shop:1.0' } }"})


def run_workflow(stage: Stage, text: str) -> None:
    """Runs the last step of the workflow in a checkout."""
    in_clone(stage)
    login, script = (stage.work / "ci-login").read_text(), textwrap.dedent(text.rpartition("run: |\n")[2])
    run("env", f"DISCO_LOGIN={login}", "STRIPE_KEY=sk_ci", "bash", "-ec", script, cwd=stage.home)
    in_shop(stage)


def on_laptop(stage: Stage) -> None:
    """The guide starts the machine's node itself, so its images come from a stand-in for Docker Hub."""
    forge = Forge(stage.stack, stage.work)
    for name in ("library/nginx:1.27", "acme/shop:1.0"):
        forge.publish(name, image("box", {}))
    run("mount", "--bind", start_hub(forge), "/etc/ssl/certs/ca-certificates.crt")
    for name in ("SSL_CERT_FILE", "SSL_CERT_DIR", "XDG_DATA_HOME", "DISCO_UPLOAD"):
        os.environ.pop(name, None)
    stage.known.add("nginx:1.27")
    new_folder(stage, "site")
    for folder in (stage.home, stage.work / "cluster/local"):
        stage.stack.callback(outcome, lambda folder=folder: run("disco", "--dir", folder, "destroy", "--yes"))


def on_first_server(stage: Stage) -> None:
    """Boots three servers, and makes a cluster of the first."""
    key, lan = new_folder(stage, "shop"), Lan(stage.stack, stage.work)
    known = [f"10.0.0.{n} {lan.boot(f'10.0.0.{n}', '--authorized-key', key).read_text()}" for n in (11, 12, 13)]
    key.with_name("known_hosts").write_text("".join(known))
    stage.disco("init", "--provider", "hosts")
    write_files(stage.home, {"hosts.js": 'export const hosts = [{ address: "10.0.0.11", user: "admin" }];'})
    stage.disco("bootstrap", "--yes")
