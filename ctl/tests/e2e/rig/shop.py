"""The stack of docs/guides/servers.md on three servers: PostgreSQL, Redis, and a site with uploads."""

from __future__ import annotations

import hashlib
import json
import shutil
import tarfile
from pathlib import Path
from typing import Any

from rig.box import tar
from rig.pages import blocks, swapped
from rig.scene import becomes
from rig.servers import Lan, Server
from rig.sites import TOOLS
from rig.witness import get

# Adds the query to the database, the cache and the uploads, and answers with what each of them has.
ORDER = r"""#!/bin/sh -e
sql="create table if not exists orders (name text); insert into orders values ('$QUERY_STRING'); select distinct 'row-' || name from orders"
rows=$(PGPASSWORD=secret timeout 2 psql -qAt -h db -U postgres -c "$sql")
keys=$(printf 'SADD orders key-%s\r\nSMEMBERS orders\r\nQUIT\r\n' "$QUERY_STRING" | timeout 2 /busybox nc cache 6379)
: >"/uploads/file-$QUERY_STRING"
printf '\r\n%s\n' "$rows $keys $(/busybox ls /uploads)"
"""
# The servers reach no registry and no certificate authority.
CONFIGURE = """import shop from "./compose.yaml";
export function configure(cluster) {
  cluster.stack(shop, { web: { image: "./web.tar", public: true }, db: { image: "./db.tar" }, cache: { image: "./cache.tar" } });
}
"""


def block(words: str) -> str:
    return next(one.text for one in blocks("docs/guides/servers.md") if words in one.text)


def web_image() -> bytes:
    """A web server on top of PostgreSQL's image, which has `psql`."""
    with tarfile.open(TOOLS / "images/postgres.tar") as base:
        layers = {"base.tar": base.extractfile("layer.tar").read()}
        config = json.load(base.extractfile("config.json"))
    files = {"busybox": Path(shutil.which("busybox") or "busybox").read_bytes(), "www/cgi-bin/order": ORDER.encode()}
    layers["web.tar"] = tar({name: (0o755, 0, data) for name, data in files.items()}, {})
    config["rootfs"]["diff_ids"].append(f"sha256:{hashlib.sha256(layers['web.tar']).hexdigest()}")
    command = ["/busybox", "httpd", "-f", "-p", "8000", "-h", "/www"]
    config["config"] = {"Env": config["config"]["Env"], "Cmd": command, "StopSignal": "SIGKILL"}
    manifest = [{"Config": "config.json", "RepoTags": ["web:latest"], "Layers": list(layers)}]
    parts = {"manifest.json": json.dumps(manifest).encode(), "config.json": json.dumps(config).encode(), **layers}
    return tar({name: (0o644, 0, data) for name, data in parts.items()}, {})


def forecast(lan: Lan, server: Server) -> Any:
    return json.loads(lan.disco("node", "inspect", server.name, "--json"))["loss"]


def until_three_managers(lan: Lan) -> None:
    becomes("each loss leaves a majority", lambda: all((forecast(lan, one) or {})["keeps_majority"] for one in lan.servers))


def until_images_are_copied(lan: Lan) -> None:
    becomes("the notes on missing images", lambda: [note for note in lan.status()["notes"] if "has not yet copied" in note], [])


def order(lan: Lan, name: str) -> str:
    return get(lan.addresses()[0], f"/cgi-bin/order?{name}") or ""


def back_up(lan: Lan) -> None:
    for volume in lan.status()["volumes"]:
        lan.disco("volume", "backup", volume["name"])


def start_shop(lan: Lan) -> str:
    """Starts the stack on one server, and adds two more. Returns the text of its Compose file."""
    (lan.project / "web.tar").write_bytes(web_image())
    shutil.copy(TOOLS / "images/postgres.tar", lan.project / "db.tar")
    shutil.copy(TOOLS / "images/redis.tar", lan.project / "cache.tar")
    lan.add(2000)
    (lan.project / "cluster.js").write_text(CONFIGURE + lan.init())
    (lan.project / ".env").write_text("DB_PASSWORD=secret\n")
    # Unlike the official image, the test's Redis needs flags to take connections.
    stack = swapped(block("services:"), {"--appendonly yes": "--appendonly yes --protected-mode no"})
    (lan.project / "compose.yaml").write_text(stack)
    lan.disco("up", "-d", "--yes")
    becomes("the first order", lambda: bool(order(lan, "first")))
    lan.add(2000)
    lan.add(2000)
    until_three_managers(lan)
    return stack
