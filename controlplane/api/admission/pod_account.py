"""Sets the service account of new pods and mounts the volume with its token.

This corresponds to the ServiceAccount admission controller of Kubernetes. Clients in pods read the token, the CA
certificate of the API and the pod's namespace from ``/var/run/secrets/kubernetes.io/serviceaccount``.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache
from typing import Any, Final

from controlplane.api.access.node_access import names_in
from controlplane.api.admission.step import Write
from controlplane.api.lifecycle import random_suffix
from controlplane.api.registry import kind_of_resource
from controlplane.api.rules.core.pod_defaults import TOKEN_VOLUME
from controlplane.api.stored.objects import ObjectStore, Stored
from controlplane.base.clock import Clock
from controlplane.base.rand import Rand, SeededRand
from controlplane.kube.names import check_path_segment
from controlplane.kube.objects import MIRROR_ANNOTATION, containers_of
from controlplane.pb.k8s.core_v1_pb2 import LocalObjectReference, Pod, ServiceAccount, VolumeSource

__all__ = ["ROOT_CERTIFICATES", "PodAccounts", "without_token_volumes"]

#: The ConfigMap in each namespace that contains the CA certificate of the API.
ROOT_CERTIFICATES: Final = "kube-root-ca.crt"
_DEFAULT: Final = "default"
#: An account with this annotation limits its pods to the Secrets that it lists.
_ONLY_LISTED_SECRETS: Final = "kubernetes.io/enforce-mountable-secrets"
_TRUE: Final = ("1", "t", "T", "true", "True", "TRUE")
_PLACE: Final = "/var/run/secrets/kubernetes.io/serviceaccount"
#: Requested lifetime of the token. Kubernetes uses the same value: an hour and some seconds for the request.
_TOKEN_S: Final = 3_607
#: How long a pod waits for the default account of a new namespace, and the polling interval.
_WAIT_S: Final = 2.0
_STEP_S: Final = 0.05


class PodAccounts:
    """Sets the service account of new pods. ``tls`` tells whether the API has a CA certificate."""

    def __init__(self, store: ObjectStore, clock: Clock, rand: Rand, *, tls: bool) -> None:
        self._rand = rand
        self._tls = tls
        self._store = store
        self._clock = clock
        self._accounts = kind_of_resource("serviceaccounts")

    async def admit(self, write: Write) -> None:
        """Set the service account of a new pod and mount its token.

        Raises:
            ApiError: Forbidden, the service account does not exist; or the store does not answer.
        """
        pod = write.new
        if MIRROR_ANNOTATION in pod.metadata.annotations:
            _check_mirror(write)
            return  # a static pod already runs, without a service account
        name = pod.spec.serviceAccountName or pod.spec.serviceAccount or _DEFAULT
        pod.spec.serviceAccountName = pod.spec.serviceAccount = name
        stored = await self._find(pod.metadata.namespace, name)
        if stored is None and name == _DEFAULT:
            stored = await self._appearing(pod.metadata.namespace)
        if stored is None:
            why = f'error looking up service account {pod.metadata.namespace}/{name}: serviceaccount "{name}" not found'
            raise write.forbidden(why)
        account = stored.message()
        if not pod.spec.imagePullSecrets:
            names = [one.name for one in account.imagePullSecrets]
            pod.spec.imagePullSecrets.extend(LocalObjectReference(name=one) for one in names if one)
        mounts = account.automountServiceAccountToken or not account.HasField("automountServiceAccountToken")
        if pod.spec.HasField("automountServiceAccountToken"):
            mounts = pod.spec.automountServiceAccountToken
        if mounts:
            # With a request id, the name of the volume is derived from that id, so that a retry creates the same pod.
            request_id = write.options.request_id
            _mount_token(pod, SeededRand(f"account {request_id.hex()}") if request_id else self._rand, tls=self._tls)
        if account.metadata.annotations.get(_ONLY_LISTED_SECRETS) in _TRUE:
            _check_secrets(write, account)

    async def _find(self, namespace: str, name: str) -> Stored | None:
        if check_path_segment(name):
            return None
        # Read without a quorum first. If this replica does not know the account, it may lag, so read again with a
        # quorum.
        return await self._store.get(self._accounts, namespace, name, serializable=True) or await self._store.get(
            self._accounts, namespace, name
        )

    async def _appearing(self, namespace: str) -> Stored | None:
        """Wait for the account ``default``, which a controller creates shortly after the namespace."""
        until_s = self._clock.monotonic() + _WAIT_S
        found = None
        while found is None and self._clock.monotonic() < until_s:
            await self._clock.sleep(_STEP_S)
            found = await self._find(namespace, _DEFAULT)
        return found


def _check_mirror(write: Write) -> None:
    """Refuse a mirror pod that names credentials. The annotation would otherwise skip the check of the account."""
    spec = write.new.spec
    if spec.serviceAccountName or spec.serviceAccount:
        raise write.forbidden("a mirror pod may not reference service accounts")
    if any(names_in(write.new, "secrets")):
        raise write.forbidden("a mirror pod may not reference secrets")
    if any(one.HasField("serviceAccountToken") for v in spec.volumes for one in v.volumeSource.projected.sources):
        raise write.forbidden("a mirror pod may not use ServiceAccountToken volume projections")


def _check_secrets(write: Write, account: ServiceAccount) -> None:
    """Refuse a pod that uses Secrets which its account does not list."""
    spec = write.new.spec
    containers = containers_of(spec)
    mounted = (
        *(volume.volumeSource.secret.secretName for volume in spec.volumes),
        *(one.valueFrom.secretKeyRef.localObjectReference.name for c in containers for one in c.env),
        *(one.secretRef.localObjectReference.name for c in containers for one in c.envFrom),
    )
    for field, used in (("secrets", mounted), ("imagePullSecrets", [one.name for one in spec.imagePullSecrets])):
        listed = {"", *(one.name for one in getattr(account, field))}
        for name in used:
            if name not in listed:
                why = f"service account {spec.serviceAccountName} does not reference that secret in {field}"
                raise write.forbidden(f'Secret "{name}" is not allowed because {why}')


def _mount_token(pod: Pod, rand: Rand, *, tls: bool) -> None:
    name = TOKEN_VOLUME + random_suffix(rand)
    # A pod has the volume already if it is admitted again after a mutation.
    present = next((one.name for one in pod.spec.volumes if one.name.startswith(TOKEN_VOLUME)), None)
    added = False
    for container in (*pod.spec.initContainers, *pod.spec.containers):
        if all(mount.mountPath != _PLACE for mount in container.volumeMounts):
            container.volumeMounts.add(name=present or name, mountPath=_PLACE, readOnly=True)
            added = True
    if added and present is None:
        pod.spec.volumes.add(name=name, volumeSource=_token_source(tls=tls))


@cache
def _token_source(*, tls: bool) -> VolumeSource:
    source = VolumeSource()
    projected = source.projected
    projected.defaultMode = 0o644
    token = projected.sources.add().serviceAccountToken
    token.expirationSeconds, token.path = _TOKEN_S, "token"
    authority = projected.sources.add().configMap
    authority.localObjectReference.name = ROOT_CERTIFICATES
    authority.items.add(key="ca.crt", path="ca.crt")
    if not tls:
        authority.optional = True
    namespace = projected.sources.add().downwardAPI.items.add(path="namespace")
    namespace.fieldRef.apiVersion, namespace.fieldRef.fieldPath = "v1", "metadata.namespace"
    return source


def without_token_volumes(pods: Iterable[Pod]) -> list[Pod]:
    """Return copies of the pods without token volumes, for agents that do not declare ``projected_volumes``."""
    found = []
    for pod in pods:
        plain = Pod()
        plain.CopyFrom(pod)
        containers = (*plain.spec.initContainers, *plain.spec.containers)
        lists: tuple[Any, ...] = (plain.spec.volumes, *(container.volumeMounts for container in containers))
        for items in lists:
            kept = [item for item in items if not item.name.startswith(TOKEN_VOLUME)]
            del items[:]
            items.extend(kept)
        found.append(plain)
    return found
