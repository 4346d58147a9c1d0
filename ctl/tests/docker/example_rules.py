"""What the blocks of the manual need in order to run, and why some do not run in `examples`."""

from __future__ import annotations

from dataclasses import dataclass, field

from internet import S3
from pages import Block
from shipyard import BASE


@dataclass(eq=False)
class Rule:
    # run; elsewhere: the test in `why` runs it; planned: `disco plan` accepts it; refused: a local cluster reads it, and says `why`;
    # parsed: only its syntax is checked; text: it is no example
    how: str = "run"
    why: str = ""
    files: dict[str, str] = field(default_factory=dict)
    repository: dict[str, str] = field(default_factory=dict)  # the files at the block's `git` address
    equals: str = ""  # a file with the same JSON
    bucket: bool = False
    given: str = ""  # statements that are applied first
    before: str = ""  # a shell script
    head: str = ""  # JavaScript at the top of cluster.js
    beside: str = ""  # further statements in configure()
    swap: dict[str, str] = field(default_factory=dict)  # replaces parts of the block
    until: dict[str, str] = field(default_factory=dict)  # for a command that does not end: the output to wait for
    then: str = ""  # a shell script that must succeed sooner or later


NODES = {"docs/backups.md": 3, "docs/containers.md": 3, "docs/node-images.md": 2}
BUILDERS = ("docs/builds.md", "docs/containers.md", "docs/deploy.md")
DB = 'cluster.service("db", { image: "postgres", volumes: ["data:/var/lib/postgresql/data"] });'
HAS_ROW = "disco exec db -- grep kept /var/lib/postgresql/data/row"
COMPOSE = {"compose.yaml": "services:\n  web: { image: nginx, ports: [80] }\n  db: { image: postgres, healthcheck: { test: 'true' } }\n"}
DOCKERFILE = f"FROM {BASE} AS worker\nRUN touch /built\n"

