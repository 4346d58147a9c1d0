"""An emulated Debian 13 at the end of a tap device, and a scan of its ports. `scripts/tools pc debian13` makes its parts."""

from __future__ import annotations

import os
import shutil
import socket
import struct
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path

from rig.sites import TOOLS
from rig.world import MACHINE, PATIENCE, Failed, eventually, programs, run, start

# Both are in a range for documentation, which is not private.
STRANGER, SERVER = "203.0.113.1", "203.0.113.10"
PC, DEBIAN = TOOLS / "pc", TOOLS / "debian13"
BOOT_SECONDS = 600
# The start of a cluster.js for this server.
HEAD = f"""import {{ hosts }} from "./hosts.js";
export async function init() {{
  const provider = await HostsProvider.init({{ name: "home", hosts }});
  return new Cluster({{ name: "home", provider, certificates: "https://{MACHINE}:14000/dir" }});
}}
"""
# These would only take CPU time. Without udev, a getty waits for its device in vain.
MASKED = "apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer fstrim.timer e2scrub_all.timer e2scrub_reap.service getty.target"
MASKED += " serial-getty@ttyS0.service ldconfig.service systemd-journal-catalog-update.service"
# Does what a provider's cloud-init would do.
INIT = f"""#!/busybox sh
set -e
b=/busybox
$b mount -t devtmpfs dev /dev
# A module may be for another CPU.
for module in /modules/*; do $b insmod $module || true; done
$b mount -t ext4 /dev/vda /new
$b ip link set eth0 up
$b ip address add {SERVER}/24 dev eth0
$b ip route add default via {STRANGER}
echo nameserver {MACHINE} >/new/etc/resolv.conf
echo server >/new/etc/hostname
printf '127.0.0.1 localhost\\n127.0.1.1 server\\n' >/new/etc/hosts
$b mkdir -p /new/home/admin/.ssh
$b cp /key /new/home/admin/.ssh/authorized_keys
for unit in {MASKED}; do $b ln -sf /dev/null /new/etc/systemd/system/$unit; done
# Each reload of systemd would run these.
$b mkdir -p /new/etc/systemd/system-generators
for name in ssh sysv gpt-auto getty tpm2 hibernate-resume; do
    $b ln -sf /dev/null /new/etc/systemd/system-generators/systemd-$name-generator
done
exec $b switch_root /new /sbin/init
"""
SYN, SYN_ACK = 0x02, 0x12
SO_RCVBUFFORCE = 33
# Fewer packets than any queue on the way holds.
BATCH = 200


def isolate_environment(folder: Path) -> None:
    """Keeps `disco` away from this machine's SSH agent, settings, cache and Docker."""
    for name in ("SSH_AUTH_SOCK", "XDG_CONFIG_HOME", "XDG_CACHE_HOME"):
        os.environ.pop(name, None)
    os.environ["DOCKER_HOST"] = f"unix://{folder}/no-docker"


def lay_wire() -> None:
    run("ip", "tuntap", "add", "wire", "mode", "tap")
    run("ip", "address", "add", f"{STRANGER}/24", "dev", "wire")
    run("ip", "link", "set", "wire", "up")


def make_site_certificate(folder: Path) -> None:
    """Writes site.pem and site.key for *.example.org. Call it before the boot, because the server's clock falls behind."""
    request = """req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 90 -subj /CN=example.org -keyout site.key
        -out site.pem -addext subjectAltName=DNS:*.example.org -addext basicConstraints=critical,CA:FALSE"""
    run("openssl", *request.split(), cwd=folder)


def set_site_secret(folder: Path, project: Path) -> None:
    """Stores the certificate and key from `make_site_certificate` as the project's secret `site`."""
    pem = (folder / "site.pem").read_bytes() + (folder / "site.key").read_bytes()
    run(programs() / "disco", "secret", "set", "site", cwd=project, stdin=pem)


def fetch_page(folder: Path, site: str, path: str) -> str:
    """Returns a page of SITE.example.org on the server, which must present the certificate in `folder`."""
    host = f"{site}.example.org"
    return run("curl", "-fsS", "--cacert", folder / "site.pem", "--resolve", f"{host}:443:{SERVER}", f"https://{host}{path}").strip()


