"""Reads the pages of the manual, and types their commands into a shell."""

from __future__ import annotations

import os
import pty
import re
import select
import subprocess
import textwrap
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from rig.world import COMMAND_SECONDS, ROOT, Crashed, Failed, Refused, TimedOut, has_panic

FENCE = re.compile(r"^ *(```+|~~~+)([^\n]*)\n(.*?)^ *\1$", re.M | re.S)
# What a person answers, by the end of the question.
ANSWERS = {"[yes/no]\n": "yes", "[Y/n] ": "y", "Buy them? [y/N] ": "y", "(not shown): ": "correct horse battery staple"}


@dataclass
class Block:
    page: str
    line: int
    language: str
    file: str  # the word after the language
    text: str

    def __str__(self) -> str:
        return f"{self.page}:{self.line}"


def pages() -> list[str]:
    return [str(path.relative_to(ROOT)) for path in sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")])]


def blocks(page: str) -> list[Block]:
    text = (ROOT / page).read_text()
    return [
        Block(page, text.count("\n", 0, found.start()) + 1, *found[2].partition(" ")[::2], textwrap.dedent(found[3]))
        for found in FENCE.finditer(text)
    ]


def prose(page: str | Path) -> str:
    return FENCE.sub("", (ROOT / page).read_text())


def swapped(text: str, values: dict[str, str]) -> str:
    for printed, own in values.items():
        if printed not in text:
            raise Failed(f"`{printed}` is missing in: {text}")
        text = text.replace(printed, own)
    return text


def commands(text: str) -> list[tuple[str, str]]:
    """Each command, with the output that is printed below it."""
    text = text.replace("\\\n", "")
    if text.startswith("$ "):
        return [part.partition("\n")[::2] for part in re.split(r"^\$ ", text, flags=re.M)[1:]]
    return [(line, "") for line in text.splitlines() if line and not line.startswith("#")]


def shows(said: str, printed: str) -> bool:
    """Whether each printed line is part of a line of the output. `…` stands for any text. Spacing, times and task numbers may differ."""

    def plain(line: str) -> str:
        return re.sub(r"\d{4}-\d\d-\d\d|\d+s ago|(?<=[a-z])\.\d+", "#", " ".join(line.split()))

    output = "\n".join(map(plain, said.splitlines()))
    return all(re.search(".*".join(re.escape(part.strip()) for part in plain(line).split("…")), output) for line in printed.splitlines())


def type_in(line: str, folder: str | Path, enter: Sequence[str | Path] = (), until: str = "") -> str:
    """Runs a line at a terminal, and answers its questions. `enter` starts the shell. When `until` appears, the person presses Ctrl-C."""
    keyboard, terminal = pty.openpty()
    shell = ["setsid", "-wc", "env", "-C", folder, "NO_COLOR=1", "TERM=dumb", "bash", "-o", "pipefail", "-c", line]
    process = subprocess.Popen([*enter, *shell], stdin=terminal, stdout=terminal, stderr=terminal)
    os.close(terminal)
    said = ""
    try:
        # Reading fails when the last process has closed the terminal.
        with suppress(OSError):
            while select.select([keyboard], [], [], COMMAND_SECONDS)[0]:
                said += os.read(keyboard, 65536).decode(errors="replace").replace("\r", "")
                if until and until in said:
                    os.write(keyboard, b"\x03")
                    return said
                for question, answer in ANSWERS.items():
                    if said.endswith(question):
                        os.write(keyboard, f"{answer}\n".encode())
            # Not in the exception, where a scene could find the words of a refusal.
            print(said)
            raise TimedOut(f"`{line}` does not end")
        if has_panic(said):
            raise Crashed(f"`{line}` panics:\n{said}")
        if process.wait() or until:
            text = f"`{line}` ends with {process.returncode}:\n{said}"
            raise Refused(text, process.returncode) if process.returncode > 0 else Failed(text)
        return said
    finally:
        os.close(keyboard)
        process.kill()
        process.wait()
