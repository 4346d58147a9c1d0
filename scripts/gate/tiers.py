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


def without(part: str, *texts: str) -> str:
    """The word for all tests of a part except those whose names contain one of the texts. So a new test is included."""
    return f"{part}:!{','.join(texts)}"


# What CI runs for each change. On two slow cores it must end within 50 minutes, and within 70 with an empty cache.
GATE = [
    *parts(*BASIC, SEEDS, *CHECKS),
    "sim:mirrors",
    "sim:everyday",
    "sim:team",
    "sim:turns",
    # These need no release, so they use the second core while the first one links `discod`.
    # Their slowest tests are left to `full`, unless they are about access control, upgrades, memory or data.
    without(
        "node",
        "providers::aws::resources_that_aws_does_not_know_yet",
        "providers::aws::the_aws_provider_passes",
        "providers::hetzner::dns_records_are_set",
        "providers::hetzner::the_script_for_hetzner_gives",
        "reach::a_leader_with_a_wrong_address",
        "reach::a_manager_that_can_no_longer_be_called",
        "cluster_script::projects::a_script_that_loops",
        "membership::below_the_minimum",
    ),
    without(
        "root",
        "certificates::faults::only_a_refusal_ends_an_order",
        "certificates::fifteen_orders",
        "containers::runners::runners_killed_during_many_starts",
    ),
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
    "cluster:upgrade::a_node_returns",
    # AWS.
    "machines:on_aws::a_cluster_is_created_repaired_scaled_down_and_deleted",
    # The user's own servers. This also covers changed host keys, the modes of secret files, and `destroy` from another project.
    "machines:hosts::three_machines_become_a_cluster",
    # Containers, and the everyday commands.
    "compose/parity:data-and-access",
    "compose/habits",
    *variants("compose/rootless"),
    # HTTPS.
    "containers:https::",
    # Backups, and the restore of a volume and of a cluster.
    "containers:copied::bucket::",
    "containers:copied::restored::",
    "containers:copied::killed::",
    "containers:copied::damage::",
    "containers:copied::property::",
    "containers:copied::stranded::",
    # The same after the loss of server and laptop. This also installs over SSH, and builds an image.
    "data/total-loss:folder-s3",
    # Failover: a lost node, a killed leader, and a planned reboot.
    "containers:copied::lost::",
    "containers:copied::a_service_goes_on",
    "cluster:faults::no_acknowledged",
    "data/reboots:short",
    # Automatic actions must not stop or delete anything after harmless events.
    "faults/controls",
    # No task may start on the wrong data.
    "faults/random-data",
    # A deploy changes only what somebody has edited.
    "faults/random-edits",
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
    "daemons": ["node", "cluster", "restic", "root", "containers", "upgrade", "cloud", "chaos", "machines", "memprof", "up"],
    "emulated": ["machine", "data/mirrors", "small", "faults/small-server"],
    "deploys": ["static", *variants("projects/ship", "data/total-loss"), "manual/two-commands", "manual/examples:guides"],
    "packages": ["release", "packages", "machines/smoke", "manual/tutorial", "manual/examples"],
    "arm64": ["arm64", "machines/smoke:arm64"],
}
# The last shard takes all other parts, so a new part cannot be forgotten.
SHARDS["scenes"] = [part for part in parts(*FULL, *EXTRA) if not any(part in shard for shard in SHARDS.values())]
TIERS |= {f"shard-{name}": shard for name, shard in SHARDS.items()}
