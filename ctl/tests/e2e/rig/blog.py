"""A visitor and author of a WordPress, who uses only HTTP."""

from __future__ import annotations

import json
import os
import struct
import zlib
from dataclasses import dataclass, field
from http.client import HTTPConnection, HTTPException
from http.cookies import SimpleCookie
from typing import Any
from urllib.parse import urlencode, urlsplit

from rig.world import PATIENCE, Failed

AUTHOR, PASSWORD = "ann", "a password of the test"


def random_picture() -> bytes:
    """A PNG of 200 x 200 random pixels. WordPress makes a thumbnail of a picture of this size."""
    side = 200
    rows = b"".join(b"\0" + os.urandom(3 * side) for _ in range(side))
    chunks = [b"IHDR" + struct.pack(">IIBBBBB", side, side, 8, 2, 0, 0, 0), b"IDAT" + zlib.compress(rows), b"IEND"]
    return b"\x89PNG\r\n\x1a\n" + b"".join(struct.pack(">I", len(each) - 4) + each + struct.pack(">I", zlib.crc32(each)) for each in chunks)


@dataclass
class Post:
    url: str
    text: str
    picture_url: str
    picture: bytes


@dataclass
class Blog:
    """`address` is where requests go, and `name` is the host that they ask for."""

    address: str
    name: str
    cookies: dict[str, str] = field(default_factory=dict)

    def request(self, url: str, body: bytes | None = None, headers: dict[str, str] | None = None, expected: int = 200) -> bytes:
        parts = urlsplit(url)
        if parts.netloc not in ("", self.name):
            raise Failed(f"{url} is not at {self.name}")
        cookies = "; ".join(f"{name}={value}" for name, value in self.cookies.items())
        path = parts.path + (f"?{parts.query}" if parts.query else "")
        connection = HTTPConnection(self.address, timeout=PATIENCE)
        try:
            connection.request("GET" if body is None else "POST", path, body, {"Host": self.name, "Cookie": cookies, **(headers or {})})
            reply = connection.getresponse()
            data = reply.read()
        except (OSError, HTTPException) as error:
            raise Failed(f"{url}: {error!r}") from None
        finally:
            connection.close()
        for line in reply.headers.get_all("Set-Cookie", []):
            self.cookies.update({name: cookie.coded_value for name, cookie in SimpleCookie(line).items()})
        if reply.status != expected:
            raise Failed(f"{url} answers {reply.status}, not {expected}: {data[-300:]!r}")
        return data

    def submit(self, url: str, fields: dict[str, str], expected: int = 200) -> bytes:
        return self.request(url, urlencode(fields).encode(), {"Content-Type": "application/x-www-form-urlencoded"}, expected)

    def create(self, kind: str, body: bytes, headers: dict[str, str]) -> Any:
        nonce = self.request("/wp-admin/admin-ajax.php?action=rest-nonce").decode()
        return json.loads(self.request(f"/?rest_route=/wp/v2/{kind}", body, {"X-WP-Nonce": nonce, **headers}, expected=201))

    def offers_installation(self) -> bool:
        return b'name="weblog_title"' in self.request("/wp-admin/install.php?step=1")

    def install(self) -> None:
        """Fills in the form of a new WordPress, and logs in."""
        account = {"user_name": AUTHOR, "admin_password": PASSWORD, "admin_password2": PASSWORD, "admin_email": "ann@example.org"}
        self.submit("/wp-admin/install.php?step=2", {"weblog_title": "A blog", **account})
        self.submit("/wp-login.php", {"log": AUTHOR, "pwd": PASSWORD}, expected=302)

    def publish(self) -> Post:
        """Uploads a new picture, and writes a post that shows it."""
        text, picture = os.urandom(8).hex(), random_picture()
        upload = self.create("media", picture, {"Content-Type": "image/png", "Content-Disposition": f'attachment; filename="{text}.png"'})
        post = {"title": "News", "status": "publish", "content": f'<p>Written as {text}</p><img src="{upload["source_url"]}">'}
        url = self.create("posts", json.dumps(post).encode(), {"Content-Type": "application/json"})["link"]
        return Post(url, f"Written as {text}", upload["source_url"], picture)

    def check(self, post: Post) -> None:
        if post.text.encode() not in self.request(post.url):
            raise Failed(f"the post {post.url} has lost its text")
        try:
            picture = self.request(post.picture_url)
        except Failed as error:
            raise Failed(f"the picture is lost: {error}") from None
        if picture != post.picture:
            raise Failed(f"the picture {post.picture_url} has changed")
