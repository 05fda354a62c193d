"""Saves the state of a running cluster before a restore replaces all of it."""

from __future__ import annotations

import os
import shlex
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path

from controlplane.base.errors import Code, QuarterdeckError
from controlplane.client import ApiError
from controlplane.qd.cli_common.common import CliSettings, fail, find_folder
from controlplane.qd.machine.settings import default_folder
from controlplane.qd.procedures.partial_restore.undoable import print_undo
from controlplane.qd.procedures.snapshots.place import keys_of
from controlplane.qd.procedures.snapshots.save import save_as_file
from controlplane.qd.procedures.snapshots.source import Source
from controlplane.recovery.repository import BackupKeys

__all__ = ["state_saved"]


@asynccontextmanager
async def state_saved(
    settings: CliSettings, key_file: Path | None, *, options: Sequence[str] = ()
) -> AsyncIterator[None]:
    """Save a snapshot, and print the command that restores it after the block. With a key file, it is encrypted.
    The command gets ``options``.

    The snapshot also stays after a refusal, because an earlier attempt of the commit may have been applied.
    """
    home = Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state") / "quarterdeck"
    machine = default_folder() if os.access(default_folder() / "machine.json", os.W_OK) else None
    folder = (settings.folder or find_folder() or machine or home).absolute() / "undo"
    path = folder / f"{datetime.now(UTC):%Y%m%dT%H%M%S.%fZ}.qdsnap{'.age' if key_file else ''}"
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        await save_as_file(settings, path, BackupKeys([one.public_key() for one in keys_of(key_file).identities]))
    except (OSError, QuarterdeckError) as error:
        if isinstance(error, ApiError) and error.code is Code.FAILED_PRECONDITION:  # the store is an external etcd
            fail(
                f"{error.message}; restore it there too, with `etcdutl snapshot restore`, or etcdctl in etcd 3.4 "
                "(a local cluster: stop it first)"
            )
        fail(f"nothing was changed, because the present state cannot be saved: {error}. To go on, add --no-undo")
    try:
        yield
    finally:
        more = shlex.join(options)
        print_undo(settings, f"snapshot restore {Source(str(path), key_file=key_file).words()} {more}".rstrip())
