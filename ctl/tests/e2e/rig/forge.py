"""The servers from which a project is shipped: git over HTTPS and SSH, and a registry for base images. All are Debian's programs."""

from __future__ import annotations

import gzip
import hashlib
import io
import json
import tarfile
from contextlib import ExitStack
from pathlib import Path
from urllib.request import Request, urlopen

from rig.scene import becomes
from rig.sites import TOOLS, listening, nginx_settings
from rig.world import MACHINE, PATIENCE, Failed, run, start

LOGIN = "ann:token-5f3a9c0e"
# Both have the same images. The second asks for LOGIN.
REGISTRY, PRIVATE_REGISTRY = f"{MACHINE}:5000", f"{MACHINE}:5001"
STORE = "127.0.0.1:5002"


def write_files(folder: Path, files: dict[str, str]) -> None:
    for path, text in files.items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_text(text)


class Forge:
    def __init__(self, stack: ExitStack, work: Path) -> None:
        self.stack, self.folder = stack, work / "forge"
        self.repos = self.folder / "repos"
        self.repos.mkdir(parents=True)
        self.ca, self.registry_ca = self.certify("git"), self.certify("registry")
        self.start_https()
        self.start_ssh()

    def certify(self, name: str, server: str = f"IP:{MACHINE}") -> Path:
        """Makes NAME.pem and NAME.key for a server. Returns the certificate of their own authority."""
        new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 90"
        run(*f"{new} -subj /CN={name}-ca -keyout ca.key -out {name}-ca.pem".split(), cwd=self.folder)
        signed = f"-CA {name}-ca.pem -CAkey ca.key -addext subjectAltName={server} -addext basicConstraints=critical,CA:FALSE"
        run(*f"{new} -subj /CN={name} -keyout {name}.key -out {name}.pem {signed}".split(), cwd=self.folder)
        return self.folder / f"{name}-ca.pem"

    def serve(self, port: int, *command: str | Path) -> None:
        log = self.folder / f"{port}.log"
        process = start(self.stack, *command, log=log)
        self.stack.callback(process.kill)
        becomes(f"{command[0]} listens", lambda: process.poll() is not None or port in listening(process.pid))
        if process.poll() is not None:
            raise Failed(log.read_text())

    def start_https(self) -> None:
        at = self.folder
        login = f"auth_basic forge; auth_basic_user_file {at}/users;"
        git = f"""ssl_certificate {at}/git.pem; ssl_certificate_key {at}/git.key; access_log {at}/git.log; location / {{
            include /etc/nginx/fastcgi_params; fastcgi_pass 127.0.0.1:3002;
            fastcgi_param SCRIPT_FILENAME /usr/lib/git-core/git-http-backend;
            fastcgi_param GIT_PROJECT_ROOT {self.repos}; fastcgi_param GIT_HTTP_EXPORT_ALL 1; fastcgi_param PATH_INFO $uri; }}"""
        registry = f"ssl_certificate {at}/registry.pem; ssl_certificate_key {at}/registry.key; location / {{ proxy_pass http://{STORE}; }}"
        servers = {f"{MACHINE}:3000": git, f"{MACHINE}:3001": login + git, REGISTRY: registry, PRIVATE_REGISTRY: login + registry}
        blocks = "".join(f"server {{ listen {address} ssl; client_max_body_size 0; {text} }}" for address, text in servers.items())
        # A build step can wait here for a branch.
        blocks += f"server {{ listen {MACHINE}:3003; root {self.repos}; }}"
        store = {"version": "0.1", "storage": {"filesystem": {"rootdirectory": f"{at}/images"}}, "http": {"addr": STORE}}
        write_files(at, {"users": LOGIN.replace(":", ":{PLAIN}"), "nginx.conf": nginx_settings(at, blocks), "store.yml": json.dumps(store)})
        self.serve(3002, "/usr/sbin/fcgiwrap", "-s", "tcp:127.0.0.1:3002")
        self.serve(5002, "docker-registry", "serve", at / "store.yml")
        self.serve(3000, "nginx", "-e", "stderr", "-c", at / "nginx.conf")

    def start_ssh(self) -> None:
        at = self.folder
        for name in ("host", "right", "wrong"):
            run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "", "-f", at / name)
        self.key, self.wrong_key = (at / "right").read_text(), (at / "wrong").read_text()
        self.host_key = (at / "host.pub").read_text().strip()
        settings = f"ListenAddress {MACHINE}:2222\nHostKey {at}/host\nAuthorizedKeysFile {at}/right.pub\nStrictModes no\n"
        users = f"git:*:0:0::{self.repos}:/usr/bin/git-shell\nsshd:*:65534:65534::/:/bin/false\n"
        write_files(at, {"sshd.conf": f"{settings}AcceptEnv GIT_PROTOCOL\n", "etc/passwd": users})
        # The sshd of the test machines is unpacked and not installed, so it gets its users and its folder in a namespace.
        script = f"""mount -t overlay -o lowerdir={at}/etc:/etc etc /etc; mount -t tmpfs -o mode=755 run /run; mkdir /run/sshd
            LD_LIBRARY_PATH={TOOLS}/machine/usr/lib/x86_64-linux-gnu exec {TOOLS}/machine/usr/sbin/sshd -D -e -f {at}/sshd.conf"""
        self.serve(2222, "unshare", "-m", "sh", "-ec", script)

    def publish(self, name: str, archive: bytes) -> None:
        """Puts an image in the format of `docker save` into the registry, as NAME:TAG."""
        repository, tag = name.split(":")
        base = f"http://{STORE}/v2/{repository}"

        def send(method: str, url: str, data: bytes, kind: str = "application/octet-stream") -> str:
            with urlopen(Request(url, data, {"Content-Type": kind}, method=method), timeout=PATIENCE) as answer:
                return answer.headers["Location"]

        def blob(kind: str, data: bytes) -> dict[str, object]:
            digest = f"sha256:{hashlib.sha256(data).hexdigest()}"
            send("PUT", f"{send('POST', f'{base}/blobs/uploads/', b'')}&digest={digest}", data)
            return {"mediaType": f"application/vnd.docker.{kind}", "size": len(data), "digest": digest}

        with tarfile.open(fileobj=io.BytesIO(archive)) as files:
            config, layer = json.load(files.extractfile("config.json")), files.extractfile("layer.tar").read()
        # Buildah finds its cached steps by the history.
        config["history"] = [{"created": "2020-01-01T00:00:00Z", "created_by": "tar"}]
        manifest = {
            "schemaVersion": 2,
            "mediaType": "application/vnd.docker.distribution.manifest.v2+json",
            "config": blob("container.image.v1+json", json.dumps(config).encode()),
            "layers": [blob("image.rootfs.diff.tar.gzip", gzip.compress(layer, 0, mtime=0))],
        }
        send("PUT", f"{base}/manifests/{tag}", json.dumps(manifest).encode(), manifest["mediaType"])


