"""The user of `random-data`, with two Compose projects, and the steps that a history is made of.

A step is written `NAME:ARGUMENT:…`. A `!` after it adds `--yes`, and `blog@` before it takes it in the second project. The arguments are:

- a place: `db`, `web`, `job` or `view` for /data of that service, and `more` for /more of `db`
- a source: a letter for a volume, `/x` for a folder on the history's disk, `./p` for an uploaded folder, or `anonymous`

A step returns whether it has taken effect. To add one, write a method with `@step`, and use it in a habit of `random-data`.
"""

from __future__ import annotations

import json
import os
import re
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from textwrap import indent
from typing import TextIO

from random_data_site import IMAGE, SharedServers
from random_markers import ANONYMOUS, Alarm, Data, Knowledge, Mount, View
from rig.driver import Driver
from rig.world import eventually

STEPS: dict[str, Callable[..., bool]] = {}


def step(method: Callable[..., bool]) -> Callable[..., bool]:
    STEPS[method.__name__] = method
    return method


@dataclass
class Service:
    name: str
    mounts: dict[str, Mount] = field(default_factory=dict)
    tag: int = 1
    release: int = 1
    replicas: int = 1
    is_global: bool = False
    is_broken: bool = False
    has_migration: bool = False


@dataclass
class Project:
    name: str
    stack: str
    folder: Path
    services: dict[str, Service] = field(default_factory=dict)  # by role

    def names_of(self, service: Service, path: str) -> list[str]:
        return service.mounts[path].names(self.name, self.stack, service.name, path)

    def mounts(self) -> list[tuple[Service, str, Mount]]:
        return [(service, path, mount) for service in self.services.values() for path, mount in service.mounts.items()]


