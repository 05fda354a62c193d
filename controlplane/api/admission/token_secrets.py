"""Adds service account tokens to Secrets of the type ``kubernetes.io/service-account-token``.

An annotation of the Secret names the service account. The write that stores the Secret also adds the token. If the
account is created later, ``controllers.access.serviceaccounts`` writes the Secret again.
"""

from __future__ import annotations

from typing import Final

from controlplane.api.access.tokens import ServiceAccountTokens
from controlplane.api.admission.pod_account import ROOT_CERTIFICATES
from controlplane.api.registry import kind_of_resource
from controlplane.api.stored.objects import ObjectStore
from controlplane.pb.k8s.core_v1_pb2 import Secret

__all__ = ["TokenSecrets"]

_TYPE: Final = "kubernetes.io/service-account-token"
_ACCOUNT: Final = "kubernetes.io/service-account.name"
_UID: Final = "kubernetes.io/service-account.uid"
_CONFIG_MAPS: Final = kind_of_resource("configmaps")
#: The namespace from which the CA certificate is read. A new namespace does not have a copy yet.
_PUBLISHED_IN: Final = "kube-system"


class TokenSecrets:
    """Adds tokens to Secrets."""

    def __init__(self, store: ObjectStore, tokens: ServiceAccountTokens) -> None:
        self._store = store
        self._tokens = tokens
        self._accounts = kind_of_resource("serviceaccounts")

    async def complete(self, secret: Secret, old: Secret | None) -> None:
        """Add the token, the namespace and the CA certificate to a Secret, if its service account exists.

        ``old`` is the stored Secret, or None for a new one.
        """
        meta, data = secret.metadata, secret.data
        if secret.type != _TYPE or (old is not None and old.immutable):
            return
        name = meta.annotations.get(_ACCOUNT)
        if not name:
            return
        stored = await self._store.get(self._accounts, meta.namespace, name)
        account = None if stored is None else stored.message().metadata
        if account is None or meta.annotations.get(_UID, account.uid) != account.uid:
            return
        if not data.get("token"):
            data["token"] = (await self._tokens.issue_for_secret(account, meta.name)).encode()
        data["namespace"] = meta.namespace.encode()
        if authority := await self._authority():
            data["ca.crt"] = authority.encode()
        meta.annotations[_UID] = account.uid

    async def _authority(self) -> str:
        """Return the CA certificate of the API, or an empty string without TLS."""
        stored = await self._store.get(_CONFIG_MAPS, _PUBLISHED_IN, ROOT_CERTIFICATES, serializable=True)
        return "" if stored is None else str(stored.message().data.get("ca.crt", ""))
