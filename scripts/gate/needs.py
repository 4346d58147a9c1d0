"""What jobs need from the machine, and whether it has that."""

from __future__ import annotations

import os
import platform
import pwd
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterable
from functools import cache

from job import Job

# Debian packages, each with a program or a file that shows that it is there.
FILES = {
    **{name: name for name in ("age", "chromium", "curl", "docker-registry", "fcgiwrap", "git", "haproxy", "iptables", "mount")},
    **{name: name for name in ("caddy", "iperf3", "openssl", "pebble", "restic", "shellcheck", "skopeo", "sockperf", "wget", "wrk")},
    "binutils": "readelf",
    "bsdutils": "script",
    "busybox-static": "/bin/busybox",
    "ca-certificates": "/etc/ssl/certs/ca-certificates.crt",
    "chromium-driver": "chromedriver",
    "docker.io": "dockerd",
    "e2fsprogs": "mkfs.ext4",
    "groff-base": "groff",
    "iproute2": "ip",
    "man-db": "man",
    "nftables": "nft",
    "nghttp2-client": "h2load",
    "nginx-light": "nginx",
    "openssh-client": "ssh-keygen",
    "passwd": "useradd",
    "perl-base": "perl",
    "procps": "/bin/kill",
    "protobuf-compiler": "protoc",
    "python3-grpcio": "/usr/lib/python3/dist-packages/grpc",
    "python3-protobuf": "/usr/lib/python3/dist-packages/google/protobuf",
    "rsyslog": "rsyslogd",
    "rsyslog-gnutls": f"/usr/lib/{platform.machine()}-linux-gnu/rsyslog/lmnsd_gtls.so",
    "systemd": "/usr/lib/systemd/systemd",
    "tzdata": "/usr/share/zoneinfo/UTC",
    "uidmap": "newuidmap",
    "util-linux": "setpriv",
    "xfsprogs": "mkfs.xfs",
}


def succeeds(*command: str) -> bool:
    return bool(shutil.which(command[0])) and subprocess.run(command, capture_output=True, check=False).returncode == 0


def has_subuids() -> bool:
    user = f"^({pwd.getpwuid(os.geteuid()).pw_name}|{os.geteuid()}):"
    return os.geteuid() == 0 or all(succeeds("grep", "-E", user, file) for file in ("/etc/subuid", "/etc/subgid"))


def allows_user_namespaces() -> bool:
    """Tests whether this user gets root's rights inside a new user namespace. Ubuntu forbids that by default."""
    return os.geteuid() == 0 or succeeds("unshare", "--user", "--map-root-user", "--mount", "true")


# The other needs: a test, and what to say if it fails.
OTHERS: dict[str, tuple[Callable[[], bool], str]] = {
    "root": (lambda: os.geteuid() == 0 or succeeds("sudo", "-n", "true"), "root, or sudo without a password, or after `sudo -v`"),
    "subuids": (has_subuids, "root, or a line for this user in /etc/subuid and /etc/subgid"),
    "user-namespaces": (
        allows_user_namespaces,
        "root, or user namespaces (on Ubuntu: `sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0`)",
    ),
    "micromamba": (lambda: succeeds("micromamba", "--version"), "micromamba, for programs from conda-forge"),
    "rustfmt": (lambda: succeeds("cargo", "fmt", "--version"), "rustfmt"),
    "clippy": (lambda: succeeds("cargo", "clippy", "--version"), "clippy"),
    "history": (lambda: succeeds("scripts/released", "--check"), "the commit of the newest release (`git fetch --unshallow`)"),
    "debian": (lambda: succeeds("apt-get", "--version") and platform.machine() == "x86_64", "Debian or Ubuntu on x86_64"),
}


def is_installed(package: str) -> bool:
    if package == "python3-venv":
        return succeeds(sys.executable, "-c", "import ensurepip")
    return os.path.exists(FILES[package]) if FILES[package].startswith("/") else bool(shutil.which(FILES[package]))


def lacks_only_packages(job: Job) -> bool:
    return all(has(need) for need in job.needs if need in OTHERS)


def install(jobs: Iterable[Job]) -> None:
    """Offers to install the packages that these jobs lack. After a no, `obstacle` names them."""
    needs = {need for job in jobs if lacks_only_packages(job) for need in job.needs}
    if packages := sorted(need for need in needs if need not in OTHERS and not is_installed(need)):
        subprocess.run(["bash", "-c", '. scripts/lib.sh; install_packages "$@"', "-", *packages], check=False)


@cache
def has(need: str) -> bool:
    return OTHERS[need][0]() if need in OTHERS else is_installed(need)


def obstacle(job: Job) -> str:
    """Why this machine cannot run the job; empty if it can."""
    lacking = [need for need in job.needs if not has(need)]
    others = [OTHERS[need][1] for need in lacking if need in OTHERS]
    if others:
        return f"it needs {', and '.join(others)}"
    return f"it needs packages (`sudo apt install --no-install-recommends {' '.join(lacking)}`)" if lacking else ""
