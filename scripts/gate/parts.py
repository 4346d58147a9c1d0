"""The table of all that scripts/test can run. A job stands below those that it needs. tiers.py says which run when."""

from __future__ import annotations

import os
import platform
from collections.abc import Sequence
from dataclasses import replace
from itertools import product
from pathlib import Path
from shlex import quote

from e2e import E2E
from job import Job
from programs import TARGET, Expand, messages, scenarios, tests, units, whole

ARCH = platform.machine()
TOOLS = os.environ["DISCO_TOOLS"]
DEBUG = {"DISCO_BIN": os.path.abspath(os.environ.get("DISCO_BIN") or TARGET / "debug")}
# The `discod` of a release, and the `disco` of the debug build.
STATIC = {"DISCO_BIN": os.path.abspath(f"target/gate/{ARCH}")}
# Both programs of a release.
RELEASE = {"DISCO_BIN": os.path.abspath(f"target/static/{ARCH}")}
DIST = {"DISCO_DIST": str(TARGET / "test/dist")}
ARM64_DIST = {"DISCO_DIST": str(TARGET / "test/dist-arm64")}
BEFORE = {"DISCO_BEFORE": str(TARGET / "test/released")}
# A test in sample.txt kills a leader at a random moment. Only scripts/soak draws a new one in each run.
FIXED_SEED = {} if os.environ.get("DISCO_SOAK") else {"DISCO_SEED": os.environ.get("DISCO_SEED", "7")}

# These tests begin with the programs of a release, which DISCO_BEFORE names.
UPGRADE = "renewed::a_cluster_of_a_release_is_upgraded_and_no_request_fails"
UPGRADE_DEFAULTS = "renewed::an_upgrade_with_default_settings_fails_no_request"

DAEMONS = ["age", "bsdutils", "chromium", "chromium-driver", "curl", "groff-base", "iproute2", "man-db", "openssh-client", "openssl"]
DAEMONS += ["perl-base", "procps", "restic"]
WORLD = ["root", "busybox-static", "curl", "iproute2", "mount", "nftables", "openssl", "procps", "util-linux"]
CONTAINERS = [*WORLD, "docker-registry", "e2fsprogs", "iptables", "passwd", "pebble", "restic", "skopeo", "uidmap", "xfsprogs"]
IMAGES = ["tools:busybox", "tools:images", "tools:stacks"]
WITH_IMAGES = ["compile:containers", *IMAGES]
STATIC_NEEDS = ["binutils", "micromamba"]
ROOTLESS = ["iproute2", "procps", "subuids", "uidmap", "user-namespaces"]
DOCKER = ["docker.io", "iptables"]
PACKAGES = [*DOCKER, "man-db", "skopeo"]
SHIP = ["chromium", "chromium-driver", "docker-registry", "fcgiwrap", "git", "nginx-light", "openssh-client"]
SHIP_TOOLS = ["tools:images", "tools:builder", "tools:machines"]


def sample(program: str, *after: str, needs: Sequence[str] = ("iproute2", "procps")) -> Job:
    lines = Path(__file__).with_name("sample.txt").read_text().splitlines()
    names = [line.partition(":")[2] for line in lines if line.startswith(f"{program}:")]
    return Job(f"sample:{program}", (), [f"compile:{program}", *after], needs, apart=True, expand=tests(program, only=names))


def shell(script: str) -> list[str]:
    return ["bash", "-c", f". scripts/lib.sh; {script}"]


def cargo(name: str, script: str, *, after: Sequence[str] = ("build",), needs: Sequence[str] = ()) -> Job:
    """Always name the whole workspace: for a single package, cargo would build the dependencies again with other features."""
    return Job(name, shell(f"{script}; keep_crates debug"), after, needs, patient=True, lock="target/debug")


def build(name: str, arguments: str, *, after: Sequence[str] = ("build",)) -> Job:
    return cargo(name, f"debug_build {arguments} --message-format=json-render-diagnostics >{quote(str(messages(name)))}", after=after)


def cheap(*jobs: Job) -> list[Job]:
    return [replace(job, cheap=True) for job in jobs]


