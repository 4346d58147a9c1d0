"""The table of all that scripts/test can run. A job stands below those that it needs."""

from __future__ import annotations

import os
import platform
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from shlex import quote

from job import Job
from programs import MESSAGES, TARGET, scenarios, tests, units, whole

ARCH = platform.machine()
TOOLS = os.environ["DISCO_TOOLS"]
DEBUG = {"DISCO_BIN": os.path.abspath(os.environ.get("DISCO_BIN") or TARGET / "debug")}
# The `discod` of a release, and a `disco` that is linked quickly.
STATIC = {"DISCO_BIN": os.path.abspath(f"target/gate/{ARCH}")}
DIST = {"DISCO_DIST": str(TARGET / "test/dist")}
BEFORE = {"DISCO_BEFORE": str(TARGET / "test/released")}

# These tests begin with the programs of a release, which DISCO_BEFORE names.
UPGRADE = "renewed::a_cluster_of_a_release_is_upgraded_and_no_request_fails"
BY_HAND = "upgrade::a_release_without_upgrades_can_be_replaced_manually_while_clients_write"

DAEMONS = ["age", "bsdutils", "chromium", "chromium-driver", "curl", "groff-base", "iproute2", "man-db", "openssh-client", "openssl"]
DAEMONS += ["perl-base", "procps", "restic"]
WORLD = ["root", "busybox-static", "curl", "iproute2", "mount", "nftables", "openssl", "procps", "util-linux"]
CONTAINERS = [*WORLD, "docker-registry", "e2fsprogs", "iptables", "passwd", "pebble", "restic", "skopeo", "uidmap", "xfsprogs"]
WITH_IMAGES = ["build", "tools:busybox", "tools:images", "tools:stacks"]
ROOTLESS = ["iproute2", "procps", "subuids", "uidmap"]
DOCKER = ["docker.io", "iptables"]
PACKAGES = [*DOCKER, "man-db", "skopeo"]
SHIP = ["chromium", "chromium-driver", "docker-registry", "fcgiwrap", "git", "nginx-light", "openssh-client"]


def sample(program: str, *after: str, needs: Sequence[str] = ("iproute2", "procps")) -> Job:
    lines = Path(__file__).with_name("sample.txt").read_text().splitlines()
    names = [line.partition(":")[2] for line in lines if line.startswith(f"{program}:")]
    return Job(f"sample:{program}", (), ["build", *after], needs, apart=True, expand=tests(program, only=names))


def shell(script: str) -> list[str]:
    return ["bash", "-c", f". scripts/lib.sh; {script}"]


def cargo(name: str, script: str, *, after: Sequence[str] = ("build",), needs: Sequence[str] = ()) -> Job:
    """Always name the whole workspace: for a single package, cargo would build the dependencies again with other features."""
    return Job(name, shell(f"{script}; keep_crates debug"), after, needs, patient=True, lock="target/debug")


def fetch(name: str, script: str = "", *needs: str) -> Job:
    command = shell(script or f"scripts/tools {name}")
    return Job(f"tools:{name}", command, needs=["debian", "ca-certificates", *needs], patient=True, lock="tools")


def scenes(name: str, command: str = "", *, after: Sequence[str] = (), needs: Sequence[str] = ()) -> Job:
    """A program in ctl/tests/e2e. Each makes its own network."""
    return Job(name, f"ctl/tests/e2e/{command or name}".split(), ["build", *after], [*WORLD, *needs], env=DEBUG)


BUILD = "cargo build --workspace --bins --examples --tests --locked --message-format=json-render-diagnostics"
BUILDS = [
    cargo("build", f"take_crates debug; {BUILD} >{quote(str(MESSAGES))}", after=()),
    fetch("rust", "", "python3-venv", "micromamba"),
    Job("static", ["scripts/gate/cached", ARCH], ["tools:rust"], ["binutils", "micromamba"], patient=True, lock="target/static"),
    Job("released", shell('built=$(scripts/released); ln -sfn "$built" "$DISCO_BEFORE"'), needs=["history"], patient=True, env=BEFORE),
    fetch("busybox"),
    # scripts/release reads the crates of all systems.
    fetch("crates", "cargo fetch --locked"),
    fetch("images"),
    fetch("stacks"),
    fetch("clouds", "scripts/cloud/hetzner prepare", "python3-venv"),
    fetch("machines", "scripts/cloud/machine prepare"),
    fetch("pc"),
    fetch("server"),
    fetch("network"),
    fetch("wordpress"),
    fetch("traefik", "", "micromamba"),
    fetch("visitors", "", "nodejs", "npm", "micromamba"),
    fetch("builder", f"scripts/tools ship builder-{ARCH}", "micromamba"),
    fetch("manual"),
    fetch("examples"),
]

