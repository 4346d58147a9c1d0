"""A test cloud that stands in for Hetzner. Hetzner's OpenAPI file referees each request and each answer.

It is harsher than Hetzner: pages have two entries, fsn1 has no capacity, a change locks its resource for a second, a new server is missing
from lists and has no private address for as long, a machine turns its first login away, and the first answer of each kind of change is
lost. With --seed, a tenth of all answers are lost as well.

It prints these variables, one NAME=value per line, and `ready`. It ends when its standard input closes.

  HCLOUD_ENDPOINT, HCLOUD_TOKEN   the API, and the token of a project
  READ_TOKEN, OTHER_TOKEN         a token that may only read, and the token of another project
  DISCO_MACHINES                  with --machines: the folder in which `machine run ID ...` finds the machines
  CLOUD_ORDERS                    the address at which tests control the cloud:

  GET /state          what the project has, and `fouls`: the requests and answers that the referee has refused
  GET, DELETE /log    the requests so far
  POST /faults        {"action": "POST /servers", "kind": "lose_reply", "times": 1}; the kinds are those of faults.py but `pretend`
  POST /settings      see SETTINGS
  POST /server        {"id": "4711", "do": "deleting" | "off" | "twin"}: what a person does; a twin is a copy with another name
"""

# faults.py and machines.py have no types.
# mypy: allow-untyped-calls

import argparse
import http.server
import ipaddress
import json
import os
import random
import secrets
import signal
import sys
import threading
import time
import urllib.parse
from typing import Any

from faults import Faults
from hetzner_project import BUSY_S, Json, Project, Refusal
from hetzner_referee import Foul, Referee
from machines import PORTS, WEB, Forwarder, Machine, Machines

REQUESTS_AN_HOUR = 3600
# sold_out: the server types that the list calls unavailable.
# full: locations without capacity. stay_off, lack_network: how many of the next servers are not started, or get no private interface.
# remaining: requests until the rate limit. revoked: whether HCLOUD_TOKEN is.
SETTINGS: Json = {"full": ["fsn1"], "servers_max": 5, "stay_off": 0, "lack_network": 0, "remaining": REQUESTS_AN_HOUR, "revoked": False}
SETTINGS["sold_out"] = []
ERRORS = {"throttle": (429, "rate_limit_exceeded"), "error_before": (503, "unavailable"), "error_after": (504, "timeout")}


class Addresses:
    """Gives servers their addresses. They are only records: no machine runs."""

    def __init__(self, network: str) -> None:
        self.network, self.count = network, 0

    def create(self, server: Json, _keys: list[str]) -> None:
        self.count += 1
        server["private"], server["public"] = (f"{self.network}.{at + self.count // 250 * 2}.{1 + self.count % 250}" for at in (1, 2))

    def follow(self, server: Json) -> None:
        pass

    def is_starting(self, _id: int) -> bool:
        return False

    def end(self) -> None:
        pass


class Servers(Machines):
    """Runs a test machine for each server, with a metadata service, and a public address behind the server's firewalls."""

    def __init__(self, network: str, cloud: "Cloud") -> None:
        super().__init__(network, None)
        self.cloud, self.addresses = cloud, Addresses(network)
        self.arguments: dict[str, list[str]] = {}

    def create(self, server: Json, keys: list[str]) -> None:
        self.addresses.create(server, keys)
        name = str(server["id"])
        folder = self.folder / ".launches" / name
        for path in (folder, self.folder / name / "block", self.folder / name / "runner"):
            path.mkdir(parents=True)
        (folder / "key.pub").write_text("\n".join(keys))
        (folder / "user-data").write_text(server.get("user_data", ""))
        self.arguments[name] = [
            *("--user", "root", "--authorized-key", str(folder / "key.pub"), "--user-data", str(folder / "user-data")),
            *("--logins-closed", "1"),
            *("--environment", f"HCLOUD_METADATA_ENDPOINT={self.cloud.url}/metadata/{name}"),
        ]
        self.forwarders[name] = [Forwarder(self, server, server["public"], port) for port in PORTS]
        try:
            self.forwarders[name] += [Forwarder(self, server, server["public"], port) for port in WEB]
        except OSError as error:
            print(f"server {name} gets no visitors: {error}", file=sys.stderr)
        self.follow(server)

    def follow(self, server: Json) -> None:
        name, order = str(server["id"]), {"running": "start", "off": "stop", "deleting": "remove"}[server["status"]]
        if name in self.all:
            self.all[name].order(order)
        elif order == "start":
            self.all[name] = Machine(self, name, server["private"], self.arguments[name])

    def is_starting(self, number: int) -> bool:
        return str(number) in self.all and self.all[str(number)].starting

    def address_behind(self, server: Json, port: int, caller: ipaddress.IPv4Address) -> str | None:
        with self.cloud.lock:
            firewalls = [self.cloud.project.things["firewalls"].get(given["firewall"]) for given in server.get("firewalls", [])]
        rules = [rule for firewall in firewalls if firewall for rule in firewall["rules"]]
        ranges = [text for rule in rules if (rule["protocol"], rule["port"]) == ("tcp", str(port)) for text in rule["source_ips"]]
        is_open = not firewalls or any(caller in ipaddress.ip_network(text) for text in ranges)
        return server["private"] if is_open and server["status"] == "running" else None


