"""Counts the events that show that a cluster is not calm.

A scrape or a watch of all pods would take much of a throttled replica's time. So the events come from the log files,
and from one watch of the Nodes, which are not written while they are healthy.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from chaos.tracebacks import LogReader, unexpected_errors
from controlplane.kube.objects import SUSPECT_CONDITION
from tools.bench.observer import is_ready
from tools.bench.overload.verdict import Trouble

__all__ = ["Troubles"]

#: The messages of Quarterdeck, and those of etcd and of Kubernetes' leader election.
_MESSAGES: Final = {
    Trouble.ELECTION: re.compile(r"event=elected |became leader at term"),
    Trouble.MANAGER: re.compile(r"event=manager_appointed |[Ss]uccessfully acquired lease"),
    Trouble.SESSION: re.compile(r"session ended "),
}


class Troubles:
    """The events of one cluster since this object was created.

    Attributes:
        healthy_nodes: the nodes that are Ready and not Suspect.
    """

    def __init__(self, logs: Iterable[Path]) -> None:
        self.healthy_nodes: set[str] = set()
        self._logs = [LogReader(path) for path in logs]
        self._counts: Counter[Trouble] = Counter()

    def add(self, trouble: Trouble, count: int = 1) -> None:
        self._counts[trouble] += count

    def node_changed(self, event: str, node: Mapping[str, Any]) -> None:
        """Record a watch event of a Node."""
        name = node["metadata"]["name"]
        conditions = {one["type"]: one["status"] for one in node.get("status", {}).get("conditions") or ()}
        if event != "DELETED" and is_ready(node) and conditions.get(SUSPECT_CONDITION) != "True":
            self.healthy_nodes.add(name)
        elif name in self.healthy_nodes:
            self.healthy_nodes.remove(name)
            self.add(Trouble.NODE)

    def so_far(self) -> Counter[Trouble]:
        """Read the logs, and return the number of all events so far."""
        for log in self._logs:
            text = log.read()
            self.add(Trouble.TRACEBACK, len(unexpected_errors(text)) if "Traceback" in text else 0)
            for trouble, message in _MESSAGES.items():
                self.add(trouble, len(message.findall(text)))
        return +self._counts
