"""The ``Impersonate-*`` headers, and the permissions that a caller needs to send them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final
from urllib.parse import unquote

from controlplane.kube.errors import bad_request
from controlplane.kube.users import Attributes, UserInfo, service_account

__all__ = ["PREFIX", "permissions", "requested_user"]

PREFIX: Final = "impersonate-"
_VERB: Final = "impersonate"
_AUTHENTICATION: Final = "authentication.k8s.io"


def requested_user(headers: Iterable[tuple[str, str | bytes]]) -> UserInfo:
    """Return the user that the headers describe. Their names are in lower case. Raises ApiError: BadRequest."""
    name, uid, groups = "", "", []
    extra: dict[str, tuple[str, ...]] = {}
    for header, value in headers:
        if not isinstance(value, str) or not value.isprintable():  # gRPC has binary headers
            raise bad_request(f"{header}: Invalid value: must be printable text")
        match header.removeprefix(PREFIX).split("-", 1):
            case ["user"]:
                name = value
            case ["group"]:
                groups.append(value)
            case ["uid"]:
                uid = value
            case ["extra", key]:
                extra[unquote(key)] = (*extra.get(unquote(key), ()), value)
            case _:
                raise bad_request(f"{header}: only Impersonate-User, -Group, -Uid and -Extra-KEY are supported")
    if not name:
        raise bad_request("impersonating a group, a uid or an extra requires the header Impersonate-User")
    return UserInfo(name, tuple(groups), uid, extra)


def permissions(user: UserInfo) -> Iterator[Attributes]:
    """Yield one permission for each attribute of the requested user."""
    namespace, account = service_account(user.name)
    yield Attributes(_VERB, "", "serviceaccounts" if account else "users", "", namespace, account or user.name)
    for group in user.groups:
        yield Attributes(_VERB, "", "groups", name=group)
    for key, values in user.extra.items():
        for value in values:
            yield Attributes(_VERB, _AUTHENTICATION, "userextras", key, name=value)
    if user.uid:
        yield Attributes(_VERB, _AUTHENTICATION, "uids", name=user.uid)
