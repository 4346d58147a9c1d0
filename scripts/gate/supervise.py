"""supervise.py NICE SECONDS COMMAND...: runs one job with a temporary folder of its own, and leaves none of its processes.

Nodes outlive whoever started them. As a subreaper (prctl(2)), this process inherits them, so it can end them, and its parent learns their
CPU time. It is a program of its own because it must be root if the job is. SECONDS is the time limit; 0 means none.
"""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

PR_SET_PDEATHSIG, PR_SET_CHILD_SUBREAPER = 1, 36
# How long a job may clean up after SIGTERM.
GRACE_S = 15


def lower_priority(nice: int) -> None:
    """The kernel may share CPU time among sessions first (sched(7), autogroup), so the session gets the value too."""
    os.nice(nice)
    for _ in range(50):
        try:
            Path("/proc/self/autogroup").write_text(str(nice))
        except BlockingIOError:
            # Ordinary users may write there ten times a second.
            time.sleep(0.1)
        except OSError:
            return
        else:
            return


def children() -> list[int]:
    found = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            if int(stat.read_bytes().rpartition(b")")[2].split()[1]) == os.getpid():
                found.append(int(stat.parent.name))
    return found


def end_descendants() -> None:
    """The children of a killed process become ours, so this repeats."""
    end = time.monotonic() + GRACE_S
    with suppress(ChildProcessError):
        while time.monotonic() < end:
            if os.waitpid(-1, os.WNOHANG)[0] == 0:
                for child in children():
                    with suppress(OSError):
                        os.kill(child, signal.SIGKILL)
                time.sleep(0.02)


def run(command: list[str], nice: int, limit_s: int) -> int:
    job = subprocess.Popen(command, start_new_session=True, preexec_fn=(lambda: lower_priority(nice)) if nice else None)  # noqa: PLW1509
    stops = 0

    def stop(number: int, _: object) -> None:
        nonlocal stops
        if stops and number != signal.SIGALRM:
            return
        if not stops:
            print(f"error: no end after {limit_s} s" if number == signal.SIGALRM else "error: interrupted", flush=True)
        with suppress(OSError):
            os.killpg(job.pid, signal.SIGKILL if stops else signal.SIGTERM)
        stops += 1
        signal.alarm(GRACE_S)

    for number in (signal.SIGALRM, signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, stop)
    signal.alarm(limit_s)
    while (ended := os.wait())[0] != job.pid:
        pass
    return 1 if ended[1] or stops else 0


def main() -> int:
    for option, value in ((PR_SET_CHILD_SUBREAPER, 1), (PR_SET_PDEATHSIG, signal.SIGTERM)):
        ctypes.CDLL(None).prctl(option, value, 0, 0, 0)
    folder = os.environ["TMPDIR"] = tempfile.mkdtemp()
    # Some tests run programs as another user, who needs access to the subfolders.
    os.chmod(folder, 0o711)
    try:
        return run(sys.argv[3:], int(sys.argv[1]), int(sys.argv[2]))
    finally:
        end_descendants()
        # A killed test may have left a mount of a folder that is not its own.
        subprocess.run(["rm", "-rf", "--one-file-system", folder], check=False)


if __name__ == "__main__":
    sys.exit(main())
