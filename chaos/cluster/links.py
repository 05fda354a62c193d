"""Breaks network links, with one interface for two means: the virtual switch between network namespaces, or the relay
of a loopback cluster.

A link is one direction between two processes of the cluster; ``outside`` stands for all clients. Each fault has a
token, with which any process can read its statistics and undo it. All functions here block for milliseconds, so call
them in a thread.

=============  =====================  ===================
kind           hosts (``netns``)      relay (``links``)
=============  =====================  ===================
cut            packets dropped        bytes held
loss           packets dropped        not possible
latency        packets held           bytes held
bandwidth      packets held           bytes held
reset          sockets destroyed      connections reset
slow-close     FIN packets held       ends held
=============  =====================  ===================
"""

from __future__ import annotations

import json
import os
import shutil
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, Final, Protocol

from chaos.cluster.undo import FaultError
from controlplane.local.processes import Processes
from controlplane.qd.local_cluster import hints
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.faults.hosts import OUTSIDE, Hosts, HostsError, Link
from controlplane.qd.local_cluster.faults.hosts import missing as hosts_missing
from controlplane.qd.local_cluster.faults.relay import STATS_S, RelayFiles
from controlplane.qd.local_cluster.spec import RELAY

__all__ = ["OUTSIDE", "Link", "Links", "links_of"]

_TAKEN_UP_S: Final = 5.0
_POLL_S: Final = 0.01
_REPOSITORY: Final = Path(__file__).resolve().parents[2]


class Links(Protocol):
    """The links of one cluster."""

    def missing(self, kind: str) -> str | None:
        """Return the reason why links cannot be broken in this way, or None if they can."""
        ...

    def exists(self, link: Link) -> bool:
        """Report whether this link exists and can be broken."""
        ...

    def inject(self, token: str, kind: str, links: Sequence[Link], figures: dict[str, float]) -> None:
        """Break these links. The fault is in effect when this returns. Raises FaultError."""
        ...

    def proof(self, token: str) -> dict[str, Any]:
        """Return ``bit``, whether the fault has had an effect so far, and its statistics."""
        ...

    def undo(self, token: str) -> None:
        """Undo the fault. This can be repeated. Raises FaultError."""
        ...


def links_of(cluster: LocalCluster) -> Links | None:
    """Return the object that can break this cluster's links, or None if the links cannot be broken."""
    if cluster.spec.hosts == "netns":
        return HostLinks(cluster)
    return RelayLinks(cluster) if cluster.spec.hosts == "links" else None


