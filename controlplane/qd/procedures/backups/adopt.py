"""Takes over the volume backups that another cluster has left in the place."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace
from typing import Final

import click

from controlplane.base.errors import ConfigError
from controlplane.client import AlreadyExistsError
from controlplane.client.backup_objects import backup_object, read_settings, write_settings
from controlplane.kube.backups import SUSPENDED, moment_text
from controlplane.qd.cli_common.common import CliSettings, fail
from controlplane.qd.cli_common.options import confirm, context_note
from controlplane.qd.procedures.backups.progress import current_status

__all__ = ["adopt_backups"]

_PATIENCE_S: Final = 60


async def adopt_backups(cli: CliSettings, cluster: str, *, dry_run: bool, yes: bool) -> None:
    """List the backups of ``cluster`` in our own catalog, and then remove its catalog."""
    from controlplane.recovery.volume_catalog import CatalogFiles  # a slow import

    async with cli.connected() as client:
        is_suspended = SUSPENDED in (await current_status(client)).volumes.failures
        if (settings := await read_settings(client)) is None or not settings.cluster_id or is_suspended:
            raise ConfigError("this cluster does not write to the backup location; run `qd backup enable` first")
        with contextlib.closing(CatalogFiles(settings)) as files:
            others = [one for one in await files.clusters() if one != settings.cluster_id]
            if cluster not in others:
                raise ConfigError(
                    f"the location has no other cluster {cluster!r}; it has {', '.join(others) or 'none'}"
                )
            backups = (await files.read(cluster)).backups.values()
            if dry_run:
                click.echo(f"would adopt {len(backups)} backups of cluster {cluster} (dry run){context_note()}")
                return
            if backups and not yes:
                last = moment_text(max(one.time_ms for one in backups))
                confirm(f"Its last backup is of {last}. Is that cluster gone for good?", in_scripts=True)
            for backup in backups:
                with contextlib.suppress(AlreadyExistsError):
                    await client.create(backup_object(backup))
            # Changed settings make the controller read the records. The other catalog stays until ours lists them.
            await write_settings(client, replace(settings, since_ms=settings.since_ms + 1), before=settings)
            for _ in range(_PATIENCE_S):
                has_catalog = settings.cluster_id in await files.clusters()
                listed = (await files.read(settings.cluster_id)).backups if has_catalog else {}
                if all(one.name in listed for one in backups):
                    break
                await asyncio.sleep(1)
            else:
                fail("the cluster has not listed the backups in the location; see `qd backup status`, and try again")
            await files.remove(cluster)
    click.echo(f"adopted {len(backups)} backups of cluster {cluster}")
