"""Requests and renews the certificates of ``podCertificate`` volumes.

The agent creates a private key, which never leaves the node, and a PodCertificateRequest for it. The signer that the
pod names answers in the request's status, and says when the certificate should be renewed. Each renewal has a new key.
Keys are not saved outside the pod's volumes, so a new agent requests new certificates.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import json
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from controlplane.base.clock import Clock
from controlplane.base.formats.times import time_s
from controlplane.client.interface import ApiError, NotFoundError
from controlplane.pb.k8s.core_v1_pb2 import Pod, PodCertificateProjection
from controlplane.pb.quarterdeck.v1 import api_pb2
from node.rules.environment import ContainerConfigError
from node.storage.pod_sources import CLOCK_DIFFERENCE_S_MAX, Credential, NotNowError

__all__ = ["CertificateClient", "PodCertificates"]

_REQUESTS: Final = "podcertificaterequests"
_KEY_MAKERS: Final[dict[str, Callable[[], Any]]] = {
    "RSA3072": lambda: rsa.generate_private_key(65537, 3072),
    "RSA4096": lambda: rsa.generate_private_key(65537, 4096),
    "ECDSAP256": lambda: ec.generate_private_key(ec.SECP256R1()),
    "ECDSAP384": lambda: ec.generate_private_key(ec.SECP384R1()),
    "ECDSAP521": lambda: ec.generate_private_key(ec.SECP521R1()),
    "ED25519": ed25519.Ed25519PrivateKey.generate,
}
#: A certificate is forgotten if no volume has needed it for this time.
_UNUSED_S: Final = 3600.0
_POD_NAME_CHARS_MAX: Final = 200
#: A certificate that begins in the future is replaced after this time. The signer's clock may still be wrong.
_WRONG_CLOCK_RETRY_S: Final = 60.0


class CertificateClient(Protocol):
    """The methods of a GrpcClient that are used here."""

    async def get_for_pod(
        self, resource: str, namespace: str, name: str, *, for_pod: str, serializable: bool = False
    ) -> api_pb2.Object: ...

    async def create(self, obj: api_pb2.Unstructured) -> api_pb2.Unstructured: ...


@dataclass(frozen=True, slots=True)
class _Key:
    """A private key in PEM, and the PKCS#10 request for it in DER."""

    pem: bytes
    request: bytes


@dataclass(slots=True)
class _State:
    """The certificate of one source of a volume.

    Attributes:
        used_at_s, received_at_s: times of the monotonic clock. The other times are the signer's.
        asked: the key for which a request is open.
        refusal: the answer of a signer that has denied a request or has failed. No further request follows.
    """

    used_at_s: float = 0.0
    issued: Credential | None = None
    received_at_s: float = 0.0
    begins_at_s: float = 0.0
    renew_at_s: float = 0.0
    ends_at_s: float = 0.0
    asked: _Key | None = None
    refusal: str = ""
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    def is_due(self, clock: Clock) -> bool:
        wall_s = clock.wall_ms() / 1000
        if wall_s < self.begins_at_s - CLOCK_DIFFERENCE_S_MAX:
            return clock.monotonic() - self.received_at_s >= _WRONG_CLOCK_RETRY_S
        return wall_s >= self.renew_at_s


