"""Faults between the services of an application: a slow, silent or refusing Service, and the failure of DNS."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from chaos.cluster.cluster import TestCluster
from chaos.cluster.proxies import ALL_PODS, FaultLease, caller_pods, why_no_orders
from chaos.cluster.undo import JSON, FaultError, ImpossibleError, Injection, Undo
from chaos.faults.fault import Fault
from chaos.parameters import NAME, Number, Parameter, Text, checked
from controlplane.base.errors import ConfigError
from controlplane.base.rand import Rand
from controlplane.client import NotFoundError
from controlplane.pb.k8s.core_v1_pb2 import Service
from node.faults.orders import FaultOrder

__all__ = ["FAULTS", "ServiceFault", "why_not_proxied"]

_CALLER: Final = {
    "caller": Text("hit only this workload, as [[NAMESPACE/]KIND/]NAME; default: all callers", default="")
}
_SERVICE: Final = {
    "service": Text(
        "the Service, as [NAMESPACE/]NAME", f"({NAME}/)?{NAME}", "NAME or NAMESPACE/NAME", is_required=True
    ),
    **_CALLER,
}


def why_not_proxied(service: Service) -> str:
    """Return why the connections to a Service do not pass our proxies, with the remedy. Empty if they do."""
    if service.spec.type == "ExternalName":
        return "it is only an alias in DNS; use dns-failure, or a Service with a cluster IP"
    if {port.protocol or "TCP" for port in service.spec.ports}.isdisjoint({"TCP"}):
        return "it has no TCP port; declare one, or pause its pods instead"
    if service.spec.clusterIP == "None":
        return "it is headless; give it a cluster IP, or use `qd chaos app --dependencies`"
    if "service.kubernetes.io/service-proxy-name" in service.metadata.labels:
        return "another proxy serves it; remove its label service.kubernetes.io/service-proxy-name"
    return ""


class ServiceFault(Fault):
    """A fault that the proxies apply while this process renews it."""

    target = ""

    def __init__(self, name: str, effect: str, doc: str, params: Mapping[str, Parameter]) -> None:
        self.name, self._effect, self.doc, self.params = name, effect, doc, params
        self._leases: dict[str, FaultLease] = {}

    def missing(self, cluster: TestCluster) -> str | None:
        return why_no_orders(cluster.local)

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        given = checked(self.name, params, self.params)
        service, caller = given.get("service", ""), self._caller(cluster, given["caller"])
        if service and "/" not in service:
            service = f"{cluster.target.workloads[0].namespace}/{service}"
        delay_ms = given.get("delay_ms", 500)
        args = {"id": cluster.rand.token(8).hex(), "service": service, "caller": caller, "delay_s": delay_ms / 1000}
        does = {"delay": f"answers {delay_ms:g} ms late", "silence": "is silent", "refusal": "refuses connections"}
        says = f"{service} {does[self._effect]}" if service else "DNS fails"
        undo = Undo(self.name, {"id": args["id"]})
        return Injection(self.name, (), args, (undo,), quorum_lost=False, says=f"{says} for {caller or 'all callers'}")

    def _caller(self, cluster: TestCluster, asked: str) -> str:
        if cluster.driver.spec.has_images and (asked or self._effect == "dns"):
            raise ImpossibleError(f"{self.name} cannot recognise the pods of containerd; use the default runtime")
        if not asked:
            return ""
        running = sorted({pod.workload for pod in caller_pods(cluster.local, ALL_PODS)})
        if len(found := [name for name in running if f"/{name}".endswith(f"/{asked.lower()}")]) != 1:
            raise ConfigError(f"{self.name}: caller is {asked!r}: must name one of {', '.join(found or running)}")
        return found[0]

    async def check(self, cluster: TestCluster, injection: Injection) -> None:
        """Raise ImpossibleError if the fault could have no effect on its Service."""
        if service := injection.args["service"]:
            namespace, name = service.split("/")
            try:
                why = why_not_proxied(await cluster.client.get(Service, name, namespace=namespace))
            except NotFoundError:
                why = "it does not exist; see: qd get services -A"
            if why:
                raise ImpossibleError(f"{self.name} cannot hit the Service {service}: {why}")

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        await cluster.patiently(lambda: self.check(cluster, injection))
        args = injection.args
        order = FaultOrder(args["id"], self._effect, args["service"], args["delay_s"])
        caller = args["caller"] or ("" if args["service"] else ALL_PODS)
        self._leases[order.id] = await FaultLease(cluster.local, cluster.clock, order, caller).begin()
        return {}

    async def proof(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        if (lease := self._leases.get(injection.args["id"])) is None:
            raise FaultError("this process has not injected the fault")
        seen = await lease.total()
        has_hit = seen.opened or seen.sent or seen.waiting_s or (seen.kept and self._effect == "refusal")
        return {"bit": bool(has_hit)} | ({} if self._effect == "dns" else {"connections": seen.opened + seen.kept})

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        of_killed_run = FaultLease(cluster.local, cluster.clock, FaultOrder(undo.args["id"], self._effect))
        await self._leases.pop(undo.args["id"], of_killed_run).end()


FAULTS: Final[tuple[Fault, ...]] = (
    ServiceFault(
        "service-delay",
        "delay",
        "delay the answers of a Service",
        {**_SERVICE, "delay_ms": Number("default: 500", 1, 600_000, default=500)},
    ),
    ServiceFault("service-silence", "silence", "hold back all data to and from a Service", _SERVICE),
    ServiceFault("service-refusal", "refusal", "reset the open and new connections to a Service", _SERVICE),
    ServiceFault("dns-failure", "dns", "let the name lookups of pods fail", _CALLER),
)
