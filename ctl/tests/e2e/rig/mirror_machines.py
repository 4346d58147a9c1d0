"""Emulated machines with DRBD, on the network of `servers.py`. Each runs a node under systemd, with the units that Disco installs.

Their clocks run in real time. Only /var/lib outlasts a power cut, with what the kernel had written to it. The other files come from
`scripts/tools server`.
"""

from __future__ import annotations

import lzma
import re
import shutil
import subprocess
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path

from rig.emulated import BOOT_SECONDS, PC
from rig.servers import DAEMON_USER, Lan
from rig.sites import TOOLS
from rig.world import ROOT, Failed, eventually, programs, run

SYSTEM = TOOLS / "server"
SHELL_PORT = "23"
# The programs of upgrades have this name, and their number after it. /var/lib/upgraded has the number of the one that runs.
NEXT_PROGRAM = "usr/local/bin/discod.next"
# The kernel's command line sets $name, $address and $gateway. `commit=30` is the setting of Ubuntu's cloud images.
INIT = f"""#!/busybox sh
b=/busybox
$b mount -t devtmpfs dev /dev
for module in /modules/*; do $b insmod $module; done
exec </dev/hvc0 >/dev/hvc0 2>&1
$b dmesg -n 7
$b mount -t ext4 /dev/vda /new && $b mount -t ext4 -o commit=30 /dev/vdb /new/var/lib || exit
$b ip link set eth0 up && $b ip address add $address/24 dev eth0 && $b ip route add default via $gateway || exit
[ -e /new/var/lib/upgraded ] && read n </new/var/lib/upgraded &&
    for to in bin lib/disco; do $b ln -f /new/{NEXT_PROGRAM}$n /new/usr/local/$to/discod; done
echo $name >/new/etc/hostname
echo $name | $b md5sum | $b cut -c-32 >/new/etc/machine-id
exec $b switch_root /new /lib/systemd/systemd --unit=multi-user.target --show-status=false
"""
FILES = {
    "etc/passwd": f"root:x:0:0::/root:/bin/sh\ndisco:x:{DAEMON_USER}:{DAEMON_USER}::/var/lib/disco:/bin/false\n",
    "etc/group": f"root:x:0:\ndisco:x:{DAEMON_USER}:\n",
    "etc/os-release": "ID=debian\n",
    "etc/hosts": "127.0.0.1 localhost\n",
    "etc/resolv.conf": "",
    "etc/systemd/journald.conf": "[Journal]\nStorage=none\nReadKMsg=no\nForwardToConsole=yes\nTTYPath=/dev/hvc0\n",
    # It stays during a shutdown, so that one that hangs can be examined.
    "etc/systemd/system/shell.service": f"[Unit]\nDefaultDependencies=no\n[Service]\nExecStart=busybox nc -ll -p {SHELL_PORT} -e /bin/sh\n",
    "etc/systemd/system/multi-user.target.d/node.conf": "[Unit]\nWants=disco.service shell.service systemd-journald.service\n",
}
# With instructions for AES, but without AVX, which is slow to emulate.
CPU = "Westmere,+rdrand"
BEGAN = time.monotonic()


def stamped(text: str) -> str:
    return f"{time.monotonic() - BEGAN:7.1f} {text}"


def units() -> dict[str, str]:
    source = (ROOT / "agent/provider/src/unit.rs").read_text()
    texts = dict(re.findall(r'const (\w*UNIT_TEXT): &str = "\\\n(.*?)^";', source, re.DOTALL | re.MULTILINE))
    names = {"disco": "UNIT_TEXT", "disco-runner": "RUNNER_UNIT_TEXT"}
    return {f"etc/systemd/system/{unit}.service": texts[name].replace('\\"', '"') for unit, name in names.items()}


def make_disk(tree: Path, disk: Path) -> None:
    run("mkfs.ext4", "-q", "-E", "lazy_itable_init=0", "-d", tree, disk, "1G")
    shutil.rmtree(tree)


