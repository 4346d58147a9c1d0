"""Which tests run when. Each tier is a list of words as on the command line: PART, or PART:TEXT for some of its tests."""

from __future__ import annotations

from e2e import is_program
from job import Job
from parts import BASIC, CHECKS, EXTRA, FULL, SEEDS


def parts(*jobs: Job) -> list[str]:
    """The words that select these jobs. The jobs of a program in ctl/tests/e2e may be in different tiers, so each is named."""
    return list(dict.fromkeys(job.name if is_program(job) else job.part for job in jobs))


def variants(*programs: str) -> list[str]:
    """The jobs that these programs have in `full`."""
    return [job.name for job in FULL if job.part in programs]


# What CI runs for each change. On two slow cores it must end within 50 minutes, and within 70 with an empty cache.
GATE = [
    *parts(*BASIC, SEEDS, *CHECKS),
    "sim:mirrors",
    "sim:everyday",
    "sim:team",
    # These need no release, so they use the second core while the first one links `discod`.
    "node",
    "root",
    # Memory at rest, in a bootstrap (`idle`) and in a deploy.
    "memprof:idle",
    "memprof:tasks",
    "memprof:script",
    "memprof:containers",
    "memprof:deploys",
    "memprof:everyday",
    # Earlier releases.
    "containers:stored::",
    "upgrade",
    # AWS, and hosts over SSH.
    "machines:on_aws::a_cluster_is_created_repaired_scaled_down_and_deleted",
    "machines:hosts::three_machines_become_a_cluster",
    # Containers, and the everyday commands.
    "compose/parity:one-node",
    "compose/habits",
    "compose/ordinary-user:short",
    *variants("compose/rootless"),
    # HTTPS.
    "containers:https::",
    # Backups, and the restore of a volume and of a cluster.
    "containers:copied::bucket::",
    "containers:copied::restored::",
    # Deploy from git.
    "projects/ship:deploy",
]

TIERS = {
    "basic": parts(*BASIC, SEEDS),
    "gate": GATE,
    "full": parts(*BASIC, *CHECKS, *FULL),
    "extra": ["release", *parts(*EXTRA)],
}
TIERS["all"] = TIERS["full"]

# `full` and `extra`, divided among the jobs of .github/workflows/full.yml. Parts that need the same builds and tools share a shard.
SHARDS = {
    "logic": [*parts(*BASIC, *CHECKS), "sim", "macos"],
    "daemons": ["node", "cluster", "restic", "root", "containers", "upgrade", "older", "cloud", "chaos", "machines", "memprof", "up"],
    "emulated": ["machine", "data/mirrors", "small", "faults/small-server"],
    "deploys": ["static", *variants("projects/ship", "data/total-loss"), "manual/two-commands", "manual/examples:guides"],
    "packages": ["release", "packages", "machines/smoke", "manual/tutorial", "manual/examples"],
    "arm64": ["arm64", "machines/smoke:arm64"],
}
# The last shard takes all other parts, so a new part cannot be forgotten.
SHARDS["scenes"] = [part for part in parts(*FULL, *EXTRA) if not any(part in shard for shard in SHARDS.values())]
TIERS |= {f"shard-{name}": shard for name, shard in SHARDS.items()}
