"""Faults of overload: too many requests, or too many clients that connect at once.

``tenant`` and ``crowd`` only prepare an incident: they add objects and steady clients. ``flood`` and ``disconnect`` are
triggers. The clients run in the processes of ``chaos.flood``, whose size and lifetime are limited.
"""

from __future__ import annotations

import asyncio
import resource
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from chaos.cluster.cluster import TestCluster, run_in_thread
from chaos.cluster.selectors import TargetError
from chaos.cluster.undo import JSON, DeviationError, FaultError, ImpossibleError, Injection, Undo
from chaos.faults.fault import Fault, nodes_only
from chaos.flood import dns, tenant
from chaos.flood.generators import CLIENTS_MAX, GeneratorOrder, Generators, GeneratorTally
from chaos.parameters import Number, Parameter, Whole, Word, checked
from controlplane.base.rand import Rand
from controlplane.base.security import identity
from controlplane.client.etcd_client import Acknowledged, prefix_end

__all__ = ["FAULTS", "active", "until_tally"]

#: The behaviours of floods and of crowds, each with a description for people.
_FLOODS: Final = {
    "list": "list all pods",
    "select": "list pods by a label",
    "write": "write ConfigMaps of 50 KB",
    "fight": "undo each other's writes",
    "etcd-range": "read all keys of a prefix through the etcd API",
    "etcd-put": "write values of 50 KB through the etcd API",
}
_CROWDS: Final = {
    "all-pods": "informers watch all pods of the tenant",
    "few-pods": "informers watch a few pods each",
    "configmaps": "informers watch the tenant's ConfigMaps",
    "agents": "simulated agents hold sessions",
}
#: A generator ends by itself after this time, even if its runner was killed.
_FLOOD_S_MAX, _CROWD_S_MAX = 120.0, 900.0
_OBJECTS_MAX: Final = 20_000
_VALUE: Final = 2_000 * b"v"
_WRITERS: Final = 16
#: The files that a generator opens besides the sockets of its clients.
_OTHER_FILES: Final = 64
_STARTED_S, _CONNECTED_S = 60.0, 300.0
_POLL_S: Final = 0.05
#: The user whose certificate floods of the etcd API have.
_ETCD_USER: Final = identity.user("chaos-noisy")
#: The etcd API needs every permission. A member of ``system:masters`` would be exempt from flow control.
_ETCD_BINDING: Final = {
    "metadata": {"name": _ETCD_USER.name, "labels": {tenant.OWNER_LABEL: tenant.TENANT}},
    "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
    "subjects": [{"kind": "User", "name": _ETCD_USER.name}],
}
_CLIENTS: Final = {
    "clients": Whole(
        f"number of clients, each with its own connection; 300 by default, at most {CLIENTS_MAX}",
        1,
        CLIENTS_MAX,
        default=300,
    )
}
_RETRY: Final = {
    "retry_s": Number(
        "a fixed pause after a failure; by default, clients back off and obey Retry-After", 0, 60, default=0
    )
}


class Tenant(Fault):
    """A namespace with service accounts and stored objects, which floods and crowds use."""

    name = "tenant"
    doc = "add the accounts and objects that `flood` and `crowd` need; healing deletes them"
    target = ""
    params: Mapping[str, Parameter] = {
        "pods": Whole("number of pods of 2 KB that are never scheduled, 0 by default", 0, _OBJECTS_MAX, default=0),
        "keys": Whole("number of keys of 2 KB in the etcd API, 0 by default", 0, _OBJECTS_MAX, default=0),
    }
    prepares = True

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        args = checked(self.name, params, self.params)
        if active(cluster, self.name):
            raise TargetError(f"{self.name}: there is a tenant already: heal that first")
        says = f"a tenant stores {args['pods']} pods and {args['keys']} keys"
        return Injection(self.name, (), args, (Undo(self.name, {}),), quorum_lost=False, says=says)

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        async with tenant.administrator(cluster.driver) as client:
            await tenant.create_tenant(client, injection.args["pods"])
            await client.create("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", [_ETCD_BINDING])
        keys = [tenant.KEY_PREFIX + b"idle-%d" % n for n in range(injection.args["keys"])]
        for first in range(0, len(keys), _WRITERS):
            for outcome in await asyncio.gather(*(cluster.kv.put(k, _VALUE) for k in keys[first : first + _WRITERS])):
                if not isinstance(outcome, Acknowledged):
                    raise FaultError(f"a key of the tenant was not written: {outcome}")
        return {}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        async with tenant.administrator(cluster.driver) as client:
            await tenant.remove(client, tenant.TENANT)
        outcome = await cluster.kv.delete(tenant.KEY_PREFIX, range_end=prefix_end(tenant.KEY_PREFIX))
        if not isinstance(outcome, Acknowledged):
            raise FaultError(f"the keys of the tenant may be left at {tenant.KEY_PREFIX.decode()}: {outcome}")
        if cluster.driver.spec.tls:
            files = cluster.driver.pki.files(_ETCD_USER)
            files.cert.unlink(missing_ok=True)
            files.key.unlink(missing_ok=True)


