"""The permissions that a user needs to act for a signer of certificates. This module does no I/O and reads no clock.

They are verbs on the resource ``signers``. The user also needs the permission to write the object.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from controlplane.api.kind import Kind
from controlplane.kube.conditions import conditions_of
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.users import Attributes

__all__ = ["signer_permissions"]

_GROUP: Final = "certificates.k8s.io"


def signer_permissions(kind: Kind, new: Any, old: Any) -> Iterator[tuple[Attributes, Attributes]]:
    """Yield the permissions for writing ``new`` in place of ``old``, which is None for a new object.

    The user needs one permission of each pair: the first is for the signer, the second for all signers of its domain.
    """
    if kind.group != _GROUP or kind.is_custom or not (signer := new.spec.signerName):
        return
    domain = signer.partition("/")[0]
    for verb in _verbs(kind, fields_of(new), None if old is None else fields_of(old)):
        yield (
            Attributes(verb, _GROUP, "signers", "", "", signer),
            Attributes(verb, _GROUP, "signers", "", "", f"{domain}/*"),
        )


def _verbs(kind: Kind, new: dict[str, Any], old: dict[str, Any] | None) -> Iterator[str]:
    if kind.kind == "ClusterTrustBundle":
        if new != old:
            yield "attest"
    elif old is not None and new.get("status") != old.get("status"):
        (decided, rest), (decided_before, rest_before) = _split_status(kind, new), _split_status(kind, old)
        if decided != decided_before:
            yield "approve"
        if rest != rest_before:
            yield "sign"


def _split_status(kind: Kind, values: dict[str, Any]) -> tuple[list[Any], dict[str, Any]]:
    """Split the status of a request into the conditions of an approver, and the fields of the signer."""
    decisions = ("Approved", "Denied") if kind.kind == "CertificateSigningRequest" else ()
    conditions = conditions_of(values)
    rest = {
        **(values.get("status") or {}),
        "conditions": [one for one in conditions if one.get("type") not in decisions],
    }
    return [one for one in conditions if one.get("type") in decisions], rest
