"""Fetches the snapshot or the installation of a running cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path

from controlplane.base.errors import ConfigError, StatusError
from controlplane.base.files.atomic_files import replacing
from controlplane.client import OperatorClient
from controlplane.raft.snapshots import read_snapshot_chunks
from controlplane.recovery.installation import Installation
from controlplane.recovery.snapshot_file import verify
from controlplane.store.key_classes import INSTALLATION_PREFIXES
from controlplane.store.snapshot import load
from controlplane.transport.channel import Credentials

__all__ = ["download_installation", "download_snapshot"]


async def download_snapshot(endpoints: Sequence[str], credentials: Credentials | None, path: Path) -> tuple[int, int]:
    """Save a snapshot of the cluster. Return its revision and its size in bytes. The file is written atomically.

    Raises:
        StatusError: no replica could provide a snapshot.
    """
    failure: StatusError | None = None
    for endpoint in endpoints:
        client = OperatorClient(endpoint, credentials=credentials)
        try:
            return await _save(client, path)
        except StatusError as error:
            failure = error  # another replica may be running or have a quorum
        finally:
            await client.close()
    assert failure is not None
    raise failure


async def download_installation(client: OperatorClient) -> Installation:
    """Read the present installation, which never reaches the disk. This needs only the permissions of a restore, and
    also works during an alarm. Raises StatusError."""
    data = b"".join([chunk.data async for chunk in client.snapshot(INSTALLATION_PREFIXES)])

    def parse() -> Installation:
        def read(offset: int, length: int) -> bytes:
            return data[offset : offset + length]

        return Installation.of(load(read_snapshot_chunks(read, len(data), f"of {client.endpoint}")))

    return await asyncio.to_thread(parse)


async def _save(client: OperatorClient, path: Path) -> tuple[int, int]:
    revision = 0
    try:
        with replacing(path) as file:  # private, because it contains password hashes and all objects
            async for chunk in client.snapshot():
                revision = chunk.revision or revision
                file.write(chunk.data)
            file.flush()
            size = file.tell()
            verify(Path(file.name))
    except OSError as error:
        raise ConfigError(f"cannot write {path}: {error.strerror}") from error
    return revision, size
