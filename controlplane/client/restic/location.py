"""Tells restic where a repository is, and how to reach it."""

from __future__ import annotations

import http.client
import logging
import os
import tempfile
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final
from urllib.parse import parse_qsl, urlsplit

from controlplane.base.errors import ConfigError
from controlplane.base.security.https import verifying_context

__all__ = [
    "AUTHORITIES",
    "endpoint_in",
    "ignores_endpoints",
    "prepared",
    "region_in",
    "repository_in",
    "with_actual_region",
]

log = logging.getLogger("quarterdeck.backup")

#: The variable with the certificates of a bucket's private authority. A path would exist on only one machine.
AUTHORITIES: Final = "QUARTERDECK_BUCKET_AUTHORITIES"
_FOLDER: Final = "volumes"
_REGION: Final = "AWS_DEFAULT_REGION"
_ASK_S: Final = 5.0


def ignores_endpoints(environment: Mapping[str, str]) -> bool:
    return environment.get("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "").lower() == "true"


def endpoint_in(environment: Mapping[str, str], place: str = "") -> str:
    """Return a bucket's endpoint, with the precedence of AWS's libraries. An empty string means Amazon."""
    names = () if ignores_endpoints(environment) else ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL")
    return _setting(place, "endpoint_url", environment, *names)


def region_in(environment: Mapping[str, str], place: str = "") -> str:
    return _setting(place, "region", environment, "AWS_REGION", "AWS_DEFAULT_REGION")


def _setting(place: str, option: str, environment: Mapping[str, str], *names: str) -> str:
    """Return an option of the place's URL, or else the first variable that is set."""
    return dict(parse_qsl(urlsplit(place).query)).get(option) or next(filter(None, map(environment.get, names)), "")


def repository_in(place: str, environment: Mapping[str, str]) -> tuple[str, dict[str, str]]:
    """Return restic's name for the repository in a place, and the variables that it needs there. Raises ConfigError."""
    if "://" not in place:
        return os.path.join(place, _FOLDER), {}
    url = urlsplit(place)
    if url.scheme != "s3" or not url.netloc:
        raise ConfigError(f"{url.scheme}://…: the backup location must be a directory or s3://BUCKET/PREFIX")
    endpoint = endpoint_in(environment, place) or "s3.amazonaws.com"
    variables = {name: value for name, value in environment.items() if name.startswith(("AWS_", AUTHORITIES))}
    if region := region_in(environment, place):
        variables[_REGION] = region
    return f"s3:{endpoint.rstrip('/')}/{url.netloc}{url.path.rstrip('/')}/{_FOLDER}", variables


def with_actual_region(location: str, environment: Mapping[str, str]) -> Mapping[str, str]:
    """Replace the region in restic's variables with the one that the bucket names. Blocks.

    s3fs follows a bucket to its region, but restic does so only if it is given none. Some stores need one. Like AWS's
    libraries, this function reads the answer to an anonymous request, which has the region even if it is a refusal.
    """
    if not (location.startswith("s3:") and environment.get(_REGION)):
        return environment
    address = location.removeprefix("s3:")
    url = urlsplit(address if address.startswith(("http://", "https://")) else f"https://{address}")
    bucket = f"{url.scheme}://{url.netloc}/{url.path.split('/')[1]}"
    try:
        context = verifying_context(cadata=environment.get(AUTHORITIES)) if url.scheme == "https" else None
        request = urllib.request.Request(bucket, method="HEAD")  # noqa: S310 - HTTP or HTTPS
        answer = urllib.request.urlopen(request, timeout=_ASK_S, context=context)  # noqa: S310
    except urllib.error.HTTPError as refusal:
        answer = refusal
    except (OSError, ValueError, http.client.HTTPException) as error:  # restic then reports why the bucket is away
        log.info("event=bucket_region_unknown error=%r", str(error))
        return environment
    with answer:
        return {**environment, _REGION: answer.headers.get("x-amz-bucket-region") or environment[_REGION]}


@contextmanager
def prepared(environment: Mapping[str, str]) -> Iterator[tuple[dict[str, str], list[str]]]:
    """Yield the variables and the extra arguments for one run of restic. They are valid during the block."""
    variables = dict(environment)
    if not (authorities := variables.pop(AUTHORITIES, "")):
        yield variables, []
        return
    with tempfile.NamedTemporaryFile("w", prefix="qd-authorities-") as file:
        file.write(authorities)
        file.flush()
        yield variables, ["--cacert", file.name]  # restic 0.14 does not read RESTIC_CACERT
