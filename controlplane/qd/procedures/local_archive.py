"""The public keys to which a local cluster encrypts its archive.

They are stored among the replicas' flags, because earlier releases refuse a cluster.json with unknown fields.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Final

from controlplane.qd.local_cluster.spec import ClusterSpec
from controlplane.qd.machine.flags import merge_flags
from controlplane.qd.machine.settings import flag_value
from controlplane.recovery.config import require_local

__all__ = ["refuse_plain_archive", "with_recipients"]

_FLAG: Final = "--archive-recipients"


def with_recipients(spec: ClusterSpec, file: Path | None) -> ClusterSpec:
    """Return a specification that uses this file of public keys, if one is given. Raises ConfigError."""
    if file is None:
        return spec
    from controlplane.recovery.encryption import read_recipients  # a slow import

    read_recipients(file)
    return replace(spec, extra_replica_args=merge_flags(spec.extra_replica_args, [f"{_FLAG}={file.absolute()}"]))


def refuse_plain_archive(spec: ClusterSpec) -> None:
    """Raise ConfigError if the replicas would not start, because their archive needs a key."""
    if flag_value(spec.extra_replica_args, _FLAG) is None:
        require_local(spec.archive, f"run `qd local up` with {_FLAG} RECIPIENTS. Nothing was changed")
