"""Issue the certificates of approved CertificateSigningRequests for Kubernetes' three built-in signers.

It issues only certificates of kubelets, and of users outside the group ``system:masters``, so the permissions of every
holder are limited. Certificates of replicas, agents and administrators come from ``qd certs``.
"""

from __future__ import annotations

import base64
import logging
from collections.abc import Callable, Iterable
from typing import Any, Final

from controlplane.base.errors import ConfigError
from controlplane.base.security.pki import LEAF_DAYS, Authority
from controlplane.controllers.base import Controller, Environment
from controlplane.kube.conditions import conditions_of, true_conditions
from controlplane.kube.encoding.unstructured import fields_of, set_fields
from controlplane.kube.kinds import info_named
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["CLIENT_SIGNER", "KUBELET_SIGNER", "REQUESTS", "CertificateSigner", "checked_request"]

log = logging.getLogger("quarterdeck.signer")

CLIENT_SIGNER: Final = "kubernetes.io/kube-apiserver-client"
KUBELET_SIGNER: Final = "kubernetes.io/kube-apiserver-client-kubelet"
_SERVING_SIGNER: Final = "kubernetes.io/kubelet-serving"
#: The usage that each signer requires.
_PURPOSES: Final = {CLIENT_SIGNER: "client auth", KUBELET_SIGNER: "client auth", _SERVING_SIGNER: "server auth"}
REQUESTS: Final = info_named("certificates.k8s.io/v1", "CertificateSigningRequest")
_KEY_USAGES: Final = frozenset({"digital signature", "key encipherment"})
_DAY_S: Final = 24 * 3600
_VALIDITY_S_MIN: Final = 600
_REQUEST_BYTES_MAX: Final = 64 * 1024
#: Interval between two attempts to load the authority.
_RETRY_S: Final = 60.0


class CertificateSigner(Controller):
    """Sign approved requests.

    Args:
        authority: loads the cluster's authority. It raises ConfigError if this replica does not have its key. Requests
            then wait, because the key may be added, or another program may sign them.
    """

    name = "csrsigning"

    def __init__(self, env: Environment, authority: Callable[[], Authority]) -> None:
        super().__init__(env)
        self._authority = authority
        self._requests = env.caches.of(REQUESTS.as_type)
        self.enqueue_changes(self._requests)

    def keys(self) -> Iterable[str]:
        return [one.metadata.name for one in self._requests.list()]

    async def reconcile(self, key: str) -> float | None:
        request = self._requests.get(key)
        if request is None or not _needs_signature(values := fields_of(request)):
            return None
        try:
            authority = self._authority()
        except ConfigError as error:
            text = f"the leading replica cannot sign: {error}. Put ca.key beside ca.crt, or run another signer"
            self.env.events.event(request, "Warning", "SignerUnavailable", text)
            return _RETRY_S
        status = values["status"]
        try:
            status["certificate"] = base64.b64encode(self._issue(authority, request, values["spec"])).decode()
        except ValueError as error:
            failed = {"type": "Failed", "status": "True", "reason": "SignerValidationFailure"}
            status["conditions"] = [*conditions_of(values), {**failed, "message": str(error)[:1024]}]
        answered = Unstructured()
        answered.CopyFrom(request)
        set_fields(answered, values)
        await self.env.client.update_status(answered)
        log.info("event=request_answered name=%s issued=%s", key, "certificate" in status)
        return None

    def _issue(self, authority: Authority, request: Unstructured, spec: dict[str, Any]) -> bytes:
        """Return the certificate as PEM. Raises ValueError if the signer refuses the request."""
        now_ms = self.env.clock.wall_ms()
        # Kubernetes deletes such requests. Old approvals must not be signed when ca.key is added months later.
        if request.metadata.creationTimestamp.seconds + _DAY_S < now_ms // 1000:
            raise ValueError("the request is older than a day: create a new one")
        pem, signer = checked_request(spec), spec["signerName"]
        longest_s = LEAF_DAYS * _DAY_S
        seconds = min(max(spec.get("expirationSeconds") or longest_s, _VALIDITY_S_MIN), longest_s)
        if signer == CLIENT_SIGNER:
            return authority.issue_to_user(pem, now_ms=now_ms, seconds=seconds)
        return authority.issue_to_kubelet(pem, serving=signer == _SERVING_SIGNER, now_ms=now_ms, seconds=seconds)


def checked_request(spec: dict[str, Any]) -> bytes:
    """Return the PEM in a request for a built-in signer. Raises ValueError if its usages or its size are refused."""
    purpose, usages = _PURPOSES[spec["signerName"]], set(spec.get("usages") or ())
    if usages - _KEY_USAGES != {purpose}:
        raise ValueError(f"usages must contain '{purpose}', and may contain only {sorted({purpose, *_KEY_USAGES})}")
    pem = base64.b64decode(spec["request"])
    if len(pem) > _REQUEST_BYTES_MAX:
        raise ValueError(f"the request has more than {_REQUEST_BYTES_MAX} bytes")
    return pem


def _needs_signature(values: dict[str, Any]) -> bool:
    """Whether a request is for a built-in signer, is approved, and has no answer yet."""
    answers = {one.get("type") for one in conditions_of(values)} & {"Denied", "Failed"}
    return (
        (values.get("spec") or {}).get("signerName") in _PURPOSES
        and "Approved" in true_conditions(values)
        and not answers
        and not values["status"].get("certificate")
    )
