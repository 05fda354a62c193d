"""Counts the work of one process.

Only calls of Quarterdeck's own functions count, so a new release of Python or of a library changes nothing. A
coroutine or a generator counts each time it resumes. Comprehensions do not count, because Python 3.12 inlines them.
"""

from __future__ import annotations

import cProfile
import json
import json.encoder
import json.scanner
import re
import sys
from collections import Counter, defaultdict
from collections.abc import Callable
from functools import cache
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, Final

__all__ = ["METER", "UNITS", "Counts"]

#: Counts by unit and by function, as ``module.py:function``. The function is empty if no module causes the work alone.
Counts = dict[str, dict[str, int]]

UNITS: Final = (
    "calls", "JSON encodings", "JSON decodings", "protobuf encodings", "protobuf decodings", "syncs", "messages",
    "wake-ups",
)  # fmt: skip

_SOURCES: Final = f"{Path(__file__).parents[2] / 'controlplane'}/"
_INLINED: Final = ("<listcomp>", "<setcomp>", "<dictcomp>")
_PROTOBUF: Final = {
    "protobuf encodings": re.compile(r"\bSerialize(Partial)?ToString\b"),
    "protobuf decodings": re.compile(r"\b(Parse|Merge)?FromString\b"),
}


class _Meter:
    def __init__(self) -> None:
        self._profile = cProfile.Profile()
        self._counts: defaultdict[str, Counter[str]] = defaultdict(Counter)

    def install(self) -> None:
        """Count the calls of the encoder and the scanner that all functions of ``json`` use."""
        encoder, scanner = vars(json.encoder), vars(json.scanner)
        encoder["c_make_encoder"] = self._counting("JSON encodings", encoder["c_make_encoder"])
        scanner["make_scanner"] = self._counting("JSON decodings", scanner["make_scanner"])
        vars(json)["_default_decoder"] = json.JSONDecoder()

    def add(self, unit: str, function: str = "") -> None:
        self._counts[unit][function] += 1

    def start(self) -> None:
        self._counts.clear()
        self._profile.clear()
        self._profile.enable()

    def stop(self) -> Counts:
        """Return the counts since :meth:`start`."""
        self._profile.disable()
        for entry in self._profile.getstats():
            if _is_ours(entry.code) and _name(entry.code).rpartition(".")[2] not in _INLINED:
                self._counts["calls"][_name(entry.code)] += entry.callcount
            for callee in entry.calls or ():
                if isinstance(callee.code, str) and (unit := _unit_of(callee.code)):
                    self._counts[unit][_name(entry.code) if _is_ours(entry.code) else ""] += callee.callcount
        return {unit: dict(counts) for unit, counts in self._counts.items()}

    def _counting(self, unit: str, make: Callable[..., Any]) -> Callable[..., Any]:
        def make_counted(*settings: Any) -> Callable[..., Any]:
            convert = make(*settings)

            def counted(*arguments: Any) -> Any:
                self.add(unit, _caller())
                return convert(*arguments)

            return counted

        return make_counted


@cache
def _unit_of(builtin: str) -> str | None:
    return next((unit for unit, method in _PROTOBUF.items() if method.search(builtin)), None)


def _is_ours(code: CodeType | str) -> bool:
    return isinstance(code, CodeType) and code.co_filename.startswith(_SOURCES)


def _name(code: Any) -> str:
    return f"{code.co_filename.removeprefix(_SOURCES)}:{code.co_qualname}"


def _caller() -> str:
    frame: FrameType | None = sys._getframe()
    while frame is not None and not _is_ours(frame.f_code):
        frame = frame.f_back
    return "" if frame is None else _name(frame.f_code)


METER: Final = _Meter()
