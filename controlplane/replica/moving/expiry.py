"""Warns before a certificate for etcd expires. Open connections outlive it, so nothing else would show the problem."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from datetime import datetime
from functools import lru_cache

from controlplane.base.errors import ConfigError
from controlplane.diagnosis.finding import ClusterFinding
from controlplane.diagnosis.readings import EXPIRY_DAYS
from controlplane.external_etcd.config import SCHEME, StoreConfig


def expiry_findings(name: str, store: StoreConfig, now_s: float) -> Iterator[ClusterFinding]:
    """Yield the problems of the certificates with which the replica ``name`` would next connect to etcd."""
    try:
        access = store.access()
        # A chain needs all its certificates, but a file of CAs may keep a replaced one.
        ends = {
            "the client certificate for etcd": min(_ends(access.cert), default=None),
            "etcd's CA": max(_ends(access.ca), default=None),
        }
    except (ConfigError, ValueError) as error:
        what = f"{name} cannot read its certificates for etcd: {error}"
        yield ClusterFinding("etcd_certificate", what, _remedy(name, store))
        return
    for subject, end in ends.items():
        if end is not None and (left_s := end.timestamp() - now_s) < EXPIRY_DAYS * 86_400:
            has_expired = left_s <= 0
            when = f"{'expired' if has_expired else 'expires'} at {end:%Y-%m-%d %H:%M} UTC"
            what, remedy = f"{subject} {when}; after that, new connections to etcd fail", _remedy(name, store)
            yield ClusterFinding("etcd_certificate", what, remedy, critical=has_expired, blocks_upgrade=has_expired)


@lru_cache(maxsize=2)
def _ends(pem: bytes) -> list[datetime]:
    """etcd's certificates need no common name, so ``base.security.pki`` cannot read them."""
    if not pem:
        return []
    from cryptography import x509  # a slow import that a replica without TLS does not need

    return [one.not_valid_after_utc for one in x509.load_pem_x509_certificates(pem)]


def _remedy(name: str, store: StoreConfig) -> str:
    if not isinstance(store.ca, bytes):
        return f"Renew the files that the flags --store-* of {name} name; it needs no restart"
    command = f"qd store move {shlex.quote(SCHEME + ','.join(store.endpoints))} --store-ca FILE"
    command += " --store-cert FILE --store-key FILE" if store.cert else ""
    command += f" --store-user {shlex.quote(store.user)} --store-password-file FILE" if store.user else ""
    return (
        f"The replicas use copies, so give them the renewed files: `{command}`. If they have lost etcd already, give "
        "--store and these options to `qd server` on each machine"
    )
