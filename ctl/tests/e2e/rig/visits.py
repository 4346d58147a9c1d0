"""Visitors who count each request that fails, and the commands that the scenes of updates share."""

from __future__ import annotations

import http.client
import threading
import time

from rig.servers import Lan
from rig.world import Crashed, Refused, execute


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


def stderr_of(lan: Lan, *words: str, stdin: str = "") -> str:
    """What a rollout says to people. A failure must have the exit code 1."""
    done = execute(*lan.launcher(), *words, cwd=lan.project, stdin=stdin.encode(), limit=600)
    if done.code not in (0, 1):
        raise Crashed(f"`disco {words[0]}` has ended with {done.code}: {done.stderr}")
    if done.code:
        raise Refused(done.stderr, done.code)
    return done.stderr


def declare(lan: Lan, services: str) -> str:
    (lan.project / "cluster.js").write_text(f"{lan.init()}export function configure(cluster) {{ {services} }}\n")
    return stderr_of(lan, "apply", "--yes")


def set_secret(lan: Lan, name: str, value: str) -> str:
    return stderr_of(lan, "secret", "set", name, stdin=value)
