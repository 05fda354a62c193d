"""Finds the certificate authority and the address ranges that belong to a restored state.

A place has a file of keys for each cluster. Other backups, and the places of release 0.5.0, have one file for all
clusters, which a later cluster may have replaced. Such a file is therefore compared with the state.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from ipaddress import ip_network
from pathlib import Path
from typing import Any, Final, Self

from controlplane.base.errors import ConfigError
from controlplane.qd.machine.backups import KEYS_FILE, REVOKED_FILE, ClusterKeys
from controlplane.qd.machine.rotation import RETIRED_FILE
from controlplane.recovery.snapshot_file import contents

__all__ = ["KeyEvidence", "choose_keys", "keys_of_successor", "newest_keys"]

_AUTHORITIES: Final = "kube-root-ca.crt"
_RANGES: Final = frozenset({"cluster_cidr", "service_cidr"})


@dataclass(frozen=True, slots=True)
class KeyEvidence:
    """Facts about a cluster's keys that its objects reveal. An empty value is unknown.

    Attributes:
        authorities: the certificates that the cluster published for its pods.
        addresses: one address or subnet of each range, by the option's name.
    """

    authorities: str
    addresses: Mapping[str, str]

    @classmethod
    def of(cls, snapshot: Path) -> Self:
        """Read a snapshot. Blocks."""
        from controlplane.recovery.resources import ObjectId, contents_of  # a slow import

        words = (_AUTHORITIES.encode(), b"/default/kubernetes", b"/minions/", b"/nodes/")
        objects = contents_of(kv for kv in contents(snapshot) if any(word in kv.key for word in words)).objects
        published = objects.get(ObjectId("ConfigMap", "default", _AUTHORITIES))
        service = objects.get(ObjectId("Service", "default", "kubernetes"))
        subnets = (node.spec.podCIDR for which, node in objects.items() if which.kind == "Node")
        return cls(
            "" if published is None else published.data.get("ca.crt", ""),
            {
                "service_cidr": "" if service is None else service.spec.clusterIP,
                "cluster_cidr": max(subnets, default=""),
            },
        )

    def contradicts_authority(self, keys: ClusterKeys) -> bool:
        return bool(self.authorities) and not _certificates(self.authorities) & _certificates(keys.authorities)

    def contradicts_ranges(self, keys: ClusterKeys) -> bool:
        return any(
            address and keys.options.get(name) and not ip_network(address).overlaps(ip_network(keys.options[name]))
            for name, address in self.addresses.items()
        )


def _certificates(pem: str) -> set[str]:
    return {"".join(part.partition("-----")[0].split()) for part in pem.split("-----BEGIN CERTIFICATE-----")[1:]}


def newest_keys(own: ClusterKeys, saved: Iterable[ClusterKeys]) -> ClusterKeys:
    """Add the rotations and revocations of the clusters that share a CA with this one, such as its successor after an
    earlier restore. Raises ConfigError."""

    def named(keys: ClusterKeys, *files: str) -> set[str]:
        return _certificates("".join(keys.files.get(name, "") for name in files))

    newest, revoked = own, own.revocations
    for other in saved:
        if named(own, "ca.crt", RETIRED_FILE) & named(other, "ca.crt", RETIRED_FILE):
            revoked |= other.revocations
            if named(newest, "ca.crt") & named(other, RETIRED_FILE):
                newest = other
    return ClusterKeys(own.options, {**newest.files, **({REVOKED_FILE: revoked.encode().decode()} if revoked else {})})


def keys_of_successor(own: ClusterKeys, successor: ClusterKeys) -> ClusterKeys:
    """Take the CA of a cluster that was restored from this one with an unrelated CA. Up to release 0.8.0,
    ``--new-authority`` did not record which CA it had replaced."""
    if "ca.key" not in successor.files or _certificates(own.authorities) & _certificates(successor.authorities):
        return own
    retired = own.authorities + successor.files.get(RETIRED_FILE, "")
    revoked = (own.revocations | successor.revocations).encode().decode()
    return ClusterKeys(own.options, {**successor.files, RETIRED_FILE: retired, REVOKED_FILE: revoked})


def choose_keys(
    saved: Iterable[ClusterKeys], evidence: KeyEvidence, options: Mapping[str, Any], where: str
) -> ClusterKeys:
    """Return the first keys that fit the state. The result never has the authority of another cluster.

    Raises:
        ConfigError: neither the saved keys nor the user's ``options`` have the state's address ranges.
    """
    others = []
    for keys in saved:
        if not evidence.contradicts_authority(keys):
            return keys
        others.append(keys)
    for keys in others:
        if not evidence.contradicts_ranges(keys):
            return ClusterKeys(keys.options, {})
    if options.keys() >= _RANGES:
        return ClusterKeys({}, {})
    raise ConfigError(
        f"{where} has no {KEYS_FILE} of this cluster: give that file of the old cluster's backups with --cluster-keys. "
        "If it is lost, give the old cluster's --cluster-cidr and --service-cidr"
    )
