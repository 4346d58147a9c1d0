#!/usr/bin/env python3
"""A node builds the image that BuildKit builds, also after a change.

Each case of dockerfiles.toml is built, changed and built again. dockerfiles.json has what BuildKit's images had each time.
Run this file to record that again. It needs root and `scripts/tools docker`; it starts a `dockerd` of its own.
"""

from __future__ import annotations

import io
import json
import os
import tarfile
import tomllib
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from rig.box import image
from rig.engines import Docker
from rig.forge import write_files
from rig.scene import same
from rig.shipyard import BASE, Ship
from rig.sites import TOOLS
from rig.world import Failed, enter_world, exit_with, run

CASES: dict[str, dict[str, Any]] = tomllib.loads(Path(__file__).with_name("dockerfiles.toml").read_text())
ANSWERS = Path(__file__).with_name("dockerfiles.json")
SETTINGS = ("Env", "User", "WorkingDir", "Labels", "ExposedPorts", "Volumes", "StopSignal", "Entrypoint", "Cmd")
SECRET = "it's \"a\" $ecret\n"


def rounds(case: dict[str, Any], folder: Path) -> Iterator[dict[str, Any]]:
    """Writes the files of one build after the other. Yields the case with the values of that build."""
    for value in case.get("values", "12"):
        filled = json.loads(json.dumps(case).replace("@", value))
        write_files(folder, {"Dockerfile": filled["dockerfile"].replace("FROM box", f"FROM {BASE}"), **filled.get("files", {})})
        for path, target in case.get("links", {}).items():
            (folder / path).unlink(missing_ok=True)
            (folder / path).symlink_to(target)
        yield filled


def answer(config: bytes, layers: list[bytes], log: str) -> dict[str, Any]:
    """The settings of an image, its files whose paths begin with /out or a dot, and whether the step that prints 6*7 has run."""
    settings = json.loads(config)["config"]
    # Only BuildKit writes the default PATH and folder into the image. Buildah adds its version.
    settings["Env"] = sorted(variable for variable in settings.get("Env") or [] if not variable.startswith("PATH=/usr/local/sbin:"))
    settings["WorkingDir"] = settings.get("WorkingDir", "").rstrip("/")
    (settings.get("Labels") or {}).pop("io.buildah.version", None)
    found = {name: settings[name] for name in SETTINGS if settings.get(name)}
    for layer in layers:
        with tarfile.open(fileobj=io.BytesIO(layer)) as files:
            for file in files:
                if file.name.startswith(("out", ".")):
                    content = files.extractfile(file).read().decode() if file.isfile() else file.linkname
                    found[f"/{file.name}"] = f"{file.mode & 0o7777:o} {file.uid}:{file.gid} {content}".rstrip(" ")
    return found | ({"runs the slow step": True} if "step-42" in log else {})


def build_on_a_node(s: Ship, name: str, case: dict[str, Any]) -> dict[str, Any]:
    # Arguments from variables reach the builder in another way than written ones.
    args = case.get("args", {}) | {variable: {"env": variable} for variable in case.get("variables", {})}
    build = {"on": "cluster", "context": name, "args": args, "secrets": {"token": {"env": "TOKEN"}}}
    body = f'cluster.service("web", {{ build: {json.dumps(build)}, command: ["serve"], replicas: 0 }});'
    log = s.apply(body, TOKEN=SECRET, **case.get("variables", {}))
    listed = json.loads(s.cluster.disco(s.folder, "image", "ls", "--json"))
    digest = next(each["digest"] for each in listed if each["name"].startswith(f"{s.project}/") and each["used_by"])
    blobs = Path(run("find", s.cluster.home, "-path", f"*/blobs/{digest.removeprefix('sha256:')}", "-print", "-quit").strip()).parent

    def read(digest: str) -> bytes:
        return (blobs / digest.removeprefix("sha256:")).read_bytes()

    manifest = json.loads(read(digest))
    while "manifests" in manifest:
        manifest = json.loads(read(manifest["manifests"][0]["digest"]))
    return answer(read(manifest["config"]["digest"]), [read(layer["digest"]) for layer in manifest["layers"]], log)


def build_with_docker(folder: Path, case: dict[str, Any]) -> dict[str, Any]:
    args = [f"--build-arg={name}={value}" for name, value in (case.get("args", {}) | case.get("variables", {})).items()]
    log = run("docker", "buildx", "build", "--progress=plain", "--secret=id=token,env=TOKEN", "--tag=case", *args, folder, errors=True)
    run("docker", "save", "--output", folder.with_suffix(".tar"), "case")
    with tarfile.open(folder.with_suffix(".tar")) as files:
        manifest = json.load(files.extractfile("manifest.json"))[0]
        return answer(files.extractfile(manifest["Config"]).read(), [files.extractfile(path).read() for path in manifest["Layers"]], log)


def compare(s: Ship, is_chosen: Callable[[dict[str, Any]], bool]) -> None:
    answers, faults = json.loads(ANSWERS.read_text())["cases"], []
    for name in (name for name, case in CASES.items() if is_chosen(case)):
        try:
            for number, (case, wanted) in enumerate(zip(rounds(CASES[name], s.folder / name), answers[name], strict=True), 1):
                same(f"build {number}", build_on_a_node(s, name, case), wanted)
        except Failed as failure:
            faults.append(f"{name}: {failure}")
    if faults:
        raise Failed("\n".join(faults))


def usual_dockerfiles_give_the_images_of_buildkit(s: Ship) -> None:
    compare(s, lambda case: not case.get("soak"))


def further_dockerfiles_give_the_images_of_buildkit(s: Ship) -> None:
    compare(s, lambda case: case.get("soak", False))


def record() -> bool:
    with ExitStack() as stack:
        work = enter_world(stack)
        Docker(stack, work, TOOLS)
        os.environ["TOKEN"] = SECRET
        run("docker", "load", stdin=image("box", {}))
        run("docker", "tag", "box", BASE)
        cases = {name: [build_with_docker(work / name, each) for each in rounds(case, work / name)] for name, case in CASES.items()}
        version = run("docker", "version", "--format", "{{.Server.Version}}").strip()
    lines = [f'"{name}": [\n  ' + ",\n  ".join(json.dumps(each) for each in answers) + "\n]" for name, answers in cases.items()]
    ANSWERS.write_text(f'{{"docker": "{version}", "cases": {{\n' + ",\n".join(lines) + "\n}}\n")
    return True


ALONE = [usual_dockerfiles_give_the_images_of_buildkit]
SOAK = [further_dockerfiles_give_the_images_of_buildkit]

if __name__ == "__main__":
    exit_with(record)
