"""The servers that several histories of `random-data` share. Each history has its own projects, and its own disk on each server."""

from __future__ import annotations

import json
import os
import threading
from collections import defaultdict
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from queue import SimpleQueue

from random_site import network_of
from rig import box, registry
from rig.scene import becomes
from rig.servers import Lan, Server
from rig.world import run

DISK_MIB = 2000
REPORTS_PORT = 7000
IMAGE = "127.0.0.1:5000/app"
# look KIND: writes the first marker into each empty mount, and reports all markers. A service then keeps running.
LOOK = """#!/bin/sh
read -r task </proc/sys/kernel/random/uuid
read -r at _ </proc/uptime
task=${task%%-*}
report="$task $1 $at $LABEL"
for path in $PATHS; do
    [ -s $path/markers ] || { echo $task$path >>$path/markers && sync $path/markers $path; }
    report="$report;$path $(cat $path/markers)"
done 2>/dev/null
until wget -qO- --post-data "$report" $REPORTS; do sleep 0.2; done
case $1 in
    service) exec httpd -f -h /www -r $task ;;
    broken) exit 1 ;;
esac
"""


class Registry(registry.SlowRegistry):
    pause = 0


def listen(address: tuple[str, int], handler: type[BaseHTTPRequestHandler]) -> ThreadingHTTPServer:
    server = ThreadingHTTPServer(address, handler)
    server.socket.listen(128)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server


def close(server: ThreadingHTTPServer) -> None:
    server.shutdown()
    server.server_close()


def publish_images() -> None:
    layer = box.tar({"bin/look": (0o755, 0, LOOK.encode())}, {})
    for tag in "12":
        registry.publish_archive(tag, box.image("app", {"Env": ["PATH=/bin", f"TAG={tag}"], "StopSignal": "SIGKILL"}, layer))
    listen(("127.0.0.1", 5000), Registry)


class SharedServers:
    """The servers boot when every history waits for a boot or has ended. So each history gets the same boots as it would get alone."""

    def __init__(self, stack: ExitStack, folder: Path, number: int, seeds: list[int], count: int) -> None:
        self.lan = Lan(stack, folder, number)
        stack.callback(run, "ip", "link", "del", self.lan.bridge)
        self.reports: dict[int, SimpleQueue[str]] = defaultdict(SimpleQueue)
        self.reports_url = f"http://{self.lan.prefix}.100:{REPORTS_PORT}"
        stack.callback(close, listen((f"{self.lan.prefix}.100", REPORTS_PORT), self.report_handler()))
        self.moves = threading.Lock()  # a cluster refuses a second move at the same time
        self.turn = threading.Condition()
        self.playing, self.waiting = set(seeds), set[int]()
        self.boots = 0
        self.boot_failure: Exception | None = None
        self.has_disk = set(seeds)

        self.registries: list[ThreadingHTTPServer] = []
        stack.callback(self.close_registries)
        for role in ("manager", "worker")[:count]:
            server = self.lan.add(DISK_MIB, role)
            server.run("sh", "-ec", self.mount_script())
            self.open_registry(server)
        self.login = self.lan.disco("ca", "issue", "-").encode()

    def report_handler(self) -> type[BaseHTTPRequestHandler]:
        reports = self.reports

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                reports[int(self.path[1:])].put(self.rfile.read(int(self.headers["Content-Length"])).decode())
                self.send_response_only(200)
                self.end_headers()

        return Handler

    def open_registry(self, server: Server) -> None:
        """Only a registry at a loopback address needs no certificate."""
        with network_of(server):
            self.registries.append(listen(("127.0.0.1", 5000), Registry))

    def close_registries(self) -> None:
        while self.registries:
            close(self.registries.pop())

    def mount_script(self) -> str:
        """The disk of history 7 is a bind mount at /mnt/7. Its mount point is on the same device, which makes it hardest to miss."""
        lines = ["mkdir -p /var/lib/mnt", "mount --bind /var/lib/mnt /mnt", *map(mount_disk, sorted(self.has_disk))]
        return "\n".join([*lines, "sync -f /var/lib", ""])

    def bring_disk_back(self, seed: int) -> None:
        self.has_disk.add(seed)
        for server in self.lan.servers:
            server.run("sh", "-ec", mount_disk(seed))

    def take_disk_away(self, seed: int) -> None:
        self.has_disk.discard(seed)
        for server in self.lan.servers:
            server.run("umount", "--lazy", f"/mnt/{seed}")

    def await_boot(self, seed: int) -> None:
        with self.turn:
            boots = self.boots
            self.waiting.add(seed)
            self.boot_if_due()
            self.turn.wait_for(lambda: self.boots > boots)
        if self.boot_failure:
            raise self.boot_failure

    def leave(self, seed: int) -> None:
        with self.turn:
            self.playing.remove(seed)
            self.boot_if_due()

    def boot_if_due(self) -> None:
        if not self.waiting or self.waiting != self.playing:
            return
        try:
            self.reboot()
        except Exception as failure:
            self.boot_failure = failure
        self.waiting.clear()
        self.boots += 1
        self.turn.notify_all()

    def reboot(self) -> None:
        """A power cut and an orderly shutdown take turns."""
        self.close_registries()
        for server in reversed(self.lan.servers):
            server.shut_down() if self.boots % 2 else server.cut_power()
        for server in self.lan.servers:
            (server.home / "mounts").write_text(self.mount_script())
            server.boot()
            self.open_registry(server)
        # The leader may not have missed a node yet, so the node itself must answer.
        becomes("the nodes answer", lambda: {node["answered"] for node in json.loads(self.lan.disco("top", "--json"))}, {True})
        for server in self.lan.servers:
            self.lan.wait_for(server)

    def running_tasks(self) -> dict[str, Path]:
        """The root folder of each running service, by the id that `look` has drawn."""
        roots = {}
        for server in self.lan.servers:
            processes = f"/proc/{server.first_pid()}/root/proc"
            for pid in filter(str.isdigit, os.listdir(processes)):
                with suppress(OSError), open(f"{processes}/{pid}/cmdline") as file:
                    if (words := file.read().split("\0"))[0] == "httpd":
                        roots[words[-2]] = Path(processes, pid, "root")
        return roots


def mount_disk(seed: int) -> str:
    return f"mkdir -p /var/lib/disks/{seed} /mnt/{seed}; mount --bind /var/lib/disks/{seed} /mnt/{seed}"
