"""``qd backup adopt`` takes over the volume backups that another cluster has left in the place."""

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
from controlplane.qd.procedures.backups.progress import current_status
from controlplane.qd.terminal.common import coroutine, fail, settings_of
from controlplane.qd.terminal.options import confirm, context_note, destructive_options

__all__ = ["adopt"]

_PATIENCE_S: Final = 60


@click.command()
@click.argument("cluster")
@destructive_options
@click.pass_context
@coroutine
async def adopt(context: click.Context, cluster: str, yes: bool, dry_run: bool) -> None:
    """Take over the volume backups of CLUSTER, such as the cluster from which this one was restored.

    No cluster deletes the backups of another one, so those of a lost cluster would stay for ever. After this command,
    they expire by the rules of this cluster. `qd backup status` names the other clusters.
    """
    from controlplane.recovery.volume_catalog import CatalogFiles  # a slow import

    async with settings_of(context).connected() as client:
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