class _Generated(Fault):
    """A fault that consists of one load generator."""

    target = ""

    def _planned(
        self, params: Mapping[str, JSON], rand: Rand, behaviour: str, doing: str, victims: Sequence[str] = ()
    ) -> Injection:
        given = checked(self.name, params, self.params)
        name, clients = f"{self.name}-{rand.token(4).hex()}", given["clients"]
        if 0 <= (files := resource.getrlimit(resource.RLIMIT_NOFILE)[1]) < clients + _OTHER_FILES:
            raise ImpossibleError(
                f"{self.name}: {clients} clients need more than the {files} open files that a process may have here; "
                "raise that limit (ulimit -Hn), or use --slack"
            )
        args = {"generator": name, "behaviour": behaviour, "clients": clients, "retry_s": given["retry_s"]}
        undo = (Undo(self.name, {"generator": name, "behaviour": behaviour}),)
        return Injection(self.name, tuple(victims), args, undo, quorum_lost=False, says=f"{clients} {doing}")

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        name, order = injection.args["generator"], await self._order(cluster, injection)
        prefix = cluster.local.enter(injection.victims[0]) if injection.victims else ()
        await run_in_thread(Generators(cluster.driver.root).start, name, order, prefix)
        # On a busy machine, the start and the handshakes take seconds, which must not count as time of the fault.
        await until_tally(cluster, name, lambda tally: tally.ended > 0, _STARTED_S, "a client gets its first answer")
        return {}

    async def _order(self, cluster: TestCluster, injection: Injection) -> GeneratorOrder:
        """Return the order, with the addresses and credentials that its behaviour needs."""
        local, args = cluster.local, injection.args
        spec, behaviour = local.spec, args["behaviour"]
        order = GeneratorOrder(
            behaviour, args["clients"], spec.endpoints, _CROWD_S_MAX if self.prepares else _FLOOD_S_MAX,
            is_steady=self.prepares, authority=str(local.pki.ca.resolve()) if spec.tls else "", retry_s=args["retry_s"],
        )  # fmt: skip
        if behaviour == "dns":
            return replace(order, endpoints=["{}:{}".format(*dns.server_of(local, injection.victims[0]))])
        if behaviour == "agents":
            return order
        if not active(cluster, Tenant.name):
            raise FaultError(f"{self.name} needs accounts and objects: put the action tenant before it")
        if behaviour.startswith("etcd-"):
            if not spec.tls:
                return order
            files = local.pki.ensure(_ETCD_USER, ())
            return replace(order, certificate=(str(files.cert.resolve()), str(files.key.resolve())))
        accounts = (
            [tenant.DAEMON] if self.prepares else [tenant.NOISY, *([tenant.RIVAL] if behaviour == "fight" else [])]
        )
        async with tenant.administrator(cluster.driver) as client:
            tokens = [await tenant.token_of(client, tenant.TENANT, account) for account in accounts if spec.tls]
        return replace(order, endpoints=[replica.metrics for replica in spec.replicas], tokens=tokens)

    async def proof(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        """Return the tally. A generator whose requests were neither answered nor refused has proven nothing."""
        tally = _tally_of(cluster, injection.args["generator"])
        counts = {name: getattr(tally, name) for name in ("answered", "refused", "denied", "failed", "last_failure")}
        sessions = {"sessions_lost": tally.lost} if injection.args["behaviour"] == "agents" else {}
        return {"bit": tally.answered + tally.refused > 0, "clients": injection.args["clients"], **counts, **sessions}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        await run_in_thread(Generators(cluster.driver.root).stop, undo.args["generator"])
        if undo.args["behaviour"] == "agents":
            async with tenant.administrator(cluster.driver) as client:
                await tenant.remove(client, undo.args["generator"])


class Flood(_Generated):
    """A careless program repeats one request from many connections."""

    name = "flood"
    doc = f"repeat a request from many connections, until healed or for {_FLOOD_S_MAX:g} s; needs `tenant`"
    params: Mapping[str, Parameter] = {
        "requests": Word(f"{', '.join(_FLOODS)}; the first by default", _FLOODS, default="list"),
        **_CLIENTS,
        **_RETRY,
    }

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        requests = checked(self.name, params, self.params)["requests"]
        if requests.startswith("etcd-") and cluster.driver.spec.store:
            raise ImpossibleError(f"{self.name}: the state is in etcd, so the replicas do not serve the etcd API")
        return self._planned(params, rand, requests, f"clients {_FLOODS[requests]}")


class DnsFlood(_Generated):
    """Programs on a node repeat DNS queries without a pause."""

    name = "dns-flood"
    doc = f"repeat queries to the DNS server of a node, until healed or for {_FLOOD_S_MAX:g} s"
    target = "busiest-node"
    params: Mapping[str, Parameter] = {
        **_CLIENTS,
        "retry_s": Number("time after which a query is repeated, 0.1 by default", 0, 60, default=0),
    }

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        nodes_only(self.name, targets, cluster.seen.nodes)
        if len(targets) != 1:
            raise TargetError(f"{self.name}: the target must be one node, not {', '.join(targets)}")
        return self._planned(params, rand, "dns", f"clients flood the DNS server of {targets[0]}", targets)


class SteadyCrowd(_Generated):
    """Many informers or node agents, which connect a few at a time and then stay."""

    name = "crowd"
    doc = "add informers (needs `tenant`) or simulated node agents, until healed; returns when all are connected"
    params: Mapping[str, Parameter] = {
        "of": Word(f"{', '.join(_CROWDS)}; the first by default", _CROWDS, default="all-pods"),
        **_CLIENTS,
        **_RETRY,
    }
    prepares = True

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        kind = checked(self.name, params, self.params)["of"]
        if kind == "agents" and any(one.args["behaviour"] == kind for one in active(cluster, self.name)):
            raise TargetError(f"{self.name}: there are simulated agents already: heal them first")
        return self._planned(params, rand, kind, _CROWDS[kind])

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        name, clients = injection.args["generator"], injection.args["clients"]
        if injection.args["behaviour"] == "agents":
            async with tenant.administrator(cluster.driver) as client:
                await tenant.create_nodes(client, name, clients)
        await super().inject(cluster, injection)
        await until_tally(cluster, name, lambda tally: tally.complete_s > 0, _CONNECTED_S, f"{clients} clients connect")
        return {}


class Disconnect(Fault):
    """Clients of a crowd lose their connections, and come back all at once."""

    name = "disconnect"
    doc = "disconnect clients of every `crowd`; healing lets all of them connect at once"
    target = ""
    params: Mapping[str, Parameter] = {"percent": Whole("share of the clients, 100 by default", 1, 100, default=100)}

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        percent = checked(self.name, params, self.params)["percent"]
        crowds = active(cluster, SteadyCrowd.name)
        away = {crowd.args["generator"]: max(1, crowd.args["clients"] * percent // 100) for crowd in crowds}
        undo = tuple(Undo(self.name, {"generator": name}) for name in away)
        says = f"{percent} % of the crowd lose their connections"
        return Injection(self.name, (), {"away": away}, undo, quorum_lost=False, says=says)

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        if not injection.args["away"]:
            raise FaultError(f"{self.name} needs clients: put the action crowd before it")
        for name, clients in injection.args["away"].items():
            Generators(cluster.driver.root).disconnect(name, clients)
        for name in injection.args["away"]:
            await until_tally(cluster, name, lambda tally: tally.away > 0, _STARTED_S, "the clients are disconnected")
        return {}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        Generators(cluster.driver.root).disconnect(undo.args["generator"], 0)


FAULTS: Final[tuple[Fault, ...]] = (Tenant(), Flood(), DnsFlood(), SteadyCrowd(), Disconnect())


def active(cluster: TestCluster, fault: str) -> list[Injection]:
    """Return the active faults with this name."""
    return [entry.injection for entry in cluster.undo.entries if entry.injection.fault == fault]


async def until_tally(
    cluster: TestCluster, generator: str, holds: Callable[[GeneratorTally], bool], within_s: float, what: str
) -> GeneratorTally:
    """Wait until the tally of a generator fulfils a condition, and return it.

    Raises:
        DeviationError: the condition did not hold in time.
        FaultError: the generator has ended.
    """
    deadline_s = cluster.clock.monotonic() + within_s
    while not holds(tally := _tally_of(cluster, generator)):
        if cluster.clock.monotonic() > deadline_s:
            raise DeviationError(
                f"not within {within_s:g} s: {what}; {tally.connected} are connected, {tally.refused} requests were "
                f"refused and {tally.failed} failed" + (f", the last with {tally.last_failure}" if tally.failed else "")
            )
        await cluster.clock.sleep(_POLL_S)
    return tally


def _tally_of(cluster: TestCluster, generator: str) -> GeneratorTally:
    generators = Generators(cluster.driver.root)
    if (why := generators.why_ended(generator)) is not None:
        raise FaultError(f"the load generator {generator} has ended: {why}")
    return generators.files(generator).tally()