def histories(name: str, expand: Expand) -> Job:
    """One at a time: together, they would take as much CPU time as the optimized build, for which the scenes wait."""
    return Job(name, after=["build"], patient=True, lock="sim", expand=expand)



def fetch(name: str, script: str = "", *needs: str) -> Job:
    command = shell(script or f"scripts/tools {name}")
    return Job(f"tools:{name}", command, needs=["debian", "ca-certificates", *needs], patient=True, lock="tools")


def command_of(name: str, options: str, only: str) -> list[str]:
    return [E2E + name.partition(":")[0], *options.split(), *only.split()]


def scenes(name: str, options: str = "", *, only: str = "", after: Sequence[str] = (), needs: Sequence[str] = ()) -> Job:
    """A program in ctl/tests/e2e, which makes its own network. `only` has parts of the names of the scenes to run.

    The job's name is FOLDER/PROGRAM, or FOLDER/PROGRAM:VARIANT if the program has several jobs.
    """
    return Job(name, command_of(name, options, only), ["build", *after], [*WORLD, *needs], env=DEBUG, scenes=only.split())


BUILDS = [
    # All that `cargo test` builds. Each test program that the manifests leave out has a build of its own.
    *cheap(build("build", "--bins --examples --tests", after=())),
    *cheap(*(build(f"compile:{name}", f"--test {name}") for name in ("containers", "cluster", "node")), fetch("busybox")),
    *(build(f"compile:{name}", f"--test {name}") for name in ("root", "restic", "machines", "machine", "cloud", "chaos")),
    # With an optimized core, the simulator is three times as fast.
    build("compile:sim", "--test sim --config=profile.dev.package.disco-{core,model}.opt-level=1"),
    *cheap(fetch("node", "", "micromamba")),
    fetch("rust", "", "python3-venv", "micromamba"),
    Job("static:discod", ["scripts/static", ARCH, "--only-discod"], ["tools:rust"], STATIC_NEEDS, patient=True, lock="target/static"),
    Job(
        "static",
        shell(f'copy_stripped "$DISCO_BIN" {quote(str(TARGET / "debug/disco"))}'),
        ["build", "static:discod"],
        STATIC_NEEDS,
        patient=True,
        env=STATIC,
    ),
    Job("release:build", shell("build_release"), ["tools:rust"], STATIC_NEEDS, patient=True, lock="target/static"),
    # It uses the libraries that `build` has left in the cache.
    Job("released", shell('built=$(scripts/released); ln -sfn "$built" "$DISCO_BEFORE"'), ["build"], ["history"], patient=True, env=BEFORE),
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
    fetch("programs"),
    fetch("traefik", "", "micromamba"),
    fetch("visitors", "scripts/tools node visitors", "micromamba"),
    fetch("builder", f"scripts/tools ship builder-{ARCH}", "micromamba"),
    fetch("weed", "conda_tool weed seaweedfs", "micromamba"),
    fetch("docker"),
    fetch("manual"),
    fetch("examples"),
]

BASIC = cheap(
    Job("fmt", shell("cargo fmt --all --check || die 'run: cargo fmt --all'"), needs=["rustfmt"], patient=True),
    # The tests in `src/`.
    Job("unit", after=["build"], needs=["tzdata"], expand=units),
    # The rules for the source code, the crates and the dependencies.
    Job("house", after=["build"], expand=whole()),
    # The tests of the logic.
    Job("rules", after=["build"], patient=True, expand=whole()),
    # Amazon's examples of signatures.
    Job("vectors", after=["build"], expand=whole()),
    # The EC2 client against a hostile server, and memprof's verdicts on real processes.
    *(Job(name, after=["build"], expand=whole()) for name in ("hostile", "verdict")),
    # The simulator's scripted scenarios.
    Job("plays", after=["build"], patient=True, expand=whole("--play", "all", program="sim")),
    Job("plays:devices", after=["build"], patient=True, expand=whole("--devices", "12", program="sim")),
    # The tests of this folder.
    Job("scheduler", ["python3", "-m", "unittest", "discover", "-s", "tests", "-t", "."], folder="scripts/gate"),
    sample("node"),
    replace(sample("cluster"), env=FIXED_SEED),
    sample("containers", "tools:busybox", needs=ROOTLESS),
)
# Each seed that has ever failed, and 40 others. `sim:histories` has these too. The test is found by its name, as nextest does it.
SEEDS = histories("seeds", tests("sim", only=["histories"]))

