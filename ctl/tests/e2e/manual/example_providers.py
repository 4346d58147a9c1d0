"""Runs the blocks that make clusters on other machines: at the test clouds, at the invented cloud Acme, and on hosts."""

from __future__ import annotations

import itertools
import json
import os
import re
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.request import urlopen

from rig.example_lan import Lan
from rig.internet import Call, start_api
from rig.pages import commands, swapped, type_in
from rig.scene import becomes, same, says
from rig.sites import TOOLS
from rig.world import NAMES, PATIENCE, ROOT, Failed, programs, run

if TYPE_CHECKING:
    from example_stage import Stage


def new_folder(stage: Stage, name: str) -> Path:
    """Moves to an empty project folder, as a person who has only an SSH key. Returns its public half."""
    home, users = stage.work / "person", stage.work / "passwd"
    if not home.exists():
        (home / ".ssh").mkdir(parents=True)
        run("ssh-keygen", "-qt", "ed25519", "-N", "", "-f", home / ".ssh/id_ed25519")
        os.environ.update(HOME=str(home), DISCO_TOOLS=str(TOOLS))
        users.write_text(f"root:x:0:0::{home}:/bin/sh\n")  # ssh ignores HOME
        run("mount", "--bind", users, "/etc/passwd")
    stage.home = stage.work / name
    stage.home.mkdir()
    return home / ".ssh/id_ed25519.pub"


def start_cloud(stage: Stage, program: str) -> dict[str, str]:
    """Returns the variables that it prints. It ends when its input closes."""
    command, pipe = [ROOT / "scripts/cloud" / program, "--machines"], subprocess.PIPE
    cloud = stage.stack.enter_context(subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True))
    if not (said := dict(line.strip().split("=", 1) for line in itertools.takewhile(lambda line: line != "ready\n", cloud.stdout))):
        raise Failed("the test cloud does not start")
    return said


def replace_init(script: Path, function: str) -> None:
    text, count = re.subn(r"^export async function init.*?^}\n", lambda _: function, script.read_text(), flags=re.M | re.S)
    same(f"init() in {script}", count, 1)
    script.write_text(text)


def has_three_nodes(stage: Stage) -> None:
    becomes("the nodes", lambda: [node["state"] for node in json.loads(stage.disco("node", "ls", "--json"))], ["ready"] * 3)


def cluster_on_aws(stage: Stage) -> None:
    new_folder(stage, "aws")
    os.environ.update({name: value for name, value in start_cloud(stage, "up").items() if name.startswith("AWS_")})
    stage.provider = 'AwsProvider.init({ name: "aws" })'
    stage.disco("init", "--provider", "aws")
    run("sed", "-i", "s/scale(3)/scale(1)/", stage.home / "client.js")
    stage.disco("bootstrap", "--yes")


def prove_on_aws(stage: Stage, text: str) -> None:
    stage.disco("destroy", "--yes")  # the account's quota has room for one cluster
    (stage.home / "scripts").symlink_to(ROOT / "scripts")
    type_in(swapped(text, {"DIR": f"{programs()} --no-containers"}), stage.home)
    says((stage.home / "real-cloud.md").read_text(), "| upgrade | passed", "| destroy | passed")


def follow_hetzner(stage: Stage, text: str) -> None:
    new_folder(stage, "hetzner")
    cloud = start_cloud(stage, "hetzner")
    os.environ["HCLOUD_ENDPOINT"] = cloud["HCLOUD_ENDPOINT"]
    # A plan with changes ends with 2.
    text = swapped(text, {"…": cloud["HCLOUD_TOKEN"], "disco plan": "disco plan || [ $? = 2 ]"})
    export, *making, ending = (line for line, _ in commands(text))
    said = [type_in(f"{export}\n{line}", stage.home) for line in making]
    says(said[1], "a month")
    has_three_nodes(stage)
    type_in(f"{export}\n{ending}", stage.home)
    with urlopen(f"{cloud['CLOUD_ORDERS']}/state", timeout=PATIENCE) as answer:
        state = json.load(answer)
    same("what is left", [state[kind] for kind in ("servers", "firewalls", "networks", "ssh_keys", "fouls") if state[kind]], [])


class Acme:
    """The API that the module in docs/reference/clouds.md calls."""

    def __init__(self, stage: Stage) -> None:
        self.lan, self.work, self.numbers = Lan(stage.stack, stage.work), stage.work, itertools.count(11)
        self.vms: dict[str, Any] = {}
        os.environ["ACME_TOKEN"] = "token-5f3a9c0e"
        start_api("api.acme.example", self.answer)

    def answer(self, call: Call) -> tuple[int, object]:
        if call.authorization != f"Bearer {os.environ['ACME_TOKEN']}":
            return 401, None
        if call.method == "GET":
            return 200, [vm for vm in self.vms.values() if call.path == f"/vms?tag=cluster:{vm['tags']['cluster']}"]
        if (call.method, call.path) == ("POST", "/vms"):
            return 201, self.launch(json.loads(call.body))
        if call.method == "DELETE" and call.path in self.vms:
            self.lan.remove(self.vms.pop(call.path)["private_ip"])
            return 200, None
        return 404, None

    def launch(self, wish: dict[str, Any]) -> dict[str, Any]:
        number = next(self.numbers)
        address = f"10.0.0.{number}"
        for name in ("ssh_key", "user_data"):
            (self.work / name).write_text(wish.pop(name))
        self.lan.boot(address, "--user", "root", "--authorized-key", self.work / "ssh_key", "--user-data", self.work / "user_data")
        return self.vms.setdefault(f"/vms/{number}", wish | {"id": number, "ready": True, "private_ip": address, "public_ip": address})


def choose_acme(stage: Stage, text: str) -> None:
    new_folder(stage, "acme")
    stage.disco("init", "--provider", "hetzner")
    (stage.home / "hetzner.js").unlink()
    for name in ("client.js", "cluster.js"):
        replace_init(stage.home / name, f'export async function init() {{\n{text}return new Cluster({{ name: "acme", provider }});\n}}\n')


def bootstrap_at_acme(stage: Stage, text: str) -> None:
    acme = Acme(stage)
    (stage.home / "acme.js").write_text(text)
    stage.disco("bootstrap", "--yes")
    has_three_nodes(stage)
    same("the machines", [(vm.get("region"), vm.get("size")) for vm in acme.vms.values()], [("north", "cx23")] * 3)
    stage.disco("destroy", "--yes")
    same("what is left", acme.vms, {})


def bootstrap_on_hosts(stage: Stage, text: str) -> None:
    key, lan = new_folder(stage, "hosts"), Lan(stage.stack, stage.work)
    NAMES["pi3.example"] = "10.0.0.13"
    first, second, third = (lan.boot(f"10.0.0.{n}", "--authorized-key", key, port=port) for n, port in ((11, 22), (12, 22), (13, 2222)))
    key.with_name("known_hosts").write_text(f"[pi3.example]:2222 {third.read_text()}")
    text = swapped(text, {"AAAA…": first.read_text().split()[1], "SHA256:…": run("ssh-keygen", "-lf", second).split()[1]})
    stage.disco("init", "--provider", "hosts")
    run("sed", "-i", "/^import/d; s/hosts.length/3/", "client.js", "cluster.js", cwd=stage.home)
    for name in ("client.js", "cluster.js"):
        replace_init(stage.home / name, text)
    stage.disco("bootstrap", "--yes")
    has_three_nodes(stage)
    stage.disco("destroy", "--yes")
