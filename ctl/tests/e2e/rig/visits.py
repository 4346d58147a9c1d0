"""Visitors who count each request that fails, and the commands that the scenes of updates share."""

from __future__ import annotations

import http.client
import subprocess
import threading
import time
from collections.abc import Callable

from rig.servers import Lan
from rig.world import Failed, programs


class Visitors:
    """Calls each server four times a second. Like a browser, a visitor waits for its answer, and the next one does not wait for it."""

    def __init__(self, lan: Lan, path: str = "/") -> None:
        self.lan, self.path, self.requests = lan, path, 0
        # When each of them began, and what it got.
        self.failures: list[tuple[float, object]] = []
        self.is_over = threading.Event()
        self.threads = [threading.Thread(target=self.come)]

    def __enter__(self) -> Visitors:
        self.threads[0].start()
        return self

    def __exit__(self, *_: object) -> None:
        self.is_over.set()
        for thread in self.threads:
            thread.join()

    def come(self) -> None:
        while not self.is_over.wait(0.25):
            for address in self.lan.addresses():
                self.requests += 1
                self.threads.append(threading.Thread(target=self.visit, args=[address]))
                self.threads[-1].start()

    def visit(self, address: str) -> None:
        began, connection = time.monotonic(), http.client.HTTPConnection(address, timeout=120)
        try:
            connection.request("GET", self.path)
            answer = connection.getresponse()
            page = answer.read()
            if answer.status != http.client.OK:
                self.failures.append((began, (answer.status, page[:80])))
        except (OSError, http.client.HTTPException) as error:
            self.failures.append((began, error))
        finally:
            connection.close()


def attempt(command: Callable[[], object]) -> str:
    """What a command has said that must fail."""
    try:
        said = command()
    except Failed as failure:
        return str(failure)
    raise Failed(f"a command has ended with 0 although it must fail: {said}")


def disco(lan: Lan, *words: str, stdin: str = "") -> str:
    """Returns also what it says to people. A failure must have the exit code 1."""
    command = [programs() / "disco", *words]
    done = subprocess.run(command, cwd=lan.project, input=stdin, capture_output=True, text=True, timeout=600, check=False)
    if done.returncode not in (0, 1):
        raise RuntimeError(f"`disco {words[0]}` has ended with {done.returncode}: {done.stderr}")
    if done.returncode:
        raise Failed(done.stderr)
    return done.stderr


def declare(lan: Lan, services: str) -> str:
    (lan.project / "cluster.js").write_text(f"{lan.init()}export function configure(cluster) {{ {services} }}\n")
    return disco(lan, "apply", "--yes")


def set_secret(lan: Lan, name: str, value: str) -> str:
    return disco(lan, "secret", "set", name, stdin=value)