class HostLinks:
    """Links between network namespaces, where every packet can be dropped or delayed."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster
        self._folder = cluster.root / "chaos" / "links"
        self._shapers = Processes(self._folder, cluster.root / "logs")

    @property
    def _hosts(self) -> Hosts:
        return self._cluster.hosts  # created on every access, because the cluster may have grown

    def missing(self, kind: str) -> str | None:
        if (why := hosts_missing()) is not None:
            return why
        if kind == "reset" and shutil.which("ss") is None:
            return "not installed: ss (package iproute2)"
        return None

    def exists(self, link: Link) -> bool:
        there = {*self._hosts.names, OUTSIDE}
        return link[0] != link[1] and set(link) <= there

    def inject(self, token: str, kind: str, links: Sequence[Link], figures: dict[str, float]) -> None:
        try:
            if kind in {"cut", "loss"}:
                self._hosts.lose(token, links, int(figures.get("percent", 100)))
            elif kind == "reset":
                count = self._hosts.reset({*links, *((target, source) for source, target in links)})
                told = int(self._read(token).get("connections", 0))
                self._write(token, {"connections": told + count})
            else:
                self._shape(token, kind, links, figures)
        except HostsError as error:
            raise FaultError(str(error)) from error

    def _shape(self, token: str, kind: str, links: Sequence[Link], figures: dict[str, float]) -> None:
        hosts = self._hosts
        ends_only = kind == "slow-close"
        order = {
            "links": [[hosts.port(a), hosts.port(b), hosts.mac(b)] for a, b in links],
            "stats": str(self._stats(token).resolve()), "ends_only": ends_only, "seed": int(token[-8:], 16), **figures,
        }  # fmt: skip
        self._folder.mkdir(parents=True, exist_ok=True)
        argv = [*hosts.enter_switch(), self._cluster.python, "-m", "chaos.cluster.shaper", json.dumps(order)]
        self._shapers.start(token, argv, env=dict(os.environ), cwd=_REPOSITORY)
        deadline_s = time.monotonic() + _TAKEN_UP_S
        # The shaper must run before packets are diverted to it: otherwise packets would be lost in between.
        while not self._stats(token).exists():
            if self._shapers.pid(token) is None or time.monotonic() > deadline_s:
                raise FaultError(f"the program that shapes traffic does not run: {self._shapers.log_tail(token)}")
            time.sleep(_POLL_S)
        hosts.divert(token, links, ends_only=ends_only)

    def proof(self, token: str) -> dict[str, Any]:
        done = self._read(token)
        if not done:  # the kernel dropped the packets and counted them
            lost = self._hosts.lost(token)
            return {"bit": lost > 0, "packets_dropped": lost}
        return {"bit": bool(done.get("packets") or done.get("connections")), **done}

    def undo(self, token: str) -> None:
        try:
            self._hosts.heal(token)
        except HostsError as error:
            raise FaultError(str(error)) from error
        self._shapers.stop([token])
        for path in (self._stats(token), self._cluster.root / "logs" / f"{token}.log"):
            path.unlink(missing_ok=True)

    def _stats(self, token: str) -> Path:
        return self._folder / f"{token}.stats"

    def _read(self, token: str) -> dict[str, Any]:
        try:
            return dict(json.loads(self._stats(token).read_text()))
        except FileNotFoundError:
            return {}

    def _write(self, token: str, value: dict[str, Any]) -> None:
        self._folder.mkdir(parents=True, exist_ok=True)
        self._stats(token).write_text(json.dumps(value))


class RelayLinks:
    """Links through the relay, which forwards byte streams between replicas, and between agents and replicas."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster

    @property
    def _relay(self) -> RelayFiles:
        return self._cluster.relay

    def missing(self, kind: str) -> str | None:
        if kind == "loss":
            return f"relays cannot drop single packets; this needs {hints.options(hosts='netns')} (root)"
        return None

    def exists(self, link: Link) -> bool:
        relayed = self._cluster.spec.relayed
        names = {*self._cluster.names}
        return set(link) <= names and (link in relayed or (link[1], link[0]) in relayed)

    def inject(self, token: str, kind: str, links: Sequence[Link], figures: dict[str, float]) -> None:
        if self._cluster.processes.pid(RELAY) is None:
            raise FaultError("the relay does not run: qd local start relay")
        self._relay.add(token, kind, links, **figures)
        deadline_s = time.monotonic() + _TAKEN_UP_S
        while token not in self._relay.stats():
            if time.monotonic() > deadline_s:
                raise FaultError(f"the relay did not apply the change; see {self._cluster.processes.log_path(RELAY)}")
            time.sleep(_POLL_S)

    def proof(self, token: str) -> dict[str, Any]:
        time.sleep(2 * STATS_S)  # the relay's statistics can be this old
        done = self._relay.stats().get(token, {})
        return {"bit": bool(done.get("bytes") or done.get("connections")), **done}

    def undo(self, token: str) -> None:
        self._relay.remove(token)


def directed(some: Iterable[str], others: Iterable[str], direction: str) -> list[Link]:
    """Return the links between two groups: those from ``some`` to ``others`` (``to``), the reverse (``from``), or
    ``both``."""
    pairs = [(a, b) for a in some for b in others if a != b]
    out = pairs if direction in {"to", "both"} else []
    back = [(b, a) for a, b in pairs] if direction in {"from", "both"} else []
    return list(dict.fromkeys([*out, *back]))
