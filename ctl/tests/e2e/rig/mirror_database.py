"""PostgreSQL for emulated machines, and a witness that writes to it with pgbench.

All that need not be emulated runs on this machine, in the files of the image from `scripts/tools images`: initdb and the clients.
"""

from __future__ import annotations

import hashlib
import json
import re
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from rig.box import tar
from rig.mirror_machines import Machine
from rig.scene import same
from rig.sites import TOOLS
from rig.witness import Witness
from rig.world import Failed, run

BIN, USER = "/usr/lib/postgresql/15/bin", "999:999"
# With these, the database fits into a small volume.
SETTINGS = {"max_wal_size": "8MB", "min_wal_size": "2MB", "shared_buffers": "16MB", "max_connections": "20", "jit": "off"}
SETTINGS |= {"listen_addresses": "*", "unix_socket_directories": "", "timezone": "GMT", "log_timezone": "GMT", "log_checkpoints": "off"}
TABLES = """create extension amcheck
create table accounts as select id, 0::bigint as balance, repeat('x', 100) as filler from generate_series(1, 10000) as id
alter table accounts add primary key (id)
create table ledger (id bigint primary key, delta int)
update pg_database set datistemplate = false
drop database template0
drop database template1
"""
# pgbench prints the id only after PostgreSQL has acknowledged the commit.
TRANSACTION = r"""\set id random(1, 4000000000000000000)
\set account random(1, 10000)
\set delta random(1, 5000)
begin;
update accounts set balance = balance + :delta where id = :account;
insert into ledger values (:id, :delta);
commit;
\shell echo acknowledged :id
"""
# A client waits for a frozen server, but not for a machine that is off.
PATIENT = "user=postgres sslmode=disable gssencmode=disable tcp_user_timeout=8000 keepalives_idle=2 keepalives_interval=2"


class Postgres:
    """Makes `data`, a folder for a volume, and `image`, which has only the server's files, because the machines must hash and unpack it."""

    def __init__(self, folder: Path) -> None:
        self.root, self.data, self.image = folder / "postgres", folder / "postgres/data", folder / "project/postgres.tar"
        (self.data / "pg").mkdir(parents=True)
        run("sh", "-ec", f'tar -xOf "$1" layer.tar | tar -x; chown {USER} data/pg', "-", TOOLS / "images/postgres.tar", cwd=self.root)
        run("mknod", "-m", "666", self.root / "dev/null", "c", "1", "3")
        (self.root / "dev/shm").mkdir()
        (self.root / "transaction").write_text(TRANSACTION)
        run(*self.command("initdb", "/data/pg", "--locale=C", "--wal-segsize=1", "--data-checksums", "--no-sync"))
        (self.data / "pg/postgresql.auto.conf").write_text("".join(f"{name} = '{value}'\n" for name, value in SETTINGS.items()))
        (self.data / "pg/pg_hba.conf").write_text("host all all all trust\n")
        run(*self.command("postgres", "--single", "-F", "-D", "/data/pg", "-c", "exit_on_error=on", "postgres"), stdin=TABLES.encode())
        # ICU's tables would be almost half of the image, and only initdb reads them.
        tables = next(self.root.glob("usr/lib/*/libicudata.so.*")).resolve()
        run("cc", "-shared", "-nostdlib", "-xc", "-", "-o", tables, stdin=f"char icudt{tables.name.split('.')[2]}_dat[64];".encode())
        libraries = re.findall(r"(/\S+) \(0x", run("chroot", self.root, "/lib64/ld-linux-x86-64.so.2", "--list", f"{BIN}/postgres"))
        own = [f"{BIN}/postgres", "/usr/lib/postgresql/15/lib/amcheck.so", "/usr/share/postgresql/15/timezonesets/Default", "/etc/passwd"]
        run("chroot", self.root, "/bin/tar", "-chf", "/layer.tar", *libraries, *own)
        layer = (self.root / "layer.tar").read_bytes()
        config = {
            "architecture": "amd64",
            "os": "linux",
            "config": {"Cmd": [f"{BIN}/postgres", "-D", "/data/pg"], "User": USER, "StopSignal": "SIGINT"},
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
        }
        manifest = [{"Config": "config.json", "RepoTags": ["postgres:latest"], "Layers": ["layer.tar"]}]
        parts = {"manifest.json": json.dumps(manifest).encode(), "config.json": json.dumps(config).encode(), "layer.tar": layer}
        self.image.write_bytes(tar({name: (0o644, 0, data) for name, data in parts.items()}, {}))

    def command(self, program: str, *arguments: str) -> list[str | Path]:
        return ["env", "LC_ALL=C", "chroot", f"--userspec={USER}", self.root, f"{BIN}/{program}", *arguments]

    def ask(self, machine: Machine, program: str, *arguments: str) -> str:
        return run(*self.command(program, *arguments, f"host={machine.address} dbname=postgres {PATIENT}"))