BASIC = [
    Job("fmt", shell("cargo fmt --all --check || die 'run: cargo fmt --all'"), needs=["rustfmt"], patient=True),
    # The tests in `src/`.
    Job("unit", after=["build"], needs=["tzdata"], expand=units),
    # The rules for the source code, the crates and the dependencies.
    Job("house", after=["build"], expand=whole()),
    # The tests of the logic.
    Job("rules", after=["build"], patient=True, expand=whole()),
    # Amazon's examples of signatures.
    Job("vectors", after=["build"], expand=whole()),
    # The tests of this folder.
    Job("gate", ["python3", "-m", "unittest", "discover", "-s", "tests", "-t", "."], folder="scripts/gate"),
    sample("node"),
    sample("cluster"),
    sample("containers", "tools:busybox", needs=ROOTLESS),
]
# The gate has these histories in the part `sim`.
SEEDS = Job("seeds", after=["build"], patient=True, expand=whole("--seeds", "40", program="sim"))

GATE = [
    # Checks Python and shell scripts, except the older ones in scripts/lint/older.txt, and the workflow.
    Job("lint:scripts", ["scripts/lint/run"], needs=["git", "python3-venv", "shellcheck"], patient=True),
    Job("lint:workflow", shell("conda_tool actionlint; actionlint .github/workflows/*.yml"), needs=["micromamba"], patient=True),
    # A mutant is a deliberate bug. The simulator must find each mutant, and must find no bug in the unchanged code.
    # The time limit for a mutant is long, because the job may get little CPU time.
    # `--mix` takes the faults of a mutant without its bug: here, those of mirrored volumes.
    Job(
        "sim",
        shell(
            "scripts/gate/cached sim; built=target/gate/sim/sim; "
            "$built --seeds 1000; $built --mix writer-does-not-freeze --seeds 20; $built --mutants --budget 3000"
        ),
        ["build"],
        patient=True,
    ),
    cargo("clippy", "cargo clippy --workspace --all-targets --locked -- -D warnings", needs=["clippy"]),
    cargo("doc", "RUSTDOCFLAGS='-D warnings' cargo doc --workspace --no-deps --locked; cargo test --workspace --locked --doc"),
    # Compares the pages of commands, settings and limits with the tables in the code.
    Job("references", ["scripts/references"], ["build"], ["groff-base"]),
    # Real daemons and clusters whose processes are killed, and whose services are declared, moved, replaced and rolled back.
    Job(
        "node",
        after=["build", "tools:busybox", "tools:clouds", "tools:crates"],
        needs=[*DAEMONS, "root", "e2fsprogs", "mount"],
        apart=True,
        expand=tests(),
    ),
    Job("cluster", after=["build"], needs=DAEMONS, apart=True, env=DEBUG, expand=tests(without=[BY_HAND])),
    *(Job(name, after=["build"], needs=["root", "iproute2", "restic"], apart=True, expand=tests()) for name in ("restic", "wire")),
    *(Job(name, after=["build"], expand=whole()) for name in ("hostile", "verdict")),
    # Images, containers, volumes, stacks, and certificates from pebble. Some tests create a user, who runs containers without root.
    Job("root", after=WITH_IMAGES, needs=CONTAINERS, apart=True, expand=tests()),
    Job("containers", after=[*WITH_IMAGES, "tools:clouds"], needs=CONTAINERS, apart=True, env=DEBUG, expand=tests(without=[UPGRADE])),
    # Upgrades a cluster of the newest release, with containers, a volume, its copies and a public site, while clients call it.
    Job("upgrade", (), [*WITH_IMAGES, "released"], CONTAINERS, apart=True, env=BEFORE | DEBUG, expand=tests("containers", only=[UPGRADE])),
    # The EC2 client against moto, behind a proxy that injects faults, and compared with boto3. These tests share one test cloud.
    Job("cloud", after=["build", "tools:clouds"], needs=["iproute2"], apart=True, expand=whole("--nocapture")),
    # Cuts, pauses and kills five real daemons while clients write.
    *(
        Job(f"chaos:{name}", after=["build"], needs=["root", "iproute2", "iptables"], env=DEBUG, expand=whole(*arguments.split()))
        for name, arguments in (("five-managers", "--rounds 2"), ("three-managers", "--managers 3 --rounds 1"))
    ),
    # Small Compose files, compared with the recorded answers of Docker.
    scenes("docker:one-node", "parity --nodes 1 --own-machine"),
    scenes("docker:three-nodes", "parity --nodes 3"),
    scenes(
        "docker:without-root",
        "parity --without-root --nodes 3 name-in-dns name-outside name-dns-server net-internal edit-add",
        needs=["uidmap"],
    ),
    scenes("docker:kept", "kept", needs=["restic"]),
    # Redis Sentinel, etcd and nginx across three nodes; links, their limits and public ports while processes are killed.
    scenes("network", after=["tools:network"]),
    # Visits public services with curl, h2load, grpcurl, Socket.IO and Chromium, also through HAProxy and nginx.
    scenes("visitors", after=["tools:visitors"], needs=["chromium", "haproxy", "nghttp2-client", "nginx-light"]),
    # Follows the README's example: WordPress must keep its posts and pictures through crashes, an update and killed nodes.
    scenes("wordpress", after=["tools:wordpress"]),
    # Builds on nodes, deploys from real git servers, and migrates, while a visitor counts failed requests.
    scenes("ship", after=["tools:images", "tools:builder", "tools:machines"], needs=SHIP),
    # Nodes under Docker and beside it, load, lent machines, log shipping, sockets, and the commands of Compose.
    scenes("scenes:node-image", "node-image", needs=DOCKER),
    scenes("scenes:beside", "beside", needs=[*DOCKER, "protobuf-compiler", "python3-grpcio", "python3-protobuf"]),
    scenes("scenes:load", "load", needs=["wrk"]),
    replace(scenes("scenes:share", "share"), apart=True),
    scenes("scenes:scripting", "scripting", needs=["rsyslog", "rsyslog-gnutls"]),
    scenes("scenes:sockets", "sockets", after=["tools:visitors"]),
    scenes("scenes:habits", "habits"),
    scenes("scenes:files", "files"),
    scenes("scenes:folders", "folders", after=["tools:traefik"], needs=["docker.io"]),
    # Full and broken disks, hung processes, reboots and losses on small servers, while a witness calls the site and reads the status.
    scenes("trouble", needs=["e2fsprogs", "restic", "xfsprogs"]),
    # Who reaches which port of such servers, beside their firewalls and programs, and what tasks learn of their visitors.
    scenes("edge", needs=["e2fsprogs", "nftables"]),
    # Slow starts, failed versions and wrong secrets on such servers, while visitors keep calling.
    scenes("updates", needs=["e2fsprogs"]),
    # Installs nodes over SSH, then disconnects, repairs and removes them. Creates clusters in the test clouds, and kills processes along
    # the way. The machines are made of namespaces and have sshd, sudo and a service manager.
    Job(
        "machines",
        after=["build", "static", "tools:busybox", "tools:clouds", "tools:images", "tools:machines"],
        needs=[*CONTAINERS, "openssh-client"],
        apart=True,
        env=STATIC,
        expand=tests(),
    ),
    # What needs real systemd or control group controllers, in an emulated machine that has them.
    Job("machine", (), ["build", "static", "tools:pc"], ["iproute2", "passwd", "systemd", "util-linux"], env=STATIC, expand=whole()),
    # PostgreSQL on a mirrored volume of two emulated machines must keep all transactions when the writer's machine is killed.
    replace(
        scenes("mirrors", "mirrors writer_killed", after=["static", "tools:pc", "tools:server", "tools:images"], needs=["e2fsprogs"]),
        env=STATIC,
    ),
    # The memory of a node in every state that has a budget.
    Job(
        "memprof",
        MEMPROF := [str(TARGET / "debug/memprof"), "--bin-dir", STATIC["DISCO_BIN"], "--scenario"],
        ["build", "static"],
        ["iproute2"],
        apart=True,
        expand=scenarios(without=["executor"]),
    ),
    Job(
        "memprof:containers",
        [*MEMPROF, "containers"],
        ["build", "static", "tools:images"],
        WORLD,
        apart=True,
        env={"DISCO_IMAGE": f"{TOOLS}/images/page.tar"},
    ),
    # Packs a release. The archive and the Debian package must each bootstrap a cluster outside this clone.
    Job(
        "packages:pack",
        shell(f'rm -rf "$DISCO_DIST"; DISCO_PROGRAMS=target/gate scripts/release {ARCH}'),
        ["static", "tools:builder"],
        patient=True,
        env=DIST,
    ),
    Job("packages:install", ["ctl/tests/packages", DIST["DISCO_DIST"]], ["packages:pack"], [*WORLD, *PACKAGES], apart=True),
    # The README's `scripts/up` and `scripts/down`, in this clone.
    Job("up", ["ctl/tests/up"], ["static", "tools:images"], [*ROOTLESS, "passwd", "util-linux"], apart=True, env=STATIC),
]

