"""The object that keeps old versions in memory while a reader needs them.

It has its own module because the keyspace refers to it by weak references, which compiled classes do not support
(``tools/native.py``).
"""

from __future__ import annotations


class Pin:
    """Keeps everything that is readable at ``revision`` from being freed, until the pin is released or this object is
    dropped."""

    __slots__ = ("__weakref__", "revision")

    def __init__(self, revision: int) -> None:
        self.revision = revision