CLIPPY = "cargo clippy --workspace --locked --keep-going"
CHECKS = cheap(
    # Checks Python and shell scripts, except the older ones in scripts/lint/older.txt, and the workflows.
    Job("lint:scripts", ["scripts/lint/run"], needs=["git", "python3-venv", "shellcheck"], patient=True),
    # Checks the manual's examples against disco.d.ts, and lints the JavaScript inside the programs.
    Job("lint:javascript", ["scripts/lint/javascript"], after=["tools:node"], patient=True),
    Job("lint:workflow", shell("conda_tool actionlint; actionlint .github/workflows/*.yml"), needs=["micromamba"], patient=True),
    # The advisories need the internet, so only the workflow checks them.
    Job("lint:deny", shell("conda_tool cargo-deny; cargo-deny --locked check bans licenses sources"), needs=["micromamba"], patient=True),
    # `--all-targets` lacks the test programs that the manifests leave out.
    cargo("clippy:all-targets", f"{CLIPPY} --all-targets -- -D warnings", needs=["clippy"]),
    cargo("clippy:tests", f"{CLIPPY} --test '*' -- -D warnings", needs=["clippy"]),
    cargo("doc", "RUSTDOCFLAGS='-D warnings' cargo doc --workspace --no-deps --locked; cargo test --workspace --locked --doc"),
    # Compares the pages of commands, settings and limits with the tables in the code.
    Job("references", ["scripts/references"], ["build"], ["groff-base"]),
    # The gRPC client and server, with real sockets.
    Job("wire", after=["build"], needs=["iproute2"], apart=True, expand=tests()),
)

# The comparisons with Docker that the gate runs: what happens to data, and what a container may reach.
DATA_AND_ACCESS = "data- rights- secret- user- folder-owners net-internal net-separate net-mode-none port-at-"
DATA_AND_ACCESS += " mount-proc mount-read-only mount-dev env-no-other"
DATA_AND_ACCESS += " folder-shared folder-written-back edit-rename-a-service mount-of-a-missing-disk"

