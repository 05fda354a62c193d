"""The program that envtest starts as ``kube-apiserver``: ``python -m controlplane.envtest.apiserver PARENT-PID
FLAG...``."""

from __future__ import annotations

from controlplane.envtest.quick_start import prepare_imports

if __name__ == "__main__":
    prepare_imports()

import asyncio
import http.client
import os
import sys
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Final

import uvloop

from controlplane.base.clock import run_until_first
from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.envtest import control_plane
from controlplane.envtest.etcd import DATA_DIR_PATH
from controlplane.envtest.flags import ServerFlags
from controlplane.envtest.lifetime import is_orphan, remove_if_temporary, report
from controlplane.external_etcd.config import SCHEME, StoreConfig

__all__ = ["main"]

_ETCD_S: Final = 10.0
#: On a real etcd, a busy machine must not cost the only replica its leadership.
_LEASE_S: Final = 15


def main(parent: int, words: Sequence[str]) -> int:
    """Serve until SIGTERM or the end of the parent. Return the exit code."""
    folders: list[Path] = []
    try:
        control_plane.prepare_process()
        flags, nodes = control_plane.flags_of(words), control_plane.nodes_of_environment()
        folders.append(flags.cert_dir)
        for warning in flags.warnings:
            report(parent, f"warning: {warning}")
        store = None
        if (data_dir := _data_dir(flags.etcd_servers)) is not None:
            folders.append(data_dir)
        else:
            endpoints = ",".join(url.removeprefix("http://") for url in flags.etcd_servers)
            store = StoreConfig.parse(SCHEME + endpoints, lease_ttl_s=_LEASE_S)
        uvloop.run(_serve(parent, flags, folders[-1] / "quarterdeck", nodes, store))
    except QuarterdeckError as error:
        report(parent, f"error: {error}")
        return 1
    finally:
        for folder in folders if is_orphan(parent) else ():
            remove_if_temporary(folder)
    return 0


async def _serve(parent: int, flags: ServerFlags, folder: Path, nodes: int | None, store: StoreConfig | None) -> None:
    plane = control_plane.ControlPlane(flags, folder, nodes=nodes, store=store)
    await run_until_first(control_plane.until_stopped(parent), plane.run(asyncio.Event().wait))


def _data_dir(urls: Sequence[str]) -> Path | None:
    """Ask the program that stands in for etcd where data belongs. None: it is a real etcd. Raises ConfigError."""
    if not urls or not all(url.startswith("http://") for url in urls):
        raise ConfigError(f"--etcd-servers={','.join(urls)}: want http://HOST:PORT")
    try:
        with closing(http.client.HTTPConnection(urls[0].removeprefix("http://").rstrip("/"), timeout=_ETCD_S)) as etcd:
            etcd.request("GET", DATA_DIR_PATH)
            answer = etcd.getresponse()
            return Path(os.fsdecode(answer.read())) if answer.status == 200 else None
    except (OSError, http.client.HTTPException) as error:
        raise ConfigError(f"--etcd-servers: {urls[0]} does not answer: {error}") from error


if __name__ == "__main__":
    code = main(int(sys.argv[1]), sys.argv[2:])
    sys.stderr.flush()
    os._exit(code)  # the test waits, and a normal shutdown of the interpreter would only free memory
