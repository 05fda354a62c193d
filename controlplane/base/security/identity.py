"""The identity in a certificate's subject: member, node, kubelet or user. The format follows Kubernetes' convention.

===========  ================================  ======================
kind         common name                       organization
===========  ================================  ======================
member       ``system:member:<name>``          ``system:members``
node         ``system:node:<name>``            ``system:nodes``
kubelet      ``system:node:<name>``            ``system:nodes`` and ``quarterdeck:kubelets``
user         ``<name>``                        any groups of the user
===========  ================================  ======================

A node is one of our agents. The second organization of a kubelet keeps its certificate away from everything that only
agents may do.

Every other subject is a user, as in Kubernetes, whatever its name looks like. Only the exact subjects above can act as
a replica or an agent, and a user is never in the group ``system:members``. Users of the group ``system:masters`` may do
anything. The certificates that we issue for users have plainer names; see :func:`user`. Kubernetes' convention:
https://kubernetes.io/docs/reference/access-authn-authz/node/.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from controlplane.base.errors import ConfigError, QuarterdeckError

__all__ = [
    "ADMINS", "AUTHENTICATED", "LIMITED", "MEMBERS", "MEMBER_PREFIX", "METRICS_READERS", "NODES", "NODE_PREFIX",
    "USERS", "Identity", "IdentityError", "IdentityKind", "identity_of_subject", "kubelet", "member", "node", "user",
]  # fmt: skip

#: The group whose users may do anything.
ADMINS: Final = "system:masters"
AUTHENTICATED: Final = "system:authenticated"
#: The group of all users that are not in ``LIMITED``. It has no role, unless an owner binds one.
USERS: Final = "quarterdeck:users"
#: A certificate with this group is not in ``USERS``, so it gets no role from that group, at a replica of any release.
LIMITED: Final = "quarterdeck:limited"
#: The holders of such certificates may read private metrics, even while no replica answers.
METRICS_READERS: Final = "quarterdeck:metrics"

MEMBERS: Final = "system:members"
NODES: Final = "system:nodes"
NODE_PREFIX: Final = "system:node:"
MEMBER_PREFIX: Final = "system:member:"

_KUBELET_GROUPS: Final = (NODES, "quarterdeck:kubelets")
#: Maximum length of a common name and of an organization, in characters (X.520).
_SUBJECT_CHARS_MAX: Final = 64
#: Allowed characters of a name or group, which also appears in logs, file names and etcd user names.
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@:+-]*")


class IdentityError(QuarterdeckError):
    """The subject is not a valid member, node or user."""


class IdentityKind(StrEnum):
    """The kinds of certificate holders."""

    MEMBER = "member"
    NODE = "node"
    KUBELET = "kubelet"
    USER = "user"


_PREFIXES: Final = {
    IdentityKind.MEMBER: MEMBER_PREFIX,
    IdentityKind.NODE: NODE_PREFIX,
    IdentityKind.KUBELET: NODE_PREFIX,
}


@dataclass(frozen=True, slots=True)
class Identity:
    """The holder of a certificate. ``name`` is the name of the member, node or user, without prefix."""

    kind: IdentityKind
    name: str
    organizations: tuple[str, ...]

    def __hash__(self) -> int:
        return hash(self.name)  # fast, because every request looks up its caller

    @property
    def is_admin(self) -> bool:
        """Whether the holder may do anything."""
        return self.kind is IdentityKind.USER and ADMINS in self.organizations

    @property
    def resembles_machine(self) -> bool:
        """Whether the subject has a name or a group of replicas or nodes. We issue no such certificate to a user."""
        has_group = not {MEMBERS, *_KUBELET_GROUPS}.isdisjoint(self.organizations)
        return has_group or self.common_name.startswith((MEMBER_PREFIX, NODE_PREFIX))

    @property
    def common_name(self) -> str:
        """The common name (CN) in the subject."""
        return _PREFIXES.get(self.kind, "") + self.name

    def __str__(self) -> str:
        return f"{self.kind} {self.name}"


def member(name: str) -> Identity:
    """Return the identity of a replica. Raises ConfigError if a certificate cannot contain the name."""
    return _checked(Identity(IdentityKind.MEMBER, name, (MEMBERS,)))


def node(name: str) -> Identity:
    """Return the identity of a node. Raises ConfigError if a certificate cannot contain the name."""
    return _checked(Identity(IdentityKind.NODE, name, (NODES,)))


def kubelet(name: str) -> Identity:
    """Return the identity of a kubelet. Raises ConfigError if a certificate cannot contain the name."""
    return _checked(Identity(IdentityKind.KUBELET, name, _KUBELET_GROUPS))


def user(name: str, groups: Sequence[str] = ()) -> Identity:
    """Return the identity of a user. Raises ConfigError if we issue no certificate with this name or group."""
    return _checked(Identity(IdentityKind.USER, name, tuple(dict.fromkeys(groups))))


def identity_of_subject(common_name: str, organizations: Sequence[str]) -> Identity:
    """Return the identity in a certificate's subject.

    Raises:
        IdentityError: the subject is invalid. The message says why.
    """
    found = tuple(organizations)
    if common_name.startswith(MEMBER_PREFIX) and found == (MEMBERS,):
        identity = Identity(IdentityKind.MEMBER, common_name.removeprefix(MEMBER_PREFIX), found)
    elif common_name.startswith(NODE_PREFIX) and found in ((NODES,), _KUBELET_GROUPS):
        kind = IdentityKind.NODE if found == (NODES,) else IdentityKind.KUBELET
        identity = Identity(kind, common_name.removeprefix(NODE_PREFIX), found)
    elif common_name and all(text.isprintable() for text in (common_name, *found)):
        return Identity(IdentityKind.USER, common_name, tuple(group for group in found if group != MEMBERS))
    else:  # names are written to logs and to the headers for extension servers
        raise IdentityError("the certificate's subject must have a common name, and only printable characters")
    try:
        return _checked(identity)
    except ConfigError as error:
        raise IdentityError(f"the certificate's subject is not a valid identity: {error}") from error


def _checked(identity: Identity) -> Identity:
    name, kind = identity.name, identity.kind
    if not _NAME.fullmatch(name):
        raise ConfigError(f"{kind} name {name!r}: want letters, digits and . _ @ : + -, the first a letter or digit")
    if len(identity.common_name) > _SUBJECT_CHARS_MAX:
        room = _SUBJECT_CHARS_MAX - len(identity.common_name) + len(name)
        raise ConfigError(f"{kind} name {name!r}: want at most {room} characters, the limit of a certificate")
    if kind is IdentityKind.USER:
        if identity.resembles_machine:
            raise ConfigError(f"user {name!r}: the names and groups of replicas and nodes are reserved for the cluster")
        for group in identity.organizations:
            if not _NAME.fullmatch(group) or len(group) > _SUBJECT_CHARS_MAX:
                raise ConfigError(f"group {group!r}: want at most {_SUBJECT_CHARS_MAX} letters, digits and . _ @ : + -")
    return identity
