"""Images that start like the official ones of nginx, redis, postgres and python, and one without a shell.

They have the users, file owners, ports and volumes of the official images, and their entry points take the same steps.
The programs come from Debian's packages. Each image has the layers of its packages, and one of its own.
"""

from __future__ import annotations

import io
import tarfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from tests.apps.images import Image, build_images
from tests.unit.node.images.support import Made

__all__ = ["official_images"]

_PACKAGES: Final = ("nginx", "redis-server", "postgresql", "python3-minimal", "gosu")
#: Dependencies that only Debian's own scripts need, and the compiler for the queries of postgres.
_LEFT_OUT: Final = (
    "init-system-helpers", "iproute2", "libllvm14", "libllvm19", "locales", "postgresql-client-common",
    "postgresql-common", "ssl-cert",
)  # fmt: skip
#: Parts of paths that get a layer of their own, so that the other images are small.
_ONLY_FOR_POSTGRES: Final = ("postgresql", "libicu", "zoneinfo")
_UNUSED: Final = ("/gconv/", "/bitcode/", "/zoneinfo/right/", "/zoneinfo/posix/")
_PATH: Final = "PATH=/usr/local/bin:/usr/sbin:/usr/bin"
_IDS: Final = {"nginx": 101, "redis": 998, "postgres": 999}

_NGINX: Final = """
user nginx;
pid /run/nginx.pid;
error_log /dev/stderr notice;
events {}
http {
  access_log /dev/stdout;
  server { listen 80; root /usr/share/nginx/html; }
}
"""
_START_NGINX: Final = """#!/bin/sh
set -e
hostname >/usr/share/nginx/html/index.html
exec "$@"
"""
_START_REDIS: Final = """#!/bin/sh
set -e
if [ "$1" = redis-server ] && [ "$(id -u)" = 0 ]; then
  find . ! -user redis -exec chown redis {} +
  exec gosu redis "$0" "$@"
fi
exec "$@" --protected-mode no
"""
_START_POSTGRES: Final = """#!/bin/bash
set -e
PATH=$(echo /usr/lib/postgresql/*/bin):$PATH
mkdir -p "$PGDATA"
chmod 700 "$PGDATA"
if [ "$(id -u)" = 0 ]; then
  find "$PGDATA" ! -user postgres -exec chown postgres {} +
  exec gosu postgres "$BASH_SOURCE" "$@"
fi
if [ ! -s "$PGDATA/PG_VERSION" ]; then
  initdb --no-sync --auth=trust --pwfile="$POSTGRES_PASSWORD_FILE"
  echo "host all all all scram-sha-256" >>"$PGDATA/pg_hba.conf"
fi
exec "$@" -c "listen_addresses=*" -c fsync=off
"""


def official_images(cache: Path, busybox: Path) -> dict[str, Made]:
    """Return the images by name. ``cache`` keeps Debian's packages."""
    archive = build_images([Image("localhost/debian:1", _PACKAGES, entrypoint="")], cache, _LEFT_OUT)
    base, of_postgres, accounts = _split(archive)

    def image(start: str, files: Mapping[str, _Entry], *layers: bytes, **config: Any) -> Made:
        own = _layer({**accounts, "usr/local/bin/docker-entrypoint.sh": (start.encode(), 0, 0o755), **files})
        env = [_PATH, *config.pop("Env", ())]
        return Made([base, *layers, own], {"Entrypoint": ["docker-entrypoint.sh"], "Env": env, **config})

    data = "/var/lib/postgresql/data"
    static = {"httpd": (busybox.read_bytes(), 0, 0o755), "www/index.html": (b"static\n", 65_532, 0o400)}
    return {
        "nginx": image(
            _START_NGINX,
            {"etc/nginx/nginx.conf": (_NGINX.encode(), 0, 0o644)},
            Cmd=["nginx", "-g", "daemon off;"],
            StopSignal="SIGQUIT",
        ),
        "redis": image(
            _START_REDIS,
            {"data": (None, _IDS["redis"], 0o755)},
            Cmd=["redis-server"],
            WorkingDir="/data",
            Volumes={"/data": {}},
        ),
        "postgres": image(
            _START_POSTGRES,
            {"var/run/postgresql": (None, _IDS["postgres"], 0o2775), data[1:]: (None, _IDS["postgres"], 0o1777)},
            of_postgres,
            Cmd=["postgres"],
            Env=[f"PGDATA={data}"],
            Volumes={data: {}},
            StopSignal="SIGINT",
        ),
        "python": Made([base], {"Cmd": ["python3"], "Env": [_PATH]}),
        "static": Made([_layer(static)], {"Entrypoint": ["/httpd", "-f", "-h", "/www"], "User": "65532:65532"}),
    }


#: The content of a file (None: it is a directory), the ID of its user and group, and its mode.
_Entry = tuple[bytes | None, int, int]


def _layer(entries: Mapping[str, _Entry]) -> bytes:
    written = io.BytesIO()
    with tarfile.open(fileobj=written, mode="w") as layer:
        for name, (content, owner, mode) in entries.items():
            entry = tarfile.TarInfo(name)
            entry.type = tarfile.DIRTYPE if content is None else tarfile.REGTYPE
            entry.uid, entry.gid, entry.mode, entry.size = owner, owner, mode, len(content or b"")
            layer.addfile(entry, io.BytesIO(content or b""))
    return written.getvalue()


def _split(archive: Path) -> tuple[bytes, bytes, dict[str, _Entry]]:
    """Return the layer for all images, the layer for postgres, and the files with the accounts of all images."""
    base, of_postgres = io.BytesIO(), io.BytesIO()
    with (
        tarfile.open(archive) as saved,
        tarfile.open(fileobj=saved.extractfile("layer.tar")) as packages,
        tarfile.open(fileobj=base, mode="w") as first,
        tarfile.open(fileobj=of_postgres, mode="w") as second,
    ):
        for entry in packages:
            if not any(part in entry.name for part in _UNUSED):
                layer = second if any(part in entry.name for part in _ONLY_FOR_POSTGRES) else first
                layer.addfile(entry, packages.extractfile(entry) if entry.isfile() else None)
    everyone = {"root": 0, **_IDS}.items()
    users = "".join(f"{name}:x:{number}:{number}::/:/bin/sh\n" for name, number in everyone)
    groups = "".join(f"{name}:x:{number}:\n" for name, number in everyone)
    accounts: dict[str, _Entry] = {"etc/passwd": (users.encode(), 0, 0o644), "etc/group": (groups.encode(), 0, 0o644)}
    return base.getvalue(), of_postgres.getvalue(), accounts
