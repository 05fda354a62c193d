"""The formats of strings that the schema of a custom kind can require.

A check accepts the same texts as kube-apiserver, which is often more tolerant than the standard that names the format.
"""

from __future__ import annotations

import ipaddress
import re
import unicodedata
from collections.abc import Callable
from typing import Final

from controlplane.base.formats.times import parse_time, schema_duration_ns
from controlplane.kube.names import check_name_label, check_name_subdomain

__all__ = ["has_format", "is_known_format"]

_NUMBER_FORMATS: Final = {"integer": ("int32", "int64"), "number": ("float", "double")}
_CLOCK: Final = re.compile(r"(?a)([01]\d|2[0-3]):[0-5]\d:[0-5]\d(.\d+)?(z|[+-]\d\d:\d\d)")
_ATOMS: Final = r'[^\x00-\x20\x7f()<>\[\]:;@\\,".]++(\.[^\x00-\x20\x7f()<>\[\]:;@\\,".]++)*+'
_ADDRESS: Final = rf'({_ATOMS}|"[^"]++")@({_ATOMS}|\[[0-9A-Fa-f.:]++\])'
_OCTET: Final = r"\s*+(0|[1-9]\d?|1\d\d|2[0-4]\d|25[0-5])\s*+"
_HOST_LABEL: Final = r"[a0]([-a0]{0,61}[a0])?"
_HOST: Final = re.compile(rf"[a0]-?[a0]{{0,62}}|({_HOST_LABEL}\.)+a{{2,63}}")
_CARD: Final = re.compile(
    r"4\d{12}(\d{3})?|5[1-5]\d{14}|6(011|5\d\d)\d{12}|3[47]\d{13}|3(0[0-5]|[68]\d)\d{11}|(2131|1800|35\d{3})\d{11}"
)
_URI: Final = re.compile(r"\*|[A-Za-z][A-Za-z0-9+.-]*+:(//[^/?\s]*+(?=[/?]|$)|(?!//)).*|/.*")
_NOT_IN_URI: Final = re.compile(r"[\x00-\x1f\x7f]|^[^?]*%(?![0-9A-Fa-f]{2})")


def is_known_format(type: str, name: str) -> bool:
    """Return whether values of a type are checked against a format."""
    if type in ("", "string"):
        return name.replace("-", "") in _CHECKS
    return name in _NUMBER_FORMATS.get(type, ())


def has_format(text: str, name: str) -> bool:
    """Return whether a text has a format. Every text has an unknown format."""
    check = _CHECKS.get(name.replace("-", ""))
    try:
        return check is None or bool(check(text))
    except ValueError:
        return False


def _pattern(pattern: str) -> Callable[[str], object]:
    return re.compile(pattern, re.ASCII).fullmatch


def _uuid(version: str, variant: str = "[0-9a-f]") -> Callable[[str], object]:
    return _pattern(
        rf"(?i)[0-9a-f]{{8}}-?[0-9a-f]{{4}}-?{version}[0-9a-f]{{3}}-?{variant}[0-9a-f]{{3}}-?[0-9a-f]{{12}}"
    )


def _date(text: str) -> object:
    return parse_time(f"{text}T00:00:00Z")


def _date_time(text: str) -> object:
    """Check a time as Kubernetes does, which accepts some that it cannot parse, such as those in lower case."""
    day, clock, *_ = text.lower().split("t")
    return _date(day) and _CLOCK.fullmatch(clock)


def _address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Parse an IP address. The numbers of an IPv4 address can have leading zeros."""
    if "%" in text:
        raise ValueError("an IP address must not have a zone")
    return ipaddress.ip_address(text if ":" in text else re.sub(r"(?<!\d)0+(?=\d)", "", text))


def _network(text: str) -> bool:
    address, _, bits = text.partition("/")
    return bits.isascii() and bits.isdigit() and int(bits) <= _address(address).max_prefixlen


def _host_name(text: str) -> object:
    """Check a host name, whose labels can contain all letters and symbols of Unicode."""
    if len(text.encode()) > 255 or any(len(label.encode()) > 63 for label in text.split(".")):
        return False
    classes = (
        "a" if one.isalpha() else "0" if one in "0123456789" or unicodedata.category(one)[0] == "S" else one
        for one in text
    )
    return _HOST.fullmatch("".join(classes))


def _isbn10(text: str) -> bool:
    digits = re.sub(r"[\s-]", "", text)
    if not re.fullmatch(r"(?a)\d{9}[\dX]", digits):
        return False
    return sum(weight * (10 if one == "X" else int(one)) for weight, one in enumerate(digits, 1)) % 11 == 0


def _isbn13(text: str) -> bool:
    digits = re.sub(r"[\s-]", "", text)
    if not re.fullmatch(r"(?a)\d{13}", digits):
        return False
    return sum(int(one) * (3 if at % 2 else 1) for at, one in enumerate(digits)) % 10 == 0


def _credit_card(text: str) -> bool:
    """Check the issuer and the Luhn checksum of a card number."""
    digits = re.sub(r"[^0-9]", "", text)
    if not _CARD.fullmatch(digits):
        return False
    return sum(sum(divmod(int(one) * (1 + at % 2), 10)) for at, one in enumerate(reversed(digits))) % 10 == 0


def _mac(text: str) -> object:
    pairs = r"[0-9a-f]{2}(?P<mark>[:-])[0-9a-f]{2}(((?P=mark)[0-9a-f]{2}){2}){2}(((?P=mark)[0-9a-f]{2}){2}){0,7}"
    quads = r"[0-9a-f]{4}(\.[0-9a-f]{4}){2,9}"
    return re.fullmatch(f"(?i){pairs}|{quads}", text) and len(re.sub("[:.-]", "", text)) in (12, 16, 40)


#: The checks by the names of their formats without dashes. A check can also raise ValueError.
_CHECKS: Final[dict[str, Callable[[str], object]]] = {
    "bsonobjectid": _pattern("[0-9A-Fa-f]{24}"),
    "byte": lambda text: len(text) % 4 == 0 and re.fullmatch(r"[A-Za-z0-9+/]++={0,2}", text),
    "cidr": _network,
    "creditcard": _credit_card,
    "date": _date,
    "datetime": _date_time,
    "duration": lambda text: schema_duration_ns(text) is not None,
    "email": _pattern(rf"\s*+({_ADDRESS}(\s*+\([^()]*+\))?|[^<>@]*+<{_ADDRESS}>)\s*+"),
    "hexcolor": _pattern("#?([0-9A-Fa-f]{3}){1,2}"),
    "hostname": _host_name,
    "ipv4": lambda text: "." in text and _address(text),
    "ipv6": lambda text: ":" in text and _address(text),
    "isbn": lambda text: _isbn10(text) or _isbn13(text),
    "isbn10": _isbn10,
    "isbn13": _isbn13,
    "k8slongname": lambda text: check_name_subdomain(text) is None,
    "k8sshortname": lambda text: check_name_label(text) is None,
    "mac": _mac,
    "password": lambda _text: True,
    "rgbcolor": _pattern(rf"rgb\({_OCTET},{_OCTET},{_OCTET}\)"),
    "ssn": _pattern(r"\d{3}[- ]\d\d[- ]\d{4}"),
    "uri": lambda text: _URI.fullmatch(text) and not _NOT_IN_URI.search(text),
    "uuid": _uuid("[0-9a-f]"),
    "uuid3": _uuid("3"),
    "uuid4": _uuid("4", "[89ab]"),
    "uuid5": _uuid("5", "[89ab]"),
}
