"""Measures lists of pods that controllers have made.

A replica remembers the encoding of each object. So the first list in a format after the pods have changed costs more
than a repeated one. The client reads the answer and does not decode it.
"""

from __future__ import annotations

import asyncio
import time
import urllib.request
from typing import Final

from tools.bench.apiserver import ApiFront
from tools.bench.context import BenchContext
from tools.bench.observer import PODS

__all__ = ["note_lists"]

#: The value of the header Accept for each format.
_FORMATS: Final = {
    "JSON": "application/json",
    "protobuf": "application/vnd.kubernetes.protobuf",
    "a table": "application/json;as=Table;v=v1;g=meta.k8s.io",
}
_TIMEOUT_S: Final = 120.0


async def note_lists(context: BenchContext, front: ApiFront) -> None:
    """List all pods twice in each format, at the first server of ``front``."""
    for name, accepted in _FORMATS.items():
        for which in ("first", "repeated"):
            took_s = await asyncio.to_thread(_list_s, front, accepted)
            context.note(front.peer, f"{which} list of these pods as {name}", took_s, "s")


def _list_s(front: ApiFront, accepted: str) -> float:
    request, began_s = urllib.request.Request(front.urls[0] + PODS, headers={"Accept": accepted}), time.perf_counter()  # noqa: S310
    with urllib.request.urlopen(request, timeout=_TIMEOUT_S, context=front.tls) as answer:  # noqa: S310
        while answer.read(1 << 20):
            pass
    return time.perf_counter() - began_s
