"""A registry that has the image `box` under each name, and other images under other tags."""

import hashlib
import io
import json
import os
import tarfile
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from rig.box import image

FILES = {}
OCI = "application/vnd.oci.image."


def publish(settings):
    publish_archive("latest", image("box", settings))


def publish_archive(tag, saved):
    """`saved`: an image, as `docker save` writes it."""

    def stored(data, kind):
        digest = f"sha256:{hashlib.sha256(data).hexdigest()}"
        FILES[digest] = data
        return {"mediaType": OCI + kind, "digest": digest, "size": len(data)}

    with tarfile.open(fileobj=io.BytesIO(saved)) as archive:
        files = {os.path.normpath(entry.name): entry for entry in archive}
        names = json.load(archive.extractfile(files["manifest.json"]))[0]["Layers"]
        config, *layers = (archive.extractfile(files[name]).read() for name in ("config.json", *names))
    parts = {"config": stored(config, "config.v1+json"), "layers": [stored(layer, "layer.v1.tar") for layer in layers]}
    FILES[tag] = json.dumps({"schemaVersion": 2, "mediaType": OCI + "manifest.v1+json", **parts}).encode()
    stored(FILES[tag], "")


class SlowRegistry(BaseHTTPRequestHandler):
    pause = 0.3
    # Gets the path of each request before it is answered.
    before = staticmethod(lambda _: None)
    # Docker tries TLS first, and goes on without it only after an answer in HTTP.
    default_request_version = "HTTP/1.0"

    def do_HEAD(self):
        type(self).before(self.path)
        data = FILES.get(self.path.split("/")[-1], b"{}")
        self.send_response(404 if "/manifests/" in self.path and data == b"{}" else 200)
        self.send_header("Content-Type", OCI + "manifest.v1+json")
        self.send_header("Content-Length", str(len(data)))
        self.send_header("Docker-Content-Digest", f"sha256:{hashlib.sha256(data).hexdigest()}")
        self.end_headers()
        return data

    def do_GET(self):
        data = self.do_HEAD()
        for at in range(0, len(data), 200_000):
            time.sleep(self.pause if at else 0)
            self.wfile.write(data[at : at + 200_000])

    def log_message(self, *_):
        pass


def serve():
    ThreadingHTTPServer(("127.0.0.1", 5000), SlowRegistry).serve_forever()
