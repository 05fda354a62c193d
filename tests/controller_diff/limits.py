"""Time limits run while clocks jump, the leader moves, and managers and machines restart.

Each of three machines has its own clocks, a manager, and the controllers of a leading replica. A seed starts one limit
of each kind. No limit may end early, or later than the disturbances explain. Afterwards, a CronJob must start a Job.

    python -m tests.controller_diff.limits FIRST END
"""

# ruff: noqa: T201
from __future__ import annotations

import asyncio
import logging
import sys
from collections import Counter

from controlplane.api.codec import to_dict
from controlplane.api.nodes.node_leases import NodeLeases
from controlplane.api.nodes.session_table import SessionTable
from controlplane.base.clock import run_until_first
from controlplane.base.rand import SeededRand
from controlplane.client.shared import SharedInformers
from controlplane.client.typed import TypedClient
from controlplane.controllers.controller_choice import ControllerChoice
from controlplane.controllers.manager import ControllerManager
from controlplane.controllers.nodes.node_leases import LeaseRenewal
from controlplane.controllers.nodes.nodelifecycle import NodeLifecycle
from controlplane.controllers.nodes.nodelifecycle_decide import LEASE_GRACE_S, LifecycleConfig
from controlplane.kube.errors import NotFoundError
from controlplane.kube.kinds import unwrap_any
from controlplane.manager.workers import Workers
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.internal.v1.sessions_pb2 import OpenSession, SessionReport
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.controller_diff.simulated import WatchedKinds, in_virtual_time
from tests.sim.violation import ViolationError

#: How far a wall clock may be from the true time. Timestamps of clocks that differ by less than a limit are ambiguous.
_NEAR_S = 20
_ERRORS_S = (0, 0, _NEAR_S, 3_600, -3_600, 86_400, -86_400)
#: A leader stays until it has found a silent node dead.
_PAUSE_S = (9, 20)
_DISTURBANCES = ("move", "move", "move", "restart", "restart", "jump of one", "jump of all", "jump and move") * 3 + (
    "reboot",
)
_POD = {"containers": [{"name": "main", "image": "app"}]}
_JOB = {"template": {"spec": {**_POD, "restartPolicy": "Never"}}}
_CONTROLLERS = ",".join(f"{one}-controller" for one in ("deployment", "replicaset", "job", "cronjob", "taint-eviction"))


def _now_s():
    return asyncio.get_running_loop().time()


class _Machine:
    """The clocks of a machine, and its processes."""

    def __init__(self, world, name):
        self._world, self._name = world, name
        self.error_s = 0
        self._processes = None
        self.boot()

    def monotonic(self):
        return _now_s() + self._origin_s

    def wall_ms(self):
        return int(1000 * (1_700_000_000 + _now_s() + self.error_s))

    async def sleep(self, seconds):
        await asyncio.sleep(seconds)

    def boot(self):
        self.stop()
        self._origin_s = self._world.plane.chance.uniform(0, 1e6)
        self.start()

    def stop(self):
        if self._processes is not None:
            self._processes.cancel()

    def start(self):
        plane, rand = self._world.plane, SeededRand(self._name)
        client = TypedClient(plane.api, rand=self._world.rand)
        caches = SharedInformers(client, clock=self, rand=rand)
        self._workers = Workers(
            client,
            caches,
            WatchedKinds(),
            events=plane,
            usage=None,
            read_extension=None,
            agents=None,
            cluster_id=str,
            authorities=bytes,
            leading=bool,
            choice=ControllerChoice.parse(_CONTROLLERS),
            schedules=False,
            name=self._name,
            machine=f"{self._name}/{self._origin_s}",
            clock=self,
            rand=self._world.rand,
        )
        self._client, self._caches = client, caches
        self._processes = asyncio.create_task(run_until_first(caches.run(), self._workers.run()))

    async def lead(self, fence):
        plane, table, config = self._world.plane, SessionTable(), LifecycleConfig()
        leases = NodeLeases(plane.kv, self, self._world.rand)
        factories = [lambda env: NodeLifecycle(env, table), lambda env: LeaseRenewal(env, table, leases, config)]
        replica = ControllerManager(
            self._client, self._caches, factories, events=plane, clock=self, rand=self._world.rand, indexes=id
        )
        await replica.lead(fence)
        try:
            await run_until_first(self._workers.run_term(fence), replica.run(), self._report_sessions(table))
        finally:
            await replica.stop_leading()

    async def _report_sessions(self, table):
        for sequence in range(1, sys.maxsize):
            sessions = [OpenSession(node_name=name, boot_id="1") for name in self._world.heard]
            report = SessionReport(replica="r1", replica_boot_id="1", sequence=sequence, sessions=sessions)
            table.report(report, self.monotonic())
            await asyncio.sleep(0.5)


