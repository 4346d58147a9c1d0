"""The server and the clients that `network` runs in containers: probe.py FUNCTION ARGUMENT...

The image has only Debian's python3-minimal.
"""

from __future__ import annotations

import errno
import os
import select
import selectors
import signal
import socket
import sys
import threading
import time
from contextlib import suppress

PORT, LATE_PORT = 7000, 7001
PATIENCE = 60


def serve() -> None:
    """Answers each request over TCP with its own host name, the caller's address and the notes so far. Sends datagrams back."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    threading.Thread(target=answer_late, args=(socket.create_server(("", LATE_PORT)),), daemon=True).start()
    udp = socket.socket(type=socket.SOCK_DGRAM)
    udp.bind(("", PORT))
    listener = socket.create_server(("", PORT), backlog=8192)
    waiting = selectors.DefaultSelector()
    notes: set[str] = set()
    for each in (udp, listener):
        waiting.register(each, selectors.EVENT_READ)
    while True:
        for key, _ in waiting.select():
            if key.fileobj is listener:
                stream, (caller, _) = listener.accept()
                waiting.register(stream, selectors.EVENT_READ, caller)
            elif key.fileobj is udp:
                data, sender = udp.recvfrom(65536)
                if data.startswith(b"note:"):
                    notes.add(data.decode())
                udp.sendto(data, sender)
            else:
                with suppress(OSError):
                    if key.fileobj.recv(100):
                        key.fileobj.sendall(" ".join([socket.gethostname(), key.data, *notes]).encode())
                        continue
                waiting.unregister(key.fileobj).fileobj.close()


def answer_late(listener: socket.socket) -> None:
    def answer(stream: socket.socket) -> None:
        with stream:
            time.sleep(int(stream.makefile().read()))
            stream.sendall(b"late")

    while True:
        threading.Thread(target=answer, args=(listener.accept()[0],), daemon=True).start()


def reason(error: OSError) -> str:
    if isinstance(error, socket.gaierror):
        return "unknown" if error.errno == socket.EAI_NONAME else f"no answer from DNS ({error})"
    return errno.errorcode.get(error.errno or 0, "silence")


def receive(stream: socket.socket) -> str:
    if data := stream.recv(1000):
        return data.decode()
    raise OSError(errno.ECONNRESET, "closed")


def call(host: str, port: int = PORT, patience: float = PATIENCE) -> str:
    with socket.create_connection((host, port), patience) as stream:
        stream.sendall(b"?")
        return receive(stream)


def echo(host: str, *sizes: str, port: int = PORT) -> str:
    """Returns the sizes of the datagrams that have come back unchanged. UDP may lose some, so each is sent up to three times."""

    def returns(data: bytes) -> bool:
        with socket.socket(type=socket.SOCK_DGRAM) as udp:
            udp.connect((host, port))
            udp.send(data)
            return bool(select.select([udp], [], [], 3)[0]) and udp.recv(65536) == data

    return " ".join(size for size in sizes if any(returns(os.urandom(int(size))) for _ in range(3)))


def note(source: str, host: str, text: str) -> str:
    """Always uses one port, so that notes between two addresses are one flow, and arrive in order."""
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind((source, 4000))
        udp.sendto(f"note:{text}".encode(), (host, PORT))
    return "sent"


def late(host: str, seconds: str) -> str:
    with socket.create_connection((host, LATE_PORT), int(seconds) + PATIENCE) as stream:
        stream.sendall(seconds.encode())
        stream.shutdown(socket.SHUT_WR)
        return receive(stream)


def hold(host: str, count: str) -> None:
    """Opens all connections at once. For each line of its input, it uses them all, and prints how many have answered."""
    address = socket.gethostbyname(host)
    streams = [socket.socket() for _ in range(int(count))]
    for stream in streams:
        stream.setblocking(False)
        stream.connect_ex((address, PORT))
    for _ in sys.stdin:
        end, failed = time.monotonic() + PATIENCE, {}
        for step in (lambda stream: stream.sendall(b"?"), receive):
            for stream in streams:
                try:
                    stream.settimeout(max(end - time.monotonic(), 0.001))
                    step(stream)
                except OSError as error:
                    failed.setdefault(stream, reason(error))
        print(len(streams) - len(failed), *sorted(set(failed.values())), flush=True)


def calls(host: str) -> None:
    """Calls again and again, and waits a second after a failure. For each line of its input, it prints who has answered since the last."""
    results = []
    while True:
        try:
            results.append(call(host).split()[0])
        except OSError as error:
            results.append(f"failed:{reason(error)}")
            time.sleep(1)
        if select.select([sys.stdin], [], [], 0.01)[0]:
            if not sys.stdin.readline():
                return
            print(*results, flush=True)
            results.clear()


def resolve(host: str) -> str:
    return " ".join(sorted(socket.gethostbyname_ex(host)[2]))


if __name__ == "__main__":
    try:
        print(globals()[sys.argv[1]](*sys.argv[2:]) or "")
    except OSError as problem:
        sys.exit(reason(problem))
