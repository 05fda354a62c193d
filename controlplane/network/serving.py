"""The file in which an agent tells its machine's command how well it serves the movable addresses.

The file stays while one agent replaces another, as the rules in the kernel do. The command removes it if the agent ends
for another reason.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final, Self

from controlplane.base.pki import write_private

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
        is_isolated: all other nodes are silent.
        served: those at which the agent serves a Service or the Ingresses.
        without_endpoint: those with a Service whose policy is Local, and that has no ready endpoint on this node.
        without_ingress: those of the Ingresses, while this node does not listen there.
    """

    addresses: str = ""
    is_cordoned: bool = False
    is_isolated: bool = False
    served: tuple[str, ...] = ()
    without_endpoint: tuple[str, ...] = ()
    without_ingress: tuple[str, ...] = ()

    def save(self, path: Path) -> None:
        """Replace the file in one step. Blocks. Raises ConfigError."""
        write_private(path, json.dumps(asdict(self)).encode())

    @classmethod
    def load(cls, path: Path) -> Self | None:
        """Return the report, or None if there is no readable one."""
        try:
            raw = json.loads(path.read_bytes())
            lists = (tuple(raw[name]) for name in ("served", "without_endpoint", "without_ingress"))
            return cls(str(raw["addresses"]), bool(raw["is_cordoned"]), bool(raw["is_isolated"]), *lists)
        except (OSError, ValueError, KeyError, TypeError):
            return None
