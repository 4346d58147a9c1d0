"""`update.before` with real containers."""

import json

from rig.driver import refusal_of
from rig.scene import becomes, same, says
from rig.shipyard import BASE, Ship


def a_migration_runs_once_and_a_failed_one_stops_the_update(s: Ship) -> None:
    s.own_secret("word", "sesame")

    def apply(version: str, end: str = "true") -> str:
        before = json.dumps(["sh", "-c", f"echo $NAME $WORD $(get db) >>/data/runs; {end}"])
        return s.apply(f"""cluster.service("db", {{ image: "{BASE}", env: {{ NAME: "rows" }}, health: {{ tcp: 8080 }} }});
            cluster.service("web", {{ image: "{BASE}", env: {{ NAME: "{version}", WORD: secret("word") }}, ports: [8080], {s.public()},
                links: ["db"], after: {{ db: "healthy" }}, volumes: ["data:/data"], update: {{ before: {before} }} }});""")

    def runs() -> list[str]:
        return s.disco("exec", "web", "--", "cat", "/data/runs").splitlines()

    says(apply("one"), "`update.before` runs first")
    same("migrations", runs(), ["one sesame rows"])
    apply("two")
    with s.visitor("/cgi-bin/name") as visits:
        said = refusal_of(lambda: apply("three", "echo no column $((6 * 7)); exit 3"))
    says(said, "error:", "`update.before` failed", "| no column 42")
    same("pages", visits.pages, {"two\n"})
    says(str(s.problems()), "exit code 3", "disco logs web~before")
    says(s.disco("logs", "web~before"), "no column 42")
    s.disco("apply", "--rollback", "1", "--yes")
    says(s.refused("apply", "--rollback", "3", "--yes"), "`update.before` has not succeeded")
    same("the version", s.disco("exec", "web", "--", "get", "localhost"), "one\n")
    s.disco("apply", "--rollback", "2", "--yes")
    same("migrations", [line.split()[0] for line in runs()], ["one", "two", "three"])


def a_failed_migration_of_a_compose_file_starts_no_task(s: Ship) -> None:
    said = refusal_of(lambda: s.up(web=f'image: "{BASE}", x-disco: {{ update: {{ before: [sleep, 0, never] }} }}'))
    says(said, "`update.before` failed", "invalid number 'never'")
    same("tasks", s.tasks("web"), [])
    said = refusal_of(lambda: s.up(web=f'image: "{BASE}", x-disco: {{ update: {{ before: [missing] }} }}'))
    says(said, "`update.before` failed: `missing` is in none")


def a_failed_migration_takes_its_files_back(s: Ship) -> None:
    def apply(before: str) -> str:
        s.files({"site/page": before})
        return s.apply(f'cluster.service("web", {{ image: "{BASE}", volumes: ["./site:/site"], update: {{ before: ["{before}"] }} }});')

    apply("true")
    says(refusal_of(lambda: apply("false")), "the old tasks see the new files in ./site until", "version 1 runs again")
    same("the file", s.disco("exec", "web", "--", "cat", "/site/page").strip(), "true")


def a_migration_that_dies_with_its_node_is_reported_and_not_repeated(s: Ship) -> None:
    def apply(before: str, *flags: str) -> None:
        s.apply(f'cluster.service("web", {{ command: ["sleep", "1000"], update: {{ before: ["sh", "-c", "{before}"] }} }});', *flags)

    apply("echo begun; exec sleep 1000", "--no-wait")
    becomes("the migration begins", lambda: "begun" in s.disco("logs", "web~before"))
    s.cluster.kill(next(node for node in s.cluster.node_list() if node["id"] == s.service("web~before")["tasks"][0]["node"]))
    s.cluster.mend()
    becomes("the update", lambda: s.service("web")["roll"], "stopped")
    says(s.service("web")["roll_problem"], "`update.before` failed")
    becomes("runs", lambda: s.disco("logs", "web~before").count("begun"), 1)
    apply("true")


SOAK = [a_migration_that_dies_with_its_node_is_reported_and_not_repeated]
TOGETHER = [
    a_migration_runs_once_and_a_failed_one_stops_the_update,
    a_failed_migration_of_a_compose_file_starts_no_task,
    a_failed_migration_takes_its_files_back,
]