EXTRA = [
    # Follows the tutorial from the Debian package, and runs the other examples in the docs.
    *(
        replace(
            scenes(f"manual:{name}", name, needs=[*CONTAINERS, *DAEMONS, *DOCKER, *SHIP]),
            after=["build", "packages:pack", *(job.name for job in BUILDS if job.part == "tools" and job.name != "tools:examples")],
            env=DEBUG | DIST,
        )
        for name in ("tutorial", "examples")
    ),
    # Both programs of a release for this machine, in target/bin, and the memory of that `disco`.
    Job("release:build", shell("build_release"), ["tools:rust"], ["binutils"], patient=True, lock="target/static"),
    Job("release:memory", [MEMPROF[0], "--bin-dir", "target/bin", "--scenario", "executor"], ["build", "release:build"]),
    # The release for arm64, and the memory of a node there in a few typical states, in a virtual machine.
    Job("arm64:build", ["scripts/static", "aarch64", "--memprof"], ["tools:rust"], ["binutils"], patient=True, lock="target/static"),
    Job("arm64:memory", ["scripts/footprint", "idle", "tasks", "script"], ["arm64:build"], patient=True, env={"DISCO_NO_BUILD": "1"}),
    # Checks that `disco` compiles for macOS.
    Job("macos", ["scripts/static", "--check", "macos-aarch64"], ["tools:rust"], patient=True, lock="target/static"),
]


