"""Users, their groups and the attributes of their requests, under Kubernetes' names."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from controlplane.base.security.identity import AUTHENTICATED, LIMITED, USERS

__all__ = ["AUTHENTICATED", "USERS", "Attributes", "UserInfo", "service_account", "user_name", "user_named"]


#: Prefix of user names that stand for service accounts.
_SERVICE_ACCOUNT: Final = "system:serviceaccount:"


@dataclass(frozen=True, slots=True)
class UserInfo:
    """An authenticated user. ``extra`` holds the additional attributes that TokenReview and ``kubectl auth whoami``
    show."""

    name: str
    groups: tuple[str, ...] = ()
    uid: str = ""
    extra: Mapping[str, tuple[str, ...]] = field(default_factory=dict, hash=False)


def user_name(namespace: str, account: str) -> str:
    """The user name of a service account."""
    return f"{_SERVICE_ACCOUNT}{namespace}:{account}"


def service_account(name: str) -> tuple[str, str]:
    """Namespace and name of the service account that a user name stands for. Both are empty if it is no service
    account."""
    namespace, _, account = name.removeprefix(_SERVICE_ACCOUNT).partition(":")
    return (namespace, account) if name.startswith(_SERVICE_ACCOUNT) and namespace and account else ("", "")


def user_named(name: str, groups: Collection[str] = ()) -> UserInfo:
    """The user or service account with this name. Groups that follow from the name are added."""
    namespace, account = service_account(name)
    more = ["system:serviceaccounts", f"system:serviceaccounts:{namespace}"] if account else [USERS]
    # Users named "system:..." are components of the cluster or unknown, and have no user certificate.
    if not account and (name.startswith("system:") or LIMITED in groups):
        more = []
    return UserInfo(name, tuple(dict.fromkeys((*groups, *more, AUTHENTICATED))))


class Attributes(NamedTuple):
    """The attributes of a request, as in Kubernetes' authorizers: a verb on a resource (``pods``, with ``log`` as
    subresource) or on another URL. ``selected_node`` is the ``spec.nodeName`` that a field selector requires."""

    verb: str
    group: str = ""
    resource: str = ""
    subresource: str = ""
    namespace: str = ""
    name: str = ""
    url: str = ""
    selected_node: str = ""

    @property
    def path(self) -> str:
        """The resource with its subresource: ``pods/log``."""
        return f"{self.resource}/{self.subresource}" if self.subresource else self.resource
