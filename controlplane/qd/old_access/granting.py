"""Writes the grants that an owner has chosen to a cluster.

If no cluster serves yet, the grants wait in a file of the machine or the local cluster. So an interrupted command loses
none of them.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Final

from controlplane.base.errors import ConfigError
from controlplane.base.files.presence import exists
from controlplane.base.security.pki import write_private
from controlplane.client import ApiClient, ApiError
from controlplane.kube.kinds import info_named
from controlplane.qd.old_access.grants import Grant

__all__ = ["finish_grants", "has_decided", "save_grants", "write_grants"]

_FILE: Final = "old-access.json"
_FORMAT: Final = 1


async def write_grants(client: ApiClient, grants: Sequence[Grant], say: Callable[[str], None]) -> list[Grant]:
    """Try each grant, and say how it ended. Return those that have failed."""
    failed = []
    for grant in grants:
        try:
            await _write(client, grant)
        except ApiError as error:
            say(f"! not confirmed: {grant.command}\n  {error}")
            failed.append(grant)
        else:
            say(f"done: {grant.command}")
    return failed


async def _write(client: ApiClient, grant: Grant) -> None:
    body = json.loads(grant.body)
    if grant.is_new:
        await client.apply(body)
    else:
        kind = info_named(grant.api_version, grant.kind).as_type
        await client.patch(kind, grant.name, body, namespace=grant.namespace, json_patch=isinstance(body, list))


def has_decided(folder: Path) -> bool:
    """Whether :func:`save_grants` was ever called for this folder."""
    return exists(folder / _FILE)


def save_grants(folder: Path, grants: Sequence[Grant]) -> None:
    """Replace the grants that wait for :func:`finish_grants`."""
    write_private(folder / _FILE, json.dumps({"version": _FORMAT, "grants": list(map(asdict, grants))}).encode())


async def finish_grants(folder: Path, client: ApiClient, say: Callable[[str], None]) -> list[Grant]:
    """Write the saved grants, and return those that have failed. These are not tried again, because a later attempt
    could undo what the owner has decided since. Raises ConfigError."""
    if not has_decided(folder):
        return []
    try:
        grants = [Grant(**one) for one in json.loads((folder / _FILE).read_bytes())["grants"]]
    except (ValueError, TypeError, KeyError) as error:
        raise ConfigError(f"{folder / _FILE} is damaged: {error!r}; remove it") from error
    failed = await write_grants(client, grants, say)
    if grants:
        save_grants(folder, ())
    return failed