def longer(name: str, job_name: str, command: str, *after: str) -> Job:
    """A program in ctl/tests/e2e, with the needs of this job of the gate."""
    job = next(job for job in GATE if job.name == job_name)
    return replace(job, name=f"long:{name}", command=f"ctl/tests/e2e/{command}".split(), after=[*job.after, *after])


# scripts/soak runs these.
LONG = [
    longer("network", "network", "network half_close full_table runner_is_replaced"),
    longer("visitors", "visitors", "visitors a_minute"),
    longer("ship", "ship", "ship --soak"),
    longer("repositories", "ship", "ship --nodes 1 ten_repositories", "static"),
    longer("previews", "ship", "ship --nodes 1 twenty_sleeping", "static"),
    replace(longer("year", "trouble", "trouble year", "static"), patient=True),
    replace(fetch("django", "scripts/tools django"), name="long:django-image"),
    replace(longer("updates", "updates", "updates real", "tools:images", "long:django-image"), patient=True),
    longer("image", "scenes:node-image", "node-image --soak"),
    longer("examples", "docker:one-node", f"workloads --kills {os.environ.get('KILLS', '10')}", "tools:examples"),
    Job("long:renewal", (), WITH_IMAGES, CONTAINERS, apart=True, expand=tests("containers", only=[UPGRADE])),
    Job("long:by-hand", (), ["build"], DAEMONS, apart=True, expand=tests("cluster", only=[BY_HAND])),
    # Only the soak needs this tool. Under the name `tools:debian13`, every run of the manual would make it.
    replace(fetch("debian13", "scripts/tools pc debian13", "root", "e2fsprogs"), name="long:debian-image"),
    replace(
        scenes("long:debian13", f"debian13 {os.environ.get('SCENES', '')}", needs=["openssh-client", "pebble"]),
        after=["static", "long:debian-image"],
        env=STATIC,
    ),
    longer("mirrors", "mirrors", f"mirrors {os.environ.get('SCENES', '')}"),
    longer("old-volumes", "docker:kept", "kept upgrade"),
    longer("old-network", "network", "network upgrade"),
]

JOBS = [*BUILDS, *BASIC, SEEDS, *GATE, *EXTRA, *LONG]


def with_release(jobs: Sequence[Job]) -> list[Job]:
    """If a run builds the release, the jobs with `DEBUG` take it: it is what users get, and needs a third of the CPU time."""
    return [
        replace(job, after=[*job.after, "static"], env={**job.env, **STATIC}) if DEBUG.items() <= job.env.items() else job for job in jobs
    ]


def parts(*jobs: Job) -> list[str]:
    return list(dict.fromkeys(job.part for job in jobs))


GROUPS = {"basic": parts(*BASIC, SEEDS), "all": parts(*BASIC, *GATE), "extra": parts(*EXTRA)}
