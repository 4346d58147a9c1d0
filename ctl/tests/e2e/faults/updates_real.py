"""Updates a real Django again and again: once with a worker and PostgreSQL, and once with SQLite on a volume. Neither has a health check.

Each version is a new image, and needs 15 s to open its port. Every other one is broken.
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import tarfile
import time
from collections.abc import Callable
from functools import partial

from rig.box import tar
from rig.driver import refusal_of
from rig.scene import becomes, same, says
from rig.servers import Lan
from rig.sites import TOOLS
from rig.visits import Visitors, declare, set_secret
from rig.world import run

ROUNDS = int(os.environ.get("DISCO_ROUNDS", "20"))
FAULTS = ["ends", "deaf", "migration", "secret"]
SETTINGS = """import os
SECRET_KEY, ALLOWED_HOSTS, ROOT_URLCONF, INSTALLED_APPS = "key", ["*"], "shop.urls", ["shop"]
POSTGRES = {"ENGINE": "django.db.backends.postgresql", "HOST": "db", "USER": "postgres", "NAME": "postgres", "PASSWORD": "password"}
SQLITE = {"ENGINE": "django.db.backends.sqlite3", "NAME": "/data/db.sqlite3", "OPTIONS": {"timeout": 60}}
DATABASES = {"default": SQLITE if os.path.isdir("/data") else POSTGRES}
"""
URLS = """from django.db import connection
from django.http import HttpResponse
from django.urls import path
from shop import VERSION
def page(request):
    with connection.cursor() as cursor:
        cursor.execute("insert into visits values (%s)", [VERSION])
    return HttpResponse(str(VERSION))
urlpatterns = [path("", page)]
"""
MIGRATION = """from django.db import migrations
class Migration(migrations.Migration):
    dependencies = {before}
    operations = [migrations.RunSQL("{sql}")]
"""
START = """import os, sys, time
from shop import FAULT
time.sleep(10)
if FAULT == "ends" or os.environ["TOKEN"] != "right":
    sys.exit("a setting is wrong")
time.sleep(9999 if FAULT == "deaf" else 5)
os.execvp("gunicorn", ["gunicorn", "-b", ":8000", "--threads", "4", "--preload", "django.core.wsgi:get_wsgi_application()"])
"""
WORKER = """import time, django
django.setup()
from django.db import connection
from shop import VERSION
print("worker", VERSION, flush=True)
while not time.sleep(1):
    connection.cursor().execute("select count(*) from visits")
"""
APP = """const app = { image: "./app.tar", cwd: "/app", init: true,
        env: { DJANGO_SETTINGS_MODULE: "shop.settings", TOKEN: secret("token") } };
    const web = { ...app, command: ["python3", "start.py"], ports: [8000], public: true,
        update: { before: ["python3", "-m", "django", "migrate"], deadline } };"""
WITH_POSTGRES = """cluster.service("db", { image: "./db.tar", env: { POSTGRES_PASSWORD: "password" }, health: { tcp: 5432 } });
    cluster.service("web", { ...web, links: ["db"], after: { db: "healthy" } });
    cluster.service("worker", { ...app, command: ["python3", "worker.py"], links: ["db"] });"""
WITH_SQLITE = 'cluster.service("web", { ...web, volumes: ["data:/data"] });'


def write_image(lan: Lan, version: int, fault: str) -> None:
    files = {"shop/__init__.py": f"VERSION, FAULT = {version}, {fault!r}", "shop/settings.py": SETTINGS, "shop/urls.py": URLS}
    files |= {"start.py": START, "worker.py": WORKER, "shop/migrations/__init__.py": ""}
    for number in range(version + 1):
        sql = f"create table step_{number} (id int)" if number else "create table visits (version int)"
        sql = "no such statement" if (number, fault) == (version, "migration") else sql
        files[f"shop/migrations/m{number}.py"] = MIGRATION.format(before=[("shop", f"m{number - 1}")] if number else [], sql=sql)
    with tarfile.open(TOOLS / "images/django.tar") as base:
        layers = {"base.tar": base.extractfile("layer.tar").read()}
        config = json.load(base.extractfile("config.json"))
    layers["app.tar"] = tar({f"app/{name}": (0o644, 0, text.encode()) for name, text in files.items()}, {})
    config["rootfs"]["diff_ids"].append(f"sha256:{hashlib.sha256(layers['app.tar']).hexdigest()}")
    manifest = [{"Config": "config.json", "RepoTags": ["app:latest"], "Layers": list(layers)}]
    parts = {"manifest.json": json.dumps(manifest).encode(), "config.json": json.dumps(config).encode(), **layers}
    (lan.project / "app.tar").write_bytes(tar({name: (0o644, 0, data) for name, data in parts.items()}, {}))


def page(lan: Lan) -> str:
    """It waits behind the visitors who were held during the update."""
    return run("curl", "-sS", "--noproxy", "*", "--max-time", "60", f"http://{lan.addresses()[0]}/")


def update(lan: Lan, services: str, after_failure: Callable[[int, str], None]) -> tuple[Visitors, list[tuple[float, float]]]:
    """Returns the visitors, and when each sound update ran. `after_failure` gets the last sound version, and the fault."""

    def apply(version: int, fault: str = "") -> str:
        write_image(lan, version, fault)
        return declare(lan, f'const deadline = "{30 if fault == "deaf" else 300}s"; {APP}{services}')

    sound = []
    lan.add(3000)
    set_secret(lan, "token", "right")
    apply(0)
    with Visitors(lan) as visitors:
        for version in range(1, ROUNDS + 1):
            if version % 2:
                fault = FAULTS[version // 2 % len(FAULTS)]
                change = partial(set_secret, lan, "token", "typo") if fault == "secret" else partial(apply, version, fault)
                says(refusal_of(change), "failed")
                same("a problem", bool(lan.problems()), True)
                after_failure(version - 1, fault)
                continue
            began = time.monotonic()
            apply(version)
            sound.append((began, time.monotonic()))
            same("the page after a sound update", page(lan), str(version))
            becomes("the problems", lan.problems, set())
    print(f"{len(visitors.failures)} of {visitors.requests} requests have failed in {ROUNDS} updates")
    return visitors, sound


def a_real_django_with_a_worker_loses_no_request(lan: Lan) -> None:
    def after_failure(version: int, fault: str) -> None:
        code = lan.disco("exec", "worker", "--", "python3", "-c", "import shop; print(shop.VERSION)").strip()
        same(f"the page and the worker after `{fault}`", (page(lan), code), (str(version), str(version)))

    shutil.copy(TOOLS / "images/postgres.tar", lan.project / "db.tar")
    same("failed requests", update(lan, WITH_POSTGRES, after_failure)[0].failures, [])


def a_real_app_with_sqlite_loses_no_request_in_a_sound_update(lan: Lan) -> None:
    def after_failure(version: int, fault: str) -> None:
        if fault != "secret":
            says(str(lan.status()["problems"]), "was not rolled back", "Roll back with the backup from before the update")
            lan.disco("apply", "--rollback", "--yes")
        same(f"the page after `{fault}`", page(lan), str(version))

    visitors, sound = update(lan, WITH_SQLITE, after_failure)
    same("failed requests", [failure for failure in visitors.failures if any(began <= failure[0] <= end for began, end in sound)], [])


SCENES = [a_real_django_with_a_worker_loses_no_request, a_real_app_with_sqlite_loses_no_request_in_a_sound_update]
