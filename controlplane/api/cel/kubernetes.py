"""Pure functions for the extensions of CEL in Kubernetes: quantities, URLs, addresses, versions and named formats.

The ``authorizer`` variable and the objects of mutations are in separate modules.
"""

from __future__ import annotations

import base64
import ipaddress
import re
from collections.abc import Callable
from typing import Any, Final
from urllib.parse import parse_qs, urlsplit

from controlplane.api.cel.functions import READ_STEPS, Functions, spend_chars
from controlplane.api.cel.operators import NANO
from controlplane.api.cel.syntax import INT_MAX, INT_MIN
from controlplane.api.cel.types import (
    Cidr,
    EvaluationError,
    Optional,
    Quantity,
    Semver,
    StringFormat,
    Url,
)
from controlplane.kube import names
from controlplane.kube.encoding.formats import has_format
from controlplane.kube.quantity import QuantityError, to_nano
from controlplane.kube.regex import Steps

__all__ = ["KUBERNETES"]

KUBERNETES: Final = Functions()
_function, _method = KUBERNETES.function, KUBERNETES.method

# -- quantities -----------------------------------------------------------------------------------------------------

_QUANTITY: Final = "kubernetes.Quantity"


def quantity(text: str) -> Quantity:
    """Parse a quantity such as ``1Gi`` or ``100m``.

    Raises:
        EvaluationError: the text is not a quantity.
    """
    try:
        return Quantity(to_nano(text))
    except QuantityError as error:
        raise EvaluationError(
            "quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'"
        ) from error


def _is(read: Callable[[str], Any]) -> Callable[..., bool]:
    """Return a function that checks whether ``read`` can parse a string."""

    def run(steps: Steps, text: str, *how: Any) -> bool:
        steps.spend(READ_STEPS)
        spend_chars(steps, text)
        try:
            read(text, *how)
        except EvaluationError:
            return False
        return True

    return run


def _reads(read: Callable[..., Any]) -> Callable[..., Any]:
    def run(steps: Steps, text: str, *how: Any) -> Any:
        steps.spend(READ_STEPS)
        spend_chars(steps, text)
        return read(text, *how)

    return run


_function("quantity", f"string -> {_QUANTITY}")(_reads(quantity))
_function("isQuantity", "string -> bool")(_is(quantity))


def _ordered(kind: str, order: Callable[[Any], Any]) -> None:
    """Declare the methods that compare two values of a type."""
    _method("isGreaterThan", f"{kind}, {kind} -> bool")(lambda steps, one, other: order(one) > order(other))
    _method("isLessThan", f"{kind}, {kind} -> bool")(lambda steps, one, other: order(one) < order(other))
    _method("compareTo", f"{kind}, {kind} -> int")(
        lambda steps, one, other: (order(one) > order(other)) - (order(one) < order(other))
    )


_ordered(_QUANTITY, lambda one: one.nano)


@_method("add", f"{_QUANTITY}, {_QUANTITY} -> {_QUANTITY}", f"{_QUANTITY}, int -> {_QUANTITY}")
def _add(steps: Steps, one: Quantity, other: Any) -> Quantity:
    return Quantity(one.nano + (other.nano if isinstance(other, Quantity) else other * NANO))


@_method("sub", f"{_QUANTITY}, {_QUANTITY} -> {_QUANTITY}", f"{_QUANTITY}, int -> {_QUANTITY}")
def _sub(steps: Steps, one: Quantity, other: Any) -> Quantity:
    return Quantity(one.nano - (other.nano if isinstance(other, Quantity) else other * NANO))


@_function("sign", f"{_QUANTITY} -> int")
def _sign(steps: Steps, one: Quantity) -> int:
    return (one.nano > 0) - (one.nano < 0)


@_method("isInteger", f"{_QUANTITY} -> bool")
def _is_integer(steps: Steps, one: Quantity) -> bool:
    return one.nano % NANO == 0 and INT_MIN <= one.nano // NANO <= INT_MAX


@_method("asInteger", f"{_QUANTITY} -> int")
def _as_integer(steps: Steps, one: Quantity) -> int:
    if not _is_integer(steps, one):
        raise EvaluationError("cannot convert value to integer")
    return one.nano // NANO


@_method("asApproximateFloat", f"{_QUANTITY} -> double")
def _as_float(steps: Steps, one: Quantity) -> float:
    return one.nano / NANO


# -- URLs and addresses ---------------------------------------------------------------------------------------------

_URL: Final = "kubernetes.URL"


