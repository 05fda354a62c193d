"""Machines that ignore the loss of another one: they neither take over its address nor reset connections to it."""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import IPv4Network

from controlplane.qd.machine.movable.election import AddressElection, Step
from node.proxy.silence import SilentMachines

_probe = AddressElection._probe
_update = SilentMachines.update


def probe(self: AddressElection, now_s: float) -> list[Step]:
    if self._term == 0:  # no machine has had the address yet
        return _probe(self, now_s)
    self._listen(now_s)
    return []


def update(self: SilentMachines, silent: Iterable[IPv4Network], dead: Iterable[IPv4Network] = ()) -> None:
    _update(self, [*silent, *dead])


AddressElection._probe = probe  # type: ignore[method-assign]
SilentMachines.update = update  # type: ignore[method-assign]