class Cloud:
    def __init__(self, given: argparse.Namespace) -> None:
        self.referee, self.faults, self.lock = Referee(given.spec), Faults(), threading.RLock()
        self.settings = dict(SETTINGS)
        self.log: list[Json] = []
        self.fouls: list[str] = []
        self.lost_once: set[str] = set()
        self.counted_at, self.chance = time.monotonic(), random.Random(given.seed) if given.seed is not None else None
        # Each cloud has its own addresses, so that several can run at the same time.
        network = f"127.{random.randint(16, 62)}"
        self.server = http.server.ThreadingHTTPServer((f"{network}.0.1", 0), Handler)
        Handler.cloud, self.url = self, f"http://{network}.0.1:{self.server.server_port}"
        self.machines: Any = Servers(network, self) if given.machines else Addresses(network)
        self.project, self.other = Project(self.machines, self.settings), Project(Addresses("127.15"), dict(SETTINGS))
        self.tokens = {name: secrets.token_hex(32) for name in ("HCLOUD_TOKEN", "READ_TOKEN", "OTHER_TOKEN")}

    def project_of(self, method: str, authorization: str | None) -> Project:
        """The project that a request may use. One request of the allowance returns each second."""
        now = time.monotonic()
        self.settings["remaining"] = min(REQUESTS_AN_HOUR, self.settings["remaining"] + now - self.counted_at)
        self.counted_at = now
        name = next((name for name, token in self.tokens.items() if authorization == f"Bearer {token}"), None)
        if name is None or name == "HCLOUD_TOKEN" and self.settings["revoked"]:
            raise Refusal(401, "unauthorized", "unable to authenticate")
        if name == "READ_TOKEN" and method != "GET":
            raise Refusal(401, "token_readonly", "the token may only read")
        if self.settings["remaining"] < 1:
            raise Refusal(429, "rate_limit_exceeded", "limit of 3600 requests per hour reached")
        self.settings["remaining"] -= 1
        return self.other if name == "OTHER_TOKEN" else self.project

    def api(self, method: str, path: str, query: dict[str, str], body: Any, authorization: str | None) -> tuple[int, Any] | None:
        """The status and the body of the answer; None if the connection ends without one."""
        name, parameters = self.referee.operation(method, path)
        self.referee.check_request(name, query, body)
        fault = self.faults.take(name, Faults.KINDS) or {"kind": None}
        kind = fault["kind"]
        with self.lock:
            self.log.append({"action": name, "fault": kind, "name": (body or {}).get("name")})
        time.sleep(fault["seconds"] if kind == "slow" else 0)
        try:
            if kind == "lose_request":
                return None
            if kind == "refuse":
                raise Refusal(fault.get("status", 400), fault["code"], "a test has asked for this")
            if kind in ("throttle", "error_before"):
                raise Refusal(*ERRORS[kind], "a test has asked for this")
            with self.lock:
                answer = self.referee.answer(name, self.project_of(method, authorization).handle(name, parameters, query, body))
                is_lost = method != "GET" and name not in self.lost_once or self.chance and self.chance.random() < 0.1
                self.lost_once.add(name)
            time.sleep(fault["seconds"] if kind == "late" else 0)
            if kind == "error_after":
                raise Refusal(*ERRORS[kind], "a test has asked for this")
            return None if is_lost or kind == "lose_reply" else answer
        except Refusal as refusal:
            return self.referee.answer(name, {"error": {"code": refusal.code, "message": refusal.message}}, refusal.status)

    def order(self, method: str, path: str, body: Any) -> Any:
        if (method, path) == ("GET", "/state"):
            self.project.handle("GET /pricing", (), {}, None)
            return {kind: list(things.values()) for kind, things in self.project.things.items()} | {"fouls": self.fouls}
        if path == "/log":
            seen, self.log = self.log, [] if method == "DELETE" else self.log
            return seen
        if path == "/faults":
            self.faults.clear() if method == "DELETE" else self.faults.add(body)
        elif path == "/settings" and body.keys() <= SETTINGS.keys():
            self.settings.update(body)
        elif path == "/server" and body["do"] == "twin":
            server = self.project.servers[int(body["id"])]
            fields = ("labels", "server_type", "image", "location", "user_data", "ssh_keys", "networks", "firewalls")
            return self.project.create("servers", {field: server[field] for field in fields} | {"name": server["name"] + "-twin"})
        elif path == "/server":
            self.project.switch(self.project.servers[int(body["id"])], body["do"])
        else:
            raise ValueError(f"there is no order {method} {path} {body}")
        return {}

    def private_networks(self, number: int) -> str:
        """The metadata service's answer. The interface comes later than the machine's start."""
        server = self.project.servers[number]
        if not server["has_network"] or time.monotonic() < server["born"] + 2 * BUSY_S:
            return "[]\n"
        return f"- ip: {server['private']}\n  alias_ips: []\n  interface_num: 1\n  network: 10.80.0.0/16\n  gateway: 10.80.0.1\n"


