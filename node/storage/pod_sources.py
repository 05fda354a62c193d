"""Reads objects that pods refer to: ConfigMaps, Secrets, tokens of service accounts, claims, RuntimeClasses,
ClusterTrustBundles and certificates.

Each object is read for a particular pod, because a replica gives an agent only objects that a pod on its node refers
to.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final, Protocol, TypeVar

from controlplane.base.clock import Clock
from controlplane.client.interface import ApiError, ListResult, NotFoundError
from controlplane.client.storage_objects import read
from controlplane.kube.agent_support import unsupported_in_volume
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.certificates_v1_pb2 import ClusterTrustBundle
from controlplane.pb.k8s.core_v1_pb2 import (
    ConfigMap,
    PersistentVolume,
    Pod,
    PodCertificateProjection,
    Secret,
    ServiceAccountTokenProjection,
)
from controlplane.pb.quarterdeck.v1 import api_pb2
from node.rules.environment import ContainerConfigError
from node.storage.device_volumes import FileSystem
from node.storage.mount_options import restrictions_of
from node.storage.nfs_volumes import NfsExport

__all__ = [
    "CLOCK_DIFFERENCE_S_MAX",
    "ApiSources",
    "BoundVolume",
    "Credential",
    "GetCertificate",
    "NotNowError",
    "PodSources",
    "SharedSources",
    "SourceClient",
    "TrustBundle",
    "secret_in",
    "trust_bundle_in",
]

#: A token is renewed after this share of its lifetime.
_TOKEN_USED: Final = 0.8
#: The lifetime of a token if the pod names none.
_TOKEN_LIFE_S: Final = 3_600
#: Replicas accept a token this long before its time of issue.
_SKEW_S: Final = 60.0
#: The clocks of two machines may differ by this time. With a larger difference, one of them is wrong, and tokens are
#: renewed at the interval below until both agree.
CLOCK_DIFFERENCE_S_MAX: Final = 300.0
_WRONG_CLOCK_RETRY_S: Final = 20.0
#: The number of ClusterTrustBundles in one answer. Each can have a mebibyte.
_BUNDLES_PER_PAGE: Final = 20

T = TypeVar("T")


class NotNowError(ContainerConfigError):
    """An object cannot be read now, so it is not known whether it exists."""


@dataclass(frozen=True, slots=True)
class BoundVolume:
    """A persistent volume that a claim is bound to. ``handle`` is the name of a directory that an agent created.
    ``path`` is a path of the host. ``unsupported`` is the field that prevents agents from mounting the volume.
    ``file_system`` applies if the path of a ``local`` volume is a block device, unless ``is_block`` asks for the device
    itself. ``restrictions`` apply if the volume is a directory."""

    name: str
    handle: str = ""
    path: str = ""
    type: str = ""
    is_host_path: bool = False
    unsupported: str = ""
    nfs: NfsExport | None = None
    file_system: FileSystem | None = None
    is_block: bool = False
    restrictions: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class TrustBundle:
    """The labels of a ClusterTrustBundle, its certificates in PEM, and its signer."""

    labels: Mapping[str, str]
    pem: str
    signer: str = ""


@dataclass(frozen=True, slots=True)
class Credential:
    """A private key and its certificate chain, both in PEM."""

    key: bytes
    chain: bytes


#: Returns the certificate for a source of a pod's volume. See :meth:`PodSources.certificate`.
GetCertificate = Callable[[Pod, str, PodCertificateProjection], Awaitable[Credential]]


class PodSources(Protocol):
    """Reads the objects that pods refer to. Each method returns None if the object does not exist. Raises
    NotNowError."""

    async def config_map(self, pod: Pod, name: str) -> ConfigMap | None: ...

    async def secret(self, pod: Pod, name: str) -> Secret | None: ...

    async def token(self, pod: Pod, wanted: ServiceAccountTokenProjection) -> str | None:
        """Return a token of the pod's service account. At least a fifth of its lifetime remains."""
        ...

    async def volume(self, pod: Pod, claim: str) -> BoundVolume | None:
        """Return the volume that a claim is bound to. None if the claim is not bound."""
        ...

    async def runtime_handler(self, pod: Pod, name: str) -> str | None:
        """Return the handler of a RuntimeClass."""
        ...

    async def trust_bundles(self, pod: Pod, *, name: str = "", signer: str = "") -> list[TrustBundle]:
        """Return the ClusterTrustBundle with a name, or else all bundles of a signer. The list may be empty."""
        ...

    async def certificate(self, pod: Pod, source: str, wanted: PodCertificateProjection) -> Credential:
        """Return a valid certificate of the pod. ``source`` identifies the source among those of the pod's volumes.
        Raises ContainerConfigError: there is none."""
        ...


