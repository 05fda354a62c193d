"""Parses the names of images. For example, ``redis:7`` is short for ``docker.io/library/redis:7``."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from controlplane.base.errors import QuarterdeckError

__all__ = ["HUB", "InvalidNameError", "full_name", "full_name_if_valid", "name_of_file", "repository_of", "without_tag"]

#: The registry of names such as ``nginx``.
HUB: Final = "docker.io"
_REPOSITORY_MAX: Final = 255
_PART: Final = r"[a-z0-9]+(?:(?:\.|__?|-+)[a-z0-9]+)*"
_HOST: Final = r"(?:[A-Za-z0-9][A-Za-z0-9.-]*|\[[0-9a-fA-F:]+\])(?::[0-9]+)?"
_TAG: Final = r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,127}"
_NAME: Final = re.compile(
    rf"(?P<repository>(?:(?P<host>{_HOST})/)?{_PART}(?:/{_PART})*)(?::(?P<tag>{_TAG}))?(?:@(?P<digest>sha256:[0-9a-f]{{64}}))?"
)
_ENDINGS: Final = re.compile(r"(\.(tar|tgz|tzst|gz|zst|oci|docker|img))+$", re.IGNORECASE)


class InvalidNameError(QuarterdeckError):
    """The text is no valid name of an image."""


def full_name(name: str) -> str:
    """Return the full name of an image, with its registry and with a digest or a tag. A name with a digest gets no tag.

    Raises:
        InvalidNameError: the name is invalid. The message is the same as in Kubernetes.
    """
    first, slash, _ = name.partition("/")
    has_host = bool(slash) and ("." in first or ":" in first or first == "localhost")
    match = _NAME.fullmatch(name if has_host else f"{HUB}/{name}") if len(name) <= 2 * _REPOSITORY_MAX else None
    if match is None or len(match["repository"]) > _REPOSITORY_MAX:
        raise InvalidNameError(f'couldn\'t parse image name "{name}": invalid reference format')
    repository = match["repository"]
    host, _, path = repository.partition("/")
    if host in (HUB, f"index.{HUB}"):
        repository = f"{HUB}/{path if '/' in path else f'library/{path}'}"
    return f"{repository}@{match['digest']}" if match["digest"] else f"{repository}:{match['tag'] or 'latest'}"


def full_name_if_valid(name: str) -> str:
    """Return the full name of an image. An invalid name stays unchanged, and a runtime refuses it with a reason."""
    try:
        return full_name(name)
    except InvalidNameError:
        return name


def without_tag(full: str) -> str:
    """Return the repository of a full name."""
    head, slash, last = full.partition("@")[0].rpartition("/")
    return f"{head}{slash}{last.partition(':')[0]}"


def name_of_file(path: Path, tag: str) -> str:
    """Return the name for an image without a name, which is that of its file: ``redis:latest`` for ``redis.tar.gz``."""
    return f"{_ENDINGS.sub('', path.name).lower()}:{tag or 'latest'}"


def repository_of(name: str) -> str:
    """Return the repository of an image with the host of its registry, even if the name is invalid."""
    return without_tag(full_name_if_valid(name))