class PodCertificates:
    """The certificates of this node's pods. ``node_uid`` returns the UID of the Node; empty: it is not known yet."""

    def __init__(self, client: CertificateClient, clock: Clock, node_uid: Callable[[], str]) -> None:
        self._client = client
        self._clock = clock
        self._node_uid = node_uid
        self._states: dict[tuple[str, str], _State] = {}

    async def get(self, pod: Pod, source: str, wanted: PodCertificateProjection) -> Credential:
        """Return a valid certificate and its key. ``source`` identifies the source among those of the pod's volumes.

        Raises:
            NotNowError: the signer has not answered yet, or the control plane is unavailable.
            ContainerConfigError: the signer has refused the request.
        """
        now_s = self._clock.monotonic()
        if (pod.metadata.uid, source) not in self._states:
            self._states = {key: one for key, one in self._states.items() if now_s - one.used_at_s < _UNUSED_S}
        state = self._states.setdefault((pod.metadata.uid, source), _State())
        state.used_at_s = now_s
        why = f"waiting for signer {wanted.signerName} to issue a certificate"
        async with state.lock:
            if state.is_due(self._clock) and not state.refusal:
                try:
                    await self._advance(pod, wanted, state)
                except ApiError as error:
                    why = f"cannot request a certificate of signer {wanted.signerName} now: {error}"
                except (KeyError, TypeError, ValueError) as error:  # the status was written to the store directly
                    why = f"the answer of signer {wanted.signerName} cannot be read: {error!r}"
        if state.issued is not None and self._clock.wall_ms() / 1000 < state.ends_at_s:
            return state.issued
        raise ContainerConfigError(state.refusal) if state.refusal else NotNowError(why)

    async def _advance(self, pod: Pod, wanted: PodCertificateProjection, state: _State) -> None:
        """Create a request, or read the answer to the open one. Raises ApiError."""
        if state.asked is None:
            state.asked = await asyncio.to_thread(_new_key, wanted.keyType)
        key, meta = state.asked, pod.metadata
        # The name depends on the key, so a creation whose answer was lost is not repeated.
        name = f"{meta.name[:_POD_NAME_CHARS_MAX].rstrip('.-')}-{hashlib.sha256(key.request).hexdigest()[:12]}"
        try:
            found = await self._client.get_for_pod(_REQUESTS, meta.namespace, name, for_pod=meta.name)
        except NotFoundError:
            await self._create(pod, wanted, name, key)
            return
        status = json.loads(found.unstructured.status.text or b"{}")
        for condition in status.get("conditions") or ():
            state.asked = None
            if condition["type"] == "Issued":
                state.issued = Credential(key.pem, status["certificateChain"].encode())
                state.received_at_s = self._clock.monotonic()
                state.begins_at_s = time_s(status["notBefore"])
                state.renew_at_s = time_s(status["beginRefreshAt"])
                state.ends_at_s = time_s(status["notAfter"])
            else:
                said = ": ".join(filter(None, (condition["type"], condition.get("reason"), condition.get("message"))))
                state.refusal = f"signer {wanted.signerName} has refused PodCertificateRequest {name}: {said}"

    async def _create(self, pod: Pod, wanted: PodCertificateProjection, name: str, key: _Key) -> None:
        meta, account = pod.metadata, pod.spec.serviceAccountName or "default"
        found = await self._client.get_for_pod("serviceaccounts", meta.namespace, account, for_pod=meta.name)
        spec: dict[str, Any] = {
            "signerName": wanted.signerName,
            "podName": meta.name,
            "podUID": meta.uid,
            "serviceAccountName": account,
            "serviceAccountUID": found.unstructured.metadata.uid,
            "nodeName": pod.spec.nodeName,
            "nodeUID": self._node_uid(),
            "stubPKCS10Request": base64.b64encode(key.request).decode(),
        }
        if wanted.HasField("maxExpirationSeconds"):
            spec["maxExpirationSeconds"] = wanted.maxExpirationSeconds
        if wanted.userAnnotations:
            spec["unverifiedUserAnnotations"] = dict(wanted.userAnnotations)
        request = api_pb2.Unstructured(api_version="certificates.k8s.io/v1", kind="PodCertificateRequest")
        request.metadata.namespace, request.metadata.name = meta.namespace, name
        request.metadata.ownerReferences.add(apiVersion="v1", kind="Pod", name=meta.name, uid=meta.uid)
        request.fields.text = json.dumps({"spec": spec}).encode()
        await self._client.create(request)


def _new_key(key_type: str) -> _Key:
    """Create a key. RSA keys take seconds, so call this in a thread. Raises ContainerConfigError."""
    if key_type not in _KEY_MAKERS:
        raise ContainerConfigError(f"keyType {key_type!r}: want one of {', '.join(_KEY_MAKERS)}")
    key = _KEY_MAKERS[key_type]()
    digest = None if key_type == "ED25519" else hashes.SHA256()
    request = x509.CertificateSigningRequestBuilder(x509.Name([])).sign(key, digest)
    return _Key(
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()), request.public_bytes(Encoding.DER)
    )
