"""Counts what a process holds. It needs no list of suspects, so it also covers new code."""

from __future__ import annotations

import functools
import gc
import sys
import threading
from collections import Counter, deque
from contextlib import suppress

import psutil
from prometheus_client import REGISTRY

_CONTAINERS = (dict, list, set, deque)
_PACKAGES = ("controlplane.", "node.")
_CACHE = type(functools.cache(int))


def _size(container, depth=2):
    inner = list(container.values() if isinstance(container, dict) else container)
    return len(inner) + sum(_size(one, depth - 1) for one in inner if depth and isinstance(one, _CONTAINERS))


def take_census(folder):
    """Return the sizes of our containers, the numbers of our objects and of all series, and the sizes of folders."""
    counts = Counter(threads=threading.active_count(), descriptors=psutil.Process().num_fds())
    for cache in (one for one in gc.get_objects() if type(one) is _CACHE and one.__module__.startswith(_PACKAGES)):
        if cache.cache_info().maxsize is None:
            counts[f"{cache.__module__}.{cache.__qualname__}"] = cache.cache_info().currsize
        else:
            cache.cache_clear()
    gc.collect()
    holders = [(name, vars(module)) for name, module in list(sys.modules.items()) if name.startswith(_PACKAGES)]
    for obj in gc.get_objects():
        if str((kind := type(obj)).__module__).startswith((*_PACKAGES, "_asyncio")):
            counts[name := f"{kind.__module__}.{kind.__qualname__}"] += 1
            slots = {one: getattr(obj, one, None) for one in getattr(kind, "__slots__", ())}
            holders.append((name, {**slots, **getattr(obj, "__dict__", {})}))
    for name, attributes in holders:
        for attribute, value in list(attributes.items()):
            if isinstance(value, _CONTAINERS) and not attribute.startswith("__") and not getattr(value, "maxlen", 0):
                counts[f"{name}.{attribute}"] += _size(value)
    # A schema never changes, and is read when its field first occurs. It counts once as an object, not by its keywords.
    counts.pop("controlplane.kube.encoding.schema.Schema.node", None)
    for metric in REGISTRY.collect():  # the buckets of a histogram count once
        counts[f"series of {metric.name}"] = len(
            {frozenset((one.labels | {"le": ""}).items()) for one in metric.samples}
        )
    for path in folder.rglob("*"):
        part = "/".join(path.relative_to(folder).parts[:-1][:2])
        counts[f"files in {part}"] += 1
        with suppress(FileNotFoundError):
            counts[f"KiB in {part}"] += path.stat().st_size // 1024
    return counts


def growing(censuses):
    """Return the series of the counts that reach no plateau. The first quarter of the time fills the limits. A count
    grows if its minimum rises in each later quarter, and the last quarter lies clearly above the second."""
    quarter, found = len(censuses) // 4, {}
    for name in censuses[-1]:
        series = [one[name] for one in censuses]
        second, third, last = series[quarter : 2 * quarter], series[2 * quarter : -quarter], series[-quarter:]
        if min(second) < min(third) < min(last) and min(last) >= max(second) + (quarter + 1) // 2:
            found[name] = series
    return found
