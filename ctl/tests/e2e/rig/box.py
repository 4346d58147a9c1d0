"""The image `box`, which all cases use: busybox and a few scripts."""

from __future__ import annotations

import hashlib
import io
import json
import platform
import shutil
import tarfile
from pathlib import Path

from rig.world import run

# The image `box` has busybox and these files: path -> (mode, owner, text). A path that ends with / is a folder.
FILES: dict[str, tuple[int, int, str]] = {
    **{f"{path}/": (0o755, 0, "") for path in ("bin", "etc", "home", "root", "run", "www", "www/cgi-bin")},
    "tmp/": (0o1777, 0, ""),
    "home/ann/": (0o755, 1000, ""),
    "seed/": (0o750, 1000, ""),
    "seed/file": (0o640, 1000, "from the image\n"),
    "etc/passwd": (0o644, 0, "root:x:0:0::/root:/bin/sh\nann:x:1000:1000::/home/ann:/bin/sh\n"),
    "etc/group": (0o644, 0, "root:x:0:\nvideo:x:44:\nstaff:x:50:ann\nann:x:1000:\n"),
    "www/cgi-bin/name": (0o755, 0, '#!/bin/sh\necho; echo "${NAME:-hello}"\n'),
    "www/cgi-bin/caller": (0o755, 0, '#!/bin/sh\necho; echo "$REMOTE_ADDR"\n'),
    # The default command: a web server, which fails at the signal USR1.
    "bin/serve": (0o755, 0, """#!/bin/sh
trap 'exit 1' USR1
trap 'exit 0' TERM
httpd -f -p "0.0.0.0:${LISTEN:-8080}" -h /www &
while :; do sleep 1000 & wait $!; done
"""),
    # The id of the process that runs `serve`.
    "bin/main": (0o755, 0, "#!/bin/sh\npidof serve | tr ' ' '\\n' | sort -n | grep -m1 .\n"),
    # get HOST[:PORT] [PAGE]: what `serve` answers there.
    "bin/get": (0o755, 0, """#!/bin/sh
case $1 in *:*) at=$1 ;; *) at=$1:8080 ;; esac
for try in 1 2 3 4 5; do timeout 4 wget -qO- "http://$at/cgi-bin/${2:-name}" && exit; sleep 0.7; done 2>/dev/null
echo "no answer"; exit 1
"""),
    # can COMMAND: yes or no.
    "bin/can": (0o755, 0, '#!/bin/sh\nif sh -c "$*" >/dev/null 2>&1; then echo yes; else echo no; fi\n'),
    # note WORDS: adds a line to ${OUT}/notes, if that folder is mounted at /out.
    "bin/note": (0o755, 0, '#!/bin/sh\necho "$*" >>/out/notes\n'),
}


def tar(files: dict[str, tuple[int, int, bytes]], links: dict[str, str]) -> bytes:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as archive:
        for path, (mode, owner, data) in files.items():
            entry = tarfile.TarInfo(path)
            entry.type = tarfile.DIRTYPE if path.endswith("/") else tarfile.REGTYPE
            entry.mode, entry.uid, entry.gid, entry.size = mode, owner, owner, len(data)
            archive.addfile(entry, io.BytesIO(data))
        for path, target in links.items():
            entry = tarfile.TarInfo(path)
            entry.type, entry.linkname = tarfile.SYMTYPE, target
            archive.addfile(entry)
    return out.getvalue()


def image(name: str, settings: dict[str, object], *further: bytes, arm64_busybox: Path | None = None) -> bytes:
    """The image `box` with other settings and `further` layers, in the format of `docker save`. With `arm64_busybox`, it is for arm64."""
    files = {path: (mode, owner, text.encode()) for path, (mode, owner, text) in FILES.items()}
    files["bin/busybox"] = (0o755, 0, Path(arm64_busybox or shutil.which("busybox") or "busybox").read_bytes())
    layer = tar(files, {f"bin/{applet}": "busybox" for applet in run("busybox", "--list").split() if applet != "busybox"})
    layers = {"layer.tar": layer} | {f"layer{number}.tar": data for number, data in enumerate(further)}
    config = {
        "architecture": "arm64" if arm64_busybox else {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
        "os": "linux",
        "config": {"Cmd": ["serve"], **settings},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(data).hexdigest()}" for data in layers.values()]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [f"{name}:latest"], "Layers": list(layers)}]
    parts = {"manifest.json": json.dumps(manifest).encode(), "config.json": json.dumps(config).encode(), **layers}
    return tar({path: (0o644, 0, data) for path, data in parts.items()}, {})