class _World:
    def __init__(self, plane):
        self.plane, self.rand = plane, SeededRand(plane.seed)
        self.heard = {"tainted", "silent", "witness"}
        self.disturbances = Counter()
        #: The delay that the disturbances so far can explain.
        self.excused_s = 0.0
        self._machines = [_Machine(self, f"r{number}") for number in range(3)]
        self._leader = self._machines[0]
        self._term = None

    async def start(self):
        await self._elect(self._leader)

    async def _elect(self, machine):
        if self._term is not None:
            self._term.cancel()
            await asyncio.wait([self._term])
        self._leader = machine
        self._set_clocks([], 0)
        self._term = asyncio.create_task(machine.lead(await self.plane.write_leader()))

    def _set_clocks(self, machines, error_s):
        for machine in machines:
            machine.error_s = error_s
        self.plane.clock.wall_step_ms = 1000 * self._leader.error_s  # the API runs on the leader

    async def disturb(self):
        chance = self.plane.chance
        while True:
            await asyncio.sleep(chance.uniform(*_PAUSE_S))
            kind = chance.choice(_DISTURBANCES)
            self.disturbances[kind] += 1
            other = chance.choice([one for one in self._machines if one is not self._leader])
            if "jump" in kind:
                error_s = chance.choice(_ERRORS_S)
                self.disturbances["near"] += error_s == _NEAR_S
                self._set_clocks([chance.choice(self._machines)] if kind == "jump of one" else self._machines, error_s)
            if kind == "restart":
                self._leader.stop()
                self._leader.start()
            if kind == "reboot":
                self.excused_s += 60  # the time since the last record is lost
                self._leader.boot()
            if "move" in kind or kind in ("restart", "reboot"):
                self.excused_s += 0.1
                await self._elect(other if "move" in kind else self._leader)

    async def create(self, api_version, kind, name, **parts):
        metadata = {"name": name} | ({} if kind == "Node" else {"namespace": "default"})
        await self.plane.create({"apiVersion": api_version, "kind": kind, "metadata": metadata, **parts})

    async def get(self, resource, name):
        """An object that is gone or terminating is empty."""
        try:
            found = await self.plane.api.get(api_pb2.GetRequest(resource=resource, namespace="default", name=name))
        except NotFoundError:
            return {}
        obj = unwrap_any(found)
        obj.metadata.ClearField("managedFields")
        return {} if obj.metadata.HasField("deletionTimestamp") else to_dict(obj)

    async def has_reason(self, resource, name, reason):
        conditions = (await self.get(resource, name)).get("status", {}).get("conditions", ())
        return any(one.get("reason") == reason for one in conditions)

    async def is_gone(self, resource, name):
        return not await self.get(resource, name)


