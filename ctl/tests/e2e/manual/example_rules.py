"""What the blocks of the manual need in order to run, and why some do not run in `examples`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import example_guides as guides
import example_programs as programs
import example_providers as providers
from rig.engines import NODE_RIGHTS
from rig.internet import S3
from rig.pages import Block
from rig.shipyard import BASE
from rig.world import must_refuse

if TYPE_CHECKING:
    from example_stage import Stage


@dataclass(eq=False)
class Rule:
    # run; elsewhere: the test in `why` runs it; planned: `disco plan` accepts it;
    # parsed: only the syntax and the paths of its commands are checked; text: it is no example
    how: str = "run"
    why: str = ""
    needs: Callable[[Stage], None] | None = None  # is called first
    by: Callable[[Stage, str], None] | None = None  # gets the block's text, and runs it in a way of its own
    api: str = ""  # a server that the block fetches from; its calls are written to ../calls
    files: dict[str, str] = field(default_factory=dict)
    repository: dict[str, str] = field(default_factory=dict)  # the files at the block's `git` address
    refs: tuple[str, ...] = ()  # its further branches and tags
    equals: str = ""  # a file with the same JSON
    bucket: bool = False
    given: str = ""  # statements that are applied first
    before: str = ""  # a shell script
    head: str = ""  # JavaScript at the top of cluster.js
    beside: str = ""  # further statements in configure()
    swap: dict[str, str] = field(default_factory=dict)  # replaces parts of the block
    until: dict[str, str] = field(default_factory=dict)  # for a command that does not end: the output to wait for
    then: str = ""  # a shell script that must succeed sooner or later


NODES = {
    "README.md": 3,
    "docs/reference/backups.md": 3,
    "docs/reference/containers.md": 3,
    "docs/reference/volumes.md": 3,
    "docs/reference/beside-docker.md": 2,
}
BUILDERS = (
    "docs/guides/git.md",
    "docs/reference/builds.md",
    "docs/reference/deploy.md",
    "docs/reference/previews.md",
    "docs/start/from-heroku.md",
)
DB = 'cluster.service("db", { image: "postgres", volumes: ["data:/var/lib/postgresql/data"] });'
NOTES = 'cluster.service("notes", { image: "notes", volumes: ["notes:/seed"] });'
TO_BUCKET = f'cluster.backups({{ to: "s3://my-bucket", endpoint: "{S3}" }});'
HAS_ROW = "disco exec db -- grep kept /var/lib/postgresql/data/row"
HAS_ORDERS = "disco exec db psql -U postgres -Atc 'select count(*) from orders' | grep -x 50000"
COMPOSE = {"compose.yaml": "services:\n  web: { image: nginx, ports: [80] }\n  db: { image: postgres, healthcheck: { test: 'true' } }\n"}
WEB = {"compose.yaml": f"services: {{ web: {{ image: '{BASE}' }} }}"}
BLOG = f"""services: {{ web: {{ image: '{BASE}', environment: ['MAIL_KEY=${{MAIL_KEY}}', LOG_LEVEL], volumes: ['data:/seed'] }} }}
volumes: {{ data: }}"""
DOCKERFILE = f"FROM {BASE} AS worker\nRUN touch /built\n"
# The image has no curl, so it gets this machine's.
WITH_CURL = 'cluster.service("app", { image: "app", keys: "write", volumes: ["/usr:/usr:ro", "/lib:/lib:ro", "/lib64:/lib64:ro"] });'

# For each page: words of a block, and its rule. The first match counts.
RULES: dict[str, dict[str, Rule]] = {
    "README.md": {
        "scripts/up": Rule("parsed", "starts a build and the tests; `scripts/test up` runs `scripts/up`"),
        "init --host": Rule("elsewhere", "two-commands"),
        "on_loss": Rule(swap={"x-disco:": "services: { db: { image: notes, volumes: ['data:/seed'] } }\nvolumes: { data: }\nx-disco:"}),
        "smokeTest": Rule(swap={"web:8000/": "web:8000/cgi-bin/name"}, then="disco hook run smokeTest --subject web"),
        "": Rule("elsewhere", "wordpress"),
    },
    "docs/start/from-heroku.md": {
        "": Rule(
            needs=guides.empty_shop,
            files={"Dockerfile": f"FROM {BASE}\n", ".env": "LISTEN=3000\n"},
            swap={"bin/rails": "echo", "bin/jobs": "serve"},
            then="disco up -d --yes; disco logs shop-web~before | grep db:migrate; disco exec worker get web:3000",
        ),
    },
    "docs/guides/fleet.md": {"": Rule("elsewhere", "fleet")},
    "docs/guides/from-docker.md": {"": Rule("elsewhere", "from-docker")},
    "docs/guides/backups.md": {
        "secret set": Rule(needs=guides.running_shop, before="disco exec web sh -c 'echo order 1 >/data/orders.txt'"),
        "cluster.backups": Rule(head=guides.IMPORT, bucket=True, swap={"https://s3.example.com": S3}),
        "disco cp": Rule(before="disco exec web rm /data/orders.txt"),
    },
    "docs/guides/drill.md": {
        "restore --drill": Rule(needs=guides.backed_up_shop, swap={"https://s3.example.com": S3}),
    },
    "docs/guides/ci.md": {
        "ca issue": Rule(needs=guides.running_shop),
        "runs-on": Rule(by=guides.run_workflow, then="disco exec web env | grep -c -e =sk_live -e FROM=ci | grep 2"),
    },
    "docs/guides/databases.md": {
        "services:": Rule(needs=guides.shop_with_postgres, swap={"./manage.py": "echo"}),
        "~before": Rule(then="disco logs shop-web~before | grep migrate"),
        "manage.py shell": Rule(
            before="disco exec db psql -U postgres -c 'create table orders as select generate_series(1, 50000)'",
            swap={"./manage.py": "echo"},
            until={"psql": "postgres=#"},
        ),
        "ON_ERROR_STOP": Rule(before="disco down -v --yes", then=HAS_ORDERS),
        "volume rm": Rule(then=f"{HAS_ORDERS}; disco exec db ls /var/lib/postgresql/18; disco exec web true"),
        "forward": Rule(until={"forward": "127.0.0.1:6000"}),
        "ALTER USER": Rule(then=f"{HAS_ORDERS}; disco exec web env | grep :a-new-password@db"),
    },
    "docs/guides/domains.md": {
        "services:": Rule(needs=guides.empty_shop),
        "disco up": Rule(then="curl -fsS -H 'Host: example.org' 127.0.0.1/cgi-bin/name"),
        "password:": Rule(head=guides.IMPORT, then="curl -si -H 'Host: example.org' 127.0.0.1/cgi-bin/name | grep ' 401 '"),
    },
    "docs/guides/git.md": {
        "cluster.deploy": Rule(repository={"compose.yaml": BLOG}, then="disco exec blog/blog-web -- true"),
        "--rollback": Rule(before="sed -i /LOG_LEVEL/s/info/debug/ cluster.js; disco apply --yes; disco deploy --retry --project blog"),
        "key-2": Rule(then="disco exec blog/blog-web env | grep key-2"),
        "volume backup": Rule(bucket=True, before=f"""echo ann:key | disco secret set s3
            sed -i '/function configure/a {TO_BUCKET}' cluster.js; disco apply --yes"""),
    },
    "docs/guides/automate.md": {
        "web:8000/": Rule(swap={"web:8000/": "web:8000/cgi-bin/name"}),
        "audit.example.org": Rule(api="audit.example.org"),
        "hook run audit": Rule(then="grep 'POST /deploys Bearer ann:password' ../calls"),
        "service ls": Rule(then="disco exec shop-bolt env | grep -E '^DATABASE_URL=postgres://bolt:[[:alnum:]]{32}@db/bolt$'"),
    },
    "docs/guides/jobs.md": {"services:": Rule(needs=guides.empty_shop, swap={"./manage.py": "serve"})},
    "docs/guides/local.md": {
        "name: site": Rule(needs=guides.on_laptop),
        "mkdir public": Rule(swap={"disco up": "TERM=xterm disco up"}),
        "8001:8000": Rule(needs=guides.running_shop),
    },
    "docs/guides/maintenance.md": {
        "update web": Rule(needs=guides.outdated_shop, then="disco exec web env | grep PATCHED"),
        "rollback": Rule(then="disco exec web sh -c 'test -z $PATCHED'"),
        "--all": Rule(
            needs=guides.outdated_again,
            swap={"0 5 * * 1 /usr/bin/": "</dev/null ", "~/shop": "."},
            then="disco exec web env | grep PATCHED=again",
        ),
        "disco status": Rule(needs=guides.after_boot, then="disco exec web grep order /data/orders.txt"),
    },
    "docs/guides/recovery.md": {
        "blog": Rule("elsewhere", "years"),
        "disco restore": Rule(bucket=True, given=DB + TO_BUCKET, swap={"https://s3.example.com": S3}, then=HAS_ROW, before="""
            disco exec db -- sh -c 'echo kept >/var/lib/postgresql/data/row'; echo ann:key | disco secret set s3
            echo correct horse battery staple | disco backup; disco volume backup data; disco destroy --yes"""),
        "ca revoke": Rule(needs=guides.after_theft, then="""disco up -d; disco exec web grep order /data/orders.txt
            disco exec web env | grep sk_live; disco --dir ../stolen ps 2>&1 | grep revoked"""),
    },
    "docs/guides/rollback.md": {"services:": Rule(needs=guides.empty_shop, swap={"/up": "/cgi-bin/name"})},
    "docs/guides/servers.md": {
        **dict.fromkeys(["x-disco", "if n1 failed", "node restore", "--failover"], Rule("elsewhere", "three-servers")),
        "the old server": Rule(needs=guides.on_only_server),
        "--to n2": Rule(then="curl -fsS 10.0.0.11/cgi-bin/name; curl -fsS 10.0.0.20/cgi-bin/name"),
        "/10.0.0.11/d": Rule(then="disco up -d; disco exec web grep order /data/orders.txt; curl -fsS 10.0.0.20/cgi-bin/name"),
        "export const hosts": Rule(needs=guides.on_first_server),
        "node ls": Rule(then="[ $(disco node ls | grep -c 'manager  *ready') = 3 ]"),
        "drain": Rule(
            swap={"n3": "$(disco node ls | grep 10.0.0.13 | cut -d' ' -f1)"},
            then="[ $(disco node ls | grep -c :5080) = 2 ]",
        ),
    },
    "docs/guides/sites.md": {
        "services:": Rule(needs=guides.in_second_folder),
        "ca issue": Rule(swap={"../shop": "../cluster"}, then="disco exec web touch /data/post; disco volume backup blog-data |& grep S3"),
        "disco stop": Rule(then="curl -sS -H 'Host: blog.example.org' 127.0.0.1 | grep 'Back soon'"),
        "project rm": Rule(needs=guides.in_shop),
        "volume export": Rule(then="tar -tf ../blog.tar | grep post"),
        "volume forget": Rule(
            swap={"blog/blog-data.2": "$(disco volume ls | grep -o '^blog/blog-data[.][0-9]*')"},
            then="disco exec web grep order /data/orders.txt; disco volume ls >../volumes; ! grep blog ../volumes",
        ),
    },
    "docs/guides/staging.md": {
        "volume export": Rule(before="disco exec web touch /data/order", then="disco -p shop-staging exec web ls /data/order"),
        "services:": Rule(needs=guides.empty_shop),
        "project rm": Rule(then="disco -p shop-staging destroy --yes || true; disco exec web true"),
    },
    "docs/guides/team.md": {
        "ca issue": Rule(needs=guides.running_shop),
        "disco connect": Rule(needs=guides.in_clone),
        "ca ls": Rule(needs=guides.in_shop, then=must_refuse("disco --dir ../clone ps")),
    },
    "docs/guides/variables.md": {
        "services:": Rule(needs=guides.empty_shop),
        "s/info/debug": Rule(before="rm .env .disco/variables.*"),
    },
    "docs/guides/watching.md": {
        "disco top": Rule(needs=guides.running_shop, until={"disco top": "shop-web"}),
        "notify": Rule(swap={"hooks.slack.com": "chat.test"}),
        "heartbeat": Rule(swap={"hc-ping.com": "watcher.test"}),
    },
    "docs/concepts/apply.md": {
        "disco plan": Rule(before="""cp cluster.js head; for n in 1 2 3; do
            (cat head; echo "export const configure = (cluster) => { cluster.key('n').set('$n') };") >cluster.js; disco apply --yes; done
        """),
    },
    "docs/concepts/memory.md": {"stopped:": Rule("text", "output")},
    "docs/reference/aws.md": {
        "disk:": Rule(needs=providers.cluster_on_aws, then="disco volume ls | grep vol-; disco exec db -- mount | grep 'loop.*/data '"),
        'to: "s3"': Rule(beside=NOTES, then="disco volume backup notes; disco volume password notes | grep /disco-example-"),
        "provider.storage": Rule(beside=NOTES, then="disco volume backup notes; disco volume password notes | grep /disco-acme/"),
        "modify-volume": Rule("parsed", "the test cloud cannot enlarge a disk"),
        '"Statement"': Rule(why="the test cloud enforces it for the blocks above", equals="scripts/cloud/policy.json"),
    },
    "docs/reference/backups.md": {
        "$ disco volume backup data": Rule(given=DB, before="""disco exec db -- sh -c 'echo kept >/var/lib/postgresql/data/row'
            if disco volume ls | grep '^data  *n3'; then disco volume move data n2 --yes; fi"""),
        "pg_dumpall": Rule(beside=DB, swap={"pg_dumpall": "echo"}),
        "s3://my-bucket/disco\"": Rule(beside=DB, bucket=True, swap={"https://s3.example.com": S3}),
        "restore data --to n3": Rule(then=HAS_ROW),
        "on_loss": Rule(beside=DB + TO_BUCKET),
        "--as old": Rule(swap={"2026-12-21 12:00": "1s"}),
        "disco backup": Rule(before="disco volume rm old --yes; disco volume backup data"),
        "disco restore": Rule(before="disco destroy --yes", then=HAS_ROW),
        "copies/12": Rule(by=programs.restore_with_restic, given=DB, then=HAS_ROW, before="""
            if disco volume ls | grep '^data  *n3'; then disco volume move data n2 --yes; fi
            disco volume backup data --to n3; disco exec db -- rm /var/lib/postgresql/data/row"""),
    },
    "docs/reference/beside-docker.md": {
        "docker.sock": Rule(by=programs.watch_docker, then="disco list | grep '^postgres  *n2 .* running  *5432'"),
        "DOCKER ID": Rule("text", "output"),
        "external": Rule(then="""disco exec web -- get db:5432 | grep postgres
            curl -fsS -H 'Host: wiki.example.org' 127.0.0.1/cgi-bin/name | grep wiki"""),
    },
    "docs/reference/builds.md": {
        'build: "./web"': Rule(files={"web/Dockerfile": DOCKERFILE}),
        'build: "."': Rule(files={"Dockerfile": DOCKERFILE}, then="disco exec web -- ls /built"),
    },
    "docs/reference/clouds.md": {
        "HCLOUD_TOKEN": Rule(by=providers.follow_hetzner),
        "// client.js": Rule(by=providers.choose_acme),
        "// acme.js": Rule(by=providers.bootstrap_at_acme, swap={"https://api.acme.example": "http://api.acme.example:8000"}),
    },
    "docs/reference/compose.md": {
        # The lines are alternatives, so each begins afresh.
        "$ disco init": Rule(
            files=COMPOSE | {"prod.yaml": "services: { web: { environment: [MODE] } }", "prod.env": "MODE=live"},
            given="// no services\n",
            before="cp cluster.js empty; mkdir new; cp compose.yaml new",
            swap={"disco init": "cd new; disco init", "disco add -f": "cp empty cluster.js; disco add -f"},
        ),
    },
    "docs/reference/containers.md": {
        "keys.sock": Rule(given=WITH_CURL, swap={"curl": "disco exec app -- curl"}, then="disco kv get colour | grep -x green"),
    },
    "docs/contributors/releasing.md": {
        "real-cloud": Rule(needs=providers.cluster_on_aws, by=providers.prove_on_aws),
    },
    "docs/contributors/recipes.md": {
        "NodeLabelsRefused": Rule("text", "a part of a Rust macro"),
        "Planner::gather": Rule("text", "a diagram"),
    },
    "CONTRIBUTING.md": {
        "": Rule("parsed", "starts builds and tests"),
    },
    "docs/contributors/contributing.md": {
        "": Rule("parsed", "starts builds and tests"),
    },
    "docs/reference/deploy.md": {
        "shop-staging": Rule(
            repository=WEB,
            refs=("refs/tags/v1",),
            swap={"git, branch": 'git: "shop", branch', "git, tag": 'git: "shop", tag'},
            then="disco exec shop/shop-web -- true; disco exec shop-staging/shop-staging-web -- true",
        ),
        "cluster.deploy": Rule(repository=WEB, then="disco exec blog/blog-web -- true"),
        "disco logs": Rule(until={"logs": "blog"}),
    },
    "docs/reference/everyday.md": {
        "restart nginx": Rule(given='cluster.service("nginx", { image: "nginx" });'),
        "develop:": Rule(files={"src/app": "", "package.json": "{}"}, swap={"develop:": "web:\n image: shop\n develop:"}),
        "node_modules": Rule(swap={"volumes:": "web:\n image: shop\n volumes:"}),
        "-V web": Rule(before="disco exec web touch /app/node_modules/old", then="disco exec web test ! -e /app/node_modules/old"),
    },
    "docs/reference/hosts.md": {"": Rule(by=providers.bootstrap_on_hosts)},
    "docs/start/installing.md": {
        "cargo install": Rule("parsed", "builds; `scripts/soak install` runs it"),
        "": Rule("elsewhere", "packages"),
    },
    "docs/guides/mirrors.md": {
        "x-disco": Rule(
            "planned",
            "needs a kernel with DRBD; the test program `mirrors` boots two",
            swap={"volumes:": "services: { db: { image: postgres, volumes: ['db:/data'] } }\nvolumes:"},
        ),
        "promote": Rule("elsewhere", "mirrors"),
    },
    "docs/reference/node-images.md": {
        "./web.tar": Rule(by=programs.save_project),
        "disco-node-": Rule("elsewhere", "packages"),
        "docker load": Rule(by=programs.start_nodes_in_docker, swap={"--privileged": " ".join(NODE_RIGHTS)}),
        "publish": Rule(api="example.org", swap={'name: "hub"': 'name: "example"'}, then="grep 'PUT /hub.txt 127' ../calls"),
    },
    "docs/reference/previews.md": {
        "": Rule(
            repository={"compose.yaml": f"services: {{ web: {{ image: '{BASE}', command: [httpd, -f], ports: ['8000:80'] }} }}"},
            refs=("refs/heads/feature/cart",),
            then="""disco exec shop-feature-cart/shop-feature-cart-web -- true
                disco status --json | grep feature-cart-web.preview.example.org""",
        ),
    },
    "docs/reference/projects.md": {
        "disco connect": Rule(before="disco init --dir new --project blog", swap={"disco connect": "mv ../line .; cd new; disco connect"}),
    },
    "docs/reference/public.md": {
        "certificates:": Rule(head='import { root } from "./root.js";', before="""
            echo "export const root = \\`$(openssl x509 -in ../site.pem)\\`;" >root.js"""),
        "auth:": Rule(beside='cluster.service("login", { image: "login", ports: [9091] });'),
    },
    "docs/reference/restoring.md": {"take-over": Rule("elsewhere", "fleet")},
    "docs/reference/scripting.md": {
        "function bootstrap": Rule(before="disco destroy --yes", then="disco bootstrap --yes"),
        "cluster.stack": Rule(files=COMPOSE, head='import app from "./compose.yaml";'),
        'key("queue").on': Rule(then="disco kv set queue 500; grep 'the queue is 500' .disco/instances/*/discod.log"),
        "api.example.org": Rule(api="api.example.org", then="""grep 'GET /zones Bearer ann:password' ../calls
            grep '200 application/json' .disco/instances/*/discod.log"""),
        "disco eval": Rule(given='cluster.service("hello", { command: ["sleep", "1000"] });'),
    },
    "docs/guides/troubleshooting.md": {"": Rule(given='cluster.service("web", { image: "nginx" });')},
    "docs/start/server.md": {"": Rule("elsewhere", "two-commands")},
    "docs/start/tutorial.md": {"": Rule("elsewhere", "tutorial")},
    "docs/reference/upgrades.md": {"disco upgrade": Rule(before='(cat "$(command -v discod)"; echo) >discod; chmod +x discod')},
    "docs/reference/volumes.md": {
        "volume import": Rule(files={"postgres-data/row": "kept"}),
        "size:": Rule(beside=DB, then=HAS_ROW),
        "volume move": Rule(before="disco volume ls | grep '^data  *n2' || disco volume move data n2 --yes", then=HAS_ROW),
        "nfs:": Rule("planned", "needs a kernel with NFS; the test program `machine` boots one, and mounts such shares"),
        "notes/deleted": Rule("elsewhere", "folders"),
        "disco-replaced": Rule("elsewhere", "shared-folders"),
        "volume accept": Rule("elsewhere", "trouble"),
        "./site": Rule(files={"site/index.html": "", "nginx.conf": "", "data/seed": ""}),
    },
    "docs/reference/monitoring.md": {
        "has no data for": Rule("text", "output"),
        "node.booted": Rule("text", "output"),
        "grpcurl": Rule(by=programs.ask_with_grpcurl),
        "scrape_configs": Rule(by=programs.start_prometheus, then="curl -fsS 127.0.0.1:9090/api/v1/query?query=disco_up==1 | grep job"),
    },
}


def rule_for(block: Block) -> Rule:
    return next((rule for words, rule in RULES.get(block.page, {}).items() if words in block.text), Rule())
