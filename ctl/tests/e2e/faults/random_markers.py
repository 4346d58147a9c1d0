"""What the user of `random-data` knows about the data, and the rules that each task must keep.

Each volume and folder has a file `markers`. The first task on empty data writes the first line, and the test adds a line after each step.
So empty data, other data and an outdated copy all lack a marker. No rule trusts Disco: the knowledge comes from what tasks have seen,
and from the commands that the user has typed.

- `wrong-data`: a task lacks a marker of the data that its Compose file names, or has a marker of other data.
- `left-behind`: a service starts on other data than before, although the user has not named the earlier data. It may mount that data at
  another path, and a failed deploy may return it to the data that it had before.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Container, Iterator
from dataclasses import dataclass, field

ANONYMOUS = "anonymous"


class Alarm(Exception):
    def __init__(self, rule: str, detail: str) -> None:
        super().__init__(f"{rule}: {detail}")


def now() -> float:
    """The clock of /proc/uptime, which tasks read."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


@dataclass(eq=False)
class Data:
    markers: dict[str, float] = field(default_factory=dict)  # with the time since which each is certainly there
    is_given_up: bool = False  # the user has removed or replaced it
    may_be_forgotten: bool = False  # a folder that an edit has taken from its services: without its disk, it counts as new


@dataclass(frozen=True)
class Mount:
    source: str  # a volume's key in the Compose file, a path, or ANONYMOUS
    is_read_only: bool = False
    external: str = ""  # the volume that must exist, as PROJECT/NAME

    def is_named_volume(self) -> bool:
        return "/" not in self.source and self.source != ANONYMOUS

    def can_be_shared(self) -> bool:
        return self.is_named_volume() or self.source.startswith("/")

    def names(self, project: str, stack: str, service: str, path: str) -> list[str]:
        """The names in the cluster that this mount may mean."""
        if self.external:
            return [self.external]
        if self.source.startswith("/"):
            return [self.source]
        if self.source.startswith("./"):
            return [f"{project}/{self.source[2:]}"]
        if self.source == ANONYMOUS:
            return [f"{project}/{stack}-{service}-{path[1:]}"]
        return [f"{project}/{stack}-{self.source}", f"{project}/{self.source}"]


@dataclass(frozen=True)
class View:
    """What a task has found in one of its mounts."""

    task: str
    kind: str  # service, job, migration, run or broken
    project: str
    stack: str
    service: str
    path: str
    mount: Mount
    markers: frozenset[str]
    markers_of_task: frozenset[str]  # in all of its mounts
    at: float

    def __str__(self) -> str:
        return f"{self.kind} {self.stack}-{self.service} sees {sorted(self.markers)} in {self.mount.source}:{self.path}"


@dataclass
class Place:
    """A path to which a service writes."""

    data: Data
    source: str
    may_leave: bool = False