class Repo:
    """A repository of the forge, and a person's clone of it in `folder`."""

    def __init__(self, forge: Forge, name: str) -> None:
        self.folder, self.bare = forge.folder / name, forge.repos / f"{name}.git"
        self.open_https, self.https = (f"https://{MACHINE}:{port}/{name}.git" for port in (3000, 3001))
        self.ssh = f"ssh://git@{MACHINE}:2222{self.bare}"
        self.folder.mkdir()
        self.git("init", "-b", "main", "--bare", str(self.bare))
        self.git("init", "-b", "main")
        self.git("config", "http.sslCAInfo", str(forge.ca))
        self.git("remote", "add", "origin", self.https.replace("//", f"//{LOGIN}@"))

    def git(self, *words: str) -> str:
        # Without the settings of the person who runs the test.
        git = ["env", "-i", "GIT_CONFIG_NOSYSTEM=1", "/usr/bin/git", "-c", "user.name=Ann", "-c", "user.email=ann@site.test"]
        return run(*git, *words, cwd=self.folder).strip()

    def push(self, files: dict[str, str], message: str = "Change something", amend: bool = False) -> str:
        write_files(self.folder, files)
        self.git("add", "--all")
        self.git("commit", "--allow-empty", "-m", message, *(["--amend"] if amend else []))
        self.git("push", "origin", "+HEAD" if amend else "HEAD")
        return self.git("rev-parse", "HEAD")
