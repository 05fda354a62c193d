"""Holds the agent's end of a container's terminal, so that the container can outlive the agent. For a container with an
image, it holds the reading end of the pipe for the container's output.

The agent runs ``python -IS terminal_helper.py OUTPUT[,ERROR] [COPY BYTES]``, where OUTPUT and ERROR are descriptors.
The helper copies the container's output to its standard output, which is the log. If its standard input is a pipe, it
copies the input to the terminal. It ends when all processes have closed the terminal or the pipes.

The file COPY gets the same output in CRI's format (see ``cri.logs``), and is rotated at the size BYTES. The log itself
stays plain, because ``attach`` needs incomplete lines at once, and because earlier releases must be able to read it.
"""

from __future__ import annotations

import fcntl
import os
import select
import sys
import time

_CHUNK_BYTES = 64 * 1024
#: The maximum length of one input to the terminal.
_INPUT_BYTES = 1024
#: A longer line becomes several records, as with containerd.
_LINE_BYTES_MAX = 16 * 1024
#: The parts of a line wait for its end up to this size, because collectors mix up the parts of two streams.
_HELD_BYTES_MAX = 256 * 1024
#: Collectors need time to find a new file. So a copy is rotated at most at a kubelet's interval, unless it has reached
#: this multiple of its size limit.
_ROTATION_S, _BURST_FACTOR = 10.0, 10
#: A disk is nearly full if it has less room than this, and than a tenth of its size.
_SPARE_BYTES = 64 * 1024 * 1024
#: The interval at which the helper of a silent container checks that.
_ROOM_CHECK_MS = 60_000


class CriLogCopy:
    """Writes a log for collectors. A rotation renames the file to ``NAME.1``, and so deletes only the previous one.
    On a nearly full disk, both files give their room back. The container's own log keeps these lines."""

    def __init__(self, path: str, bytes_max: int) -> None:
        self._path, self._bytes_max = path, bytes_max
        self._rotated_s = time.monotonic()
        self._incomplete: dict[bytes, bytes] = {}

    def add(self, stream: bytes, printed: bytes) -> None:
        """Write the complete lines of a stream. Empty output ends the stream, and completes its last line."""
        before = self._incomplete.get(stream, b"")
        lines = (before + (printed or (before and b"\n"))).replace(b"\r\n", b"\n").split(b"\n")
        is_held = len(lines[-1]) <= _HELD_BYTES_MAX
        records = []
        for line in lines[:-1] if is_held else lines:
            start = 0
            while len(line) - start > _LINE_BYTES_MAX:
                records.append(b"P " + line[start : start + _LINE_BYTES_MAX])
                start += _LINE_BYTES_MAX
            records.append(b"F " + line[start:])
        self._incomplete[stream] = lines[-1] if is_held else records.pop()[2:]
        seconds, rest_ns = divmod(time.time_ns(), 10**9)
        form = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(seconds)).encode() + b".%09dZ " + stream + b" %b\n"
        # Each record gets its own time, because log stores drop equal lines with equal times.
        data = b"".join(form % one for one in enumerate(records, min(rest_ns, 10**9 - len(records))))
        try:
            self._append(data)
        except OSError:
            return  # the disk is full or read-only; the container keeps running, and its log has these lines

    def check_room(self) -> None:
        """Give the room back if the disk is nearly full, without creating a file."""
        try:
            with open(os.open(self._path, os.O_WRONLY | os.O_NOFOLLOW), "wb") as file:
                self._empty_if_disk_is_full(file.fileno())
        except OSError:
            return  # the copy was deleted, or the disk is read-only

    def _empty_if_disk_is_full(self, file: int) -> None:
        """``/var/log`` may be small, and the machine's own logs need it."""
        disk = os.fstatvfs(file)
        if disk.f_bavail < disk.f_blocks // 10 and disk.f_bavail * disk.f_frsize < _SPARE_BYTES:
            os.ftruncate(file, 0)
            if os.path.lexists(rotated := f"{self._path}.1"):
                os.unlink(rotated)

    def _append(self, data: bytes) -> None:
        os.makedirs(os.path.dirname(self._path), exist_ok=True)  # /var/log may have been emptied
        file = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW, 0o640)
        try:
            self._empty_if_disk_is_full(file)
            size = os.fstat(file).st_size
            is_due = time.monotonic() - self._rotated_s >= _ROTATION_S
            if data and size > self._bytes_max * (1 if is_due else _BURST_FACTOR):
                os.replace(self._path, f"{self._path}.1")
                self._rotated_s = time.monotonic()
                self._append(data)
            elif (written := os.write(file, data)) < len(data):  # half a record would spoil the next one
                os.ftruncate(file, size + data.rfind(b"\n", 0, written) + 1)
        finally:
            os.close(file)


def main() -> None:
    streams = dict(zip(map(int, sys.argv[1].split(",")), (b"stdout", b"stderr"), strict=False))
    copy = CriLogCopy(sys.argv[2], int(sys.argv[3])) if sys.argv[2:] else None
    terminal = next(iter(streams))
    for descriptor in streams:
        os.set_blocking(descriptor, False)
    typed, takes_input = b"", True
    while streams:
        poll = select.poll()
        for descriptor in streams:
            poll.register(descriptor, select.POLLIN | (select.POLLOUT if typed else 0))
        if takes_input and not typed:
            poll.register(0, select.POLLIN)
        ready = dict(poll.poll(_ROOM_CHECK_MS if copy else None))
        if copy and not ready:
            copy.check_room()
        if 0 in ready:
            typed = os.read(0, _INPUT_BYTES)
            takes_input = bool(typed)
        try:
            if typed:
                typed = typed[os.write(terminal, typed) :]
        except BlockingIOError:
            pass  # the program reads slowly
        streams = _forward(streams, copy)


def _forward(streams: dict[int, bytes], copy: CriLogCopy | None) -> dict[int, bytes]:
    """Log the waiting output, and return the streams that are still open. An incomplete line is logged last, and its
    stream is read first the next time, so that the other stream does not split the line."""
    printed = {}
    for descriptor in streams:
        try:
            printed[descriptor] = os.read(descriptor, _CHUNK_BYTES)
        except BlockingIOError:
            continue
        except OSError:  # EIO: the terminal is closed
            printed[descriptor] = b""
    parts = [data.rpartition(b"\n") for data in printed.values()]
    _log(b"".join([lines + end for lines, end, _ in parts] + [rest for _, _, rest in parts]))
    if copy is not None:
        for descriptor, data in printed.items():
            copy.add(streams[descriptor], data)
    order = sorted(streams, key=lambda one: (printed.get(one, b"\n").endswith(b"\n"), one))
    return {one: streams[one] for one in order if printed.get(one) != b""}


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
