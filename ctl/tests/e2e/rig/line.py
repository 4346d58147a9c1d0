"""Puts a test server behind a network line with a delay, packet loss and limited bandwidth.

A relay process passes the frames between two network interfaces. It stands in for netem, which many kernels lack. A queue of the kernel
would not do either: TCP notices a queue on its own machine, and does not fill it.
"""

from __future__ import annotations

import fcntl
import heapq
import json
import os
import random
import select
import struct
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from rig.scene import becomes
from rig.servers import Lan, Server
from rig.world import run, start

# The ioctl that creates an interface, and its flags IFF_TAP and IFF_NO_PI.
TUNSETIFF, PLAIN_ETHERNET = 0x400454CA, 0x1002
FRAME_BYTES_MAX = 2048
BYTES_PER_MBIT = 125_000


class Line(NamedTuple):
    round_trip_ms: float
    # The bandwidth from the server, and also to the server unless `download_mbit` is set.
    mbit: float
    # A frame that would have to wait longer than this for the line is dropped.
    queue_ms: float
    download_mbit: float | None = None
    # The probability that a frame is lost, in each direction.
    loss: float = 0


def put_behind(lan: Lan, server: Server, line: Line) -> None:
    near, far, bridge = (f"{server.wire}-{part}" for part in ("near", "far", "home"))
    relay_command = ["env", f"PYTHONPATH={Path(__file__).parent.parent}", sys.executable, "-m", "rig.line"]
    start(lan.stack, *relay_command, near, far, json.dumps(line), log=server.home / "line.log")
    becomes("the line exists", lambda: far in run("ip", "link", "show"))
    # The network's bridge may have the MAC address of this wire. It must keep that address, and the wire must give it up.
    [lan_bridge] = json.loads(run("ip", "-json", "link", "show", lan.bridge))
    run("ip", "link", "set", lan.bridge, "address", lan_bridge["address"])
    run("ip", "link", "set", server.wire, "address", f"02:00:00:00:01:{lan.servers.index(server) + 1:02x}")
    run("ip", "link", "add", bridge, "up", "type", "bridge")
    for interface, master in (near, lan.bridge), (far, bridge), (server.wire, bridge):
        run("ip", "link", "set", interface, "master", master, "up")
    # Debian and Ubuntu use CUBIC, which fills a modem's queue.
    server.run("ip", "route", "replace", f"{lan.prefix}.0/24", "dev", "eth0", "congctl", "cubic")
    run("ip", "route", "replace", f"{lan.prefix}.0/24", "dev", lan.bridge, "congctl", "cubic")
    lan.wait_for(server)


def create_interface(name: str) -> int:
    interface = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(interface, TUNSETIFF, struct.pack("16sH22x", name.encode(), PLAIN_ETHERNET))
    return interface


def waiting_frames(interface: int) -> Iterator[bytes]:
    with suppress(BlockingIOError):
        while True:
            yield os.read(interface, FRAME_BYTES_MAX)


def relay(near: int, far: int, line: Line) -> None:
    """Passes frames between the two interfaces until the process is killed. The server is at `far`."""
    in_flight: list[tuple[float, int, bytes]] = []  # a heap of arrival time, destination and frame
    bytes_per_second = {far: line.mbit * BYTES_PER_MBIT, near: (line.download_mbit or line.mbit) * BYTES_PER_MBIT}
    free_at = {near: 0.0, far: 0.0}
    while True:
        timeout = max(0, in_flight[0][0] - time.monotonic()) if in_flight else None
        for source in select.select([near, far], [], [], timeout)[0]:
            for frame in waiting_frames(source):
                now = time.monotonic()
                if free_at[source] - now > line.queue_ms / 1000:
                    continue
                free_at[source] = max(now, free_at[source]) + len(frame) / bytes_per_second[source]
                if random.random() >= line.loss:
                    heapq.heappush(in_flight, (free_at[source] + line.round_trip_ms / 2000, near if source == far else far, frame))

        while in_flight and in_flight[0][0] <= time.monotonic():
            _, destination, frame = heapq.heappop(in_flight)
            # The write fails while the interface is still down.
            with suppress(OSError):
                os.write(destination, frame)


if __name__ == "__main__":
    near_name, far_name, settings = sys.argv[1:]
    relay(create_interface(near_name), create_interface(far_name), Line(*json.loads(settings)))
