"""Parses the header ``WWW-Authenticate``, by which a registry says how a client must log in (RFC 9110, section 11)."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

__all__ = ["parse_challenges"]

#: The name of a scheme, or a parameter with a quoted or a plain value.
_PART: Final = re.compile(r'([\w.-]+)(?:\s*=\s*(?:"((?:[^"\\]|\\.)*)"|([^\s,]*)))?')


def parse_challenges(headers: Iterable[str]) -> dict[str, dict[str, str]]:
    """Return the parameters of each scheme. All names are in lower case. A header may have several challenges."""
    found: dict[str, dict[str, str]] = {}
    for header in headers:
        parameters: dict[str, str] = {}
        for part in _PART.finditer(header):
            name, quoted, plain = part.groups()
            if quoted is None and plain is None:
                parameters = {}
                found.setdefault(name.lower(), parameters)
            else:
                parameters[name.lower()] = plain if quoted is None else re.sub(r"\\(.)", r"\1", quoted)
    return found
