"""The last release's command, the load and the observations that tests of upgrades share."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from chaos import releases
from controlplane.base.releases import PREVIOUS
from controlplane.client import EtcdClient
from controlplane.qd.machine.settings import pki_of
from controlplane.transport.tls import Reloader
from tests.e2e.machines import Machines
from tests.e2e.support import Qd
from tools.harness.writer import TimedWriter

#: The limit for the acknowledgement of each write. It is generous, because the machine may be busy.
_WRITE_MS_MAX = 60_000


def qd_of_last_release(folder: Path) -> Qd:
    return qd_of_release(PREVIOUS.number, folder)


def qd_of_release(number: str, folder: Path) -> Qd:
    """Unpack a release in the folder, and return its ``qd`` for the cluster there."""
    source = releases.source_of(number, folder / "release")
    qd = Qd(folder)
    qd.program = [sys.executable, "-c", releases.qd_script(Path(sys.executable), source)]
    qd.environment["PYTHONPATH"] = str(source)
    return qd


@contextmanager
def no_write_fails(machines: Machines, names: Sequence[str]) -> Iterator[TimedWriter]:
    """Write to these machines during the block. Check that every write is acknowledged, and exists afterwards."""
    endpoints = [f"{machines.hosts.address(name)}:7410" for name in names]
    admin = Reloader(pki_of(machines.folder / names[0]).admin)
    client = partial(EtcdClient, endpoints, credentials=admin, timeout_ms=_WRITE_MS_MAX)
    with TimedWriter([client()], b"/quarterdeck/upgrade-test/", pause_s=0.2).in_thread() as writer:
        yield writer
    assert writer.unacknowledged == []
    assert asyncio.run(writer.lost(client())) == []


def container_pids(machines: Machines, name: str) -> list[int]:
    """The processes of the started containers on a machine."""
    records = (machines.folder / name / "node" / "pods").glob("*/.agent/containers/*.json")
    return sorted(filter(None, (json.loads(path.read_text())["pid"] for path in records)))