class SourceClient(Protocol):
    """The methods of a GrpcClient that are used here."""

    async def get_for_pod(
        self, resource: str, namespace: str, name: str, *, for_pod: str, serializable: bool = False
    ) -> api_pb2.Object: ...

    async def create_token(self, request: api_pb2.CreateTokenRequest) -> api_pb2.CreateTokenResponse: ...

    async def list(
        self, kind: Any, *, field_selector: str, limit: int, continue_token: str, serializable: bool
    ) -> ListResult[Any]: ...


@dataclass(frozen=True, slots=True)
class _Token:
    """A cached token, with the times of its receipt on both clocks of this machine."""

    text: str
    life_s: int
    expires_at_s: int
    received_s: float
    received_wall_ms: int

    def is_fresh(self, clock: Clock) -> bool:
        """Return whether the token needs no renewal yet. Replicas judge it by their wall clocks, which can jump."""
        age_s = clock.monotonic() - self.received_s
        issued_s = self.expires_at_s - self.life_s
        if abs(issued_s - self.received_wall_ms / 1000) > CLOCK_DIFFERENCE_S_MAX:
            return age_s < _WRONG_CLOCK_RETRY_S
        wall_age_s = (clock.wall_ms() - self.received_wall_ms) / 1000
        return wall_age_s >= -_SKEW_S and max(age_s, wall_age_s) < _TOKEN_USED * self.life_s

    def has_ended(self, clock: Clock) -> bool:
        return clock.monotonic() - self.received_s >= self.life_s


class ApiSources:
    """Reads the objects from the API, and caches tokens until they must be renewed."""

    def __init__(self, client: SourceClient, clock: Clock, certificates: GetCertificate | None = None) -> None:
        self._client = client
        self._certificates = certificates
        self._clock = clock
        self._tokens: dict[tuple[str, str, int], _Token] = {}

    async def config_map(self, pod: Pod, name: str) -> ConfigMap | None:
        found = await self.read("configmaps", pod, name)
        return None if found is None else found.config_map

    async def secret(self, pod: Pod, name: str) -> Secret | None:
        return secret_in(await self.read("secrets", pod, name))

    async def volume(self, pod: Pod, claim: str) -> BoundVolume | None:
        found = await self.read("persistentvolumeclaims", pod, claim, local=False)
        name = _spec_of(found).get("volumeName")
        if found is None or not name:
            return None
        stored = await self.read("persistentvolumes", pod, name, local=False)
        volume = None if stored is None else read(stored.unstructured, PersistentVolume)
        # A user can write any volume name into a claim, so check that the volume belongs to the claim.
        if volume is None or volume.spec.claimRef.uid != found.unstructured.metadata.uid:
            return None
        if unsupported := unsupported_in_volume(volume):
            return BoundVolume(name, unsupported=unsupported)
        source = volume.spec.persistentVolumeSource
        options = tuple(volume.spec.mountOptions)
        bound = BoundVolume(name, restrictions=restrictions_of(volume))
        if source.HasField("nfs"):
            return BoundVolume(name, nfs=NfsExport(source.nfs.server, source.nfs.path, source.nfs.readOnly, options))
        if source.HasField("hostPath"):
            return replace(bound, path=source.hostPath.path, type=source.hostPath.type, is_host_path=True)
        if source.HasField("local"):
            if set(volume.spec.accessModes) == {"ReadOnlyMany"}:  # other machines may have mounted the same disk
                options += ("ro",)
            file_system, is_block = FileSystem(source.local.fsType, options), volume.spec.volumeMode == "Block"
            return replace(bound, path=source.local.path, file_system=file_system, is_block=is_block)
        return replace(bound, handle=source.csi.volumeHandle)

    async def runtime_handler(self, pod: Pod, name: str) -> str | None:
        found = await self.read("runtimeclasses", pod, name)
        return None if found is None else str(_fields_of(found).get("handler", ""))

    async def trust_bundles(self, pod: Pod, *, name: str = "", signer: str = "") -> list[TrustBundle]:
        kind = info_of(ClusterTrustBundle)
        if name:
            found = await self.read(kind.resource, pod, name)
            return [] if found is None else [trust_bundle_in(found.unstructured)]
        bundles: list[TrustBundle] = []
        token, selector = "", f"spec.signerName={signer}"
        while True:
            try:
                page = await self._client.list(
                    kind, field_selector=selector, limit=_BUNDLES_PER_PAGE, continue_token=token, serializable=True
                )
            except ApiError as error:
                raise NotNowError(f"cannot read the ClusterTrustBundles of signer {signer} now: {error}") from error
            bundles += map(trust_bundle_in, page.items)
            if not (token := page.continue_token):
                return bundles

    async def certificate(self, pod: Pod, source: str, wanted: PodCertificateProjection) -> Credential:
        if self._certificates is None:
            raise ContainerConfigError("this node requests no certificates")
        return await self._certificates(pod, source, wanted)

    async def read(self, resource: str, pod: Pod, name: str, *, local: bool = True) -> api_pb2.Object | None:
        """Read an object. If ``local``, first read without a quorum, which also works during an outage. Such a read may
        return outdated data. If it does not find the object, read with a quorum."""
        namespace, for_pod = pod.metadata.namespace, pod.metadata.name
        for serializable in (True, False) if local else (False,):
            try:
                return await self._client.get_for_pod(
                    resource, namespace, name, for_pod=for_pod, serializable=serializable
                )
            except NotFoundError:
                continue
            except ApiError as error:
                raise NotNowError(f'cannot read {resource} "{name}" now: {error}') from error
        return None

    async def token(self, pod: Pod, wanted: ServiceAccountTokenProjection) -> str | None:
        clock, life_s = self._clock, wanted.expirationSeconds
        key = (pod.metadata.uid, wanted.audience, life_s)
        known = self._tokens.get(key)
        if known is not None and known.is_fresh(clock):
            return known.text
        request = api_pb2.CreateTokenRequest(
            namespace=pod.metadata.namespace,
            service_account=pod.spec.serviceAccountName or "default",
            for_pod=pod.metadata.name,
            pod_uid=pod.metadata.uid,
            audiences=[wanted.audience] if wanted.audience else [],
            expiration_seconds=life_s,
        )
        try:
            made = await self._client.create_token(request)
        except NotFoundError:
            return None
        except ApiError as error:
            if known is not None and not known.has_ended(clock):
                return known.text
            raise NotNowError(
                f"cannot get a token of service account {request.service_account} now: {error}"
            ) from error
        self._tokens = {key: token for key, token in self._tokens.items() if not token.has_ended(clock)}
        life_s = life_s or _TOKEN_LIFE_S
        self._tokens[key] = _Token(made.token, life_s, made.expires_at_s, clock.monotonic(), clock.wall_ms())
        return made.token


