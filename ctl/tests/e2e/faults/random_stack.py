"""The stack that the random user edits, and its two spellings: a Compose file, and services of cluster.js.

`web` has a published port, and keeps the witness's ledger in `db`, which has a volume. `web` and `worker` wait until `job` has migrated.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any

NEEDS = {"db": [], "job": ["db"], "web": ["db", "job"], "worker": ["db", "job"]}
PORTS = (8081, 8082)
# `update.deadline`. Three slow starts in a row fit into it on a busy machine.
DEADLINE_SECONDS = 60
# `exit` ends at once and `late` after 3 s; `deaf` never listens, and as a job never ends; the registry does not have `missing`.
# All other tags work, `slow` after 8 s.
BROKEN_TAGS = ("exit", "late", "deaf", "missing")
CHECK = ["wget", "-qO-", "http://127.0.0.1:8080/"]


@dataclass(frozen=True)
class Version:
    """What a process knows of its declaration."""

    name: str
    tag: str
    setting: str

    def __repr__(self) -> str:
        return f"{self.name}:{self.tag}:{self.setting}"


@dataclass(frozen=True)
class Service:
    name: str
    tag: str = "1"
    setting: str = "a"
    port: int = 0
    has_check: bool = False
    has_migration: bool = False

    @property
    def version(self) -> Version:
        return Version(self.name, self.tag, self.setting)


# By role. A service has the name of its role, with a 2 after a renaming.
Stack = dict[str, Service]


def role_of(name: str) -> str:
    return name.removesuffix("2")


def first_stack() -> Stack:
    services = [Service("db", has_check=True), Service("job"), Service("web", port=PORTS[0], has_check=True), Service("worker")]
    return {service.name: service for service in services}


def needed_by(stack: Stack, role: str) -> Stack:
    return {other: stack[other] for other in NEEDS[role] if other in stack}


def scope_of(stack: Stack, role: str) -> Stack:
    """A service and what it depends on. Without a role, all services."""
    return needed_by(stack, role) | {role: stack[role]} if role else dict(stack)


def shared_options(role: str, service: Service) -> dict[str, Any]:
    options = {"image": f"127.0.0.1:5000/{role}:{service.tag}", "command": ["/bin/app", "job" if role == "job" else "serve"]}
    return options | ({"volumes": ["data:/data"]} if role == "db" else {})


def update_options(service: Service) -> dict[str, Any]:
    migration = {"before": ["/bin/app", "before"]} if service.has_migration else {}
    return {"update": {"deadline": f"{DEADLINE_SECONDS}s", **migration}}


def as_compose(stack: Stack) -> dict[str, str]:
    """The files, by name. The setting of `web` comes from .env, which makes it a secret of the stack."""
    conditions = {"db": "service_healthy", "job": "service_completed_successfully"}
    services = {}
    for role, service in stack.items():
        options = shared_options(role, service)
        options["x-disco"] = update_options(service)
        options["environment"] = {"NAME": service.name, "SETTING": "${SECRET}" if role == "web" else service.setting}
        options["depends_on"] = {other.name: {"condition": conditions[kind]} for kind, other in needed_by(stack, role).items()}
        options["restart"] = "no" if role == "job" else "unless-stopped"
        if role == "db":
            options["networks"] = {"default": {"aliases": ["db"]}}
        if service.port:
            options["ports"] = [f"{service.port}:8080"]
        if service.has_check:
            options["healthcheck"] = {"test": ["CMD", *CHECK]}
        services[service.name] = options
    document = {"name": "app", "services": services, "volumes": {"data": {}}}
    return {"compose.yaml": json.dumps(document, indent=1), ".env": f"SECRET={stack['web'].setting}\n"}


def as_script(stack: Stack) -> str:
    """The body of `configure`."""
    conditions = {"db": "healthy", "job": "done"}
    lines = []
    for role, service in stack.items():
        options = shared_options(role, service) | update_options(service)
        options["env"] = {"NAME": service.name, "SETTING": service.setting}
        options["after"] = {other.name: conditions[kind] for kind, other in needed_by(stack, role).items()}
        if role == "db":
            options["ports"] = [8080]
        else:
            options["links"] = {"db": stack["db"].name}
        if role == "job":
            options["restart"] = "never"
        if service.port:
            options["ports"] = [{"port": 8080, "public": service.port}]
        if service.has_check:
            options["health"] = {"http": ":8080/"}
        lines.append(f'  cluster.service("{service.name}", {json.dumps(options)});\n')
    return "".join(lines)
