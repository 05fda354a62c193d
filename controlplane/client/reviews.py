"""A client for TokenReviews and SubjectAccessReviews. A server uses them to let the cluster authenticate and authorize
its callers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, Final

import aiohttp

from controlplane.base.errors import QuarterdeckError
from controlplane.base.security.identity import AUTHENTICATED, LIMITED, USERS, Identity, IdentityKind
from controlplane.transport.tls import Reloader

__all__ = ["ReviewError", "Reviews", "Subject"]

#: Timeout for one replica. metrics-server waits 10 s for a node, so there is time to try another replica.
_ATTEMPT_S: Final = 4.0


class ReviewError(QuarterdeckError):
    """No replica has answered a review."""


@dataclass(frozen=True, slots=True)
class Subject:
    """An authenticated caller, with the user name and the groups that role bindings refer to."""

    name: str
    groups: tuple[str, ...]

    @classmethod
    def of(cls, identity: Identity) -> Subject:
        """Return the holder of a certificate."""
        is_in_users = identity.kind is IdentityKind.USER and LIMITED not in identity.organizations
        implied = (USERS, AUTHENTICATED) if is_in_users else (AUTHENTICATED,)
        return cls(identity.common_name, (*identity.organizations, *implied))


class Reviews:
    """Sends reviews to the first replica that answers. Both methods raise ReviewError if none does.

    Args:
        endpoints: ``host:port`` of every replica.
        tls: the certificate of this process.
    """

    def __init__(self, endpoints: Sequence[str], tls: Reloader) -> None:
        self._endpoints = list(endpoints)
        self._tls = tls

    async def holder_of(self, token: str) -> Subject | None:
        """Return the holder of a token, or None if the token is not valid."""
        status = await self._review("authentication.k8s.io/v1", "TokenReview", {"token": token})
        if not status.get("authenticated"):
            return None
        return Subject(status["user"]["username"], tuple(status["user"].get("groups", ())))

    async def allows(self, subject: Subject, attributes: Mapping[str, str]) -> bool:
        """Return whether a subject may make the request with these ``resourceAttributes``."""
        spec = {"user": subject.name, "groups": subject.groups, "resourceAttributes": attributes}
        return (await self._review("authorization.k8s.io/v1", "SubjectAccessReview", spec)).get("allowed") is True

    async def _review(self, api_version: str, kind: str, spec: Mapping[str, Any]) -> Mapping[str, Any]:
        review = {"apiVersion": api_version, "kind": kind, "spec": spec}
        failures = []
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=_ATTEMPT_S)) as http:
            for endpoint in tuple(self._endpoints):
                url = f"https://{endpoint}/apis/{api_version}/{kind.lower()}s"
                try:
                    async with http.post(url, json=review, ssl=self._tls.client, allow_redirects=False) as answer:
                        if answer.status == HTTPStatus.CREATED:
                            status: Mapping[str, Any] = (await answer.json())["status"]
                            return status
                        failures.append(f"{endpoint}: status {answer.status}")
                except (aiohttp.ClientError, TimeoutError) as error:
                    failures.append(f"{endpoint}: {str(error) or 'timeout'}")
                # The next review tries this replica last.
                self._endpoints.remove(endpoint)
                self._endpoints.append(endpoint)
        raise ReviewError(f"no control-plane replica has answered the {kind} ({'; '.join(failures)})")