# For each page: words of a block, and its rule. The first match counts.
RULES: dict[str, dict[str, Rule]] = {
    "README.md": {
        "apt install": Rule("parsed", "`tutorial` runs the same command"),
        "scripts/up": Rule("parsed", "`scripts/test up` runs the same script"),
        "": Rule("elsewhere", "wordpress"),
    },
    "docs/apply.md": {
        "disco plan": Rule(before="""cp cluster.js head; for n in 1 2 3; do
            (cat head; echo "export const configure = (cluster) => { cluster.key('n').set('$n') };") >cluster.js; disco apply --yes; done
        """),
    },
    "docs/aws.md": {
        "disk:": Rule("refused", "AWS"),
        'to: "s3"': Rule("refused", "AWS"),
        '"Statement"': Rule("parsed", "equals the policy that the test cloud enforces", equals="scripts/cloud/policy.json"),
        "": Rule("parsed", "needs AWS"),
    },
    "docs/backups.md": {
        "$ disco volume backup": Rule(given=DB, before="""disco exec db -- sh -c 'echo kept >/var/lib/postgresql/data/row'
            if disco volume ls | grep '^data  *n3'; then disco volume move data n2 --yes; fi"""),
        "pg_dumpall": Rule(beside=DB, swap={"pg_dumpall": "echo"}),
        "s3://my-bucket/disco\"": Rule(beside=DB, bucket=True, swap={"https://s3.example.com": S3}),
        "restore data --to n3": Rule(then=HAS_ROW),
        "on_loss": Rule(beside=f'{DB} cluster.backups({{ to: "s3://my-bucket", endpoint: "{S3}" }});'),
        "--as old": Rule(swap={"2026-12-21 12:00": "1s"}),
        "volume move": Rule(before="disco volume move data n2 --yes", then=HAS_ROW),
        "disco backup": Rule(before="disco volume rm old --yes; disco volume backup data"),
        "disco restore": Rule(before="disco destroy --yes; mv lab.age cluster.age", then=HAS_ROW),
        "restic": Rule("parsed", "has the paths of an installed node; the test program `restic` restores with restic"),
    },
    "docs/beside-docker.md": {
        "docker.sock": Rule(swap={"/var/run/docker.sock": "/nonexistent/docker.sock"}),
        "DOCKER ID": Rule("text", "output"),
        "external": Rule("planned", "needs Docker, which `beside` has"),
    },
    "docs/builds.md": {'build: "."': Rule(files={"Dockerfile": DOCKERFILE}, then="disco exec web -- ls /built")},
    "docs/clouds.md": {"": Rule("parsed", "needs an account at a cloud")},
    "docs/compose.md": {
        # The lines are alternatives, so each begins afresh.
        "$ disco init": Rule(
            files=COMPOSE | {"prod.yaml": "services: { web: { environment: [MODE] } }", "prod.env": "MODE=live"},
            given="// no services\n",
            before="cp cluster.js empty; mkdir new; cp compose.yaml new",
            swap={"disco init": "cd new; disco init", "disco add -f": "cp empty cluster.js; disco add -f"},
        ),
    },
    "docs/containers.md": {
        'build: "./web"': Rule(files={"web/Dockerfile": DOCKERFILE}),
        "volume import": Rule(files={"postgres-data/row": "kept"}, before="disco volume rm data --yes"),
        "size:": Rule(beside=DB, then=HAS_ROW),
        "nfs:": Rule("planned", "needs an NFS server, which the test program `machine` has"),
        "keys.sock": Rule("parsed", "needs an image with curl; `sockets` makes such calls"),
        "./site": Rule(files={"site/index.html": "", "nginx.conf": "", "data/seed": ""}),
    },
    "docs/contributing.md": {"": Rule("parsed", "starts builds and tests")},
    "docs/deploy.md": {
        "cluster.deploy": Rule(
            repository={"compose.yaml": f"services: {{ web: {{ image: '{BASE}' }} }}"}, then="disco exec blog/blog-web -- true"
        ),
        "disco deploy": Rule(until={"logs": "blog"}),
    },
    "docs/from-compose.md": {"disco up": Rule(given="// no services\n", before="disco add compose.yaml")},
    "docs/hosts.md": {"": Rule("parsed", "needs three servers; `tutorial` installs one")},
    "docs/installing.md": {"cargo install": Rule("parsed", "`scripts/soak install` does this"), "": Rule("elsewhere", "packages")},
    "docs/node-images.md": {
        "./web.tar": Rule(swap={'name: "hub"': 'name: "example"', '"./web.tar"': '"web"'}),
        "docker load": Rule("parsed", "needs Docker; `node-image` starts such containers"),
        "publish": Rule(swap={'name: "hub"': 'name: "example"'}),
    },
    "docs/public.md": {
        "certificates:": Rule(head='import { root } from "./root.js";', before="""
            echo "export const root = \\`$(openssl x509 -in ../site.pem)\\`;" >root.js"""),
    },
    "docs/routes.md": {"auth:": Rule(beside='cluster.service("login", { image: "login", ports: [9091] });')},
    "docs/scripting.md": {
        "function bootstrap": Rule(before="disco destroy --yes", then="disco bootstrap --yes"),
        "cluster.stack": Rule(files=COMPOSE, head='import app from "./compose.yaml";'),
        "disco connect": Rule(before="disco init --dir new --project blog", swap={"disco connect": "mv line new; cd new; disco connect"}),
        'key("queue").on': Rule(then="disco kv set queue 500; grep 'the queue is 500' .disco/instances/*/discod.log"),
        "api.example.org": Rule("parsed", "needs a server with a public certificate"),
        "disco eval": Rule(given='cluster.service("hello", { command: ["sleep", "1000"] });'),
    },
    "docs/troubleshooting.md": {"": Rule(given='cluster.service("web", { image: "nginx" });')},
    "docs/tutorial.md": {"": Rule("elsewhere", "tutorial")},
    "docs/upgrades.md": {"disco upgrade": Rule(before='(cat "$(command -v discod)"; echo) >discod; chmod +x discod')},
    "docs/watching.md": {
        "notify": Rule(swap={"hooks.slack.com": "chat.test"}),
        "grpcurl": Rule("parsed", "has the path of an installed node; `sockets` makes this call"),
        "scrape_configs": Rule("parsed", "is for Prometheus"),
    },
}


def rule_for(block: Block) -> Rule:
    return next((rule for words, rule in RULES.get(block.page, {}).items() if words in block.text), Rule())
