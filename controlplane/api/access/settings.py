"""The settings of authentication and authorization that kube-apiserver has flags for."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from controlplane.api.access.tokens import ISSUER
from controlplane.kube.users import UserInfo

__all__ = ["AccessSettings"]


@dataclass(frozen=True, slots=True)
class AccessSettings:
    """How callers are authenticated and authorized. Clusters use the defaults; ``controlplane.envtest`` sets others.

    Attributes:
        modes: the authorizers, with the names of ``--authorization-mode``: Node, RBAC, AlwaysAllow.
        anonymous: whether a caller without credentials is the user ``system:anonymous``. Otherwise it is refused.
        implied_groups: whether users are in ``quarterdeck:users``, and a certificate with the name of a service account
            has the groups of that account.
        static_tokens: bearer tokens that never expire, with their users.
        issuer: the issuer of service account tokens.
        audiences: the audiences for which this API accepts service account tokens. Empty: the issuer.
    """

    modes: frozenset[str] = frozenset({"Node", "RBAC"})
    anonymous: bool = False
    implied_groups: bool = True
    static_tokens: Mapping[str, UserInfo] = field(default_factory=dict, repr=False)
    issuer: str = ISSUER
    audiences: tuple[str, ...] = ()