class Handler(http.server.BaseHTTPRequestHandler):
    cloud: Cloud

    def serve(self) -> None:
        cloud, url = self.cloud, urllib.parse.urlsplit(self.path)
        sent = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = json.loads(sent) if sent else None
        _, area, path = url.path.split("/", 2)
        if area == "metadata" and path.endswith("/hetzner/v1/metadata/private-networks"):
            with cloud.lock:
                return self.reply(200, cloud.private_networks(int(path.partition("/")[0])))
        if area == "orders":
            with cloud.lock:
                return self.reply(200, json.dumps(cloud.order(self.command, f"/{path}", body)))
        try:
            if area != "v1" or sent and self.headers["Content-Type"] != "application/json":
                raise Foul(f"{self.command} {url.path} is not below /v1, or not marked as JSON")
            answer = cloud.api(self.command, f"/{path}", dict(urllib.parse.parse_qsl(url.query)), body, self.headers["Authorization"])
        except Exception as error:
            cloud.fouls.append(repr(error))
            print(f"foul: {error!r}", file=sys.stderr, flush=True)
            answer = 400, {"error": {"code": "foul", "message": repr(error)}}
        return self.reply(answer[0], "" if answer[1] is None else json.dumps(answer[1])) if answer else None

    do_GET = do_POST = do_PUT = do_DELETE = serve

    def reply(self, status: int, text: str) -> None:
        try:
            self.send_response(status)
            self.send_header("Content-Length", str(len(text.encode())))
            self.send_header("Connection", "close")
            self.send_header("RateLimit-Remaining", str(int(self.cloud.settings["remaining"])))
            self.end_headers()
            self.wfile.write(text.encode())
        except ConnectionError:
            # Tests kill clients while they wait.
            pass

    def log_message(self, *_: Any) -> None:
        pass


def main() -> None:
    parser = argparse.ArgumentParser(prog="hetzner", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("spec", help=argparse.SUPPRESS)
    parser.add_argument("--machines", action="store_true", help="run a test machine (scripts/cloud/machine) for each server; needs root")
    parser.add_argument("--seed", type=int, help="lose a tenth of all answers, chosen by this number")
    given = parser.parse_args()
    cloud = Cloud(given)
    try:
        threading.Thread(target=cloud.server.serve_forever, daemon=True).start()
        said = {"HCLOUD_ENDPOINT": f"{cloud.url}/v1", "CLOUD_ORDERS": f"{cloud.url}/orders", **cloud.tokens}
        if given.machines:
            said["DISCO_MACHINES"] = cloud.machines.folder
        print("".join(f"{name}={value}\n" for name, value in said.items()) + "ready", flush=True)
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
        while os.read(0, 4096):
            pass
    finally:
        cloud.machines.end()


main()
