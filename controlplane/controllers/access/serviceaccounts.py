"""Controllers for service accounts. They create the account ``default`` in every namespace, and maintain the Secrets
that hold a token of an account."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from controlplane.client.interface import AlreadyExistsError, NotFoundError
from controlplane.controllers.base import Controller, Environment
from controlplane.kube.kinds import KindInfo
from controlplane.kube.objects import queue_key, split_key
from controlplane.pb.k8s.core_v1_pb2 import Namespace
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["DefaultServiceAccounts", "TokenSecretController"]

_ACCOUNTS: Final = KindInfo(Unstructured, "ServiceAccount", "v1", "serviceaccounts", "unstructured", True)
_SECRETS: Final = KindInfo(Unstructured, "Secret", "v1", "secrets", "unstructured", True)
_DEFAULT: Final = "default"
_TYPE: Final = b'"kubernetes.io/service-account-token"'
#: Annotations of a token Secret: the name of its account, and the uid of the account that its present token belongs to.
_NAME: Final = "kubernetes.io/service-account.name"
_UID: Final = "kubernetes.io/service-account.uid"
#: namespace/name of an account -> its Secrets.
_BY_ACCOUNT: Final = "service-account"
#: Interval between updates of all token Secrets. They contain the certificate of the authority, which may change.
_REFRESH_S: Final = 3_600.0


class DefaultServiceAccounts(Controller):
    """Create the service account ``default`` in every namespace. Pods use it unless they name another account."""

    name = "serviceaccount"

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self._namespaces = env.caches.of(Namespace)
        self._namespaces.on_change(self._changed)
        env.caches.of(_ACCOUNTS.as_type).on_change(self._account_changed)

    def keys(self) -> Iterable[str]:
        # An empty key reconciles all namespaces at once, because one request for each would take a new leader too long.
        return [""]

    def _changed(self, old: Namespace | None, new: Namespace | None) -> None:
        if old is None and new is not None:
            self.enqueue(new.metadata.name)

    def _account_changed(self, old: Unstructured | None, new: Unstructured | None) -> None:
        if old is not None and new is None and old.metadata.name == _DEFAULT:
            self.enqueue(old.metadata.namespace)

    async def reconcile(self, key: str) -> float | None:
        """Create the account in one namespace, or in all namespaces if ``key`` is empty."""
        names = {one.metadata.name for one in self._namespaces.list() if not one.metadata.HasField("deletionTimestamp")}
        if key:
            names &= {key}
        elif names:
            there = (await self.env.client.list(_ACCOUNTS.as_type, may_omit=True)).items
            names -= {one.metadata.namespace for one in there if one.metadata.name == _DEFAULT}
        for namespace in sorted(names):
            account = Unstructured(api_version="v1", kind="ServiceAccount")
            account.metadata.name, account.metadata.namespace = _DEFAULT, namespace
            try:
                await self.env.client.create(account)
            except AlreadyExistsError, NotFoundError:
                continue  # the account exists already, or the namespace is gone
        return None


class TokenSecretController(Controller):
    """Maintain Secrets of the type ``kubernetes.io/service-account-token``.

    The API adds the token whenever such a Secret is written and its account exists. So this controller writes a Secret
    again if it was created before its account. It deletes the Secrets of a deleted account.
    """

    name = "serviceaccount-token"

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self._secrets = env.caches.of(_SECRETS.as_type)
        self._secrets.add_index(_BY_ACCOUNT, _account_of)
        self._secrets.on_change(self._changed)
        env.caches.of(_ACCOUNTS.as_type).on_change(self._account_changed)

    def keys(self) -> Iterable[str]:
        return [queue_key(secret) for secret in self._secrets.list() if _NAME in secret.metadata.annotations]

    def _changed(self, old: Unstructured | None, new: Unstructured | None) -> None:
        if old is None and new is not None and _NAME in new.metadata.annotations:
            self.enqueue(queue_key(new))

    def _account_changed(self, old: Unstructured | None, new: Unstructured | None) -> None:
        account = new if old is None else old if new is None else None
        for secret in self._secrets.by_index(_BY_ACCOUNT, queue_key(account)) if account is not None else ():
            self.enqueue(queue_key(secret))

    async def reconcile(self, key: str) -> float | None:
        """Update the Secret, or delete it if its account no longer exists. Raises ApiError."""
        namespace, name = split_key(key)
        found = self._secrets.get(name, namespace)
        if found is None or _TYPE not in found.fields.text or not (owner := found.metadata.annotations.get(_NAME)):
            return None
        meta = found.metadata
        account = await self.env.client.find(_ACCOUNTS.as_type, owner, namespace=namespace)
        uid = "" if account is None else account.metadata.uid
        try:
            if meta.annotations.get(_UID, uid) != uid:
                await self.env.client.delete(_SECRETS.as_type, name, namespace=namespace, uid=meta.uid)
            elif uid:
                await self.env.client.update(found)
                return _REFRESH_S
        except NotFoundError:
            pass  # already deleted
        return None


def _account_of(secret: Unstructured) -> Iterable[str]:
    name = secret.metadata.annotations.get(_NAME)
    return (f"{secret.metadata.namespace}/{name}",) if name else ()
