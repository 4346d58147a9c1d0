"""A guestbook. `app.py` serves it, and `app.py migrate` applies the new files in migrations/."""

import html
import os
import signal
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs

from pg8000.native import Connection  # type: ignore[import-not-found]

PAGE = """<!doctype html><meta charset="utf-8"><title>Guestbook</title>
<h1>Guestbook</h1>
<form method="post"><input name="text" aria-label="Your entry" maxlength="200" required> <button>Sign</button></form>
<ul>{entries}</ul>
"""
idle: list[Connection] = []


def connect() -> Connection:
    return Connection("postgres", host="db", password=os.environ["DB_PASSWORD"], ssl_context=False)


def query(sql: str, **values: str) -> Any:
    """Runs a statement on an idle connection, or on a new one. A connection that fails is not used again."""
    try:
        db = idle.pop()
    except IndexError:
        db = connect()
    rows = db.run(sql, **values)
    idle.append(db)
    return rows


def migrate() -> None:
    with connect() as db:
        db.run("BEGIN; CREATE TABLE IF NOT EXISTS migrations (name text PRIMARY KEY)")
        for file in sorted(Path("migrations").glob("*.sql")):
            if db.run("INSERT INTO migrations VALUES (:name) ON CONFLICT DO NOTHING RETURNING name", name=file.name):
                print("applying", file.name, flush=True)
                db.run(file.read_text())
        db.run("COMMIT")


class Guestbook(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        rows = query("SELECT text FROM entries ORDER BY id DESC LIMIT 100")
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.end_headers()
        self.wfile.write(PAGE.format(entries="".join(f"<li>{html.escape(text)}</li>" for (text,) in rows)).encode())

    def do_POST(self) -> None:
        form = parse_qs(self.rfile.read(min(int(self.headers.get("Content-Length", 0)), 4096)).decode())
        if "text" in form:
            query("INSERT INTO entries (text) VALUES (:text)", text=form["text"][0])
        self.send_response(303)
        self.send_header("Location", "/")
        self.end_headers()


if sys.argv[1:] == ["migrate"]:
    migrate()
else:
    # The first process of a container ignores a signal for which it has no handler.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    ThreadingHTTPServer(("", 8000), Guestbook).serve_forever()
