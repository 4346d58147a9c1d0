"""The promises to which the random user holds Disco. Each function raises an alarm if its promise is broken."""

from __future__ import annotations

from collections.abc import Collection

from random_app import Process, running
from random_stack import BROKEN_TAGS, Service, Stack, role_of, scope_of
from random_user import Outcome, User
from rig.world import eventually

# How long the status may lag behind the processes, on a busy machine.
LAG_SECONDS = 15


def servers_of(processes: list[Process], name: str) -> list[Process]:
    return [process for process in processes if process.mode == "serve" and process.version.name == name]


def must_listen(user: User, service: Service) -> bool:
    """Without a check, a task is ready after a second. But it must listen at a published port if its predecessor did."""
    return service.has_check or (bool(service.port) and service.name in user.have_listened)


def success_is_true(user: User, outcome: Outcome, scope: Stack, rule: str = "false-success") -> None:
    """At the moment when the command ends, all in its scope runs as declared, and its job has succeeded."""
    for role, service in scope.items():
        found = servers_of(outcome.after, service.name)
        if role == "job":
            is_true = any(report.event == "done" and report.version == service.version for report in user.outside.reports)
        elif must_listen(user, service):
            is_true = {(process.version, process.listens) for process in found} == {(service.version, True)}
        else:
            # On a busy machine, even a program that fails at once may last for that second.
            is_true = {process.version for process in found} == {service.version} or role in user.unsound(scope)
        if not is_true:
            user.alarm(rule, f"{service.version} is not ready; running: {outcome.after}")
            return
    if {"web", "db"} <= scope.keys() and any(process.listens for process in servers_of(outcome.after, scope["web"].name)):
        for address in user.site.addresses():
            # A request can time out on a busy machine. There is no pause between the tries, so they excuse no port that opens late.
            if not any(user.site.get(address, scope["web"].port, "/cgi-bin/add?x") == "stored" for _ in range(3)):
                user.alarm("no-answer", f"all runs, but the site does not answer at {address}")


def exit_code_is_true(user: User, outcome: Outcome, scope: Stack, retries: bool) -> None:
    """Also the other way round: what is sound succeeds, however slow it is. With `retries`, whatever has failed before."""
    had_failure = "failed" in user.status.states.values() or "update_stopped" in user.status.problems
    if outcome.code == 0:
        success_is_true(user, outcome, scope)
    elif not user.unsound(scope) and (retries or not had_failure):
        user.alarm("false-failure", outcome.last_words)


def all_has_ended(user: User, outcome: Outcome, name: str) -> None:
    left = [process for process in outcome.after if name in ("", process.version.name) and process.mode in ("serve", "job")]
    if left:
        user.alarm("still-runs", left)


def others_are_untouched(user: User, outcome: Outcome, touched: Collection[str]) -> None:
    ended = [old for old in outcome.before if old.listens and old.role not in touched and old not in outcome.after]
    if ended and outcome.was_at_rest:
        user.alarm("touches-others", f"{ended} has ended")


def only_declared_versions_start(user: User, outcome: Outcome, scope: Stack, were_stopped: set[str]) -> None:
    """A failed update may go back to an earlier setting, but not to an earlier image: the user may have migrated meanwhile."""
    for start in (start for start in outcome.starts if start.role in were_stopped & scope.keys()):
        declared = scope[start.role].version
        if start.version.tag != declared.tag or (outcome.code == 0 and start.version != declared):
            user.alarm("old-version-starts", f"{start.version}, after a stop")


def old_images_stay_off_newer_data(user: User, outcome: Outcome) -> None:
    tags = [start.version.tag for start in outcome.starts if start.role == "db"]
    new = user.file["db"].tag
    if new in tags and set(tags[tags.index(new) :]) != {new}:
        user.alarm("old-image-on-new-data", tags)


def old_trouble_takes_nothing_back(user: User, outcome: Outcome, changed: Stack) -> None:
    if not any(user.unsound(scope_of(user.file, role)) for role in changed):
        success_is_true(user, outcome, changed, "sound-change-is-lost")


def no_failed_version_returns(user: User, outcome: Outcome) -> None:
    """`user.status` is still that from before the rollback."""
    failed = [start.version for start in outcome.starts if start.version.tag in BROKEN_TAGS and start.version not in user.deployed]
    if failed and set(user.status.states.values()) == {"ready"}:
        user.alarm("rollback-to-failed", failed[0])


def stored_state(user: User) -> object:
    """What a refused command must leave as it is."""
    status = user.read_status()
    services = {name: (service["version"], service["stopped"], service["desired"]) for name, service in status.services.items()}
    volumes = [(volume["name"], volume["number"]) for volume in status.document["volumes"]]
    nodes = [(node["name"], node["state"]) for node in status.document.get("nodes", [])]
    return services, volumes, nodes, status.document.get("projects")


def starts_are_allowed(user: User) -> None:
    """Judges each start since the last call, also those between two commands."""
    reports = user.outside.reports[user.judged_reports :]
    user.judged_reports += len(reports)
    for start in (report for report in reports if report.event == "start"):
        databases = [process for process in start.running if process.role == "db"]
        if start.role in user.stopped:
            user.alarm("stopped-service-starts", start.version)
        if start.role in user.behind_db and not any(process.listens for process in databases):
            user.alarm("starts-out-of-order", f"{start.version} has not waited for the database")
        if start.role == "db" and len(databases) > 1:
            user.alarm("two-databases", databases)
        user.stopped.discard(start.role)
        user.behind_db.discard(start.role)
    if any(process.role == "db" and process.listens for process in running()):
        user.behind_db.clear()


def untruth_of_status(user: User) -> str:
    status = user.read_status()
    processes = running()
    for name, state in status.states.items():
        found = servers_of(processes, name)
        if state in ("blocked", "failed") and not status.problems:
            return f"{name} is {state}, and there is no problem"
        if state == "stopped" and found:
            return f"{name} is stopped, and {found} runs"
        if state == "ready" and role_of(name) == "job":
            ends = [report.version for report in user.outside.reports if report.event == "done" and report.version.name == name]
            if not ends or any(f":{tag}" in status.services[name]["image"] for tag in BROKEN_TAGS):
                return f"{name} is ready, and has not succeeded"
        elif state == "ready" and len(found) != status.services[name]["desired"]:
            return f"{name} is ready, and {found} runs"
    return ""


def status_is_true(user: User) -> None:
    if (untruth := untruth_of_status(user)) and not eventually(lambda: not untruth_of_status(user), LAG_SECONDS):
        user.alarm("false-status", untruth)
    user.have_listened &= user.status.services.keys()
    if user.status.is_at_rest:
        # The node may not have seen yet that a slow program has begun to listen.
        user.have_listened |= {process.version.name for process in running() if process.listens and process.version.tag != "slow"}
    print(f"    status: {user.status.states} {sorted(user.status.problems)}")


def witness_is_content(user: User) -> None:
    for finding in set(user.witness.findings):
        user.alarm("witness", finding)
    user.witness.findings.clear()
