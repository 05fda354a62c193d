"""Bootstrap tokens, with which a new kubelet asks for its certificate.

A token has the form ``ID.SECRET``. It is valid while the Secret ``bootstrap-token-ID`` in ``kube-system`` contains it.
See https://kubernetes.io/docs/reference/access-authn-authz/bootstrap-tokens/. This module does no I/O.
"""

from __future__ import annotations

import base64
import hmac
import re
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Final, Self

from controlplane.base.formats.times import parse_time
from controlplane.base.security.revocations import Revocations
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.users import AUTHENTICATED, UserInfo
from controlplane.pb.k8s.core_v1_pb2 import Secret
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["NAMESPACE", "SECRET_TYPE", "BootstrapToken", "is_bootstrap_token", "secret_name"]

NAMESPACE: Final = "kube-system"
SECRET_TYPE: Final = "bootstrap.kubernetes.io/token"  # noqa: S105 - a type, not a password
_TOKEN: Final = re.compile(r"[a-z0-9]{6}\.[a-z0-9]{16}")
_GROUP: Final = "system:bootstrappers"
_EXTRA_GROUP: Final = re.compile(rf"{_GROUP}:[a-z0-9:-]{{0,255}}[a-z0-9]")


def is_bootstrap_token(text: str) -> bool:
    """Return whether a text has the form of a bootstrap token."""
    return _TOKEN.fullmatch(text) is not None


def secret_name(token: str) -> str:
    """Return the name of the Secret for a token, or for its ID."""
    return f"bootstrap-token-{token.partition('.')[0]}"


@dataclass(frozen=True, slots=True)
class BootstrapToken:
    """The content of a token's Secret.

    Attributes:
        until_s: the expiration in seconds since 1970. None: the token does not expire.
        groups: the holder's groups in addition to ``system:bootstrappers``.
        authenticates: whether the API accepts the token.
        signs: whether ``cluster-info`` gets a signature by the token.
    """

    id: str
    secret: str = field(repr=False)
    until_s: int | None
    groups: tuple[str, ...] = ()
    authenticates: bool = True
    signs: bool = True

    @classmethod
    def read(cls, secret: Secret | Unstructured, revocations: Revocations | None = None) -> Self | None:
        """Parse a Secret. Return None if it contains no well-formed token, is being deleted, or was revoked."""
        values = fields_of(secret)
        if values.get("type") != SECRET_TYPE or secret.metadata.HasField("deletionTimestamp"):
            return None
        try:
            data = {key: base64.b64decode(text).decode() for key, text in (values.get("data") or {}).items()}
            until_s = parse_time(data["expiration"]).seconds if data.get("expiration") else None
        except ValueError, TypeError, OverflowError:
            return None
        token = cls(
            data.get("token-id", ""),
            data.get("token-secret", ""),
            until_s,
            tuple(filter(None, data.get("auth-extra-groups", "").split(","))),
            data.get("usage-bootstrap-authentication") == "true",
            data.get("usage-bootstrap-signing") == "true",
        )
        if revocations and revocations.refuses_token(token.text, secret.metadata.creationTimestamp.seconds * 1000):
            return None
        is_named = is_bootstrap_token(token.text) and secret.metadata.name == secret_name(token.id)
        return token if is_named and all(map(_EXTRA_GROUP.fullmatch, token.groups)) else None

    @property
    def text(self) -> str:
        """The token as its holder presents it."""
        return f"{self.id}.{self.secret}"

    def has_expired(self, now_ms: int) -> bool:
        return self.until_s is not None and self.until_s * 1000 <= now_ms

    def user_of(self, presented: str, now_ms: int) -> UserInfo | None:
        """Return the user who presents a token, or None if that token is not this one or is not valid."""
        if self.authenticates and not self.has_expired(now_ms) and hmac.compare_digest(self.text, presented):
            return UserInfo(f"system:bootstrap:{self.id}", (_GROUP, *self.groups, AUTHENTICATED))
        return None

    def manifest(self) -> dict[str, Any]:
        """Return the token's Secret."""
        data = {
            "token-id": self.id,
            "token-secret": self.secret,
            "auth-extra-groups": ",".join(self.groups),
            "usage-bootstrap-authentication": str(self.authenticates).lower(),
            "usage-bootstrap-signing": str(self.signs).lower(),
        }
        if self.until_s is not None:
            data["expiration"] = datetime.fromtimestamp(self.until_s, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        return {
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": secret_name(self.id), "namespace": NAMESPACE},
            "type": SECRET_TYPE,
            "data": {key: base64.b64encode(text.encode()).decode() for key, text in data.items()},
        }
