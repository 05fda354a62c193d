"""Tells restic where a repository is, and how to reach it."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final
from urllib.parse import parse_qsl, urlsplit

from controlplane.base.errors import ConfigError

__all__ = ["AUTHORITIES", "endpoint_in", "ignores_endpoints", "prepared", "region_in", "repository_in"]

#: The variable with the certificates of a bucket's private authority. A path would exist on only one machine.
AUTHORITIES: Final = "QUARTERDECK_BUCKET_AUTHORITIES"
_FOLDER: Final = "volumes"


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
        variables["AWS_DEFAULT_REGION"] = region
    return f"s3:{endpoint.rstrip('/')}/{url.netloc}{url.path.rstrip('/')}/{_FOLDER}", variables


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
