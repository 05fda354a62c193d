"""Allocation of cluster IPs and node ports for services. Each address and each port belongs to at most one service.

A service gets one address from the service range. If its type requires node ports, it also gets one for each of its
ports.

The store has one key for each allocated address (``/quarterdeck/ips/<address>``) and port
(``/quarterdeck/nodeports/<port>``). These keys are written and deleted in the same transactions that create, change and
delete services. Therefore two replicas cannot allocate the same address or port.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import Final, NoReturn

from controlplane.api.registry import invalid, kind_of_resource
from controlplane.api.rules.core.service import (
    allocates_node_ports,
    carry_over_node_ports,
    has_health_check,
    has_node_ports,
)
from controlplane.api.rules.core.service_addresses import settle_families
from controlplane.api.stored.objects import delete_op, kv_errors, mod_compare, put_op, read_or_skip
from controlplane.api.stored.places import ObjectKeys
from controlplane.api.stored.storage import decode, prefix_end
from controlplane.base.errors import Code, ConfigError
from controlplane.base.rand import Rand
from controlplane.kube.errors import ApiError
from controlplane.kube.field_errors import FieldErrors
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.k8s.core_v1_pb2 import Service
from controlplane.store.kv import KVStore

__all__ = ["DEFAULT_SERVICE_CIDR", "AddressPlan", "ServiceAddresses", "keys_held_by"]

DEFAULT_SERVICE_CIDR: Final = "127.96.0.0/16"
#: The default node port range of Kubernetes.
NODE_PORTS: Final = range(30_000, 32_768)
_PREFIX: Final = b"/quarterdeck/ips/"
_PORTS: Final = b"/quarterdeck/nodeports/"
_SERVICES: Final = kind_of_resource("services")
_HEADLESS: Final = "None"
_PORT_TAKEN: Final = "provided port is already allocated"
_WITH_NODE_PORTS: Final = ("NodePort", "LoadBalancer")


class AddressPlan:
    """Additional conditions and operations for the transaction that writes an object.

    ``compare`` maps keys to the mod revisions that they must still have; 0 means that the key must not exist. A service
    uses a plan to allocate addresses, and a growing claim uses one to charge its quotas.
    """

    def __init__(self) -> None:
        self.compare: dict[bytes, int] = {}
        self.ops: list[etcd.RequestOp] = []
        self._explicit: dict[bytes, tuple[Service, str, object, str]] = {}

    def acquire(self, address: str, service: Service, *, explicit: bool) -> None:
        """Allocate an address that must be free. ``explicit`` is true if the service requests this specific address."""
        key = _PREFIX + address.encode()
        if explicit:
            self._explicit[key] = service, "spec.clusterIPs", address, "provided IP is already allocated"
        self._take(key, service)

    def acquire_port(self, port: int, service: Service, *, at: str = "") -> None:
        """Allocate a node port that must be free. ``at`` is the field that requests this specific port, if one does."""
        key = _PORTS + b"%d" % port
        if at:
            self._explicit[key] = service, at, port, _PORT_TAKEN
        self._take(key, service)

    def _take(self, key: bytes, service: Service) -> None:
        self.compare[key] = 0
        self.ops.append(put_op(key, _owner(service)))

    def release(self, address: str) -> None:
        """Release an address."""
        self.ops.append(delete_op(_PREFIX + address.encode()))

    def release_port(self, port: int, service: Service) -> None:
        """Release a node port, unless the key belongs to another service.

        Two services can have the same port if they are older than the port keys.
        """
        key = _PORTS + b"%d" % port
        own = etcd.Compare(key=key, target=etcd.Compare.VALUE, result=etcd.Compare.EQUAL, value=_owner(service))
        self.ops.append(etcd.RequestOp(request_txn=etcd.TxnRequest(compare=[own], success=[delete_op(key)])))

    def refuse_taken(self, found: Mapping[bytes, int]) -> None:
        """Check that no requested address or port belongs to another service.

        ``found`` maps keys to their mod revisions.

        Raises:
            InvalidError: a requested address or port is already allocated.
        """
        for key, (service, at, value, why) in self._explicit.items():
            if found.get(key):
                _refuse(service, at, value, why)


class ServiceAddresses:
    """Allocates service addresses from an IPv4 network.

    Raises:
        ConfigError: the range is not an IPv4 network with at least two hosts.
    """

    def __init__(self, kv: KVStore, rand: Rand, cidr: str = DEFAULT_SERVICE_CIDR) -> None:
        try:
            self._network = ipaddress.IPv4Network(cidr)
        except ValueError as error:
            raise ConfigError(
                f"service_cidr: {cidr!r} is not an IPv4 network such as {DEFAULT_SERVICE_CIDR}"
            ) from error
        if self._network.num_addresses < 4:
            raise ConfigError(f"service_cidr: {cidr!r} is too small: use a /30 or a wider range")
        self._kv = kv
        self._rand = rand
        #: The ports from which Services get their node ports.
        self.node_ports = NODE_PORTS

    async def plan(self, new: Service | None, old: Service | None, *, dry_run: bool = False) -> AddressPlan:
        """Plan which addresses and ports to allocate and release when ``old`` becomes ``new``.

        This sets the address, the IP families and the node ports in ``new``. As in Kubernetes, it runs before the
        service is validated, and a dry run does not compare requested node ports with their range.

        Raises:
            InvalidError: a requested address, family or port is not available.
            ApiError: the range is full (RESOURCE_EXHAUSTED).
        """
        plan, ports = AddressPlan(), set[int]()
        if new is not None:
            faults = FieldErrors()
            settle_families(new, old, faults)
            if faults.causes:
                raise invalid(_SERVICES, new.metadata.name, faults)
            if new.spec.type != "ExternalName" and (old is None or not old.spec.clusterIP):
                await self._take_address(plan, new)
            if old is not None:
                carry_over_node_ports(new, old)
            if has_node_ports(new):
                used = await self._used_ports(new, old, dry_run=dry_run)
                pool = _NodePortPool(plan, new, self.node_ports, used, self._rand, dry_run)
                ports = pool.assign(old)
        if old is not None:
            for port in sorted(_node_ports(old) - ports):
                plan.release_port(port, old)
            if _address(old) and (new is None or new.spec.type == "ExternalName"):
                plan.release(_address(old))
        return plan

    async def _take_address(self, plan: AddressPlan, service: Service) -> None:
        spec = service.spec
        if not spec.clusterIP:
            spec.clusterIP = await self._free()
            spec.clusterIPs[:] = [spec.clusterIP]
            plan.acquire(spec.clusterIP, service, explicit=False)
        elif spec.clusterIP != _HEADLESS:
            address, network = ipaddress.ip_address(spec.clusterIP), self._network
            if address not in network or address in (network.network_address, network.broadcast_address):
                why = f"the provided IP is not in the valid range. The range of valid IPs is {network}"
                _refuse(service, "spec.clusterIPs", spec.clusterIP, why)
            plan.acquire(spec.clusterIP, service, explicit=True)

    async def _used_ports(self, new: Service, old: Service | None, *, dry_run: bool) -> set[int]:
        """The allocated node ports. A real write needs no quorum for them, because its transaction compares them."""
        if old is not None and new.spec == old.spec and all(port.nodePort for port in new.spec.ports):
            return set()  # nothing is allocated
        request = etcd.RangeRequest(key=_PORTS, range_end=prefix_end(_PORTS), keys_only=True, serializable=not dry_run)
        with kv_errors():
            response = await self._kv.range(request)
        return {int(text) for kv in response.kvs if (text := kv.key[len(_PORTS) :]).isdigit()}

    async def reserve_stored_ports(self) -> None:
        """Write the missing port keys of stored services, because the first release wrote none.

        If two services have the same port, the older service gets the key. Raises ApiError.
        """
        places = ObjectKeys(_SERVICES, "", both=True)
        low, high = places.span
        services = etcd.RangeRequest(
            key=low, range_end=high,
            sort_target=etcd.RangeRequest.CREATE, sort_order=etcd.RangeRequest.ASCEND,
        )  # fmt: skip
        ports = etcd.RangeRequest(key=_PORTS, range_end=prefix_end(_PORTS), keys_only=True)
        with kv_errors():
            stored = [kv for kv in (await self._kv.range(services)).kvs if places.hold(kv.key)]
            taken = {kv.key for kv in (await self._kv.range(ports)).kvs}
            for kv in stored:
                if not any(kind.encode() in kv.value for kind in _WITH_NODE_PORTS):
                    continue  # skip most services without decoding them, because a new leader has little time
                raw = read_or_skip(_SERVICES, kv)
                service = Service() if raw is None else decode(_SERVICES, raw, kv.mod_revision)
                if service.spec.type not in _WITH_NODE_PORTS:
                    continue
                for key in {_PORTS + b"%d" % port.nodePort for port in service.spec.ports if port.nodePort} - taken:
                    unchanged = [mod_compare(kv.key, kv.mod_revision), mod_compare(key, 0)]
                    put = etcd.TxnRequest(compare=unchanged, success=[put_op(key, _owner(service))])
                    if not (await self._kv.txn(put)).succeeded:
                        # the service or the port key changed in the meantime: start again
                        await self.reserve_stored_ports()
                        return
                    taken.add(key)

    async def _free(self) -> str:
        request = etcd.RangeRequest(key=_PREFIX, range_end=prefix_end(_PREFIX), keys_only=True, serializable=True)
        with kv_errors():
            response = await self._kv.range(request)
        used = {kv.key[len(_PREFIX) :] for kv in response.kvs}
        for address in self._candidates():
            if address.encode() not in used:
                return address
        raise ApiError(
            Code.RESOURCE_EXHAUSTED,
            f"failed to allocate a service address: the range {self._network} is full ({len(used)} in use)",
            reason="InternalError",
        )

    def _candidates(self) -> Iterator[str]:
        # Try every host address once, from a random start, so that a released address is not reused at once.
        count = self._network.num_addresses - 2
        start = self._rand.randint(0, count - 1)
        for offset in range(count):
            yield str(self._network.network_address + 1 + (start + offset) % count)


class _NodePortPool:
    """Assigns the node ports of one service, and adds them to a plan. ``used`` are those of all services."""

    def __init__(
        self, plan: AddressPlan, service: Service, ports: range, used: set[int], rand: Rand, dry_run: bool
    ) -> None:
        self._ports = ports
        self._plan = plan
        self._service = service
        self._used = used
        self._rand = rand
        self._dry_run = dry_run
        self._taken: set[int] = set()

    def assign(self, old: Service | None) -> set[int]:
        """Set and allocate the node ports of the service. Return all node ports that it then has."""
        spec = self._service.spec
        if old is None:
            self._assign_first()
        else:
            self._assign_changed({port.nodePort for port in old.spec.ports} if has_node_ports(old) else set())
        kept = {port.nodePort for port in spec.ports}
        if has_health_check(self._service):
            if old is None or not old.spec.healthCheckNodePort:
                spec.healthCheckNodePort = self._take(spec.healthCheckNodePort, "spec.healthCheckNodePort")
            kept.add(spec.healthCheckNodePort)
        return kept

    def _assign_first(self) -> None:
        """In a new service, only ports with the same number share a node port, such as those for TCP and UDP."""
        ports = self._service.spec.ports
        requested = {port.port: port.nodePort for port in reversed(ports) if port.nodePort}
        shared: dict[int, int] = {}
        for index, port in enumerate(ports):
            at = f"spec.ports[{index}].nodePort"
            if not port.nodePort and not allocates_node_ports(self._service):
                continue
            if port.port not in shared:
                port.nodePort = shared[port.port] = self._take(requested.get(port.port, 0), at)
            elif port.nodePort in (0, shared[port.port]):
                port.nodePort = shared[port.port]
            else:
                self._take(port.nodePort, at)

    def _assign_changed(self, had: set[int]) -> None:
        for index, port in enumerate(self._service.spec.ports):
            is_new = port.nodePort not in had and port.nodePort not in self._taken
            if is_new if port.nodePort else allocates_node_ports(self._service):
                port.nodePort = self._take(port.nodePort, f"spec.ports[{index}].nodePort")

    def _take(self, port: int, path: str) -> int:
        """Allocate the node port that the field at ``path`` requests, or any if it is 0."""
        if not port:
            port, path = self._any_free(), ""
        elif port in self._taken or (self._dry_run and port in self._used):
            _refuse(self._service, path, port, _PORT_TAKEN)
        elif port not in self._ports and not self._dry_run:
            valid = f"{self._ports[0]}-{self._ports[-1]}"
            why = f"provided port is not in the valid range. The range of valid ports is {valid}"
            _refuse(self._service, path, port, why)
        self._taken.add(port)
        self._plan.acquire_port(port, self._service, at=path)
        return port

    @cached_property
    def _free(self) -> list[int]:
        return sorted(set(self._ports) - self._used - _node_ports(self._service))

    def _any_free(self) -> int:
        if not self._free:
            raise ApiError(
                Code.RESOURCE_EXHAUSTED, "failed to allocate a nodePort: range is full", reason="InternalError"
            )
        return self._free.pop(self._rand.randint(0, len(self._free) - 1))


def _refuse(service: Service, path: str, value: object, why: str) -> NoReturn:
    faults = FieldErrors()
    faults.invalid(path, value, why)
    raise invalid(_SERVICES, service.metadata.name, faults)


def keys_held_by(service: Service) -> dict[bytes, bytes]:
    """Return the keys and values that reserve the address and the node ports of a stored service."""
    keys = [_PORTS + b"%d" % port for port in sorted(_node_ports(service))]
    if address := _address(service):
        keys.append(_PREFIX + address.encode())
    return dict.fromkeys(keys, _owner(service))


def _node_ports(service: Service) -> set[int]:
    return {service.spec.healthCheckNodePort, *(port.nodePort for port in service.spec.ports)} - {0}


def _owner(service: Service) -> bytes:
    return f"{service.metadata.namespace}/{service.metadata.name}".encode()


def _address(service: Service | None) -> str:
    address = service.spec.clusterIP if service is not None else ""
    return "" if address == _HEADLESS else address
