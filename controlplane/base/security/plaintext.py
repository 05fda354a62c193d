"""Keeps a program without TLS on loopback addresses, because it can authenticate nobody."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from typing import Final

import click

from controlplane.base.errors import ConfigError
from controlplane.base.processes.options import split_address

__all__ = ["INSECURE_FLAG", "INSECURE_VARIABLE", "check_loopback", "insecure_option"]

INSECURE_FLAG: Final = "--insecure-without-tls"
INSECURE_VARIABLE: Final = "QUARTERDECK_INSECURE_WITHOUT_TLS"

insecure_option: Final = click.option(
    INSECURE_FLAG,
    is_flag=True,
    envvar=INSECURE_VARIABLE,
    help="Without TLS: allow addresses outside loopback. Everybody who reaches them has full access.",
)


def check_loopback(addresses: Iterable[str]) -> None:
    """Raise ConfigError unless each ``host:port`` is on loopback. Empty addresses are unused settings."""
    for address in filter(None, addresses):
        if not _is_loopback(split_address(address)[0]):
            raise ConfigError(
                f"{address} is not a loopback address, and without TLS everybody in that network would have full "
                "access. Give --tls-ca, --tls-cert and --tls-key (see `qd certs init`). Only if you trust the whole "
                f"network, add {INSECURE_FLAG}"
            )


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:  # any other name may resolve to another address later
        return host == "localhost"