def _fields_of(found: api_pb2.Object | None) -> dict[str, Any]:
    values: dict[str, Any] = json.loads(found.unstructured.fields.text or b"{}") if found is not None else {}
    return values


def secret_in(found: api_pb2.Object | None) -> Secret | None:
    if found is None:
        return None
    return Secret(data={key: base64.b64decode(value) for key, value in (_fields_of(found).get("data") or {}).items()})


def trust_bundle_in(found: api_pb2.Unstructured) -> TrustBundle:
    spec = _spec_of(api_pb2.Object(unstructured=found))
    return TrustBundle(dict(found.metadata.labels), str(spec.get("trustBundle", "")), str(spec.get("signerName", "")))


def _spec_of(found: api_pb2.Object | None) -> dict[str, Any]:
    return _fields_of(found).get("spec") or {}


class SharedSources:
    """Reads sources for many pods at once. It reads each ConfigMap, Secret and trust bundle only once, even if the read
    fails."""

    def __init__(self, sources: PodSources) -> None:
        self._sources = sources
        self._known: dict[tuple[str, str, str], Any] = {}

    async def config_map(self, pod: Pod, name: str) -> ConfigMap | None:
        return await self._once(("configmap", pod.metadata.namespace, name), self._sources.config_map(pod, name))

    async def secret(self, pod: Pod, name: str) -> Secret | None:
        return await self._once(("secret", pod.metadata.namespace, name), self._sources.secret(pod, name))

    async def token(self, pod: Pod, wanted: ServiceAccountTokenProjection) -> str | None:
        return await self._sources.token(pod, wanted)

    async def volume(self, pod: Pod, claim: str) -> BoundVolume | None:
        return await self._sources.volume(pod, claim)

    async def runtime_handler(self, pod: Pod, name: str) -> str | None:
        return await self._sources.runtime_handler(pod, name)

    async def trust_bundles(self, pod: Pod, *, name: str = "", signer: str = "") -> list[TrustBundle]:
        return await self._once(("bundles", signer, name), self._sources.trust_bundles(pod, name=name, signer=signer))

    async def certificate(self, pod: Pod, source: str, wanted: PodCertificateProjection) -> Credential:
        return await self._sources.certificate(pod, source, wanted)

    async def _once(self, key: tuple[str, str, str], asking: Coroutine[Any, Any, T]) -> T:
        if key in self._known:
            asking.close()
        else:
            try:
                self._known[key] = await asking
            except NotNowError as error:
                self._known[key] = error
        found: T | NotNowError = self._known[key]
        if isinstance(found, NotNowError):
            raise found
        return found
