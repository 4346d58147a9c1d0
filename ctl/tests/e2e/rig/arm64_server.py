"""An emulated arm64 server with 1 GB, systemd and sshd. `scripts/tools vm arm64-server` fetches its files."""

from __future__ import annotations

import re
import shutil
from contextlib import ExitStack
from pathlib import Path

from rig.emulated import BOOT_SECONDS, SERVER, STRANGER, lay_wire
from rig.forge import write_files
from rig.sites import TOOLS
from rig.world import MACHINE, Failed, eventually, run, start

SYSTEM, QEMU = TOOLS / "arm64-server", TOOLS / "qemu/usr"
# The modules for the disk and the network, and those that only udev would load on demand.
BOOT_MODULES = ["virtio_mmio", "virtio_blk", "virtio_net", "crc32c_generic", "ext4", "loop", "tun"]
INIT = f"""#!/busybox sh
set -e
/busybox mount -t devtmpfs dev /dev
for module in /modules/*; do /busybox insmod $module; done
/busybox mount -t ext4 /dev/vda /new
/busybox ip link set eth0 up
/busybox ip address add {SERVER}/24 dev eth0
/busybox ip route add default via {STRANGER}
exec /busybox switch_root /new /lib/systemd/systemd --unit=multi-user.target
"""
# The packages are only unpacked, so these files replace what their installation scripts would write.
SETTINGS = {
    "etc/passwd": "root:*:0:0::/root:/bin/sh\nsshd:*:100:65534::/run/sshd:/bin/false\nnobody:*:65534:65534::/:/bin/false\n",
    "etc/group": "root:x:0:\nnogroup:x:65534:\n",
    "etc/hostname": "server\n",
    "etc/hosts": "127.0.0.1 localhost server\n",
    "etc/machine-id": "a1" * 16 + "\n",
    "etc/resolv.conf": f"nameserver {MACHINE}\n",
    "etc/ssh/sshd_config": "HostKey /etc/ssh/ssh_host_ed25519_key\n",
    "etc/systemd/system/multi-user.target.d/server.conf": "[Unit]\nWants=ssh.service systemd-journald.service\n",
}


def run_arm64(program: str, name: str, *arguments: str | Path) -> str:
    """Runs one of the server's programs on this machine. kmod and busybox choose what they do by the `name` that they are given."""
    return run(QEMU / "bin/qemu-aarch64-static", "-L", SYSTEM, "-0", name, SYSTEM / program, *arguments)


def make_disk(tree: Path, disk: Path, files: dict[str, str]) -> None:
    write_files(tree, SETTINGS | files)
    run("ssh-keygen", "-qt", "ed25519", "-N", "", "-f", tree / "etc/ssh/ssh_host_ed25519_key")
    run("sh", "-ec", "rm -r lib/systemd/system/*.wants lib/systemd/system-generators; mkdir -p usr/local/bin", cwd=tree)
    for applet in run_arm64("bin/busybox", "busybox", "--list").split():
        if not any(path.is_symlink() or path.exists() for path in (tree / "bin" / applet, tree / "sbin" / applet)):
            (tree / "bin" / applet).symlink_to("busybox")
    run("mkfs.ext4", "-q", "-E", "lazy_itable_init=0", "-d", tree, disk, "8G")


def make_initrd(tree: Path, folder: Path) -> None:
    """Writes `folder/initrd`, and indexes the kernel's modules in `tree`."""
    version = next(tree.glob("lib/modules/*")).name
    run_arm64("bin/kmod", "depmod", "-b", tree, version)
    listed = run_arm64("bin/kmod", "modprobe", "-d", tree, "-S", version, "-aD", *BOOT_MODULES)

    files = folder / "initramfs"
    for name in ("dev", "new", "modules"):
        (files / name).mkdir(parents=True)
    for number, module in enumerate(dict.fromkeys(re.findall(r"insmod (\S+)", listed))):
        shutil.copy(module, files / f"modules/{number:02}.ko")
    shutil.copy(tree / "bin/busybox", files)
    (files / "init").write_text(INIT)
    run("sh", "-ec", "chmod +x init; find . | busybox cpio -o -H newc >../initrd", cwd=files)


def boot(stack: ExitStack, folder: Path, files: dict[str, str]) -> Path:
    """Boots the server at SERVER with these further files, and waits for sshd. Returns the file with its public host key."""
    tree, disk, console = folder / "tree", folder / "disk", folder / "console"
    run("cp", "-a", SYSTEM, tree)
    make_initrd(tree, folder)
    make_disk(tree, disk, files)
    lay_wire()

    qemu = [QEMU / "bin/qemu-system-aarch64", "-L", QEMU / "share/qemu", "-M", "virt", "-cpu", "neoverse-n1", "-smp", "2", "-m", "1024"]
    qemu += ["-nodefaults", "-display", "none", "-serial", "stdio", "-append", "console=ttyAMA0 quiet mitigations=off"]
    qemu += ["-drive", f"file={disk},format=raw,if=none,id=disk,cache=unsafe", "-device", "virtio-blk-device,drive=disk"]
    qemu += ["-netdev", "tap,id=net,ifname=wire,script=no,downscript=no", "-device", "virtio-net-device,netdev=net"]
    process = start(stack, *qemu, "-kernel", next(tree.glob("boot/vmlinuz-*")), "-initrd", folder / "initrd", log=console)

    def is_dead() -> bool:
        return process.poll() is not None or b"Kernel panic" in console.read_bytes()

    if not eventually(lambda: is_dead() or run("ssh-keyscan", "-T", "30", "-t", "ed25519", SERVER), BOOT_SECONDS) or is_dead():
        raise Failed(f"the server does not boot:\n{console.read_text(errors='replace')[-3000:]}")
    return tree / "etc/ssh/ssh_host_ed25519_key.pub"