class Server:
    """Runs until the stack is closed. What it writes to its disk lasts through reboots, and never reaches the image."""

    def __init__(self, stack: ExitStack, folder: Path, kernel_options: str, is_small: bool = False) -> None:
        """A small one has 512 MB and the disk of a cloud. Its clock counts instructions, so a busy host does not look like a stall."""
        self.home, self.console = folder / "home", folder / "console"
        keys, first = self.home / ".ssh", folder / "initramfs"
        for each in (keys, first / "dev", first / "new"):
            each.mkdir(parents=True)
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", keys / "id_ed25519")
        self.login = ["ssh", "-F", "/dev/null", "-i", keys / "id_ed25519", f"-oUserKnownHostsFile={keys}/known_hosts", "-oBatchMode=yes"]
        self.login += ["-oStrictHostKeyChecking=accept-new", "-oConnectTimeout=10", "-oServerAliveInterval=10", f"admin@{SERVER}"]
        if is_small:
            # It is several times slower, so one login serves all commands.
            self.login[1:1] = ["-oControlMaster=auto", f"-oControlPath={folder}/ssh", "-oControlPersist=600", "-oServerAliveInterval=60"]
            self.login[1:1] = ["-oKexAlgorithms=curve25519-sha256", "-oConnectTimeout=60"]
            stack.callback(subprocess.run, [*self.login, "-O", "exit"], capture_output=True, check=False)
        shutil.copy(keys / "id_ed25519.pub", first / "key")
        shutil.copy(PC / "bin/busybox", first)
        shutil.copytree(DEBIAN / "modules", first / "modules")
        (first / "init").write_text(INIT)
        run("sh", "-ec", "chmod +x init; find . | ./busybox cpio -o -H newc >../initrd", cwd=first)
        qemu = ["env", f"TMPDIR={folder}", PC / "usr/bin/qemu-system-x86_64", "-L", PC / "usr/share/qemu", "-L", PC / "usr/share/seabios"]
        qemu += ["-M", "pc", "-cpu", "qemu64", "-smp", "1", "-nodefaults", "-display", "none", "-serial", "stdio"]
        qemu += ["-m", "512", "-icount", "shift=0,sleep=on"] if is_small else ["-m", "1024"]
        speed = ",throttling.iops-total=3000,throttling.bps-total=131072000" if is_small else ""
        qemu += ["-drive", f"file={DEBIAN}/disk,format=raw,if=virtio,snapshot=on,cache=unsafe{speed}", "-device", "virtio-rng-pci"]
        qemu += ["-nic", "tap,ifname=wire,script=no,downscript=no,model=virtio-net-pci", "-kernel", DEBIAN / "kernel"]
        qemu += ["-initrd", folder / "initrd", "-append", f"console=ttyS0 quiet no_timer_check mitigations=off {kernel_options}"]
        self.process = start(stack, *qemu, log=self.console)
        self.boot_id = ""
        self.wait_for_boot()

    def sh(self, script: str) -> str:
        """Runs a script as root."""
        return run(*self.login, "sudo sh -e", stdin=script.encode()).strip()

    def available_kib(self) -> int:
        """Returns MemAvailable plus the free pages in the kernel's per-CPU lists, which MemAvailable omits."""
        script = "awk '/^MemAvailable/ { kib += $2 } / count:/ { kib += 4 * $2 } END { print kib }' /proc/meminfo /proc/zoneinfo"
        return int(self.sh(script))

    def wait_for_boot(self) -> None:
        def is_new() -> bool:
            before, self.boot_id = self.boot_id, self.sh("cat /proc/sys/kernel/random/boot_id")
            return self.boot_id != before

        def is_dead() -> bool:
            return self.process.poll() is not None or b"Kernel panic" in self.console.read_bytes()

        if not eventually(lambda: is_dead() or is_new(), BOOT_SECONDS) or is_dead():
            raise Failed(f"the server does not boot:\n{self.console.read_text(errors='replace')[-3000:]}")
        self.sh("systemctl is-system-running --wait || { systemctl --failed; exit 1; }")

    def reboot(self) -> None:
        # The delay lets the login end first.
        self.sh("systemd-run --on-active=1 --timer-property=AccuracySec=1ms systemctl reboot")
        self.wait_for_boot()


def syn(source_port: int, port: int) -> bytes:
    header = struct.pack("!HHIIBBH", source_port, port, 1, 0, 5 << 4, SYN, 1024)
    summed = socket.inet_aton(STRANGER) + socket.inet_aton(SERVER) + struct.pack("!HH", socket.IPPROTO_TCP, 20) + header
    return header + struct.pack("!HH", -sum(struct.unpack("!14H", summed)) % 0xFFFF, 0)


def open_ports() -> set[int]:
    """All TCP ports of the server that answer the stranger.

    A firewall may drop packets, so silence must not be waited for. Each batch ends with a packet for sshd. The server handles packets in
    their order, so sshd's answer says that the batch is done.
    """
    found = set()
    with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP) as raw:
        raw.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 8 << 20)
        raw.settimeout(PATIENCE)
        raw.bind((STRANGER, 0))
        # The last batch is empty: an answer that is forwarded from a container may come after sshd's.
        for number, first in enumerate(range(1, 65536 + BATCH, BATCH)):
            # Below the ports that the kernel gives to connections.
            own, deadline = 10000 + number, time.monotonic() + PATIENCE
            for port in range(first, min(first + BATCH, 65536)):
                raw.sendto(syn(9999, port), (SERVER, 0))
            raw.sendto(syn(own, 22), (SERVER, 0))
            while True:
                if time.monotonic() > deadline:
                    raise Failed(f"sshd does not answer after the ports from {first}")
                packet, (sender, _) = raw.recvfrom(128)
                port, to, flags = struct.unpack_from("!HH9xB", packet, (packet[0] & 15) * 4)
                if sender == SERVER and flags == SYN_ACK:
                    if to == own:
                        break
                    if to == 9999:
                        found.add(port)
    return found
