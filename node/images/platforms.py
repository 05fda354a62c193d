"""Decides which images this machine can run, and which one of an index it prefers. The rules are those of containerd.

A platform is written as ``linux/amd64`` or, with the variant of the processor, as ``linux/arm/v7``.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any, Final

__all__ = ["best_first", "can_run", "is_wanted", "platform_here", "platform_of"]

#: Other spellings of architectures and their variants, in images and in ``uname -m``.
_SPELLINGS: Final = {
    "x86_64": "amd64", "x86-64": "amd64", "amd64/v1": "amd64",
    "aarch64": "arm64", "arm64/v8": "arm64", "arm64/v8.0": "arm64",
    "i386": "386", "i486": "386", "i586": "386", "i686": "386",
    "arm": "arm/v7", "armhf": "arm/v7", "armel": "arm/v6",
    "armv8l": "arm/v8", "armv7l": "arm/v7", "armv6l": "arm/v6", "armv5tel": "arm/v5", "armv5tejl": "arm/v5",
    "loongarch64": "loong64",
}  # fmt: skip
#: Each processor also runs the programs of those after it.
_FAMILIES: Final = (("amd64", "386"), ("arm64", "arm/v8", "arm/v7", "arm/v6", "arm/v5"))


def platform_here() -> str:
    """Return the platform of this machine."""
    machine = os.uname().machine
    return f"linux/{_SPELLINGS.get(machine, machine)}"


def platform_of(value: Any) -> str:
    """Return the platform in an image's configuration, or in the ``platform`` of an index entry. Empty if there is
    none."""
    fields = value if isinstance(value, dict) else {}
    system, processor, variant = (str(fields.get(key) or "").lower() for key in ("os", "architecture", "variant"))
    if not system and not processor:
        return ""
    if variant:
        processor = f"{processor if processor == 'arm' else _SPELLINGS.get(processor, processor).partition('/')[0]}/"
        processor += f"v{variant}" if variant[0].isdecimal() else variant
    return f"{system or 'linux'}/{_SPELLINGS.get(processor, processor)}"


def is_wanted(entry: Any) -> bool:
    """Return whether an entry of an index may be for this machine. Without a platform, only its content can tell."""
    return _rank(entry) <= len(_accepted())


def best_first(entries: Sequence[Any]) -> list[Any]:
    """Sort the entries of an index: those for this machine, then those without a platform, then all others."""
    return sorted(entries, key=_rank)


def can_run(platform: str) -> bool:
    """Return whether this machine may run an image whose configuration has this platform.

    The variant does not count: builders often get it wrong there, and the user has chosen this very image. For the same
    reason, an image that names no processor is tried.
    """
    return platform in ("", "linux/") or platform.split("/")[:2] in [one.split("/")[:2] for one in _accepted()]


def _rank(entry: Any) -> int:
    order = [*_accepted(), ""]
    platform = platform_of(entry.get("platform") if isinstance(entry, dict) else None)
    return order.index(platform) if platform in order else len(order)


def _accepted() -> list[str]:
    here = platform_here().removeprefix("linux/")
    family = next((one[one.index(here) :] for one in _FAMILIES if here in one), (here,))
    return [f"linux/{processor}" for processor in family]
