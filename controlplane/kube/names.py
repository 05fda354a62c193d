"""Syntax checks for names, label keys, label values, and port names. This module does no I/O and reads no clock.

Each check returns None for a valid text, or else a sentence that says what is allowed. Sources: RFC 1123, RFC 6335, and
"Object Names and IDs" and "Labels and Selectors" of the Kubernetes documentation.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final

__all__ = [
    "GENERATED_SUFFIX_CHARS",
    "check_config_key",
    "check_env_name",
    "check_label_key",
    "check_label_value",
    "check_name_label",
    "check_name_service",
    "check_name_subdomain",
    "check_path_segment",
    "check_port_name",
    "check_provider_id",
    "check_signer_name",
]

#: Length of the random part of a generated name.
GENERATED_SUFFIX_CHARS: Final = 5

#: Results for longer label keys are not cached, so that the cache stays small.
_CACHED_CHARS_MAX: Final = 128
_LABEL: Final = re.compile(r"[a-z0-9]([-a-z0-9]*[a-z0-9])?")
_LABEL_1035: Final = re.compile(r"[a-z]([-a-z0-9]*[a-z0-9])?")
_SUBDOMAIN: Final = re.compile(r"[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*")
_QUALIFIED: Final = re.compile(r"[A-Za-z0-9]([-A-Za-z0-9_.]*[A-Za-z0-9])?")
_CONFIG_KEY: Final = re.compile(r"[-._a-zA-Z0-9]+")
_ENV: Final = re.compile(r"[ -<>-~]+")  # printable ASCII without "="


def check_name_label(name: str) -> str | None:
    """Check an RFC 1123 label: the name of a namespace, container or volume."""
    if len(name) > 63:
        return "must be no more than 63 characters"
    if not _LABEL.fullmatch(name):
        return (
            "a lowercase RFC 1123 label must consist of lower case letters, digits and '-', and must start and end "
            "with a letter or digit (e.g. 'my-name' or '123-abc')"
        )
    return None


def check_provider_id(text: str) -> str | None:
    """Check the id of a machine in its cloud. It can never change, so the result of a failed look-up in a script, such
    as ``hcloud://``, is refused."""
    if len(text) > 1024 or not re.fullmatch(r"[!-~]+", text) or text.endswith(("/", ":")):
        return "want the whole id of the machine, such as hcloud://123, in at most 1024 characters without blanks"
    return None


def check_name_service(name: str) -> str | None:
    """Check an RFC 1035 label: the name of a resource or of an API version."""
    if len(name) > 63:
        return "must be no more than 63 characters"
    if not _LABEL_1035.fullmatch(name):
        return (
            "a DNS-1035 label must consist of lower case letters, digits and '-', start with a letter, and end with a "
            "letter or digit (e.g. 'my-name' or 'abc-123')"
        )
    return None


def check_name_subdomain(name: str) -> str | None:
    """Check an RFC 1123 subdomain: the name of most objects."""
    if len(name) > 253:
        return "must be no more than 253 characters"
    if not _SUBDOMAIN.fullmatch(name):
        return (
            "a lowercase RFC 1123 subdomain must consist of lower case letters, digits, '-' or '.', and must start and "
            "end with a letter or digit (e.g. 'example.com')"
        )
    return None


def check_path_segment(name: str) -> str | None:
    """Check a segment of a storage key. The names of all kinds must pass this check."""
    if not name or name in (".", "..") or "/" in name or "%" in name or "\0" in name:
        return "may not be empty, '.' or '..', or contain '/', '%' or NUL"
    return None


def check_label_key(key: str) -> str | None:
    """Check the key of a label, annotation or taint, or the name of a finalizer: ``name`` or ``prefix/name``."""
    return _check_short_label_key(key) if len(key) <= _CACHED_CHARS_MAX else _check_label_key(key)


def _check_label_key(key: str) -> str | None:
    prefix, slash, name = key.rpartition("/")
    if slash and (problem := check_name_subdomain(prefix)):
        return f"prefix part {problem}"
    if not name or len(name) > 63 or not _QUALIFIED.fullmatch(name):
        return (
            "name part must be 1 to 63 letters, digits, '-', '_' or '.', starting and ending with a letter or digit "
            "(e.g. 'my.name'), with an optional DNS subdomain prefix and '/' (e.g. 'example.com/my-name')"
        )
    return None


#: A cluster uses few different keys, and every pod has a dozen of them.
_check_short_label_key: Final = lru_cache(1_024)(_check_label_key)


def check_label_value(value: str) -> str | None:
    """Check a label value: empty, or up to 63 characters."""
    if value and (len(value) > 63 or not _QUALIFIED.fullmatch(value)):
        return (
            "a valid label value is empty, or 1 to 63 letters, digits, '-', '_' or '.', starting and ending with a "
            "letter or digit (e.g. 'MyValue' or '12345')"
        )
    return None


def check_port_name(name: str) -> str | None:
    """Check an IANA service name (RFC 6335) of up to 15 characters: the name of a container port."""
    if not (
        1 <= len(name) <= 15 and _LABEL.fullmatch(name) and re.search(r"[a-z]", name) is not None and "--" not in name
    ):
        return (
            "must be 1 to 15 lower case letters, digits and '-', with at least one letter, no '--', and '-' neither "
            "first nor last"
        )
    return None


def check_config_key(key: str) -> str | None:
    """Check a key of a ConfigMap or Secret, which becomes a file name."""
    if len(key) > 253:
        return "must be no more than 253 characters"
    if not _CONFIG_KEY.fullmatch(key):
        return (
            "a valid config key must consist of alphanumeric characters, '-', '_' or '.' (e.g. 'key.name', or "
            "'KEY_NAME', or 'key-name')"
        )
    if key == ".":
        return "must not be '.'"
    return "must not start with '..'" if key.startswith("..") else None


def check_env_name(name: str) -> str | None:
    """Check the name of an environment variable: printable ASCII without '='."""
    if not _ENV.fullmatch(name):
        return "a valid environment variable name consists of printable ASCII characters other than '='"
    return None


def check_signer_name(name: str) -> str | None:
    """Check the name of a signer of certificates: ``example.com/signer-name``."""
    if len(name) > 571:
        return "must be no more than 571 characters"
    domain, slash, path = name.partition("/")
    if not slash or "/" in path:
        return "must be a fully qualified domain and path of the form 'example.com/signer-name'"
    if "." not in domain:
        return "should be a domain with at least two segments separated by dots"
    problems = (*map(check_name_label, domain.split(".")), *map(check_name_subdomain, (domain, *path.split("."))))
    return next(filter(None, problems), None)
