"""Allocates the addresses of pods from the node's pod range.

Addresses are allocated in ascending order, starting again after the last one. So a released address is reused as late
as possible, and a connection meant for an ended pod does not reach a new pod. The range and the last allocated address
are kept on the disk.

Loopback addresses (127/8) need no configuration on Linux, because each process can bind them. So a pod that outlives
its agent keeps its address, even if the agent's directory was deleted. Such an address is not allocated again before
the process has ended.
"""

from __future__ import annotations

import ipaddress
import logging
from collections.abc import Callable
from pathlib import Path

from controlplane.base.errors import QuarterdeckError
from node.layout import read_json, write_json
from node.network.address_use import describe_user

__all__ = ["NoAddressError", "PodIPs", "RuntimeIPs"]

log = logging.getLogger("quarterdeck.pods")


class NoAddressError(QuarterdeckError):
    """All addresses of the range are in use, or the node has not received its range yet."""


class PodIPs:
    """Allocates the addresses of one node's pods.

    Args:
        path: the file with the range and the last allocated address.
        describe_user: returns which process uses an address; empty: none.
    """

    def __init__(self, path: Path, describe_user: Callable[[str], str] = describe_user) -> None:
        self._path = path
        self._describe_user = describe_user
        self._held: dict[str, str] = {}
        saved = read_json(path) or {}
        self._cidr = str(saved.get("cidr", ""))
        self._last = str(saved.get("last", ""))

    @property
    def cidr(self) -> str:
        """The pod range. It is empty before the node's first Welcome message."""
        return self._cidr

    def set_cidr(self, cidr: str) -> None:
        """Allocate new addresses from this range. Existing pods keep their addresses. Raises ValueError, OSError."""
        ipaddress.IPv4Network(cidr)
        if cidr != self._cidr:
            self._cidr, self._last = cidr, ""
            self._save()

    def hold(self, uid: str, ip: str) -> None:
        """Record the address of an adopted pod."""
        self._held[uid] = ip

    def allocate(self, uid: str) -> str:
        """Return the pod's address. Allocate one if the pod has none.

        Raises:
            NoAddressError: no address is free.
            OSError: the allocation could not be saved.
        """
        if uid in self._held:
            return self._held[uid]
        if not self._cidr:
            raise NoAddressError("this node has no pod range yet, because no control-plane replica has accepted it")
        network = ipaddress.IPv4Network(self._cidr)
        # The first host address is reserved for the node itself, as with network bridges.
        first, count = int(network.network_address) + 2, network.num_addresses - 3
        taken = set(self._held.values())
        begin = int(ipaddress.IPv4Address(self._last)) + 1 - first if self._last else 0
        user = ""
        for step in range(max(count, 0)):
            ip = str(ipaddress.IPv4Address(first + (begin + step) % count))
            if ip in taken:
                continue
            if user := self._describe_user(ip):
                log.warning("event=pod-address-in-use why=%s", user)
                continue
            self._held[uid] = self._last = ip
            self._save()
            return ip
        raise NoAddressError(f"all {max(count, 0)} addresses of {self._cidr} are in use" + (user and f"; {user}"))

    def release(self, uid: str) -> None:
        """Release the address of a pod that was removed."""
        self._held.pop(uid, None)

    def _save(self) -> None:
        write_json(self._path, {"cidr": self._cidr, "last": self._last})


class RuntimeIPs(PodIPs):
    """Allocates no addresses, because the container runtime assigns them."""

    def allocate(self, uid: str) -> str:
        """Return the pod's address. It is empty until the pod has its sandbox."""
        return self._held.get(uid, "")
