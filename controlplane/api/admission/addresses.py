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
from typing import Final, NoReturn

from controlplane.api.registry import invalid, kind_of, kind_of_resource
from controlplane.api.rules.core.service import has_health_check
from controlplane.api.stored.objects import delete_op, kv_errors, mod_compare, put_op, read_or_skip
from controlplane.api.stored.places import ObjectKeys
from controlplane.api.stored.storage import decode, prefix_end
from controlplane.base.errors import Code, ConfigError
from controlplane.base.rand import Rand
from controlplane.kube.errors import ApiError
from controlplane.kube.field_errors import FieldErrors
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.k8s.core_v1_pb2 import Service, ServicePort
from controlplane.store.kv import KVStore

__all__ = ["DEFAULT_SERVICE_CIDR", "AddressPlan", "ServiceAddresses", "keys_held_by"]

DEFAULT_SERVICE_CIDR: Final = "127.96.0.0/16"
#: The default node port range of Kubernetes.
NODE_PORTS: Final = range(30_000, 32_768)
_PREFIX: Final = b"/quarterdeck/ips/"
_PORTS: Final = b"/quarterdeck/nodeports/"
_SERVICES: Final = kind_of_resource("services")
_HEADLESS: Final = "None"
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
            self._explicit[key] = service, "spec.clusterIP", address, "the provided IP is already allocated"
        self._take(key, service)

    def acquire_port(self, port: int, service: Service, *, at: str = "") -> None:
        """Allocate a node port that must be free. ``at`` is the field that requests this specific port, if one does."""
        key = _PORTS + b"%d" % port
        if at:
            self._explicit[key] = service, at, port, "provided port is already allocated"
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
                faults = FieldErrors()
                faults.invalid(at, value, why)
                raise invalid(kind_of(service), service.metadata.name, faults)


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
            raise ConfigError(f"service_cidr: {cidr!r} has no room: at least a /30 is needed")
        self._kv = kv
        self._rand = rand

    async def plan(self, new: Service | None, old: Service | None) -> AddressPlan:
        """Plan which addresses and ports to allocate and release when ``old`` becomes ``new``.

        This sets the address and the node ports in ``new``.

        Raises:
            InvalidError: a requested address or port is outside the range.
            ApiError: the range is full (RESOURCE_EXHAUSTED).
        """
        plan = AddressPlan()
        await self._plan_ports(plan, new, old)
        had = _address(old)
        if new is None:
            if had:
                plan.release(had)
            return plan
        spec = new.spec
        if spec.type == "ExternalName":
            spec.ClearField("clusterIP")
            del spec.clusterIPs[:]
        wanted = _address(new)
        if wanted and wanted != had:
            self._check(new, wanted)
            plan.acquire(wanted, new, explicit=True)
        elif not spec.clusterIP and spec.type != "ExternalName":
            wanted = spec.clusterIP = await self._free()
            plan.acquire(wanted, new, explicit=False)
        if had and had != wanted:
            plan.release(had)
        del spec.clusterIPs[:]
        if spec.clusterIP:
            spec.clusterIPs.append(spec.clusterIP)
        return plan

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

    async def _plan_ports(self, plan: AddressPlan, new: Service | None, old: Service | None) -> None:
        had = set() if old is None else {port.nodePort for port in old.spec.ports} | {old.spec.healthCheckNodePort}
        had.discard(0)
        keeps = set() if new is None else await self._take_ports(plan, new, old, had)
        for gone in sorted(had - keeps):
            assert old is not None
            plan.release_port(gone, old)

    async def _take_ports(self, plan: AddressPlan, new: Service, old: Service | None, had: set[int]) -> set[int]:
        """Set and allocate the node ports of ``new``. Return all node ports that it then has."""
        if new.spec.type not in _WITH_NODE_PORTS:
            for port in new.spec.ports:
                port.ClearField("nodePort")
            return set()
        for port in new.spec.ports:
            port.nodePort = port.nodePort or _same_port(port, old)
        taken: set[int] = set()
        spec = new.spec
        unasked = spec.type == "LoadBalancer" and spec.HasField("allocateLoadBalancerNodePorts")
        for number, port in enumerate(new.spec.ports):
            if not port.nodePort and unasked and not spec.allocateLoadBalancerNodePorts:
                continue
            if not port.nodePort:
                port.nodePort = await self._free_port({other.nodePort for other in new.spec.ports})
                plan.acquire_port(port.nodePort, new)
            elif port.nodePort not in had | taken:  # a TCP and a UDP port of one service may share a node port
                at = f"spec.ports[{number}].nodePort"
                self._check_port(new, at, port.nodePort)
                plan.acquire_port(port.nodePort, new, at=at)
            taken.add(port.nodePort)
        if has_health_check(new):
            if not spec.healthCheckNodePort:
                spec.healthCheckNodePort = await self._free_port(taken)
                plan.acquire_port(spec.healthCheckNodePort, new)
            elif spec.healthCheckNodePort not in had:
                at = "spec.healthCheckNodePort"
                self._check_port(new, at, spec.healthCheckNodePort)
                plan.acquire_port(spec.healthCheckNodePort, new, at=at)
            taken.add(spec.healthCheckNodePort)
        return taken

    def _check_port(self, service: Service, at: str, port: int) -> None:
        if port not in NODE_PORTS:
            valid = f"{NODE_PORTS[0]}-{NODE_PORTS[-1]}"
            why = f"provided port is not in the valid range. The range of valid ports is {valid}"
            self._refuse(service, at, port, why)

    async def _free_port(self, asked: set[int]) -> int:
        request = etcd.RangeRequest(key=_PORTS, range_end=prefix_end(_PORTS), keys_only=True, serializable=True)
        with kv_errors():
            response = await self._kv.range(request)
        used = {kv.key[len(_PORTS) :] for kv in response.kvs}
        free = [port for port in NODE_PORTS if port not in asked and b"%d" % port not in used]
        if not free:
            raise ApiError(
                Code.RESOURCE_EXHAUSTED, "failed to allocate a nodePort: range is full", reason="InternalError"
            )
        return free[self._rand.randint(0, len(free) - 1)]

    def _refuse(self, service: Service, at: str, value: object, why: str) -> NoReturn:
        faults = FieldErrors()
        faults.invalid(at, value, why)
        raise invalid(kind_of(service), service.metadata.name, faults)

    def _check(self, service: Service, address: str) -> None:
        if ipaddress.IPv4Address(address) not in self._network:
            why = f"the provided IP is not in the service range, which is {self._network}"
            self._refuse(service, "spec.clusterIP", address, why)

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


def keys_held_by(service: Service) -> dict[bytes, bytes]:
    """Return the keys and values that reserve the address and the node ports of a stored service."""
    ports = {service.spec.healthCheckNodePort, *(port.nodePort for port in service.spec.ports)} - {0}
    keys = [_PORTS + b"%d" % port for port in sorted(ports)]
    if address := _address(service):
        keys.append(_PREFIX + address.encode())
    return dict.fromkeys(keys, _owner(service))


def _same_port(port: ServicePort, old: Service | None) -> int:
    """Return the node port that this port had in ``old``, so that an apply without a node port keeps it."""
    same = (p for p in old.spec.ports if (p.port, p.protocol) == (port.port, port.protocol)) if old is not None else ()
    return next((p.nodePort for p in same), 0)


def _owner(service: Service) -> bytes:
    return f"{service.metadata.namespace}/{service.metadata.name}".encode()


def _address(service: Service | None) -> str:
    address = service.spec.clusterIP if service is not None else ""
    return "" if address == _HEADLESS else address
