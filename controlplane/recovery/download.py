"""Saves the snapshot of a running cluster in a file."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from controlplane.base.atomic_files import replacing
from controlplane.base.errors import ConfigError, StatusError
from controlplane.client import OperatorClient
from controlplane.recovery.snapshot_file import verify
from controlplane.transport.channel import Credentials

__all__ = ["download_snapshot"]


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
