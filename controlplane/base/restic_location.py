"""Tells restic where a repository is, and how to reach it."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final
from urllib.parse import parse_qsl, urlsplit

from controlplane.base.errors import ConfigError

__all__ = ["prepared", "repository_in"]

_FOLDER: Final = "volumes"


def repository_in(place: str, environment: Mapping[str, str]) -> tuple[str, dict[str, str]]:
    """Return restic's name for the repository in a place, and the variables that it needs there. Raises ConfigError."""
    if "://" not in place:
        return os.path.join(place, _FOLDER), {}
    url = urlsplit(place)
    if url.scheme != "s3" or not url.netloc:
        raise ConfigError(f"{url.scheme}://…: the place must be a directory or s3://BUCKET/PREFIX")
    options = dict(parse_qsl(url.query))
    endpoint = options.get("endpoint_url") or environment.get("AWS_ENDPOINT_URL") or "s3.amazonaws.com"
    variables = {name: value for name, value in environment.items() if name.startswith("AWS_")}
    if region := options.get("region") or environment.get("AWS_REGION"):
        variables["AWS_DEFAULT_REGION"] = region
    return f"s3:{endpoint.rstrip('/')}/{url.netloc}{url.path.rstrip('/')}/{_FOLDER}", variables


@contextmanager
def prepared(environment: Mapping[str, str]) -> Iterator[tuple[dict[str, str], list[str]]]:
    """Yield the variables and the extra arguments for one run of restic. They are valid during the block."""
    yield dict(environment), []
