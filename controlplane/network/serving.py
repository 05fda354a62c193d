"""The report in which an agent tells its machine's command how well it serves the movable addresses.

Its file stays while one agent or command replaces another, as the rules in the kernel do. If the agent crashes, the
command marks it as orphaned. While both run, ``serving_link`` carries the report.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, fields, replace
from pathlib import Path
from typing import Final, Self

from controlplane.base.files.atomic_files import replace_file
from controlplane.base.timing.default_timeouts import HUNG_S

__all__ = ["ServingReport", "report_path"]

_FILE: Final = "serving.json"


def report_path(state_dir: Path) -> Path:
    """Return the file of the agent with this state directory."""
    return state_dir / _FILE


@dataclass(frozen=True, slots=True)
class ServingReport:
    """What an agent knows about the movable addresses.

    Attributes:
        addresses: all of them, as ``MovableAddresses.encode`` returns them.
        is_cordoned: the node is cordoned, or its disk has failed.
        is_isolated: no other node answers over a good link.
        served: those at which the agent serves a Service or the Ingresses.
        served_by_kernel: those of them that stay served if the agent ends.
        without_endpoint: those with a port that the agent could not open, or with a Service whose policy is Local and
            that has no ready endpoint on this node.
        without_ingress: those of the Ingresses, while this node does not listen there.
        is_orphaned: the agent has crashed.
        unreached: the number of nodes that do not answer; -1: unknown.
        valid_s: the time after which the report expires, if the link has carried it.
    """

    addresses: str = ""
    is_cordoned: bool = False
    is_isolated: bool = False
    served: tuple[str, ...] = ()
    served_by_kernel: tuple[str, ...] = ()
    without_endpoint: tuple[str, ...] = ()
    without_ingress: tuple[str, ...] = ()
    is_orphaned: bool = False
    unreached: int = -1
    valid_s: float = HUNG_S

    def orphaned(self) -> Self:
        """Return what is still true after a crash of the agent."""
        return replace(self, served=self.served_by_kernel, is_orphaned=True)

    def encode(self) -> bytes:
        return json.dumps({one.name: getattr(self, one.name) for one in fields(self)}).encode()

    def save(self, path: Path) -> None:
        """Replace the file. Raises OSError, and then leaves no outdated report."""
        data = self.encode()
        try:
            replace_file(path, data, durable=False)
        except OSError:  # on a full disk, the existing file still has its block
            try:
                with path.open("r+b") as file:
                    file.write(data)
                    file.truncate()
            except OSError:
                path.unlink(missing_ok=True)
                raise

    @classmethod
    def load(cls, path: Path) -> Self | None:
        """Return the report, or None if there is no readable one."""
        try:
            return cls.decode(path.read_bytes())
        except OSError:
            return None

    @classmethod
    def decode(cls, data: bytes) -> Self | None:
        """Return the report, or None if the data is invalid. Fields of other releases are ignored."""
        try:
            raw, defaults = json.loads(data), asdict(cls()).items()
            return cls(**{name: type(default)(raw.get(name, default)) for name, default in defaults})
        except ValueError, TypeError, AttributeError:
            return None
