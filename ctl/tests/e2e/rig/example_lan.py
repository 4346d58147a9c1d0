"""Test machines that each have a network namespace, and so can have the addresses and ports that a page prints."""

from __future__ import annotations

import os
from contextlib import ExitStack
from pathlib import Path

from rig.sites import TOOLS
from rig.world import MACHINE, ROOT, run

TOOL, GATEWAY = ROOT / "scripts/cloud/machine", "10.0.0.1"
NO_METADATA = ("--environment", "AWS_EC2_METADATA_DISABLED=true")
ROOTS = "/etc/ssl/certs/ca-certificates.crt"


def become_owner(work: Path, programs: Path) -> None:
    """Gives this process an empty /run, a new home with an SSH key, and the `disco` in the folder `programs`."""
    run("mount", "-t", "tmpfs", "-o", "mode=755", "run", "/run")
    for name in ("SSL_CERT_FILE", "SSL_CERT_DIR", "DISCO_UPLOAD", "SSH_AUTH_SOCK", "SSH_KEY", "DOCKER_HOST"):
        os.environ.pop(name, None)
    os.environ.update(HOME=str(work / "home"), DISCO_TOOLS=str(TOOLS), PATH=f"{programs}:{os.environ['PATH']}")
    run("sh", "-ec", "mkdir -p ~/.ssh; ssh-keygen -qt ed25519 -N '' -f ~/.ssh/id_ed25519")


class Lan:
    """The network 10.0.0.0/24. Its only other route leads to MACHINE. A machine's name is its address. Needs a /run of the test's own."""

    def __init__(self, stack: ExitStack, work: Path) -> None:
        self.folder = work / "machines"
        os.environ["DISCO_MACHINES"] = str(self.folder)
        stack.callback(run, TOOL, "end-all")
        run("sh", "-ec", f"ip link add lan up address 02:00:00:00:00:01 type bridge; ip address add {GATEWAY}/24 dev lan")

    def boot(self, address: str, *flags: str | Path, port: int = 22) -> Path:
        """Returns the file with the machine's public host key."""
        run("sh", "-ec", f"""ip netns add {address}; ip link add {address} up master lan type veth peer name eth0 netns {address}
            ip="ip -n {address}"; $ip link set lo up; $ip link set eth0 up
            $ip address add {address}/24 dev eth0; $ip route add {MACHINE} via {GATEWAY}""")
        tool = ["nsenter", f"--net=/run/netns/{address}", TOOL]
        run(*tool, "start", address, "127.0.0.1", *NO_METADATA, *flags)
        run(*tool, "run", address, "sh", "-ec", f"""rm -f /etc/resolv.conf; echo nameserver {MACHINE} >/etc/resolv.conf
            echo ListenAddress {address}:{port} >>/etc/ssh/sshd_config; systemctl restart ssh""")
        return self.folder / address / "host_key.pub"

    def rent_server(self, address: str, roots: bytes) -> Path:
        """Boots a server without Docker, which accepts the SSH key in $HOME and trusts only `roots`. Returns its host key's file."""
        (self.folder / address / "runner").mkdir(parents=True)  # a disk that can hold containers
        host_key = self.boot(address, "--authorized-key", Path.home() / ".ssh/id_ed25519.pub")
        run(TOOL, "run", address, "sh", "-ec", f"rm -f /usr/bin/docker; cat >{ROOTS}", stdin=roots)
        return host_key

    def power_cycle(self, address: str) -> None:
        run(TOOL, "stop", address)
        run("nsenter", f"--net=/run/netns/{address}", TOOL, "start", address, "127.0.0.1", *NO_METADATA)

    def remove(self, address: str) -> None:
        run(TOOL, "remove", address)
