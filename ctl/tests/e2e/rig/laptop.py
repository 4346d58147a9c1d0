"""Compose folders on this machine's node."""

import os
import threading
from pathlib import Path

from rig.registry import publish, serve
from rig.scene import Scene
from rig.world import enter_world, run


class Folder(Scene):
    def __init__(self, folder, compose=None):
        self.folder = folder
        folder.mkdir(parents=True, exist_ok=True)
        if compose:
            (folder / "compose.yaml").write_text(compose)

    def out(self, *words):
        return self.result_of(*words).text().strip()

    def sh(self, service, script):
        return " ".join(self.out("exec", service, "sh", "-c", script).split())


def node():
    return Path(os.environ["HOME"]) / ".local/share/disco/node"


def enter_laptop(stack):
    """Like `enter_world`, with an empty home and a registry."""
    work = enter_world(stack)
    del os.environ["DISCO_UPLOAD"]
    os.environ["HOME"] = str(work / "home")
    run("mount", "-t", "tmpfs", "empty", "/run")  # hides the socket of any Docker
    publish({})
    threading.Thread(target=serve, daemon=True).start()
    stack.callback(Folder(node()).disco, "destroy", "--yes")
    return work