class Bench(Witness):
    """Has a pgbench for each machine, so that a deposed writer is asked, too. Fails the `with` block if the status has no problem

    - while no transaction succeeds for `limit` seconds,
    - or while transactions succeed on a machine whose kernel has had no mirror for a third of that time.
    """

    def __init__(self, postgres: Postgres, machines: Sequence[Machine], problems: Callable[[], set[str]]) -> None:
        super().__init__(list, problems)
        self.postgres, self.is_mirrored = postgres, True
        # When each transaction was acknowledged, and by whom.
        self.commits: list[tuple[float, Machine]] = []
        # When the last status without a problem was asked for. One that takes long to fail must not count as clean meanwhile.
        self.clean_at = 0.0
        self.clients: dict[Machine, subprocess.Popen[str]] = {}
        self.threads += [threading.Thread(target=self.repeat, args=(lambda one=one: self.write(one), 1.0)) for one in machines]
        self.threads.append(threading.Thread(target=self.end_clients))

    def write(self, machine: Machine) -> None:
        if not machine.is_on():
            return
        options = ["-n", "-M", "prepared", "-c", "2", "-R", "10", "-L", "1000", "-T", "1000000", "-f", "/transaction"]
        command = self.postgres.command("pgbench", *options, f"host={machine.address} dbname=postgres {PATIENT}")
        with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as client:
            self.clients[machine] = client
            if self.is_over.is_set():
                client.kill()
            for line in client.stdout or ():
                if line.startswith("acknowledged "):
                    self.acknowledged.add(int(line.split()[1]))
                    self.commits.append((time.monotonic(), machine))

    def end_clients(self) -> None:
        self.is_over.wait()
        for client in list(self.clients.values()):
            client.kill()

    def visit(self) -> None:
        if not self.commits:
            return
        last, writer = self.commits[-1]
        if self.clean_at - max(last, self.warned_at) > self.limit:
            self.findings.append(f"no transaction has succeeded for {self.limit:.0f} s, and the status had no problem")
        alone = writer.alone_since
        if self.is_mirrored and alone and min(last, self.clean_at) - max(alone, self.warned_at) > self.limit / 3:
            self.findings.append(f"{writer.name} has acknowledged transactions without a mirror, and the status had no problem")

    def read_status(self) -> None:
        asked = time.monotonic()
        super().read_status()
        if self.warned_at < asked:
            self.clean_at = asked

    def read_ledger(self) -> bool:
        """No problem excuses a loss here, so `check` does this work."""
        return False

    def writers_since(self, moment: float) -> list[Machine]:
        return [machine for at, machine in self.commits if at > moment]

    def longest_pause(self, since: float) -> float:
        times = [since, *(at for at, _ in self.commits if at > since), time.monotonic()]
        return max(later - earlier for earlier, later in zip(times, times[1:], strict=False))

    def check(self, writer: Machine) -> None:
        expected = set(self.acknowledged)
        query = "select (select sum(balance) from accounts) - (select sum(delta) from ledger)"
        difference, *ids = self.postgres.ask(writer, "psql", "-XtA", "-c", query, "-c", "select id from ledger").split()
        if missing := expected - set(map(int, ids)):
            raise Failed(f"{len(missing)} of {len(expected)} acknowledged transactions are LOST on {writer.name}")
        same("the accounts less the ledger", difference, "0")
        if self.findings:
            raise Failed(f"the witness says: {self.findings[0]}")
