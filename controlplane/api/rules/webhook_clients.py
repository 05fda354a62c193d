"""Validation of the addresses and versions of admission webhooks and conversion webhooks."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final
from urllib.parse import urlsplit

from controlplane.api.extensions.webhook_client import VERSIONS
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_name_service, check_name_subdomain

__all__ = ["validate_review_versions", "validate_service", "validate_url"]

_HOST: Final = re.compile(r"(\[[^\]]*\]|[^\x00-\x20:\\^`{|}\[\]]*)(:[0-9]*)?")
_MALFORMED: Final = re.compile(r"^ |[\x00-\x1f\x7f]|%(?![0-9A-Fa-f]{2})")


def validate_url(url: str, path: str, faults: FieldErrors) -> None:
    """Validate the URL of a webhook."""
    try:
        parts = urlsplit(url)
    except ValueError as error:
        faults.required(path, f"url must be a valid URL: {error}")
        return
    if _MALFORMED.search(url) or not _HOST.fullmatch(parts.netloc.rpartition("@")[2]):
        faults.required(path, "url must be a valid URL; desired format: https://host[/path]")
        return
    for is_wrong, value, why in (
        (parts.scheme != "https", parts.scheme, "'https' is the only allowed URL scheme"),
        (not parts.netloc, "", "host must be specified"),
        ("@" in parts.netloc, parts.username, "user information is not permitted in the URL"),
        (parts.fragment, parts.fragment, "fragments are not permitted in the URL"),
        (parts.query, parts.query, "query parameters are not permitted in the URL"),
    ):
        if is_wrong:
            faults.invalid(path, value, why)


def validate_service(namespace: str, name: str, url_path: str, port: int, path: str, faults: FieldErrors) -> None:
    """Validate the Service of a webhook."""
    # Kubernetes exchanges the paths of these two errors, and clients see it.
    if not name:
        faults.required(f"{path}.namespace", "the name of the service is required")
    if not namespace:
        faults.required(f"{path}.name", "the namespace of the service is required")
    if not 1 <= port <= 65_535:
        faults.invalid(f"{path}.port", port, "port is not valid: must be between 1 and 65535, inclusive")
    if url_path in ("", "/"):
        return
    if not url_path.startswith("/"):
        faults.invalid(f"{path}.path", url_path, "must start with a '/'")
    for number, segment in enumerate(url_path[1:].removesuffix("/").split("/")):
        if problem := check_name_subdomain(segment):
            faults.invalid(f"{path}.path", url_path, f"segment[{number}]: {problem}")
            return


def validate_review_versions(versions: Sequence[str], path: str, faults: FieldErrors) -> None:
    """Check that a webhook accepts a supported version of the messages."""
    seen: set[str] = set()
    for number, version in enumerate(versions):
        faults.check(
            f"{path}[{number}]", version, "duplicate version" if version in seen else check_name_service(version)
        )
        seen.add(version)
    if not versions:
        faults.required(path, f"must specify one of {', '.join(VERSIONS)}")
    elif seen.isdisjoint(VERSIONS):
        faults.invalid(path, list(versions), f"must include at least one of {', '.join(VERSIONS)}")
