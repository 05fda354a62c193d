"""Holds the agent's end of a container's terminal, so that the container can outlive the agent. For a container with an
image, it holds the reading end of the pipe for the container's output.

The agent runs ``python -IS terminal_helper.py TERMINAL``, where TERMINAL is a descriptor. The helper copies the
container's output to its standard output, which is the log. If its standard input is a pipe, it copies the input to the
terminal. It ends when all processes have closed the terminal.
"""

from __future__ import annotations

import fcntl
import os
import select
import sys

_CHUNK_BYTES = 64 * 1024
#: The maximum length of one input to the terminal.
_INPUT_BYTES = 1024


def main() -> None:
    terminal = int(sys.argv[1])
    os.set_blocking(terminal, False)
    typed, takes_input = b"", True
    while True:
        wanted = select.POLLIN | (select.POLLOUT if typed else 0)
        poll = select.poll()
        poll.register(terminal, wanted)
        if takes_input and not typed:
            poll.register(0, select.POLLIN)
        for descriptor, _ in poll.poll():
            if descriptor == 0:
                typed = os.read(0, _INPUT_BYTES)
                takes_input = bool(typed)
        try:
            if typed:
                typed = typed[os.write(terminal, typed) :]
        except BlockingIOError:
            pass  # the program reads slowly
        try:
            printed = os.read(terminal, _CHUNK_BYTES)
        except BlockingIOError:
            continue
        except OSError:  # EIO
            return
        if not printed:  # the pipe has ended
            return
        _log(printed)


def _log(printed: bytes) -> None:
    try:
        fcntl.flock(1, fcntl.LOCK_EX)  # the agent may be about to truncate the log
        try:
            while printed:
                printed = printed[os.write(1, printed) :]
        finally:
            fcntl.flock(1, fcntl.LOCK_UN)
    except OSError:
        pass  # the disk is full; the container keeps running, as it does without a terminal


if __name__ == "__main__":
    main()
