"""``qd backup`` sets up backups of the whole cluster with its volumes, shows them, and restores parts of them.

``procedures.backups``, ``procedures.volumes`` and ``procedures.partial_restore`` do the work. This module lists the
module of each sub-command.
"""

from __future__ import annotations

import click

from controlplane.qd.cli.lazy import LazyGroup

__all__ = ["backup"]

_HERE = "controlplane.qd.cli.backup"
_VERBS = {
    "accept": (f"{_HERE}.accept", "accept", "Accept the losses of a fail-over or a restore"),
    "adopt": (f"{_HERE}.adopt", "adopt", "Take over the volume backups of a cluster that is gone"),
    "enable": (f"{_HERE}.enable", "enable", "Back up objects and volumes to a directory or a bucket"),
    "disable": (f"{_HERE}.enable", "disable", "Make no more backups"),
    "now": (f"{_HERE}.requests", "now", "Back up all volumes and objects now"),
    "trial": (f"{_HERE}.requests", "trial", "Prove now that the newest backup can be restored"),
    "list": (f"{_HERE}.show", "list_", "List the backups"),
    "status": (f"{_HERE}.show", "status", "Show recovery points, trials and problems"),
    "restore": (f"{_HERE}.restore", "restore", "Restore a namespace or a claim, also under another name"),
    "undo": (f"{_HERE}.undo", "undo", "Undo a restore or a fail-over"),
    "move": (f"{_HERE}.move", "move", "Restore the volumes of a lost machine on other machines"),
}


@click.group(cls=LazyGroup, table=_VERBS)
def backup() -> None:
    """Back up the cluster with its volumes. After the loss of all machines, use `qd server --restore LOCATION`."""
