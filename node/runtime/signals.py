"""Converts the names of stop signals, as images and pods write them, to numbers."""

from __future__ import annotations

import signal
from typing import Final

__all__ = ["stop_signal_name", "stop_signal_number"]

#: The range of real-time signals in containerd, whatever the C library of the agent or of the image says.
_RTMIN, _RTMAX = 34, 64
_NUMBERS: Final = {
    **{name.removeprefix("SIG"): int(number) for name, number in signal.Signals.__members__.items()},
    **{f"RTMIN+{step}": _RTMIN + step for step in range(1, 16)},
    **{f"RTMAX-{step}": _RTMAX - step for step in range(1, 15)},
    "RTMIN": _RTMIN,
    "RTMAX": _RTMAX,
    **{str(number): number for number in range(1, _RTMAX + 1)},
}


def stop_signal_number(name: str) -> int:
    """Return the number of a signal such as ``SIGQUIT``, ``quit``, ``3`` or ``SIGRTMIN+3``. SIGTERM if unknown."""
    return _NUMBERS.get(name.upper().removeprefix("SIG"), signal.SIGTERM)


def stop_signal_name(name: str) -> str:
    """Return the usual name of a signal, or its number if it has none."""
    number = stop_signal_number(name)
    return next((one.name for one in signal.Signals if one == number), str(number))
