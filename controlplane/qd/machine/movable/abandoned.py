"""Recognises an address that only the kernel of its last holder still claims.

If all processes of a holder are killed, its kernel answers ARP until the address expires. So does the kernel of a
holder that is busy or being upgraded, but that one also accepts connections to the API.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Final

from controlplane.base.timing.default_timeouts import ADDRESS_LIFETIME_S, ADVERT_MISSED_S
from controlplane.network.pulse import TcpProbe

__all__ = ["AbandonedAddress"]

#: The kernel may remove an address a second late.
_EXPIRED_S: Final = ADDRESS_LIFETIME_S + 1.0


class AbandonedAddress:
    """Follows the last holder of one address. ``connect`` begins a connection to a port of the address."""

    def __init__(self, connect: Callable[[int], TcpProbe]) -> None:
        self._connect = connect
        self._holder, self._advert_s = b"", -inf
        self._probe: TcpProbe | None = None

    def heard_advert(self, holder: bytes, now_s: float) -> None:
        self._holder, self._advert_s = holder, now_s
        self.close()

    def explains(self, claimant: bytes, api_port: int, now_s: float) -> bool:
        """Whether an ARP packet comes from a holder that has fallen silent, and refuses connections to the API."""
        if not (api_port and claimant == self._holder and ADVERT_MISSED_S <= now_s - self._advert_s < _EXPIRED_S):
            return False
        if self._probe is None:
            with suppress(OSError):  # the address then expires by itself
                self._probe = self._connect(api_port)
        return self._probe is not None and self._probe.is_refused()

    def close(self) -> None:
        if self._probe is not None:
            self._probe.close()
            self._probe = None
