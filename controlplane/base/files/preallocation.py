"""Allocates disk blocks for a file in advance, so that no other program can take them."""

from __future__ import annotations

import ctypes
import errno
import os
from pathlib import Path
from typing import Final

__all__ = ["preallocate"]

#: FALLOC_FL_KEEP_SIZE.
_KEEP_SIZE: Final = 1


def preallocate(path: Path, size_bytes: int) -> None:
    """Allocate the first ``size_bytes`` of a file, and create the file if necessary. Its size does not change, so
    appended data fill the allocated blocks.

    Raises:
        OSError: the disk is full, or the system or its file system cannot allocate in advance (EOPNOTSUPP).
    """
    library = ctypes.CDLL(None, use_errno=True)
    fallocate = getattr(library, "fallocate64", None) or getattr(library, "fallocate", None)
    if fallocate is None:
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP), str(path))
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        if fallocate(descriptor, _KEEP_SIZE, ctypes.c_int64(0), ctypes.c_int64(size_bytes)) != 0:
            number = ctypes.get_errno()
            raise OSError(number, os.strerror(number), str(path))
    finally:
        os.close(descriptor)