def make_system(folder: Path, next_programs: list[Path]) -> None:
    """Makes what all machines boot from: `kernel`, `initrd` and `system`. `next_programs`: for upgrades."""
    tree, first = folder / "tree", folder / "first"
    run("cp", "-r", SYSTEM, tree)
    packed = next(tree.glob("boot/vmlinuz-*")).read_bytes()
    # An emulated machine would take long to decompress it.
    (folder / "kernel").write_bytes(lzma.LZMADecompressor().decompress(packed[packed.index(b"\xfd7zXZ\0") :]))
    for each in ("dev", "new", "modules"):
        (first / each).mkdir(parents=True)
    # Without udev, nothing would load the last two on demand.
    wanted = ["virtio_pci", "virtio_console", "virtio_blk", "virtio_net", "crc32c_generic", "ext4", "loop", "tun"]
    listed = run("chroot", tree, "modprobe", "-S", next(tree.glob("lib/modules/*")).name, "-aD", *wanted)
    for number, module in enumerate(dict.fromkeys(re.findall(r"insmod /(\S+)", listed))):
        shutil.copy(tree / module, first / f"modules/{number:02}.ko")
    shutil.copy(tree / "bin/busybox", first)
    (first / "init").write_text(INIT)
    run("sh", "-ec", "chmod +x init; find . | ./busybox cpio -o -H newc >../initrd", cwd=first)
    for name, text in (FILES | units()).items():
        (tree / name).parent.mkdir(parents=True, exist_ok=True)
        (tree / name).write_text(text)
    script = """rm -r boot lib/systemd/system/*.wants lib/systemd/system-generators
        mkdir -p dev proc sys run root var/lib etc/disco usr/local/bin usr/local/lib/disco; mkdir -m 1777 tmp var/tmp; ln -s /run var
        cp "$1" usr/local/bin; ln usr/local/bin/discod usr/local/lib/disco; ln -s /var/lib/disco.toml etc/disco
        for applet in $(bin/busybox --list); do [ -e bin/$applet ] || [ -e sbin/$applet ] || ln -sf busybox bin/$applet; done"""
    run("sh", "-ec", script, "-", programs() / "discod", cwd=tree)
    for number, program in enumerate(next_programs):
        shutil.copy(program, tree / f"{NEXT_PROGRAM}{number}")
    make_disk(tree, folder / "system")


