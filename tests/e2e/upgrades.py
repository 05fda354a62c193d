"""The load and the observations that tests of upgrades share."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from controlplane.client import EtcdClient
from controlplane.qd.machine.settings import pki_of
from controlplane.transport.tls import Reloader
from tests.e2e.machines import Machines
from tools.harness.writer import TimedWriter

#: The limit for the acknowledgement of each write. It is generous, because the machine may be busy.
_WRITE_MS_MAX = 60_000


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
