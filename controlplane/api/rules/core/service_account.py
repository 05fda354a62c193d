"""Rules for ServiceAccounts."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from controlplane.pb.k8s.core_v1_pb2 import ObjectReference, ServiceAccount

__all__ = ["prepare_service_account", "service_account_warnings"]

_MOUNTABLE: Final = "kubernetes.io/enforce-mountable-secrets"


def prepare_service_account(account: ServiceAccount, _old: ServiceAccount | None = None) -> None:
    """Keep only the names of the account's Secrets."""
    for reference in account.secrets:
        reference.CopyFrom(ObjectReference(name=reference.name))


def service_account_warnings(new: ServiceAccount, old: ServiceAccount | None) -> Iterator[str]:
    if _MOUNTABLE in new.metadata.annotations and (old is None or _MOUNTABLE not in old.metadata.annotations):
        yield f"metadata.annotations[{_MOUNTABLE}]: deprecated since v1.32; isolate Secrets in separate namespaces"