class Machine:
    """A manager that joins the first server of `lan`. Its journal and its kernel's messages go to the file `log` in `lan.folder`."""

    def __init__(self, lan: Lan, number: int) -> None:
        self.lan, self.name, self.address = lan, f"n{number}", f"{lan.prefix}.{number}"
        self.disk, self.mac = lan.folder / f"{self.name}.disk", f"02:00:00:00:00:0{number}"
        self.process: subprocess.Popen[bytes] | None = None
        # Since when its kernel knows of no other disk that is up to date; None while it does.
        self.alone_since: float | None = None
        self.on_line: Callable[[str], None] = lambda _: None
        tree = lan.folder / self.name
        run("install", "-d", "-m", "700", "-o", str(DAEMON_USER), "-g", str(DAEMON_USER), tree / "disco")
        token = lan.disco("token", "create", "--role", "manager").strip()
        settings = f'data_dir = "/var/lib/disco"\nadvertise = "{self.address}:5080"\nseeds = ["{lan.prefix}.1:5080"]\ntoken = "{token}"\n'
        (tree / "disco.toml").write_text(settings)
        make_disk(tree, self.disk)
        run("ip", "tuntap", "add", self.name, "mode", "tap")
        run("ip", "link", "set", self.name, "master", lan.bridge, "up")
        lan.stack.callback(self.cut_power)

    def boot(self) -> None:
        folder = self.lan.folder
        options = "console=hvc0 quiet panic=-1 no_timer_check mitigations=off cryptomgr.notests init_on_alloc=0 audit=0"
        options += f" name={self.name} address={self.address} gateway={self.lan.prefix}.100"
        qemu = ["env", f"TMPDIR={folder}", "setpriv", "--pdeathsig", "KILL", PC / "usr/bin/qemu-system-x86_64"]
        qemu += ["-L", PC / "usr/share/qemu", "-L", PC / "usr/share/seabios", "-M", "pc", "-cpu", CPU, "-m", "768"]
        qemu += ["-nodefaults", "-no-reboot", "-display", "none", "-kernel", folder / "kernel", "-initrd", folder / "initrd"]
        qemu += ["-append", options, "-chardev", "stdio,id=out", "-device", "virtio-serial", "-device", "virtconsole,chardev=out"]
        qemu += ["-drive", f"file={folder}/system,format=raw,if=virtio,cache=unsafe,snapshot=on"]
        qemu += ["-drive", f"file={self.disk},format=raw,if=virtio,cache=unsafe"]
        qemu += ["-nic", f"tap,ifname={self.name},script=no,downscript=no,model=virtio-net-pci,mac={self.mac}"]
        self.alone_since = time.monotonic()
        self.process = subprocess.Popen(qemu, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        threading.Thread(target=self.read_console, args=(self.process.stdout,), daemon=True).start()

    def read_console(self, console: Iterable[bytes]) -> None:
        with (self.lan.folder / "log").open("a", buffering=1) as log:
            for raw in console:
                line = re.sub(r"^\[ *[\d.]+\] ", "", raw.decode(errors="replace").strip())
                log.write(stamped(f"{self.name} {line}\n"))
                if peer := re.search(r"pdsk\( \w+ -> (\w+) \)", line):
                    self.alone_since = None if peer[1] == "UpToDate" else self.alone_since or time.monotonic()
                self.on_line(line)

    def is_on(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def wait_for_boot(self) -> None:
        if not eventually(lambda: not self.is_on() or self.sh("true") == "", BOOT_SECONDS) or not self.is_on():
            raise Failed(f"{self.name} does not boot")

    def sh(self, script: str) -> str:
        """Runs a script as root."""
        asked = f"(set -e; {script}\n) </dev/null 2>&1; echo \"exit $?\"\n"
        said = run("busybox", "nc", "-w", "5", self.address, SHELL_PORT, stdin=asked.encode(), limit=120)
        if not said.endswith("exit 0\n"):
            raise Failed(f"`{script}` on {self.name}: {said}")
        return said.removesuffix("exit 0\n").strip()

    def upgrade(self, number: int) -> None:
        """Changes to the next program with that number, also for later boots."""
        self.sh(f"echo {number} >/var/lib/upgraded; sync")
        self.sh(f"for to in bin lib/disco; do ln -f /{NEXT_PROGRAM}{number} /usr/local/$to/discod; done")
        self.sh("systemctl restart disco-runner disco")

    def cut_power(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()

    def shut_down(self) -> None:
        self.sh("systemctl --no-block start reboot.target")
        if not eventually(lambda: not self.is_on(), 180):
            raise Failed(f"the shutdown of {self.name} does not end: {self.sh('systemctl list-jobs')}")

    def kernel_kib(self) -> int:
        """All memory that is not free, not a process's and not a cache. `Slab` alone would miss modules and whole pages."""
        # The kernel frees some memory only after a while, and sums its counters lazily.
        said = self.sh("cd /proc/sys/vm; sync; echo 3 >drop_caches; sleep 2; echo 1 >stat_refresh; cat /proc/meminfo /proc/zoneinfo")
        kib = {name: int(value) for name, value in re.findall(r"^(\w+): +(\d+) kB", said, re.MULTILINE)}
        # Free pages that a processor keeps at hand are not in `MemFree`.
        at_hand = 4 * sum(map(int, re.findall(r"count: +(\d+)", said)))
        return kib["MemTotal"] - at_hand - sum(kib[name] for name in ("MemFree", "Buffers", "Cached", "AnonPages", "SReclaimable"))