def url(text: str) -> Url:
    """Parse an absolute URL or an absolute path.

    Raises:
        EvaluationError: the text is neither.
    """
    wrong = EvaluationError(
        f'URL parse error during conversion from string: parse "{text[:100]}": invalid URI for request'
    )
    if not re.match(r"/|[A-Za-z][A-Za-z0-9+.-]*:", text) or re.search(r"[\x00-\x20\x7f]|%(?![0-9A-Fa-f]{2})", text):
        raise wrong
    try:
        parts = urlsplit(text)
        port = text and parts.port  # parses the port, or raises ValueError
    except ValueError as error:
        raise wrong from error
    host = parts.netloc.rpartition("@")[2]
    return Url(parts.scheme, host, parts.hostname or "", str(port or ""), parts.path, parts.query)


_function("url", f"string -> {_URL}")(_reads(url))
_function("isURL", "string -> bool")(_is(url))
_method("getScheme", f"{_URL} -> string")(lambda steps, one: one.scheme)
_method("getHost", f"{_URL} -> string")(lambda steps, one: one.host)
_method("getHostname", f"{_URL} -> string")(lambda steps, one: one.hostname)
_method("getPort", f"{_URL} -> string")(lambda steps, one: one.port)
_method("getEscapedPath", f"{_URL} -> string")(lambda steps, one: one.path)


@_method("getQuery", f"{_URL} -> map(string, list(string))")
def _query(steps: Steps, one: Url) -> dict[str, list[str]]:
    steps.spend(1 + len(one.query))
    return parse_qs(one.query, keep_blank_values=True)


def ip(text: str) -> Any:
    """Parse an IP address.

    Raises:
        EvaluationError: the text is not an IP address, or is an IPv6 address with a zone or an embedded IPv4 address.
    """
    try:
        found = ipaddress.ip_address(text[:100])
    except ValueError as error:
        hint = f'parse error during conversion from string: ParseAddr("{text[:100]}"): unable to parse IP'
        raise EvaluationError(f'IP Address "{text[:100]}" {hint}') from error
    if isinstance(found, ipaddress.IPv6Address) and (found.scope_id or found.ipv4_mapped or "." in text):
        raise EvaluationError(
            f'IPv4-mapped IPv6 address "{text[:100]}" is not allowed, and neither is an address with a zone'
        )
    return found


def cidr(text: str) -> Cidr:
    """Parse an address with a prefix length. Raises EvaluationError if the text has another format."""
    address, _, length = text[:100].partition("/")
    if not re.fullmatch(r"0|[1-9]\d{0,2}", length, re.ASCII):
        raise EvaluationError(f'network address parse error during conversion from string: "{text[:100]}"')
    try:
        found = ip(address)
        return Cidr(found, ipaddress.ip_network(f"{found}/{length}", strict=False))
    except ValueError as error:
        raise EvaluationError(
            f'network address parse error during conversion from string: netip.ParsePrefix("{text[:100]}")'
        ) from error


_function("ip", "string -> net.IP")(_reads(ip))
_function("isIP", "string -> bool")(_is(ip))
_function("ip.isCanonical", "string -> bool")(lambda steps, text: str(ip(text)) == text)
_function("cidr", "string -> net.CIDR")(_reads(cidr))
_function("isCIDR", "string -> bool")(_is(cidr))
_method("family", "net.IP -> int")(lambda steps, one: one.version)
_method("isUnspecified", "net.IP -> bool")(lambda steps, one: one.is_unspecified)
_method("isLoopback", "net.IP -> bool")(lambda steps, one: one.is_loopback)
_method("isLinkLocalUnicast", "net.IP -> bool")(lambda steps, one: one.is_link_local)


@_method("isLinkLocalMulticast", "net.IP -> bool")
def _is_link_local_multicast(steps: Steps, one: Any) -> bool:
    return one in ipaddress.ip_network("224.0.0.0/24" if one.version == 4 else "ff02::/16")


@_method("isGlobalUnicast", "net.IP -> bool")
def _is_global_unicast(steps: Steps, one: Any) -> bool:
    special = one.is_unspecified or one.is_loopback or one.is_multicast or one.is_link_local
    return not special and str(one) != "255.255.255.255"


_method("ip", "net.CIDR -> net.IP")(lambda steps, one: one.ip)
_method("prefixLength", "net.CIDR -> int")(lambda steps, one: one.network.prefixlen)
_method("masked", "net.CIDR -> net.CIDR")(lambda steps, one: Cidr(one.network.network_address, one.network))


@_method("containsIP", "net.CIDR, net.IP -> bool", "net.CIDR, string -> bool")
def _contains_ip(steps: Steps, one: Cidr, other: Any) -> bool:
    return (ip(other) if isinstance(other, str) else other) in one.network


@_method("containsCIDR", "net.CIDR, net.CIDR -> bool", "net.CIDR, string -> bool")
def _contains_cidr(steps: Steps, one: Cidr, other: Any) -> bool:
    inner = cidr(other) if isinstance(other, str) else other
    return inner.network.network_address in one.network and inner.network.prefixlen >= one.network.prefixlen


# -- versions -------------------------------------------------------------------------------------------------------

