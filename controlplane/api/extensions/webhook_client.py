"""What admission webhooks and conversion webhooks have in common: the ``clientConfig``, and the interface of the HTTPS
client, which ``admission.webhook_calls`` implements."""

from __future__ import annotations

import posixpath
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final, Protocol
from urllib.parse import urlsplit

__all__ = ["VERSIONS", "Call", "WebhookEndpoint", "WebhookError", "review_version", "url_of"]

#: Supported versions of AdmissionReview and ConversionReview, the preferred version first.
VERSIONS: Final = ("v1", "v1beta1")


class WebhookError(Exception):
    """A webhook could not be called, or its answer is invalid."""


class WebhookEndpoint(Protocol):
    """The address of a webhook, and the certificates that verify it."""

    @property
    def address(self) -> str:
        """The URL of a call."""
        ...

    @property
    def ca(self) -> str:
        """The trusted certificates, as PEM text in base64. If empty, the machine's certificates are trusted."""
        ...

    @property
    def has_side_effects(self) -> bool:
        """Whether a call may change something, and so must not be repeated."""
        ...


#: Sends a message to a webhook and returns the answer. Raises WebhookError.
Call = Callable[[WebhookEndpoint, bytes], Awaitable[bytes]]


def url_of(client: Mapping[str, Any]) -> str:
    """Return the URL of a ``clientConfig``. For a Service, it has the host name that the certificate must contain.

    The path loses empty and dot segments, as in Kubernetes. A server written in Go answers them with a redirect.
    """
    service = client.get("service")
    if not service:
        url = urlsplit(str(client.get("url")))
        return f"{url.scheme}://{url.netloc}{_cleaned(url.path)}"
    host = f"{service['name']}.{service['namespace']}.svc"
    return f"https://{host}:{service.get('port') or 443}{_cleaned(service.get('path') or '')}"


def _cleaned(path: str) -> str:
    """Return a path in its shortest form. A slash at its end stays."""
    shortest = posixpath.normpath(f"/{path.lstrip('/')}")
    return f"{shortest.rstrip('/')}/" if path.endswith("/") else shortest


def review_version(accepted: list[str]) -> str:
    """Return the first of a webhook's versions that is supported. Raises StopIteration if there is none."""
    return next(version for version in accepted if version in VERSIONS)
