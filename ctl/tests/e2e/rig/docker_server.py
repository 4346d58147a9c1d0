"""A test machine with a dockerd of its own, and the person who moves its stack to Disco."""

from __future__ import annotations

import os
import pty
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path

from rig.box import image
from rig.example_lan import TOOL, Lan
from rig.scene import becomes, same, says
from rig.sites import TOOLS
from rig.world import COMMAND_SECONDS, enter_world, must_refuse, programs, run

VOLUMES = {"/of-image": {}, "/outer/below": {}}
UP, BACK = "disco up --from-docker --yes", "disco down --to-docker --yes"


class DockerServer:
    """A machine with Docker. `disco` runs in its /srv/shop, or in `laptop` if that is set."""

    def __init__(self, stack: ExitStack, lan: Lan, work: Path, number: int) -> None:
        self.stack, self.lan, self.work, self.address = stack, lan, work, f"10.0.0.{11 + number}"
        self.srv = lan.folder / self.address / "srv"
        self.shop = self.srv / "shop"
        self.laptop: Path | None = None
        self.as_user: list[str] = []
        self.has_current_docker = number == 0
        self.enter = ["nsenter", f"--net=/run/netns/{self.address}", str(TOOL), "run", self.address]
        self.enter += ["env", "-i", "HOME=/srv/home", "PATH=/srv/bin:/usr/local/bin:/usr/sbin:/usr/bin", "NO_COLOR=1"]
        stack.callback(lan.remove, self.address)
        self.install()

    def install(self) -> None:
        for name in ("shop", "bin", "home"):
            (self.srv / name).mkdir(parents=True)
        self.srv.with_name("runner").mkdir()
        for program in (programs() / "disco", programs() / "discod", TOOLS / "docker/usr/libexec/docker/cli-plugins/docker-compose"):
            shutil.copy(program, self.srv / "bin")
        self.host_key = self.boot().read_text()
        mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
        groups = [f"mkdir -p {at}; mount -t {kind} -o {how} none {at}" for _, at, kind, how, *_ in mounts if "/sys/fs/cgroup" in at]
        start = f"PATH=/usr/local/bin:/usr/sbin:/usr/bin exec dockerd --data-root /srv/docker --cgroup-parent {self.work.name}"
        if self.has_current_docker:
            for folder in ("bin", "sbin"):
                shutil.copytree(TOOLS / "docker/usr" / folder, self.srv / "current", symlinks=True, dirs_exist_ok=True)
            self.sh("ln -s /srv/current/* /usr/local/bin")
            start += " --feature containerd-snapshotter"
        (self.srv / "dockerd").write_text("\n".join([*groups, start]))
        unit = "[Service]\nExecStart=/usr/bin/unshare -m /bin/sh /srv/dockerd\n[Install]\nWantedBy=multi-user.target\n"
        self.sh("rm -rf /etc/docker; cat >/etc/systemd/system/engine.service; systemctl daemon-reload", unit.encode())
        self.sh("systemctl enable engine; systemctl start engine")
        becomes("Docker starts", self.in_docker, [])
        self.sh("docker load", image("mine", {"Volumes": VOLUMES}))

    def boot(self) -> Path:
        return self.lan.boot(self.address, "--authorized-key", self.work / "home/.ssh/id_ed25519.pub", "--host-key", self.work / "host")

    def power_off(self) -> None:
        run(TOOL, "stop", self.address)
        run("sh", "-ec", f"ip link del {self.address}; ip netns del {self.address}; ip neighbour flush dev lan")

    def reboot(self) -> None:
        self.power_off()
        self.boot()

    def wipe(self) -> None:
        """Afterwards it has only its address, its host key and a new Docker."""
        self.power_off()
        self.lan.remove(self.address)
        self.install()

    def sh(self, script: str, stdin: bytes = b"") -> str:
        return run(*self.enter, "sh", "-ec", f"cd /srv/shop; {script}", stdin=stdin, errors=True)

    def user(self, script: str) -> str:
        if self.laptop:
            return run("sh", "-ec", script, cwd=self.laptop, errors=True)
        return run(*self.enter, *self.as_user, "sh", "-ec", f"cd /srv/shop; {script}", errors=True)

    def give_up_root(self) -> None:
        """From now on, the person is an ordinary user who may use Docker."""
        self.sh("echo admin:700000:65536 | tee /etc/subuid >/etc/subgid; chgrp 50 /run/docker.sock; install -do admin /srv/admin")
        self.sh("chown admin: . compose.yaml")
        self.as_user = ["setpriv", "--reuid=1000", "--regid=1000", "--groups=50", "env", "HOME=/srv/admin"]

    def refused(self, line: str, *words: str) -> None:
        says(self.user(must_refuse(line)), *words)

    def interrupt(self, line: str, words: str, moment: str = "sleep 0.2") -> None:
        """Kills only `disco`, a moment after these words. What it has started goes on."""
        self.user(f""": >.said; {line} 2>.said &
            until grep -q "{words}" .said; do kill -0 $! || {{ cat .said; exit 1; }}; sleep 0.05; done; {moment}; kill -9 $! || true""")

    def press_ctrl_c(self, line: str, words: str) -> str:
        """Returns what the command has said. The signal reaches its children too."""
        return self.user(f""": >.said; setsid {line} 2>.said &
            until grep -q "{words}" .said; do kill -0 $! || break; sleep 0.05; done; kill -INT -$! || true; wait $! || true; cat .said""")

    def overtake(self, line: str) -> None:
        """While the question of this move is open on the laptop, a colleague makes the same move. The late yes must copy nothing."""
        keyboard, terminal = pty.openpty()
        words = ["timeout", str(COMMAND_SECONDS), *line.replace(" --yes", "").split()]
        late = subprocess.Popen(words, cwd=self.laptop, stdin=terminal, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        try:
            said = ""
            while "[yes/no]" not in said and (more := late.stdout.readline()):
                said += more
            says(said, "[yes/no]")
            self.user(f"rm -rf ../colleague; mkdir ../colleague; cp -a . ../colleague/shop; cd ../colleague/shop; {line}")
            os.write(keyboard, b"yes\nno\n")
            said = late.stdout.read()
            same(said, (late.wait(), "planning again" in said, "copying volume" in said), (0, True, False))
        finally:
            late.terminate()
            os.close(keyboard)
            os.close(terminal)

    def in_docker(self) -> list[str]:
        return sorted(self.sh("docker ps --format '{{.Names}}'").split())

    def use_laptop(self, flags: str = "") -> Path:
        self.laptop = self.work / self.address / "shop"
        shutil.copytree(self.shop, self.laptop, symlinks=True, ignore=shutil.ignore_patterns("data", "notes"))
        self.user(f"disco init --host admin@{self.address} --host-key '{self.host_key.strip()}' {flags}")
        return self.laptop


def enter_lan(world: ExitStack) -> tuple[Lan, Path]:
    """Like `enter_world`, with a network for the machines and a home for the person."""
    work = enter_world(world)
    run("mount", "-t", "tmpfs", "empty", "/run")
    (work / "home/.ssh").mkdir(parents=True)
    os.environ.update(DISCO_TOOLS=str(TOOLS), HOME=str(work / "home"), PATH=f"{programs()}:{os.environ['PATH']}")
    os.environ.pop("SSH_AUTH_SOCK", None)
    for key in ("home/.ssh/id_ed25519", "host"):
        run("ssh-keygen", "-qt", "ed25519", "-N", "", "-f", work / key)
    groups = ["find", "/sys/fs/cgroup", "-ignore_readdir_race", "-depth", "-type", "d", "-path", f"*/{work.name}*", "-delete"]
    world.callback(subprocess.run, groups, check=False)
    return Lan(world, work), work
