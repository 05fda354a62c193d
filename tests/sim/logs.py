"""Fails a simulation in which the code survives an exception and only logs its traceback."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from logging.handlers import BufferingHandler

from tests.sim.violation import ViolationError


@contextmanager
def no_logged_traceback() -> Iterator[None]:
    """Raise ViolationError at the end of the block if a traceback was logged within it."""
    handler = BufferingHandler(capacity=2**31)
    handler.addFilter(lambda record: bool(record.exc_info))
    logging.getLogger().addHandler(handler)
    try:
        yield
    finally:
        logging.getLogger().removeHandler(handler)
    if handler.buffer:
        raise ViolationError(f"unexpected error in a log: {logging.Formatter().format(handler.buffer[0])}")
