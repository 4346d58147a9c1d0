"""Records which functions run at the same time in each process of a program, with ptrace(2). Only for x86_64.

Each function begins with a breakpoint, which is taken out when it is hit. Every few seconds all come back.
"""

from __future__ import annotations

import ctypes
import os
import signal
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from elf import Elf, key_of

PEEK_USER, POKE_USER, CONTINUE, SEIZE, LISTEN = 3, 6, 7, 0x4206, 0x4208
# Follow fork, vfork, clone and exec, and kill all when the tracer ends.
OPTIONS = 0x2 | 0x4 | 0x8 | 0x10 | 0x100000
EXEC, STOP = 4, 128
ALL_THREADS = 0x40000000
INSTRUCTION_POINTER = 16 * 8
BREAKPOINT = b"\xcc"
WINDOW_SECONDS = 4
# The table of segments, by which a copy of the program is known, also without its symbols.
HEAD = slice(64, 512)
STARTS_A_MINUTE = 24

ptrace = ctypes.CDLL(None).ptrace
ptrace.argtypes, ptrace.restype = [ctypes.c_long] * 4, ctypes.c_long


class Program:
    """A program with symbols, and the sets of its functions that ran together."""

    def __init__(self, path: Path, roles: str) -> None:
        elf = Elf(path)
        self.roles = roles
        self.starts: dict[str, list[float]] = defaultdict(list)
        self.head = elf.data[HEAD]
        self.functions = {symbol.address: (key_of(name), symbol.size) for name, symbol in elf.functions() if symbol.size}
        code = [section for number, section in enumerate(elf.sections) if elf.name_of(number).startswith(".text")]
        self.start = code[0].address
        self.code = elf.data[code[0].offset : code[-1].offset + code[-1].size]
        self.armed = bytearray(self.code)
        self.functions = {address: found for address, found in self.functions.items() if 0 <= address - self.start < len(self.code)}
        for address in self.functions:
            self.armed[address - self.start] = BREAKPOINT[0]
        self.windows: list[tuple[str, set[int]]] = []

    def wants(self, role: str) -> bool:
        """Breakpoints are slow, and a scenario may start the same process hundreds of times."""
        starts = self.starts[role]
        if not role.startswith(self.roles) or (len(starts) >= STARTS_A_MINUTE and starts[-STARTS_A_MINUTE] > time.monotonic() - 60):
            return False
        starts.append(time.monotonic())
        return True

    def is_run_by(self, pid: int) -> bool:
        with Path(f"/proc/{pid}/exe").open("rb") as file:
            return file.read(HEAD.stop)[HEAD] == self.head


@dataclass
class Process:
    program: Program
    role: str
    memory: int
    began: float = 0
    hits: set[int] = field(default_factory=set)

    def hit(self, address: int) -> None:
        self.hits.add(address)
        os.pwrite(self.memory, bytes([self.program.code[address - self.program.start]]), address)

    def next_window(self) -> None:
        for address in self.hits:
            os.pwrite(self.memory, BREAKPOINT, address)
        self.began, self.hits = time.monotonic(), set()
        self.program.windows.append((self.role, self.hits))


def events() -> list[tuple[int, int]]:
    """All at once, because waitpid prefers the newest processes, and the nodes would starve."""
    found = [os.waitpid(-1, ALL_THREADS)]
    with suppress(ChildProcessError):
        while (event := os.waitpid(-1, ALL_THREADS | os.WNOHANG))[0]:
            found.append(event)
    return found


class Tracer:
    def __init__(self, programs: Sequence[Program]) -> None:
        self.programs = programs
        self.processes: dict[int, Process | None] = {}
        self.leaders: dict[int, int] = {}

    def start(self, command: Sequence[str]) -> int:
        seized, tell = os.pipe()
        if not (pid := os.fork()):
            os.read(seized, 1)
            os.execvp(command[0], list(command))
        if ptrace(SEIZE, pid, 0, OPTIONS):
            raise OSError(f"cannot trace {command[0]}")
        os.write(tell, b"\0")
        return pid

    def run(self, command: Sequence[str]) -> bool:
        """Traces the command until it exits, and returns whether it has succeeded."""
        pid = self.start(command)
        outcome: int | None = None
        due = time.monotonic()
        while outcome is None:
            for thread, status in events():
                if os.WIFSTOPPED(status):
                    # It may be killed at any time.
                    with suppress(OSError):
                        self.handle_stop(thread, os.WSTOPSIG(status), status >> 16)
                else:
                    self.forget(thread)
                    if thread == pid:
                        outcome = status
            if time.monotonic() > due:
                due = time.monotonic() + 0.5
                for process in filter(None, self.processes.values()):
                    if process.hits and time.monotonic() > process.began + WINDOW_SECONDS:
                        with suppress(OSError):
                            process.next_window()
        return outcome == 0

    def handle_stop(self, thread: int, number: int, event: int) -> None:
        if event == STOP and number != signal.SIGTRAP:
            ptrace(LISTEN, thread, 0, 0)
            return
        if event == EXEC:
            self.forget(thread)
            self.processes[thread] = self.arm(thread, is_new=True)
        elif not event and number == signal.SIGTRAP and (process := self.process_of(thread)):
            address = ptrace(PEEK_USER, thread, INSTRUCTION_POINTER, 0) - 1
            if address in process.program.functions:
                process.hit(address)
                ptrace(POKE_USER, thread, INSTRUCTION_POINTER, address)
                number = 0
        ptrace(CONTINUE, thread, 0, 0 if event else number)

    def process_of(self, thread: int) -> Process | None:
        if thread not in self.leaders:
            status = Path(f"/proc/{thread}/status").read_text()
            self.leaders[thread] = int(status.partition("Tgid:")[2].split()[0])
        pid = self.leaders[thread]
        if pid not in self.processes:
            # A fork has the breakpoints of its parent.
            self.processes[pid] = self.arm(pid, is_new=False)
        return self.processes[pid]

    def arm(self, pid: int, is_new: bool) -> Process | None:
        if not (program := next((program for program in self.programs if program.is_run_by(pid)), None)):
            return None
        role = [*Path(f"/proc/{pid}/cmdline").read_text().split("\0"), ""][1]
        if is_new and not program.wants(role):
            return None
        process = Process(program, role, os.open(f"/proc/{pid}/mem", os.O_RDWR))
        os.pwrite(process.memory, program.armed, program.start)
        process.next_window()
        return process

    def forget(self, thread: int) -> None:
        self.leaders.pop(thread, None)
        if process := self.processes.pop(thread, None):
            os.close(process.memory)
