"""Compares the endpoints that a command was given with those of the cluster in a folder."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from controlplane.base.errors import QuarterdeckError
from controlplane.qd.cli_common.common import CliSettings
from controlplane.qd.local_cluster.cluster import LocalCluster

__all__ = ["addresses_of", "endpoints_in", "names_other_cluster"]


def addresses_of(endpoints: Iterable[str]) -> set[str]:
    """Return endpoints in a form in which they can be compared."""
    return {endpoint.replace("localhost:", "127.0.0.1:") for endpoint in endpoints}


def endpoints_in(folder: Path) -> set[str]:
    """Return the endpoints of the local cluster in a folder, or those that the machine in it knows."""
    from controlplane.qd.machine.settings import MachineSettings  # a slow import: cryptography

    with suppress(QuarterdeckError, OSError):  # the command itself reports files that it cannot read
        if LocalCluster.exists(folder):
            spec = LocalCluster.open(folder).spec
            return addresses_of([*spec.endpoints, spec.api_address])
        if (machine := MachineSettings.load(folder)) is not None:
            return addresses_of(machine.replicas)
    return set()


def names_other_cluster(settings: CliSettings) -> bool:
    """Whether the given folder has a cluster to which none of the given endpoints belongs."""
    own = endpoints_in(settings.folder) if settings.folder is not None else set()
    return bool(own) and own.isdisjoint(addresses_of(settings.endpoints))