class User(Driver):
    command_seconds = 150

    def __init__(self, servers: SharedServers, seed: int, log: TextIO) -> None:
        self.servers, self.seed, self.log = servers, seed, log
        self.shop, self.blog = (Project(name, name, servers.lan.folder / name) for name in (f"shop{seed}", f"blog{seed}"))
        self.project = self.shop
        self.known = Knowledge(self.listed_volumes)
        self.counts: Counter[str] = Counter()
        self.yes: list[str] = []
        self.last_output = ""
        self.mounts_by_label: dict[str, Mount] = {}
        self.backup_taken: tuple[Data, str, dict[str, float]] | None = None  # of what, the snapshot's id, and its markers
        self.removed: tuple[str, str, Data | None] | None = None  # the name, the numbered name in the trash, and the data
        self.is_disk_given_up = False
        self.began = time.monotonic()
        self.views: list[View] = []

    def take(self, text: str) -> None:
        print(f"step {text} (at {time.monotonic() - self.began:.0f} s)", file=self.log)
        self.project = self.blog if text.startswith("blog@") else self.shop
        self.yes = ["--yes"] if text.endswith("!") else []
        name, *arguments = text.removeprefix("blog@").removesuffix("!").split(":")
        self.known.begin_step()
        try:
            has_effect = STEPS[name](self, *arguments)
        except NothingToDo:
            has_effect = False
        self.counts[f"tried {name}"] += 1
        self.counts[name] += has_effect
        self.check()

    # What tasks see.

    def check_starts(self) -> None:
        reports = self.servers.reports[self.seed]
        while not reports.empty():
            head, *mounts = reports.get().split(";")
            task, kind, at, project, stack, service, *labels = head.split()
            all_markers = frozenset(marker for mount in mounts for marker in mount.split()[1:])
            for label, (path, *markers) in zip(labels, map(str.split, mounts), strict=True):
                mount = self.mounts_by_label[label]
                view = View(task, kind, project, stack, service, path, mount, frozenset(markers), all_markers, float(at))
                print(f"  {view}", file=self.log)
                self.views.append(view)
                had_markers = self.known.check_start(view)
                self.counts[f"a {kind} task has found {'its markers' if had_markers else 'new data'}"] += 1
                if not had_markers and view.mount.source.startswith("/") and self.seed not in self.servers.has_disk:
                    # The disk would hide what this task has written.
                    self.is_disk_given_up = True

    def check(self) -> None:
        """Checks each task that has started and each that runs, and then adds a marker to the data of those that run."""
        running = self.servers.running_tasks()
        self.check_starts()
        files = {}
        for (task, path), data in self.known.mounted.items():
            # A task may end at any moment. Its root folder is then gone.
            with suppress(OSError, KeyError):
                file = running[task] / path[1:] / "markers"
                markers = set(file.read_text().split()) if file.exists() else set()
                file.parent.stat()
                self.known.check_running(task, path, markers)
                if not data.is_given_up and os.access(file, os.W_OK):
                    files[data] = file
        for data, file in files.items():
            marker = f"m{len(self.known.known_markers)}"
            with suppress(OSError), file.open("a") as opened:
                print(marker, file=opened, flush=True)
                self.known.add_marker(data, marker)
                os.fsync(opened.fileno())

    # The project's folder.

    def project_folder(self) -> Path:
        return self.project.folder

    def write_files(self) -> None:
        project = self.project
        services = {service.name: self.compose_service(role, service) for role, service in project.services.items()}
        volumes = {}
        for service, path, mount in project.mounts():
            if mount.external:
                volumes[f"outer-{mount.source}"] = {"external": True, "name": mount.external.partition("/")[2]}
                continue
            self.known.ever_declared.update(project.names_of(service, path)[:1])
            if mount.is_named_volume():
                volumes[mount.source] = {}

        is_new = not project.folder.exists()
        if is_new:
            for upload in "pq":
                (project.folder / upload).mkdir(parents=True)
                (project.folder / upload / "readme").write_text("uploaded\n")
        (project.folder / "compose.yaml").write_text(json.dumps({"services": services, "volumes": volumes}))
        (project.folder / "cluster.js").write_text(
            f'import app from "./compose.yaml" with {{ name: "{project.stack}" }};\n'
            f'export const project = "{project.name}";\n'
            "export function configure(cluster) { cluster.stack(app); }\n"
        )
        if is_new:
            self.disco("connect", "-", stdin=self.servers.login)

    def compose_service(self, role: str, service: Service) -> dict[str, object]:
        volumes, labels = [], []
        for path, mount in service.mounts.items():
            source = f"outer-{mount.source}" if mount.external else mount.source
            volumes.append(path if source == ANONYMOUS else f"{source}:{path}{':ro' if mount.is_read_only else ''}")
            labels.append(f"{mount.source},{mount.is_read_only},{mount.external}")
            self.mounts_by_label[labels[-1]] = mount

        kind = "job" if role == "job" else "broken" if service.is_broken else "service"
        update: dict[str, object] = {"rollback": True, "deadline": "4s" if kind == "broken" else "60s"}
        if service.has_migration and kind == "service":
            update["before"] = ["look", "migration"]
        mounts = service.mounts.values()
        deploy: dict[str, object] = {"replicas": service.replicas if all(mount.can_be_shared() for mount in mounts) else 1}
        # With a volume, a global service would have other data on each node.
        if service.is_global and all(mount.source.startswith("/") for mount in mounts):
            deploy = {"mode": "global"}
        return {
            "image": f"{IMAGE}:{service.tag}",
            "command": ["look", kind],
            "volumes": volumes,
            "deploy": deploy,
            "environment": {
                "LABEL": " ".join([self.project.name, self.project.stack, service.name, *labels]),
                "PATHS": " ".join(service.mounts),
                "RELEASE": str(service.release),
                "REPORTS": f"{self.servers.reports_url}/{self.seed}",
            },
            # The job runs only when a step asks for it.
            "x-disco": {"schedule": "0 0 29 2 *"} if role == "job" else {"update": update, "health": {"tcp": 80}},
        }

    def service(self, role: str) -> Service:
        if role not in self.project.services:
            raise NothingToDo
        return self.project.services[role]

    def place(self, name: str) -> tuple[Service, str]:
        role, path = role_and_path(name)
        if path not in self.service(role).mounts:
            raise NothingToDo
        return self.service(role), path

    def source(self, word: str) -> str:
        """External volumes are found across projects, so each history has its own names."""
        if word.startswith("/"):
            return f"/mnt/{self.seed}{word}"
        return word if word == ANONYMOUS or word.startswith("./") else f"{word}{self.seed}"

    def name_at(self, place: str) -> str:
        """The name in the cluster of the data that the file has at this place."""
        names = self.project.names_of(*self.place(place))
        return next((name for name in names if name in self.known.data), None) or next(
            (name for name in names if name in self.known.renamed), names[0]
        )

    def typed(self, name: str) -> str:
        """The shortest way to name a volume in this project."""
        short = name.removeprefix(f"{self.project.name}/")
        key = short.removeprefix(f"{self.project.stack}-")
        is_declared = any(mount.source == key and not mount.external for _, _, mount in self.project.mounts())
        return key if is_declared and f"{self.project.name}/{key}" not in self.known.ever_declared else short

    def listed_volumes(self) -> dict[str, dict[str, object]]:
        """The user looks up names and nodes, but never believes what a volume contains."""
        # `volume ls` also lists the data that a restore has replaced, under the same name and without a time of deletion.
        volumes = json.loads(self.result_of("status", "--json").stdout)["volumes"]
        return {volume["name"]: volume for volume in volumes if volume["node"]}

    def created_name(self, key: str) -> str:
        """What a command has called the volume that the user has given this name."""
        name = f"{self.project.name}/{key}"
        return name if name in self.listed_volumes() else f"{self.project.name}/{self.project.stack}-{key}"

    def command(self, *words: str | Path) -> bool:
        self.write_files()
        result = self.result_of(*words)
        self.last_output = result.stdout + result.stderr
        print(f"  $ disco {' '.join(map(str, words))} [{result.code}]", indent(self.last_output.rstrip(), "    "), sep="\n", file=self.log)
        for name, service in re.findall(r"volume (\S+) +(\S+) LEAVES this data behind", self.last_output):
            self.counts["LEAVES is confirmed" if "--yes" in words else "LEAVES is not confirmed"] += 1
            if "--yes" in words:
                self.known.confirm_leaving(name if "/" in name else f"{self.project.name}/{name}", service)
        if result.code == 0:
            for orphan in re.findall(r"the Compose file has no service for ([\w-]+)", self.last_output):
                self.known.keep_orphan(orphan)
        return result.code == 0

    # Edits of the Compose file.

    @step
    def mount(self, place: str, word: str) -> bool:
        """Adds the service if the file lacks it."""
        role, path = role_and_path(place)
        service = self.project.services.setdefault(role, Service(role))
        service.mounts[path] = Mount(self.source(word))
        return True

    @step
    def swap(self, place: str, word: str) -> bool:
        """Replaces the source in all services that mount it."""
        owner, path = self.place(place)
        old, new = owner.mounts[path].source, Mount(self.source(word))
        for service, path, mount in self.project.mounts():
            if mount.source == old and (service is owner or new.can_be_shared()):
                service.mounts[path] = replace(new, is_read_only=mount.is_read_only and new.can_be_shared())
        return True

    @step
    def share(self, role: str, place: str, mode: str = "rw") -> bool:
        """Mounts the data at a place of the first project. In the second project, a volume is `external`."""
        project, self.project = self.project, self.shop
        owner, path = self.place(place)
        name = self.name_at(place)
        self.project = project
        mount = replace(owner.mounts[path], is_read_only=mode == "ro")
        if not mount.can_be_shared():
            return False
        if mount.is_named_volume() and project is self.blog:
            mount = replace(mount, external=name)
        project.services.setdefault(role, Service(role)).mounts["/data"] = mount
        return True

    @step
    def external(self, place: str) -> bool:
        service, path = self.place(place)
        mount = service.mounts[path]
        if not mount.is_named_volume() or mount.external:
            return False
        name = self.name_at(place)
        service.mounts[path] = replace(mount, external=name if name in self.known.data else f"{self.project.name}/{mount.source}")
        return True

    @step
    def drop(self, role: str) -> bool:
        name = self.service(role).name
        if len(self.project.services) == 1:
            return False
        del self.project.services[role]
        # A later service of this name is another one.
        self.known.places = {key: place for key, place in self.known.places.items() if key[:2] != (self.project.stack, name)}
        return True

    @step
    def rename_service(self, role: str) -> bool:
        service, stack = self.service(role), self.project.stack
        self.known.rename_service((stack, service.name), (stack, f"{service.name}x"))
        service.name += "x"
        return True

    @step
    def rename_stack(self) -> bool:
        stack = self.project.stack
        for service in self.project.services.values():
            self.known.rename_service((stack, service.name), (f"{stack}x", service.name))
        self.project.stack += "x"
        return True

    @step
    def edit(self, role: str, what: str) -> bool:
        service = self.service(role)
        match what:
            case "setting":
                service.release += 1
            case "image":
                service.tag = 3 - service.tag
            case "migration":
                service.has_migration = not service.has_migration
            case "broken":
                service.is_broken = True
            case "replicas" if role != "job":
                service.replicas = 3 - service.replicas
            # A global service would begin a second copy of its folder on a second server.
            case "global" if role != "job" and len(self.servers.lan.servers) == 1:
                service.is_global = not service.is_global
            case _:
                return False
        return True

    @step
    def read_only(self, place: str) -> bool:
        """Only a folder with markers shows whether a reader has got the right data."""
        service, path = self.place(place)
        mount = service.mounts[path]
        if not mount.source.startswith("/") or mount.source not in self.known.data:
            return False
        service.mounts[path] = replace(mount, is_read_only=True)
        return True

    @step
    def repair(self) -> bool:
        for service in self.project.services.values():
            service.is_broken = False
        return True

    # Commands for services.

    def named(self, role: str) -> list[str]:
        return [self.service(role).name] if role else []

    @step
    def up(self, role: str = "") -> bool:
        return self.command("up", "-d", *self.yes, *self.named(role))

    @step
    def recreate(self) -> bool:
        return self.command("up", "-d", "--force-recreate", *self.yes)

    @step
    def apply(self) -> bool:
        return self.command("apply", *self.yes)

    @step
    def down(self, role: str = "") -> bool:
        return self.command("down", *self.yes, *self.named(role))

    @step
    def wipe(self) -> bool:
        """`down -v` names the volumes that the file declares, except external ones."""
        if not self.command("down", "-v", *self.yes):
            return False
        listed = self.listed_volumes()
        for service, path, mount in self.project.mounts():
            if "/" not in mount.source and not mount.external:
                for name in self.project.names_of(service, path):
                    if name in self.known.data and name not in listed:
                        self.known.put(name, None)
        return True

    @step
    def stop(self) -> bool:
        return self.command("stop")

    @step
    def start(self) -> bool:
        return self.command("start")

    @step
    def restart(self, role: str) -> bool:
        return self.command("service", "restart", f"{self.project.stack}-{self.service(role).name}")

    @step
    def run(self, role: str) -> bool:
        return self.command("run", *self.yes, self.service(role).name, "look", "run")

    @step
    def job(self) -> bool:
        """Starts a run of the scheduled job. The command does not wait for it, and the run itself may have to wait for its data."""
        is_started = self.command("restart", self.service("job").name)
        return is_started and eventually(lambda: not self.servers.reports[self.seed].empty(), 8)

    @step
    def rollback(self, version: str = "") -> bool:
        return self.command("apply", "--rollback", *version.split(), *self.yes)

    @step
    def remove_project(self) -> bool:
        return self.command("project", "rm", self.project.name, *self.yes)

    # Commands for volumes.

    def volume_at(self, place: str) -> str:
        name = self.name_at(place)
        if name.startswith("/"):
            raise NothingToDo
        return name

    def free_key(self, word: str) -> str:
        """The source for a new volume. Steps that replace a volume say so."""
        key = self.source(word)
        if {f"{self.project.name}/{key}", f"{self.project.name}/{self.project.stack}-{key}"} & self.known.data.keys():
            raise NothingToDo
        return key

    def await_restarts(self) -> None:
        """Some commands do not wait for the tasks that they restart. Those tasks must report before the next step changes the data."""

        def is_over() -> bool:
            services = json.loads(self.disco("service", "ls", "--json"))
            own = [service for service in services if service["project"] in (self.shop.name, self.blog.name)]
            return all(service["condition"]["state"] != "progressing" for service in own)

        eventually(is_over, 30)

    def saved_folder(self) -> tuple[Path, Data]:
        data, marker = Data(), f"imported{len(self.known.known_markers)}"
        self.known.add_marker(data, marker)
        folder = self.servers.lan.folder / f"{self.seed}-{marker}"
        folder.mkdir()
        (folder / "markers").write_text(f"{marker}\n")
        return folder, data

    @step
    def rename(self, place: str, word: str) -> bool:
        old, key = self.volume_at(place), self.free_key(word)
        if old not in self.known.data or not self.command("volume", "rename", self.typed(old), key, *self.yes):
            return False
        self.known.rename(old, self.created_name(key))
        return True

    @step
    def rename_over(self, place: str, other: str) -> bool:
        old, new = self.volume_at(place), self.volume_at(other)
        if not self.command("volume", "rename", old, new, *self.yes):
            return False
        self.known.rename(old, new)
        self.await_restarts()
        return True

    @step
    def follow_advice(self) -> bool:
        """Runs the renames that the last plan has proposed."""
        has_effect = False
        for old, new in dict.fromkeys(re.findall(r"first run `disco volume rename (\S+) (\S+)`", self.last_output)):
            if self.command("volume", "rename", old, new, "--yes"):
                self.known.rename(f"{self.project.name}/{old}", f"{self.project.name}/{new}")
                has_effect = True
        return has_effect

    @step
    def remove(self, place: str) -> bool:
        name = self.volume_at(place)
        if not self.command("volume", "rm", self.typed(name), *self.yes):
            return False
        if hint := re.search(r"`disco volume restore (\S+)`", self.last_output):
            self.removed = name, hint[1], self.known.data.get(name)
        self.known.put(name, None)
        self.await_restarts()
        return True

    @step
    def undo_remove(self) -> bool:
        if not self.removed or not self.command("volume", "restore", self.removed[1], *self.yes):
            return False
        self.known.put(self.removed[0], self.removed[2])
        self.removed = None
        return True

    @step
    def backup(self, place: str) -> bool:
        name = self.name_at(place)
        if not (data := self.known.data.get(name)) or not self.command("volume", "backup", self.typed(name)):
            return False
        copies = json.loads(self.disco("volume", "copies", name, "--json"))
        self.backup_taken = data, copies[-1]["snapshot"], dict(data.markers)
        return True

    @step
    def restore(self, word: str = "") -> bool:
        """Restores the last backup over its volume, or as a new one."""
        if not self.backup_taken:
            return False
        data, snapshot, markers = self.backup_taken
        name = next((name for name, other in self.known.data.items() if other is data), None)
        if not name or (name.startswith("/") and not word):
            return False
        target = ["--as", self.free_key(word)] if word else []
        if not self.command("volume", "restore", self.typed(name), "--snapshot", snapshot, *target, *self.yes):
            return False
        self.known.put(self.created_name(target[1]) if word else name, Data(dict(markers)))
        return True

    @step
    def import_new(self, word: str) -> bool:
        key, (folder, data) = self.free_key(word), self.saved_folder()
        if not self.command("volume", "import", key, folder):
            return False
        self.known.put(self.created_name(key), data)
        return True

    @step
    def import_over(self, place: str) -> bool:
        name, (folder, data) = self.volume_at(place), self.saved_folder()
        if name not in self.known.data or not self.command("volume", "restore", self.typed(name), "--from", folder, *self.yes):
            return False
        self.known.put(name, data)
        return True

    @step
    def move(self, place: str) -> bool:
        name = self.name_at(place)
        if not (volume := self.listed_volumes().get(name)):
            return False
        [other] = (node["name"] for node in json.loads(self.disco("node", "ls", "--json")) if node["id"] != volume["node"])
        with self.servers.moves:
            return self.command("volume", "move", self.typed(name), other, *self.yes)

    # The servers.

    @step
    def boot(self, disk: str = "") -> bool:
        if disk == "without":
            self.servers.has_disk.discard(self.seed)
        elif not self.is_disk_given_up:
            self.servers.has_disk.add(self.seed)
        self.servers.await_boot(self.seed)
        self.counts["a boot hides a folder with markers"] += bool(self.hidden_folders())
        return True

    def hidden_folders(self) -> list[str]:
        return [] if self.seed in self.servers.has_disk else [name for name in self.known.data if name.startswith("/")]

    @step
    def unmount_disk(self) -> bool:
        """Unmounts the disk without a boot, once no service uses it."""
        if self.seed not in self.servers.has_disk or self.running_services():
            return False
        self.servers.take_disk_away(self.seed)
        self.counts["an unmount hides a folder with markers"] += bool(self.hidden_folders())
        return True

    @step
    def mount_disk(self) -> bool:
        if self.seed in self.servers.has_disk or self.is_disk_given_up:
            return False
        self.servers.bring_disk_back(self.seed)
        return True

    @step
    def accept(self) -> bool:
        """Goes on without the disk."""
        accepted = [path for path in self.hidden_folders() if self.command("volume", "accept", path)]
        for path in accepted:
            self.known.data[path].is_given_up = self.is_disk_given_up = True
        return bool(accepted)

    @step
    def finish(self) -> bool:
        """Corrects all that the user has done wrong. Disco must then run each service: refusing everything would keep the other rules."""
        self.repair()
        if not self.mount_disk():
            self.accept()
        for service, path, mount in self.project.mounts():
            names = self.project.names_of(service, path)
            if not self.known.data.keys() & names and (mount.external or self.known.renamed.keys() & names):
                service.mounts[path] = Mount(self.source(f"last-{service.name}-{path[1:]}"))

        # One service cannot use data on two nodes.
        listed = self.listed_volumes()
        for service in self.project.services.values():
            nodes = {listed[name]["node"] for path in service.mounts for name in self.project.names_of(service, path) if name in listed}
            if len(nodes) > 1:
                return False

        self.yes = ["--yes"]
        wanted = {(self.project.stack, service.name) for role, service in self.project.services.items() if role != "job"}
        # A missing disk can be accepted only once a task waits for it, so after `down` the user follows the hint of the first `up`.
        is_up = self.up() or (self.accept() and self.up())
        if not is_up or not eventually(lambda: wanted <= self.running_services()):
            raise Alarm("stuck", f"the services do not run although nothing is missing: {self.last_output.strip()[-300:]}")
        return True

    def running_services(self) -> set[tuple[str, str]]:
        running = self.servers.running_tasks()
        self.check_starts()
        return {(view.stack, view.service) for view in self.views if view.task in running}


class NothingToDo(Exception):
    """The step refers to something that the history has not made."""


def role_and_path(place: str) -> tuple[str, str]:
    return ("db", "/more") if place == "more" else (place, "/data")
