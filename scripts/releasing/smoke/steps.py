"""The steps that prove a build of Disco on a cluster. `scripts/releasing/smoke/run` and `scripts/real-cloud` both run them."""

from __future__ import annotations

import http.client
import json
import os
import secrets
import subprocess
import time
import urllib.request
from collections.abc import Callable, Mapping
from pathlib import Path

IMAGE = "busybox:1.37"
# These limits allow for an emulated server.
COMMAND_MAX_S = 1800
WAIT_MAX_S = 300

COMPOSE = f"""name: smoke
services:
  web:
    build: ./web
    init: true
    expose: [8000]
    x-disco: {{ public: true }}
  store:
    image: {IMAGE}
    init: true
    command: [httpd, -f, -p, "8000", -h, /data]
    volumes: ["data:/data"]
volumes:
  data:
"""
DOCKERFILE = f"""FROM {IMAGE}
COPY marker /
RUN mkdir /site && echo "built $(cat /marker)" >/site/index.html
CMD ["httpd", "-f", "-p", "8000", "-h", "/site"]
"""


class Failed(Exception):
    """A step did not reach its goal."""


def wait_for(what: str, read: Callable[[], object], expected: object) -> None:
    """Calls `read` until it returns `expected`. Errors count as wrong answers, because a service may still be starting."""
    deadline = time.monotonic() + WAIT_MAX_S
    while True:
        try:
            found = read()
        except (Failed, OSError, LookupError, ValueError, http.client.HTTPException) as error:
            found = error

        if found == expected:
            return
        if time.monotonic() > deadline:
            raise Failed(f"{what}: expected {expected!r}, but after {WAIT_MAX_S} s the answer is: {found}")
        time.sleep(2)


class SmokeTest:
    """Deploys a stack of two services from a project folder, and checks that the stack works."""

    def __init__(self, program: Path, folder: Path, environment: Mapping[str, str] = os.environ) -> None:
        self.program = program
        self.folder = folder
        # A node must build the image even if this machine has Docker, so that the builder image is tested too.
        self.environment = {**environment, "DISCO_BUILD_ON": "cluster", "NO_COLOR": "1"}
        # The marker differs in each run, so leftovers of an earlier run cannot pass the test.
        self.marker = secrets.token_hex(8)

    def steps(self) -> dict[str, Callable[[], object]]:
        """Returns the steps in their order. The folder's cluster.js must import the files of `write_stack`."""
        return {
            "pull, build and deploy": lambda: self.disco("up", "-d", "--yes"),
            "write to a volume": lambda: self.write(self.marker),
            "reach a service by name": lambda: self.expect_stored(self.marker),
            "serve through the ingress": lambda: wait_for("the public page", self.public_page, f"built {self.marker}"),
            "back up and restore": self.back_up_and_restore,
            "clean status": lambda: wait_for("the problems", lambda: json.loads(self.disco("status", "--json"))["problems"], []),
        }

    def write_stack(self) -> None:
        (self.folder / "web").mkdir(parents=True)
        (self.folder / "compose.yaml").write_text(COMPOSE)
        (self.folder / "web/Dockerfile").write_text(DOCKERFILE)
        (self.folder / "web/marker").write_text(self.marker)

    def disco(self, *words: str) -> str:
        """Runs a command that must succeed, and returns its standard output."""
        command = f"`disco {' '.join(words)}`"
        try:
            done = subprocess.run(
                [self.program, *words],
                cwd=self.folder,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                check=False,
                timeout=COMMAND_MAX_S,
            )
        except subprocess.TimeoutExpired as late:
            printed = b"".join(filter(None, [late.stdout, late.stderr])).decode(errors="replace")
            raise Failed(f"{command} did not finish in {COMMAND_MAX_S} s:\n{printed}") from None

        if done.returncode != 0:
            raise Failed(f"{command} exited with code {done.returncode}:\n{done.stdout}{done.stderr}")
        return done.stdout.strip()

    def describe_cluster(self) -> str:
        """Returns the cluster's status and the services' logs, to explain a failed step."""
        parts = []
        for words in (["status"], ["logs", "store"], ["logs", "web"]):
            try:
                parts.append(f"`disco {' '.join(words)}`:\n{self.disco(*words)}")
            except (Failed, OSError) as error:
                parts.append(str(error))
        return "\n".join(parts)

    def write(self, text: str) -> None:
        self.disco("exec", "-T", "store", "sh", "-c", f"echo {text} >/data/note")

    def expect_stored(self, text: str) -> None:
        """Reads the volume's file from the other service, over the stack's network."""
        wait_for("the stored note", lambda: self.disco("exec", "-T", "web", "wget", "-qO-", "http://store:8000/note"), text)

    def public_page(self) -> str:
        address = json.loads(self.disco("status", "--json"))["public"]["addresses"][0]["address"]
        without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with without_proxy.open(address, timeout=30) as answer:
            page: bytes = answer.read()
        return page.decode().strip()

    def back_up_and_restore(self) -> None:
        self.disco("volume", "backup", "smoke-data")
        snapshot = json.loads(self.disco("volume", "copies", "smoke-data", "--json"))[-1]["snapshot"]

        self.write("overwritten")
        self.expect_stored("overwritten")

        self.disco("volume", "restore", "smoke-data", "--snapshot", snapshot, "--yes")
        self.expect_stored(self.marker)
