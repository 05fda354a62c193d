"""Collects the logs of this process and of all its descendants, so that a traceback in any of them is noticed."""

from __future__ import annotations

import logging
import os
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from unittest.mock import patch

from chaos.tracebacks import LogReader
from controlplane.base.processes import stderr_copy

__all__ = ["collected_logs"]


@contextmanager
def collected_logs() -> Iterator[LogReader]:
    """Yield a reader of this process's warnings and errors, and of the standard error of each Quarterdeck process that
    starts within the ``with`` block."""
    with (
        tempfile.NamedTemporaryFile(prefix="qd-logs-") as file,
        patch.dict(os.environ, {stderr_copy.VARIABLE: file.name}),
        closing(logging.FileHandler(file.name, encoding="utf-8", errors="backslashreplace")) as handler,
    ):
        os.fchmod(file.fileno(), 0o622)  # some processes run as other users
        handler.setLevel(logging.WARNING)
        handler.setFormatter(logging.Formatter("%(asctime)s %(name)s %(message)s", "%Y-%m-%dT%H:%M:%S"))
        logging.getLogger().addHandler(handler)
        try:
            yield LogReader(Path(file.name))
        finally:
            logging.getLogger().removeHandler(handler)
