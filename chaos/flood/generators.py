"""Start, steer and stop the processes that generate load.

A generator and its runner share two files. The runner writes the *order*, and the generator writes the *tally*. So any
process can find a generator again and stop it. A generator also ends by itself when its time is up or its order is
deleted.
"""

from __future__ import annotations

import json
import signal
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Final

from controlplane.base.files.atomic_files import remove_temporary_files, replace_file
from controlplane.local.environment import environment
from controlplane.local.processes import Processes

__all__ = ["CLIENTS_MAX", "GeneratorFiles", "GeneratorOrder", "GeneratorTally", "Generators"]

#: The largest number of clients of one generator. Each has one socket and one outstanding request.
CLIENTS_MAX: Final = 10_000


@dataclass(frozen=True, slots=True)
class GeneratorOrder:
    """The settings of one load generator.

    Attributes:
        behaviour: a key of ``clients.BEHAVIOURS``.
        limit_s: the generator ends after this time.
        is_steady: the clients keep a watch or a session open, and connect a few at a time when they start.
        authority: file of the certificate authority. Agents need its key beside it. Empty: the cluster has no TLS.
        certificate: files of a client certificate and its key, or nothing.
        tokens: bearer tokens, which the clients take in turn.
        retry_s: a fixed pause after a failure. 0: clients back off and obey ``Retry-After``, as client-go does.
        away: this number of clients must be disconnected now.
    """

    behaviour: str
    clients: int
    endpoints: Sequence[str]
    limit_s: float
    is_steady: bool = False
    authority: str = ""
    certificate: Sequence[str] = ()
    tokens: Sequence[str] = field(default=(), repr=False)
    retry_s: float = 0.0
    away: int = 0


@dataclass(slots=True)
class GeneratorTally:
    """What the clients of a generator have seen. Times are on the machine's monotonic clock.

    Attributes:
        at_s: when the tally was written.
        answered, refused, denied, failed: requests that succeeded, met overload, were not authenticated, or failed
            otherwise.
        connected: clients whose watch or session is open.
        complete_s: when the last of all clients connected.
        away: clients that are disconnected by order.
        lost: watches and sessions that ended without such an order.
    """

    at_s: float = 0.0
    answered: int = 0
    refused: int = 0
    denied: int = 0
    failed: int = 0
    last_failure: str = ""
    connected: int = 0
    complete_s: float = 0.0
    away: int = 0
    lost: int = 0

    @property
    def ended(self) -> int:
        """The number of requests that have ended in any way."""
        return self.answered + self.refused + self.denied + self.failed


class GeneratorFiles:
    """The order and the tally of one generator. Readers never see a partly written file."""

    def __init__(self, folder: Path, name: str) -> None:
        self._order, self._tally = folder / f"{name}.order", folder / f"{name}.tally"

    def order(self) -> GeneratorOrder | None:
        """Return the order, or None if it was deleted."""
        try:
            return GeneratorOrder(**json.loads(self._order.read_text()))
        except FileNotFoundError:
            return None

    def tally(self) -> GeneratorTally:
        """Return the newest tally. It is empty until the generator has started."""
        try:
            return GeneratorTally(**json.loads(self._tally.read_text()))
        except FileNotFoundError:
            return GeneratorTally()

    def write(self, value: GeneratorOrder | GeneratorTally) -> None:
        """Replace the order or the tally."""
        path = self._order if isinstance(value, GeneratorOrder) else self._tally
        replace_file(path, json.dumps(asdict(value)).encode(), durable=False)

    def remove(self) -> None:
        """Delete both files, and the temporary files of a writer that was killed."""
        for path in (self._order, self._tally):
            path.unlink(missing_ok=True)
            remove_temporary_files(path)


class Generators:
    """The generators of the cluster in the folder ``root``, by name."""

    def __init__(self, root: Path) -> None:
        self._folder = root.resolve() / "chaos" / "generators"
        self._processes = Processes(self._folder, self._folder)

    def start(self, name: str, order: GeneratorOrder, prefix: Sequence[str] = ()) -> None:
        """Start a generator. ``prefix`` is the command that enters the network namespace in which it runs."""
        self._folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        self.files(name).write(order)
        argv = [*prefix, sys.executable, "-m", __package__, str(self._folder), name]
        self._processes.start(name, argv, env=environment(), cwd=self._folder)

    def files(self, name: str) -> GeneratorFiles:
        """Return the order and the tally of a generator."""
        return GeneratorFiles(self._folder, name)

    def why_ended(self, name: str) -> str | None:
        """Return the end of a generator's log, or None if it still runs."""
        return None if self._processes.pid(name) is not None else self._processes.log_tail(name, 3)

    def disconnect(self, name: str, clients: int) -> None:
        """Order this number of clients to stay disconnected, and all others to connect."""
        files = self.files(name)
        if (order := files.order()) is not None:
            files.write(replace(order, away=clients))

    def stop(self, name: str) -> None:
        """Kill a generator, wait for its end, and delete its files. This can be repeated."""
        self._processes.stop([name], signum=signal.SIGKILL)
        self.files(name).remove()
        self._processes.log_path(name).unlink(missing_ok=True)