async def _tolerate(world, node, key, seconds):
    toleration = {"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds}
    await world.create("v1", "Pod", node, spec={**_POD, "nodeName": node, "tolerations": [toleration]})
    return lambda: world.is_gone("pods", node)


async def _toleration(world, seconds):
    has_ended = await _tolerate(world, "tainted", "repair", seconds)
    client = TypedClient(world.plane.api, rand=world.rand)
    await client.patch(Node, "tainted", {"spec": {"taints": [{"key": "repair", "effect": "NoExecute"}]}})
    return has_ended


async def _silence(world, seconds):
    world.heard.remove("silent")
    return await _tolerate(world, "silent", "node.kubernetes.io/unreachable", seconds - int(LEASE_GRACE_S))


async def _progress_deadline(world, seconds):
    labels = {"app": "stuck"}
    spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": _POD}}
    await world.create("apps/v1", "Deployment", "stuck", spec={**spec, "progressDeadlineSeconds": seconds})
    return lambda: world.has_reason("deployments", "stuck", "ProgressDeadlineExceeded")


async def _active_deadline(world, seconds):
    await world.create("batch/v1", "Job", "endless", spec={**_JOB, "activeDeadlineSeconds": seconds})
    return lambda: world.has_reason("jobs", "endless", "DeadlineExceeded")


async def _time_to_live(world, seconds):
    await world.create("batch/v1", "Job", "done", spec={**_JOB, "completions": 0, "ttlSecondsAfterFinished": seconds})
    return lambda: world.is_gone("jobs", "done")


#: Each function starts a limit, and has the delay that is right without disturbances. A new leader needs 7 s to find a
#: node dead, both before the taint and at the end, and reads the manager's time every 5 s.
LIMITS = {_toleration: 3, _progress_deadline: 4, _active_deadline: 3, _time_to_live: 3, _silence: 27}


async def _check_limit(world, start, violations):
    chance, name = world.plane.chance, start.__name__.strip("_")
    await asyncio.sleep(chance.uniform(2, 40))
    limit_s, began_s = chance.randint(60, 100), _now_s()
    has_ended = await start(world, limit_s)
    while not await has_ended():
        late_s = _now_s() - began_s - limit_s
        if late_s > LIMITS[start] + world.excused_s + _NEAR_S * bool(world.disturbances["near"]):
            violations.append(f"{name} is late")
            return
        await asyncio.sleep(1)
    if _now_s() - began_s < limit_s - 1:  # timestamps lack the fraction of their second
        violations.append(f"{name} ended early")


async def _check_schedule(world, violations):
    async def last_start():
        return (await world.get("cronjobs", "often")).get("status", {}).get("lastScheduleTime")

    before = await last_start()
    for _ in range(60 + _NEAR_S + 2):
        await asyncio.sleep(1)
        if await last_start() != before:
            return
    violations.append("the CronJob starts no Job")


def disturb_limits(seed):
    """Return the number of each disturbance.

    Raises:
        ViolationError: names each limit that ended early or late.
    """

    async def main(plane):
        world, violations = _World(plane), []
        await world.create("v1", "ServiceAccount", "default", automountServiceAccountToken=False)
        for name in sorted(world.heard):
            ready = {"type": "Ready", "status": "True", "reason": "SessionOpen"}
            await world.create("v1", "Node", name, status={"conditions": [ready]})
        schedule = {"schedule": "* * * * *", "jobTemplate": {"spec": {**_JOB, "completions": 0}}}
        await world.create("batch/v1", "CronJob", "often", spec=schedule)
        await world.start()
        disturbing = asyncio.create_task(world.disturb())
        await asyncio.gather(*(_check_limit(world, start, violations) for start in LIMITS))
        if disturbing.done():
            disturbing.result()
        disturbing.cancel()
        await _check_schedule(world, violations)
        if violations:
            raise ViolationError(f"seed {seed}: {'; '.join(violations)}")
        return world.disturbances

    return in_virtual_time(main, seed, renews_rarely=False)


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    seeds, failed = range(*map(int, sys.argv[1:])), 0
    for one in seeds:
        try:
            disturb_limits(one)
        except ViolationError as error:
            print(error, flush=True)
            failed += 1
    print(f"{failed} of {len(seeds)} seeds failed")
    sys.exit(int(failed > 0))
