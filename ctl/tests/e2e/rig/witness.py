"""The witness: it uses a cluster as its visitors and its owner do, all the time, and finds what the cluster keeps quiet about."""

from __future__ import annotations

import http.client
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from types import TracebackType

from rig.world import Failed

QUIET_SECONDS = 30.0
# The problems that say that writes are gone.
LOSSES = {"volume_writes_dropped", "volume_shrunk", "writes_lost"}


def get(address: str, path: str = "/") -> str | None:
    """The page, or None unless the answer is 200."""
    connection = http.client.HTTPConnection(address, timeout=3)
    try:
        connection.request("GET", path)
        answer = connection.getresponse()
        return answer.read().decode().strip() if answer.status == http.client.OK else None
    except (OSError, http.client.HTTPException):
        return None
    finally:
        connection.close()


class Witness:
    """Fails the `with` block if

    - requests to an address fail for `QUIET_SECONDS` while the status has no problem,
    - an acknowledged write is gone, and for as long no problem says so,
    - or a command ends with 0, and what it claims is false.

    `addresses` returns those of the machines that are on. `problems` returns the codes of the status, or raises Failed if there is none.
    At `/cgi-bin/add?NUMBER` the site appends to its ledger and answers `stored`; `/cgi-bin/all` has the numbers, and then `end`.
    """

    visit_pause = 0.5

    def __init__(self, addresses: Callable[[], Iterable[str]], problems: Callable[[], set[str]], limit: float = QUIET_SECONDS) -> None:
        self.addresses, self.problems, self.limit = addresses, problems, limit
        self.acknowledged: set[int] = set()
        self.announced_losses: set[int] = set()
        self.requests = self.failures = 0
        self.findings: list[str] = []
        self.warned_at = self.loss_named_at = 0.0
        self.failing_since: dict[str, float] = {}
        self.missing_since: float | None = None
        self.is_over = threading.Event()
        rounds = ((self.visit, self.visit_pause), (self.read_status, 2.0))
        self.threads = [threading.Thread(target=self.repeat, args=pair) for pair in rounds]

    def __enter__(self) -> Witness:
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        # A loss at the very end gets its time to be announced, too.
        while not error and not self.findings and self.read_ledger():
            time.sleep(0.5)
        self.is_over.set()
        for thread in self.threads:
            thread.join()
        if self.findings:
            raise Failed(f"the witness says: {self.findings[0]}") from error
        if not error and not self.acknowledged:
            raise Failed("the witness has never reached the site")

    def get(self, address: str, path: str) -> str | None:
        return get(address, path)

    def repeat(self, action: Callable[[], None], pause: float) -> None:
        while not self.is_over.wait(min(pause, self.limit / 10)):
            try:
                action()
            except Exception as error:
                self.findings.append(f"it has failed itself: {error!r}")

    def claims(self, command: Callable[[], str], what: str, is_true: Callable[[], object]) -> str:
        """Runs a command that must end with 0. What it says with that must hold at once."""
        said = command()
        if not is_true():
            raise Failed(f"the witness says: a command has ended with 0, but it is not true that {what}:\n{said}")
        return said

    def read_status(self) -> None:
        try:
            codes = self.problems()
        except Failed:
            codes = {"no answer"}
        if codes:
            self.warned_at = time.monotonic()
        if codes & LOSSES:
            self.loss_named_at = time.monotonic()

    def visit(self) -> None:
        addresses = list(self.addresses())
        self.failing_since = {address: since for address, since in self.failing_since.items() if address in addresses}
        for address in addresses:
            self.requests += 1
            if self.get(address, f"/cgi-bin/add?{self.requests}") == "stored":
                self.acknowledged.add(self.requests)
                self.failing_since.pop(address, None)
                continue
            self.failures += 1
            if time.monotonic() - max(self.failing_since.setdefault(address, time.monotonic()), self.warned_at) > self.limit:
                self.findings.append(f"requests to {address} have failed for {self.limit:.0f} s, and the status had no problem")
        if self.missing_since or self.requests % 10 < len(addresses):
            self.read_ledger()

    def read_ledger(self) -> bool:
        """Returns whether writes are missing that no problem has named yet."""
        expected = self.acknowledged - self.announced_losses
        with suppress(StopIteration):
            pages = (self.get(address, "/cgi-bin/all") for address in self.addresses())
            ledger = next(page.split() for page in pages if page and page.endswith("end"))
            missing = expected - {int(word) for word in ledger if word.isdigit()}
            self.missing_since = (self.missing_since or time.monotonic()) if missing else None
            if self.missing_since and self.loss_named_at > self.missing_since - self.limit:
                self.announced_losses, self.missing_since = self.announced_losses | missing, None
        if self.missing_since and time.monotonic() - self.missing_since > self.limit:
            self.findings.append("acknowledged writes are gone, and no problem says so")
        return self.missing_since is not None