class Knowledge:
    def __init__(self, listed_names: Callable[[], Container[str]]) -> None:
        self.listed_names = listed_names  # tells under which of several possible names new data has begun
        self.data: dict[str, Data] = {}  # by name in the cluster
        self.data_before_step: dict[str, Data] = {}
        self.renamed: dict[str, str] = {}  # former names, which stored versions may still use
        self.ever_declared: set[str] = set()
        self.known_markers: set[str] = set()
        self.places: dict[tuple[str, str, str], Place] = {}  # by stack, service and path
        self.places_before_step: dict[tuple[str, str, str], Place] = {}
        self.mounted: dict[tuple[str, str], Data] = {}  # by task and path

    def begin_step(self) -> None:
        self.data_before_step = dict(self.data)
        self.places_before_step = dict(self.places)

    def add_marker(self, data: Data, marker: str) -> None:
        data.markers.setdefault(marker, now())
        self.known_markers.add(marker)

    # What the user names.

    def put(self, name: str, data: Data | None) -> None:
        """A command has given this name to other data, or to none."""
        if old := self.data.pop(name, None):
            old.is_given_up = True
        elif self.renamed.pop(name, None):
            for place in self.places.values():
                place.may_leave |= name.endswith(place.source)
        if data:
            data.is_given_up = False
            self.data[name] = data
        self.ever_declared.add(name)

    def rename(self, old: str, new: str) -> None:
        self.put(new, self.data.pop(old, None))
        self.renamed[old] = new

    def confirm_leaving(self, name: str, full_service: str) -> None:
        self.stop_using(name)
        for (stack, service, _), place in self.places.items():
            place.may_leave |= f"{stack}-{service}" == full_service and place.data is self.data.get(name)

    def stop_using(self, name: str) -> None:
        if name.startswith("/") and name in self.data:
            self.data[name].may_be_forgotten = True

    def rename_service(self, old: tuple[str, str], new: tuple[str, str]) -> None:
        """Both are a stack and a service."""
        for key, place in list(self.places.items()):
            if key[:2] == old:
                self.places[*new, key[2]] = Place(place.data, place.source, place.may_leave)

    def keep_orphan(self, full_service: str) -> None:
        """The service goes on beside the one that the user has renamed it to, which is therefore a new service."""
        self.places = {key: place for key, place in self.places.items() if not f"{key[0]}-{key[1]}".startswith(f"{full_service}x")}

    def current_name(self, name: str) -> str:
        while name not in self.data and name in self.renamed:
            name = self.renamed[name]
        return name

    # What tasks see.

    def check_start(self, view: View) -> bool:
        """Returns whether the task has found earlier markers."""
        names = view.mount.names(view.project, view.stack, view.service, view.path)
        place = self.places.get((view.stack, view.service, view.path))
        allowed = list(self.allowed_data(view, names, place))
        data = next((data for data in allowed if self.is_view_of(view, data)), None)
        if not data:
            wanted = " or ".join(str(sorted(data.markers) or "new data") for data in allowed)
            raise Alarm("wrong-data", f"{view}, instead of {wanted or 'a refusal'}")

        had_markers = bool(data.markers)
        if not had_markers and view.markers and data not in self.data.values():
            self.put(self.name_of_new_data(names), data)
        for marker in view.markers:
            self.add_marker(data, marker)
        if data.markers:
            self.mounted[view.task, view.path] = data
            data.may_be_forgotten &= view.kind == "run"
        # A run takes no service's place, so it leaves nothing behind.
        if not view.mount.is_read_only and view.kind != "run":
            self.check_place(view, place, data)
        elif view.kind in ("service", "job"):
            # Neither does a service that now only reads.
            self.places.pop((view.stack, view.service, view.path), None)
        return had_markers

    def name_of_new_data(self, names: list[str]) -> str:
        others = [name for name in map(self.current_name, names) if name != names[0] and name in self.ever_declared]
        listed = self.listed_names() if others else ()
        return next((name for name in (names[0], *others) if name in listed), names[0])

    def allowed_data(self, view: View, names: list[str], place: Place | None) -> Iterator[Data]:
        """Empty `Data` stands for new data."""
        named = [self.data[name] for name in names if name in self.data]
        renamed = [self.data[name] for name in map(self.current_name, names) if name in self.data]
        yield from renamed
        # The task may have started before this step's command took effect.
        yield from (self.data_before_step[name] for name in names if name in self.data_before_step)

        must_exist = view.mount.external and view.mount.external not in self.ever_declared
        is_kept = any(not (data.is_given_up or data.may_be_forgotten) for data in (named if place and place.may_leave else renamed))
        if not must_exist and not is_kept:
            yield Data()

    def is_view_of(self, view: View, data: Data) -> bool:
        due = {marker for marker, since in data.markers.items() if since < view.at}
        foreign = view.markers & self.known_markers - data.markers.keys()
        return due <= view.markers and not foreign

    def check_place(self, view: View, place: Place | None, data: Data) -> None:
        if place and place.data is not data and not place.may_leave and not place.data.is_given_up:
            is_at_other_path = place.data.markers.keys() & view.markers_of_task
            before = self.places_before_step.get((view.stack, view.service, view.path))
            is_rolled_back = before and before.data is data
            if not is_at_other_path and not is_rolled_back:
                raise Alarm("left-behind", f"{view}, but had {sorted(place.data.markers)} in {place.source}")
        # After a migration or a broken task, the cluster may still return to the earlier data.
        if view.kind in ("service", "job") and not (place and place.data is data and place.source == view.mount.source):
            self.places[view.stack, view.service, view.path] = Place(data, view.mount.source)

    def check_running(self, task: str, path: str, markers: set[str]) -> None:
        data = self.mounted[task, path]
        if not data.is_given_up and not data.markers.keys() <= markers:
            raise Alarm("wrong-data", f"a running task has {sorted(markers)} in {path}, instead of {sorted(data.markers)}")