FULL = [
    # A mutant is a deliberate bug. The simulator must find each mutant, and must find no bug in the unchanged code.
    # The time limit for a mutant is long, because the job may get little CPU time.
    # `--mix` takes the faults of a mutant without its bug: here, those of mirrored volumes, everyday commands, two appliers, absences.
    Job("sim:histories", after=["compile:sim"], patient=True, expand=whole("--seeds", "1000")),
    histories("sim:mirrors", whole("--mix", "writer-does-not-freeze", "--seeds", "20")),
    histories("sim:everyday", whole("--mix", "refused-halfway", "--seeds", "8")),
    histories("sim:team", whole("--mix", "plan-without-base", "--seeds", "8")),
    histories("sim:absences", whole("--mix", "absence-fails-version", "--seeds", "4")),
    # Updates of devices whose links and power fail.
    histories("sim:turns", whole("--mix", "turn-without-way-back", "--seeds", "20")),
    Job("sim:outages", after=["compile:sim"], patient=True, expand=whole("--mix", "turn-without-way-back", "--seeds", "1000")),
    Job("sim:devices", after=["compile:sim"], patient=True, expand=whole("--devices", "1000")),
    Job("sim:losses", after=["compile:sim"], patient=True, expand=whole("--mix", "forecast-trusts-options", "--seeds", "1000")),
    Job("sim:mutants", after=["compile:sim"], patient=True, expand=whole("--mutants", "--budget", "3000")),
    # Real daemons and clusters whose processes are killed, and whose services are declared, moved, replaced and rolled back.
    Job(
        "node",
        after=["compile:node", "tools:busybox", "tools:clouds", "tools:crates", "tools:node"],
        needs=[*DAEMONS, "root", "e2fsprogs", "mount", "nftables", "wget"],
        apart=True,
        expand=tests(),
    ),
    Job("cluster", after=["compile:cluster"], needs=DAEMONS, apart=True, env=DEBUG, expand=tests()),
    # Backups, with restic as the referee.
    Job("restic", after=["compile:restic"], needs=["root", "iproute2", "restic"], apart=True, expand=tests()),
    # Images, containers, volumes, stacks, and certificates from pebble. Some tests create a user, who runs containers without root.
    Job("root", after=["compile:root", *IMAGES], needs=CONTAINERS, apart=True, expand=tests()),
    Job(
        "containers",
        after=[*WITH_IMAGES, "tools:clouds"],
        needs=CONTAINERS,
        apart=True,
        env=DEBUG,
        expand=tests(without=[UPGRADE, UPGRADE_DEFAULTS]),
    ),
    # Upgrades a cluster of the newest release, with containers, a volume, its copies and a public site, while clients call it.
    Job("upgrade", (), [*WITH_IMAGES, "released"], CONTAINERS, apart=True, env=BEFORE | DEBUG, expand=tests("containers", only=[UPGRADE])),
    # The same with default settings, between two copies of this release's optimized `discod`.
    Job(
        "upgrade-defaults",
        after=[*WITH_IMAGES, "static"],
        needs=CONTAINERS,
        apart=True,
        env=STATIC | {"DISCO_BEFORE": STATIC["DISCO_BIN"]},
        expand=tests("containers", only=[UPGRADE_DEFAULTS]),
    ),
    # The EC2 client against moto, behind a proxy that injects faults, and compared with boto3. These tests share one test cloud.
    Job("cloud", after=["compile:cloud", "tools:clouds"], needs=["iproute2"], apart=True, expand=whole("--nocapture")),
    # Cuts, pauses and kills five real daemons while clients write.
    *(
        Job(f"chaos:{name}", after=["compile:chaos"], needs=["root", "iproute2", "iptables"], env=DEBUG, expand=whole(*arguments.split()))
        for name, arguments in (("five-managers", "--rounds 2"), ("three-managers", "--managers 3 --rounds 1"))
    ),
    # Small Compose files, compared with the recorded answers of Docker.
    scenes("compose/parity:one-node", "--nodes 1 --own-machine"),
    scenes("compose/parity:data-and-access", "--nodes 1 --own-machine", only=DATA_AND_ACCESS),
    scenes("compose/parity:three-nodes", "--nodes 3"),
    scenes("compose/parity:without-root", "--without-root --own-machine", needs=["uidmap"]),
    scenes(
        "compose/parity:without-root-three-nodes",
        "--without-root --nodes 3",
        only="name-in-dns net- port-published edit-add",
        needs=["uidmap"],
    ),
    scenes("compose/kept", needs=["restic"]),
    scenes("compose/shared-folders"),
    # An ordinary user's `disco up`: a web app with PostgreSQL, her own files, backups, and killed processes.
    scenes("compose/rootless", after=["tools:images", "tools:builder"], needs=["uidmap"]),
    replace(scenes("compose/rootless:memory", only="memory", after=["static"], needs=["uidmap"]), env=STATIC),
    replace(scenes("compose/rootless:upgrade", only="upgrade", after=["released"], needs=["uidmap"]), env=DEBUG | BEFORE),
    # Redis Sentinel, etcd and nginx across three nodes; links, their limits and public ports while processes are killed.
    scenes("network/network", after=["tools:network"]),
    # Visits public services with curl, h2load, grpcurl, Socket.IO and Chromium, also through HAProxy and nginx.
    scenes("network/visitors", after=["tools:visitors"], needs=["chromium", "haproxy", "nghttp2-client", "nginx-light"]),
    # Follows the README's example: WordPress must keep its posts and pictures through crashes, an update and killed nodes.
    scenes("compose/wordpress", after=["tools:wordpress"]),
    # Mounted disks and missing files of the node, whiteouts in a backup, Windows line ends, and `exec -d`.
    scenes("compose/node-files"),
    # PostgreSQL and MariaDB import a slow dump through a rollback, the deadline, failing checks and a restart of the daemon.
    scenes("data/first-import", after=["tools:images", "tools:wordpress"]),
    # Eight real programs do their jobs for a neighbouring container, and again after a restart and after a restore.
    scenes("compose/real-programs", after=["tools:images", "tools:wordpress", "tools:programs"]),
    # Builds on nodes, deploys from real git servers, and migrates, while a visitor counts failed requests.
    scenes("projects/ship", after=SHIP_TOOLS, needs=SHIP),
    # One of these scenes on a single node: a push, a build, a migration and the new page.
    scenes("projects/ship:deploy", "--nodes 1", only="the_guestbook", after=SHIP_TOOLS, needs=SHIP),
    # Server and laptop are wiped, and one restore brings all back from a real S3 server or a second disk.
    *(
        scenes(
            f"data/total-loss:{way}-{place}",
            f"{way} {place}",
            after=[*SHIP_TOOLS, "tools:weed"],
            needs=[*SHIP, "e2fsprogs", "uidmap"],
        )
        for way, place in [*product(("up", "folder", "git"), ("s3", "disk")), ("up-without-root", "disk")]
    ),
    # SSH logins, the tunnel to a closed port, and a system container.
    scenes("machines/own-servers", after=["tools:machines"], needs=["nftables", "openssh-client"]),
    # The round trips of everyday commands to a distant server.
    scenes("machines/round-trips", after=["tools:machines"], needs=["nftables", "openssh-client"]),
    # Follows the guides of the manual, and checks the links of all pages.
    scenes("manual/two-commands", after=SHIP_TOOLS, needs=[*SHIP, "curl", "pebble"]),
    scenes("manual/fleet", after=["tools:images", "tools:machines"], needs=SHIP),
    scenes("network/device-port", needs=["busybox-static", "e2fsprogs", "nftables", "openssl"]),
    scenes("manual/examples:guides", only="docs/guides/", after=[*SHIP_TOOLS, "tools:clouds"], needs=SHIP),
    scenes("manual/examples:guides-as-ci", "--as-ci", after=[*SHIP_TOOLS, "tools:clouds"], needs=SHIP),
    # Nodes under Docker and beside it, load, lent machines, log shipping, sockets, and the commands of Compose.
    scenes("machines/node-image", needs=DOCKER),
    scenes("docker/beside", needs=[*DOCKER, "protobuf-compiler", "python3-grpcio", "python3-protobuf"]),
    scenes("docker/from-docker", after=["tools:images", "tools:machines", "tools:docker"], needs=DOCKER),
    scenes("machines/load", needs=["wrk"]),
    replace(scenes("machines/share"), apart=True),
    scenes("projects/scripting", needs=["rsyslog", "rsyslog-gnutls"]),
    scenes("projects/sockets", after=["tools:visitors"]),
    # The page of `disco ui` in Chromium, while nodes fall silent and services crash.
    scenes("watch/dashboard", needs=["chromium", "chromium-driver", "pebble", "tzdata"]),
    scenes("compose/habits"),
    scenes("compose/colleagues"),
    scenes("compose/screens"),
    *(
        scenes(
            f"compose/ordinary-user:{name}",
            f"{E2E}compose/histories/{name}.txt",
            after=["tools:machines"],
            needs=["bsdutils", "git", "openssh-client"],
        )
        for name in ("short", "sixty-steps", "forty-steps")
    ),
    scenes("data/files"),
    scenes("data/checkouts"),
    scenes("compose/folders", after=["tools:traefik"], needs=["docker.io", "uidmap"]),
    scenes("compose/images", after=["tools:docker"], needs=DOCKER),
    scenes("docker/docker-api", after=["tools:manual"]),
    # A drill beside production, a restore that lacks things, and a revoked certificate.
    scenes("data/restoring", after=["tools:clouds"]),
    # Moves the date by 14 months: backups are thinned and expire, and certificates and logins are renewed.
    scenes("data/years", needs=["pebble", "restic"]),
    # A single server's disk fills up: caches and old versions yield, and backups only where that helps.
    scenes("data/full-disk", needs=["e2fsprogs"]),
    # Full and broken disks, hung processes, reboots and losses on small servers, while a witness calls the site and reads the status.
    scenes("faults/trouble", needs=["e2fsprogs", "restic", "xfsprogs"]),
    # Three such servers with disk pauses and thin, lossy lines go through deploys and backups for ten minutes.
    scenes("faults/slow-servers", needs=["e2fsprogs"]),
    # Harmless events that resemble the trigger of an automatic action, with PostgreSQL and Redis.
    scenes("faults/controls", after=["tools:images"], needs=["e2fsprogs"]),
    # Who reaches which port of such servers, beside their firewalls and programs, and what tasks learn of their visitors.
    scenes("network/edge", needs=["e2fsprogs", "nftables"]),
    scenes("network/protection", needs=["e2fsprogs", "nftables"]),
    # Backups, pulls, pushes and upgrades over thin, distant and metered links.
    scenes("network/transfers", needs=["binutils", "e2fsprogs", "openssl"]),
    # Each of three such servers reboots for three minutes while a client writes to a stack with `on_loss`.
    scenes("data/reboots", after=["tools:images"], needs=["e2fsprogs"]),
    # Only the server with the data reboots, for 40 s.
    scenes("data/reboots:short", "--short", only="plain", after=["tools:images"], needs=["e2fsprogs"]),
    # Slow starts, failed versions and wrong secrets on such servers, while visitors keep calling.
    scenes("data/three-servers", after=["tools:images"], needs=["e2fsprogs"]),
    scenes("faults/updates", needs=["e2fsprogs"]),
    # POST requests to three such servers, one behind a slow link, while tasks are replaced.
    scenes("faults/drains", needs=["e2fsprogs"]),
    # Random edits, commands and boots on such servers, after which each task must find the markers in its volumes and folders.
    scenes("faults/random-data", "--seed 14 --histories 6 --together 3", needs=["e2fsprogs"]),
    # The owner, a colleague and CI deploy random edits, and production must differ only by each edit.
    scenes("faults/random-edits", "--seed 1 --histories 6", needs=["e2fsprogs", "git"]),
    # Installs nodes over SSH, then disconnects, repairs and removes them. Creates clusters in the test clouds, and kills processes along
    # the way. The machines are made of namespaces and have sshd, sudo and a service manager.
    Job(
        "machines",
        after=["compile:machines", "static", "tools:busybox", "tools:clouds", "tools:images", "tools:machines"],
        needs=[*CONTAINERS, "openssh-client"],
        apart=True,
        env=STATIC,
        expand=tests(),
    ),
    # What needs real systemd or control group controllers, in an emulated machine that has them.
    Job(
        "machine",
        after=["compile:machine", "static", "tools:pc"],
        needs=["e2fsprogs", "iproute2", "passwd", "systemd", "util-linux"],
        slow=True,
        env=STATIC,
        expand=whole(),
    ),
    # PostgreSQL on a mirrored volume of two emulated machines must keep all transactions when the writer's machine is killed.
    replace(
        scenes("data/mirrors", only="writer_killed", after=["static", "tools:pc", "tools:server", "tools:images"], needs=["e2fsprogs"]),
        env=STATIC,
    ),
    # Under the name `tools:debian13`, every run of the manual would make this tool.
    replace(fetch("debian13", "scripts/tools pc debian13", "root", "e2fsprogs"), name="small:debian-image"),
    # An emulated server of 512 MB runs out of memory in many ways, beside PostgreSQL and a second site.
    replace(
        scenes("faults/small-server", needs=["openssh-client"]),
        after=["static", "small:debian-image", "tools:images", "tools:builder"],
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
    Job("memprof:everyday", [*MEMPROF, "everyday"], ["build", "static"], WORLD, apart=True),
    Job("memprof:commands", [*MEMPROF, "commands"], ["build", "static"], WORLD, apart=True),
    Job(
        "memprof:containers",
        [*MEMPROF, "containers"],
        ["build", "static", "tools:images"],
        WORLD,
        apart=True,
        env={"DISCO_IMAGE": f"{TOOLS}/images/page.tar"},
    ),
    # The memory of the `disco` of a release.
    Job(
        "release:memory",
        [MEMPROF[0], "--bin-dir", RELEASE["DISCO_BIN"], "--scenario", "executor"],
        ["build", "release:build"],
        ["iproute2"],
        apart=True,
    ),
    # Packs a release. The archive and the Debian package must each bootstrap a cluster outside this clone.
    Job(
        "packages:pack",
        shell(f'rm -rf "$DISCO_DIST"; DISCO_PROGRAMS=target/static scripts/release {ARCH}'),
        ["release:build", "tools:builder"],
        patient=True,
        env=DIST,
    ),
    Job("packages:install", ["ctl/tests/packages", DIST["DISCO_DIST"]], ["packages:pack"], [*WORLD, *PACKAGES], apart=True),
    # The archive deploys a stack to a server over SSH.
    replace(scenes("machines/smoke", needs=SHIP), after=["packages:pack", "tools:machines"], env=DIST),
    # The README's `scripts/up` and `scripts/down`, in this clone.
    Job("up", ["ctl/tests/up"], ["static", "tools:images"], [*ROOTLESS, "passwd", "util-linux"], apart=True, env=STATIC),
]

EXTRA = [
    # Follows the tutorial from the Debian package, and runs the other examples in the docs.
    *(
        replace(
            scenes(f"manual/{name}", needs=[*CONTAINERS, *DAEMONS, *DOCKER, *SHIP]),
            after=["build", "packages:pack", *(job.name for job in BUILDS if job.part == "tools" and job.name != "tools:examples")],
            env=RELEASE | DIST,
        )
        for name in ("tutorial", "examples")
    ),
    # The release for arm64, and the memory of a node there in a few typical states, in a virtual machine.
    Job("arm64:build", ["scripts/static", "aarch64", "--memprof"], ["tools:rust"], ["binutils"], patient=True, lock="target/static"),
    Job(
        "arm64:memory",
        ["scripts/measuring/footprint", "idle", "tasks", "script"],
        ["arm64:build"],
        patient=True,
        env={"DISCO_NO_BUILD": "1"},
    ),
    # The smoke test of a package, from this machine to an emulated arm64 server.
    replace(fetch("arm64-server", "scripts/tools vm arm64-server builder-aarch64"), name="arm64:tools"),
    Job(
        "arm64:pack",
        shell('rm -rf "$DISCO_DIST"; DISCO_PROGRAMS=target/static DISCO_BUILDERS=aarch64 scripts/release x86_64 aarch64'),
        ["release:build", "arm64:build", "arm64:tools"],
        patient=True,
        env=ARM64_DIST,
    ),
    replace(
        scenes("machines/smoke:arm64", "--arm64", needs=[*SHIP, "e2fsprogs"]),
        after=["arm64:pack", "tools:machines"],
        slow=True,
        env=ARM64_DIST,
    ),
    # Checks that `disco` compiles for macOS.
    Job("macos", ["scripts/static", "--check", "macos-aarch64"], ["tools:rust"], patient=True, lock="target/static"),
]


def longer(name: str, options: str = "", *, only: str = "", like: str = "", after: Sequence[str] = ()) -> Job:
    """A program in ctl/tests/e2e with the needs of a job of `FULL`: the one named `like`, or else the one with the program's name."""
    job = next(job for job in FULL if job.name == (like or name.partition(":")[0]))
    return replace(job, name=name, command=command_of(name, options, only), scenes=only.split(), after=[*job.after, *after])


# scripts/soak runs these.
LONG = [
    longer("network/network:long", only="half_close full_table runner_is_replaced"),
    longer("network/visitors:long", only="a_minute"),
    longer("projects/ship:long", "--soak"),
    # These two measure `disco` too, which runs on the node.
    replace(longer("projects/ship:repositories", "--nodes 1", only="ten_repositories", after=["release:build"]), env=RELEASE),
    replace(longer("projects/ship:previews", "--nodes 1", only="twenty_sleeping", after=["release:build"]), env=RELEASE),
    longer("data/first-import:twenty", only="twenty_first_deploys"),
    replace(longer("faults/trouble:year", only="year", after=["static"]), patient=True),
    replace(fetch("django", "scripts/tools django"), name="long:django-image"),
    replace(longer("faults/updates:real", only="real", after=["tools:images", "tools:node", "long:django-image"]), patient=True),
    replace(longer("faults/random-user", f"--histories {os.environ.get('SEEDS', '60')}", like="faults/updates"), patient=True),
    replace(longer("faults/random-user:servers", "--form servers --histories 24", like="faults/updates"), patient=True),
    replace(longer("faults/random-data:long", f"--histories {os.environ.get('SEEDS', '200')}", after=["static"]), env=STATIC, patient=True),
    replace(
        longer("faults/random-edits:long", f"--histories {os.environ.get('SEEDS', '200')}", after=["static"]), env=STATIC, patient=True
    ),
    replace(longer("docker/docker-user", like="docker/from-docker"), patient=True),
    longer("machines/node-image:long", "--soak"),
    longer("projects/workloads", f"--kills {os.environ.get('KILLS', '10')}", like="compose/parity:one-node", after=["tools:examples"]),
    replace(
        scenes("machines/debian13", only=os.environ.get("SCENES", ""), needs=["openssh-client", "pebble"]),
        after=["static", "small:debian-image"],
        env=STATIC,
    ),
    longer("data/mirrors:long", only=os.environ.get("SCENES", "")),
    longer("data/mirrors:resyncs", only="module_fails off_in_step" + " off_in_resync off_after_resync" * 5),
    # These begin with the release that DISCO_BEFORE names.
    longer("data/mirrors:old", only="upgraded"),
    longer("data/mirrors:old-killed", only="upgraded_and_killed"),
    longer("compose/kept:old", only="upgrade"),
    longer("compose/rootless:old", only="upgrade"),
]


def measurement(name: str, *after: str, needs: Sequence[str]) -> Job:
    """Measures the programs of a release. The figures are in the job's log."""
    return replace(scenes(name, needs=needs), after=["release:build", *after], env=RELEASE, slow=True, lock="bench")


# These are in no tier. scripts/bench, scripts/measuring/compare and ctl/tests/packages start most of them too.
BY_NAME = [
    Job("many-services", [*MEMPROF, "many-services"], ["build", "static"], WORLD, apart=True),
    measurement("bench/speed", needs=[*DOCKER, "iperf3", "sockperf"]),
    measurement("bench/ingress-speed", "tools:network", needs=["caddy", "haproxy", "nghttp2-client", "nginx-light"]),
    measurement("bench/devices", needs=["e2fsprogs", "nftables"]),
    measurement("bench/round-trips", "tools:machines", "tools:docker", needs=[*DOCKER, "nftables", "openssh-client"]),
    Job("bench:memprof", shell("build_memprof"), patient=True),
    measurement("bench/site-memory", "bench:memprof", needs=[*DOCKER, "caddy"]),
    measurement("bench/server-work", "tools:machines", needs=["openssh-client"]),
    measurement("bench/server-memory", "small:debian-image", needs=["openssh-client"]),
    Job("machines/plain-image", [f"{E2E}machines/plain-image", DIST["DISCO_DIST"]], ["packages:pack"], [*WORLD, *DOCKER]),
]

JOBS = [*BUILDS, *BASIC, SEEDS, *CHECKS, *FULL, *EXTRA, *LONG, *BY_NAME]


# The builds that the scenes take if a run has one of them, the best first. Users get these programs, and they need a third of the CPU time.
OPTIMIZED = {"release:build": RELEASE, "static": STATIC}


def with_programs(jobs: Sequence[Job], build: str) -> list[Job]:
    """Gives the scenes the programs of this build."""

    def is_scene(job: Job) -> bool:
        return job.name != "static" and job.env.get("DISCO_BIN") in (DEBUG["DISCO_BIN"], STATIC["DISCO_BIN"])

    return [replace(job, after=[*job.after, build], env={**job.env, **OPTIMIZED[build]}) if is_scene(job) else job for job in jobs]
