"""How scenes call `disco`."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from rig.world import COMMAND_SECONDS, Failed, Refused, Result, execute, programs


def ends_with(code: int, command: Callable[[], object]) -> str:
    """What a command has said that must fail with this exit code. A timeout, a signal or a panic does not count."""
    try:
        said = command()
    except Refused as refusal:
        if refusal.code != code:
            raise Failed(f"a command has ended with {refusal.code}, not {code}: {refusal}") from None
        return str(refusal)
    raise Failed(f"a command has ended with 0 although it must fail: {said}")


def refusal_of(command: Callable[[], object]) -> str:
    """What `disco` has said with a negative answer."""
    return ends_with(1, command)


class Driver:
    """Runs `disco` in a folder. A subclass may change the folder or the program between two commands."""

    shows_stderr = True  # whether the text that `disco` returns includes it
    default_stdin = b""
    command_seconds = COMMAND_SECONDS

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def project_folder(self) -> Path:
        return self.folder

    def launcher(self) -> list[str | Path]:
        """The words that start `disco`."""
        return [programs() / "disco"]

    def say(self, text: str) -> None:
        """Gets each command before it runs. A slow scene prints it."""

    def result_of(self, *words: str | Path, stdin: bytes | None = None, **env: str) -> Result:
        """The exit code, stdout and stderr. Raises TimedOut or Crashed."""
        self.say(f"$ disco {' '.join(map(str, words))}")
        command = [*self.launcher(), *words]
        if env:
            command = ["env", *(f"{name}={value}" for name, value in env.items()), *command]
        if stdin is None:
            stdin = self.default_stdin
        return execute(*command, cwd=self.project_folder(), stdin=stdin, limit=self.command_seconds)

    def disco(self, *words: str | Path, stdin: bytes | None = None, **env: str) -> str:
        """The output of a command that must succeed."""
        return self.result_of(*words, stdin=stdin, **env).text(self.shows_stderr)

    def refused(self, *words: str, **env: str) -> str:
        """The output of a command that must fail."""
        result = self.result_of(*words, stdin=None, **env)
        if result.code == 0:
            raise Failed(f"`disco {' '.join(words)}` has succeeded: {result.text(errors=True)}")
        return ends_with(result.code, result.text)