_SEMVER: Final = "kubernetes.Semver"
_PART: Final = r"(0|[1-9]\d{0,18})"
_VERSION: Final = re.compile(
    rf"{_PART}\.{_PART}\.{_PART}(?:-([0-9A-Za-z-]+(?:\.[0-9A-Za-z-]+)*))?(?:\+[0-9A-Za-z-]+(?:\.[0-9A-Za-z-]+)*)?",
    re.ASCII,
)


def semver(text: str, normalize: bool = False) -> Semver:
    """Parse a version such as ``1.2.3-rc.1``. With ``normalize``, ``v1.2`` becomes ``1.2.0``.

    Raises:
        EvaluationError: the text is not a version.
    """
    said = text[:1000]
    if normalize and (found := re.fullmatch(r"v?(\d[\d.]*)(.*)", said, re.ASCII | re.DOTALL)):
        numbers = [part.lstrip("0") or "0" for part in found[1].split(".")]
        said = ".".join([*numbers, "0", "0"][: max(3, len(numbers))]) + found[2]
    found = _VERSION.fullmatch(said)
    parts = found[4].split(".") if found and found[4] else []
    if found is None or any(part.isdigit() and part[0] == "0" and part != "0" for part in parts):
        raise EvaluationError("No Major.Minor.Patch elements found")
    # A release is newer than its pre-releases. In pre-release identifiers, numbers are lower than words.
    before = tuple((0, int(part), "") if part.isdigit() else (1, 0, part) for part in parts)
    return Semver((int(found[1]), int(found[2]), int(found[3])), (not parts, before))


_function("semver", f"string -> {_SEMVER}", f"string, bool -> {_SEMVER}")(_reads(semver))
_function("isSemver", "string -> bool", "string, bool -> bool")(_is(semver))
_method("major", f"{_SEMVER} -> int")(lambda steps, one: one.numbers[0])
_method("minor", f"{_SEMVER} -> int")(lambda steps, one: one.numbers[1])
_method("patch", f"{_SEMVER} -> int")(lambda steps, one: one.numbers[2])
_ordered(_SEMVER, lambda one: one.order)


# -- named formats --------------------------------------------------------------------------------------------------

_FORMAT: Final = "kubernetes.NamedFormat"


def _prefix(check: Callable[[str], str | None]) -> Callable[[str], str | None]:
    """Return a check for the prefix of a generated name, which can end with a dash."""
    return lambda text: check(f"{text[:-1]}a" if text.endswith("-") else text)


def _is_read_by(read: Callable[[str], Any], wrong: str) -> Callable[[str], str | None]:
    def check(text: str) -> str | None:
        try:
            read(text)
        except ValueError, EvaluationError:
            return wrong
        return None

    return check


def _uuid(text: str) -> None:
    if not re.fullmatch(r"(?i)[0-9a-f]{8}-?([0-9a-f]{4}-?){3}[0-9a-f]{12}", text):
        raise ValueError


_FORMATS: Final = {
    "dns1123Label": names.check_name_label,
    "dns1123Subdomain": names.check_name_subdomain,
    "dns1035Label": names.check_name_service,
    "qualifiedName": names.check_label_key,
    "dns1123LabelPrefix": _prefix(names.check_name_label),
    "dns1123SubdomainPrefix": _prefix(names.check_name_subdomain),
    "dns1035LabelPrefix": _prefix(names.check_name_service),
    "labelValue": names.check_label_value,
    "uri": _is_read_by(url, "invalid URI for request"),
    "uuid": _is_read_by(_uuid, "does not match the UUID format"),
    "byte": _is_read_by(lambda text: base64.b64decode(text, validate=True), "invalid base64"),
    "date": lambda text: None if has_format(text, "date") else "invalid date",
    "datetime": lambda text: None if has_format(text, "datetime") else "invalid datetime",
}


@_function("format.named", f"string -> optional_type({_FORMAT})")
def _named(steps: Steps, name: str) -> Optional:
    check = _FORMATS.get(name)
    return Optional(True, StringFormat(name, check)) if check else Optional()


def _constant(value: Any) -> Callable[[Steps], Any]:
    return lambda steps: value


for _name, _check in _FORMATS.items():
    _function(f"format.{_name}", f"-> {_FORMAT}")(_constant(StringFormat(_name, _check)))


@_method("validate", f"{_FORMAT}, string -> optional_type(list(string))")
def _validate(steps: Steps, one: StringFormat, text: str) -> Optional:
    steps.spend(1 + len(text) // 4)
    wrong = one.check(text)
    return Optional(True, [wrong]) if wrong else Optional()


# -- JSON patches ---------------------------------------------------------------------------------------------------


@_function("jsonpatch.escapeKey", "string -> string")
def _escape_key(steps: Steps, key: str) -> str:
    """Escape a key for the path of a JSON patch (RFC 6901)."""
    spend_chars(steps, key)
    return key.replace("~", "~0").replace("/", "~1")
