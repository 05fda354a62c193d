"""Create the ConfigMap ``kube-root-ca.crt`` in every namespace. Programs in pods use it to verify the certificate of
the API."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from controlplane.client.interface import AlreadyExistsError, ConflictError, NotFoundError
from controlplane.controllers.base import Controller, Environment
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Namespace

__all__ = ["RootCertificates"]

_NAME: Final = "kube-root-ca.crt"
_KEY: Final = "ca.crt"
#: Interval between checks of all copies, because the certificate authority may change.
_AGAIN_S: Final = 60.0


class RootCertificates(Controller):
    """Keep a copy of the API's root certificates in every namespace.

    Args:
        authorities: returns the current certificate authorities of the API as PEM. The result is empty without TLS, and
            then the controller does nothing.
    """

    name = "root-ca-cert-publisher"

    def __init__(self, env: Environment, authorities: Callable[[], bytes]) -> None:
        super().__init__(env)
        self._authorities = authorities
        self._namespaces = env.caches.of(Namespace)
        self._config_maps = env.caches.of(ConfigMap)
        self._namespaces.on_change(self._changed)
        self._config_maps.on_change(self._copy_changed)

    def keys(self) -> Iterable[str]:
        return [""]

    def _changed(self, old: Namespace | None, new: Namespace | None) -> None:
        if old is None and new is not None:
            self.enqueue(new.metadata.name)

    def _copy_changed(self, old: ConfigMap | None, new: ConfigMap | None) -> None:
        """Reconcile the namespace when its copy was created, changed or deleted."""
        copy = new if new is not None else old
        if copy is not None and copy.metadata.name == _NAME:
            self.enqueue(copy.metadata.namespace)

    async def reconcile(self, key: str) -> float | None:
        """Write the copy of one namespace, or of all namespaces if ``key`` is empty."""
        text = self._authorities().decode()
        if not text:
            return None
        names = {one.metadata.name for one in self._namespaces.list() if not one.metadata.HasField("deletionTimestamp")}
        for namespace in sorted(names & {key} if key else names):
            wanted = ConfigMap(data={_KEY: text})
            wanted.metadata.name, wanted.metadata.namespace = _NAME, namespace
            stored = self._config_maps.get(_NAME, namespace)
            try:
                if stored is None:
                    await self.env.client.create(wanted)
                elif dict(stored.data) != dict(wanted.data):
                    wanted.metadata.CopyFrom(stored.metadata)
                    await self.env.client.update(wanted)
            except AlreadyExistsError, ConflictError, NotFoundError:
                continue  # the copy changed, which causes another event, or the namespace is gone
        return None if key else _AGAIN_S
