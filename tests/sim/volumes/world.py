"""One cluster: three machines, a database with two volumes, and a workload of two pods with one volume each."""

from __future__ import annotations

import asyncio
import random
import sys
from collections import Counter

from controlplane.base.rand import SeededRand
from controlplane.client.backup_objects import write_settings
from controlplane.client.storage_objects import read
from controlplane.kube.backups import FAILOVER, BackupSettings, RestoreOrder, node_of
from controlplane.kube.encoding.messages import as_unstructured
from controlplane.kube.objects import node_is_ready
from controlplane.kube.volumes import LOCAL_PROVISIONER
from controlplane.pb.k8s.core_v1_pb2 import Node, PersistentVolume, PersistentVolumeClaim, Pod
from tests.sim.volumes import user
from tests.sim.volumes.api import Client, Store
from tests.sim.volumes.checks import Checks
from tests.sim.volumes.clock import VirtualLoop
from tests.sim.volumes.faults import FAULTS, STOPPED
from tests.sim.volumes.machine import Directory, Machine, simulated_tools
from tests.sim.volumes.manager import Manager, witnessed_days
from tests.sim.volumes.place import Place

_STEPS = 9
_SILENT_S = 4.0
_SETTLE_S = 400
#: The share of the stories that end with the restore of a recreated claim.
_RECREATED = 0.3


class World:
    """``log`` tells what has happened, and ``counts`` how often. ``troubles`` has the faults of backups, by pod."""

    def __init__(self, seed, only=None):
        self.random, self.rand, self.clock = random.Random(seed), SeededRand(seed), VirtualLoop()
        self.store, self.place, self.checks = Store(), Place(), Checks(self, only)
        self.user = Client(self.store, self._user_wrote)
        self.machines = {name: Machine(self, name) for name in ("m1", "m2", "m3")}
        self.apps = {"db-0": ["data", "wal"], "kv-0": ["kv0"], "kv-1": ["kv1"]}
        self.app_of = {volume: app for app, volumes in self.apps.items() for volume in volumes}
        self.volumes, self.troubles, self.damaging, self.snapshots = {}, {}, "", []
        self.log, self.counts, self.writes = [], Counter(), 0
        self.lag_s, self.lost_answers = self.random.choice((0.01, 0.5, 2)), self.random.choice((0, 0, 0.03))
        #: How long pods stay on a silent node: the default, or an own toleration.
        self.toleration_s = 300 if seed % 4 == 0 else 0
        self.is_serving, self.serving_since_s, self.calm_since_ms = True, 0.0, 0
        self.manager, self._manager_at_s = None, 0.0
        self._marked_s = dict.fromkeys(self.machines, 0.0)
        self._ended = self.clock.create_future()

    def run(self):
        """Raises ViolationError, or the exception of a defect."""
        terminal = user.simulated_terminal(self)
        with (
            simulated_tools(self),
            terminal,
            witnessed_days(self.clock),
            asyncio.Runner(loop_factory=lambda: self.clock) as runner,
        ):
            runner.get_loop().set_exception_handler(lambda _, context: self.fail(context.get("exception")))
            self.spawn(self._story())
            self.clock.run_until_complete(self._ended)

    def note(self, text):
        if not self._ended.done():
            self.log.append(f"{self.clock.now_s - 1000:7.2f} {text}")

    def fail(self, error):
        if error is not None and not self._ended.done():
            self._ended.set_exception(error)

    def fail_with_current_exception(self):
        self.fail(sys.exception())

    def spawn(self, coroutine):
        task = self.clock.create_task(coroutine)
        task.add_done_callback(lambda _: task.cancelled() or self.fail(task.exception()))
        return task

    async def _story(self):
        await self._set_up()
        self.spawn(self._tick())
        await asyncio.sleep(8)
        # Each seed leaves out some kinds of steps, so that the others meet more often.
        kinds = FAULTS | user.COMMANDS
        chosen = self.random.sample(list(kinds), self.random.randint(4, len(kinds)))
        steps = []
        for step in self.random.choices(chosen, [kinds[one] for one in chosen], k=_STEPS):
            self._save_objects()
            steps.append(self.spawn(step(self)))
            await asyncio.sleep(self.random.uniform(0, self.random.choice((2, 15, 70))))
        await asyncio.wait(steps)
        await self._settle()
        await user.undo(self, must_work=True)
        if self.random.random() < _RECREATED:
            await user.restore_recreated_claim(self)
        self.checks.after_step()
        if not self._ended.done():
            self._ended.set_result(None)

    async def _settle(self):
        self.note("calm")
        self.lost_answers, self.calm_since_ms = 0, self.clock.true_ms()
        for name in self.machines:  # a rewind may have brought back a cordon
            node = self.store.edit("Node", name)
            node.spec.unschedulable = False
            self.store.put(node)
        for _ in range(_SETTLE_S // 5):
            await asyncio.sleep(5)
            if not (unsettled := list(self.checks.unsettled())):
                break
        for invariant, text in unsettled:
            self.checks.require(invariant, holds=False, text=f"{text}; qd status: {self.checks.problems()}")
        if self.troubles:
            self.troubles = {}
            await asyncio.sleep(30)

    async def _set_up(self):
        for name, machine in self.machines.items():
            self.store.put(Node(metadata={"name": name}, status={"conditions": [{"type": "Ready", "status": "True"}]}))
            machine.start_agent()
        self.store.watchers.append(self._changed)
        for volumes in self.apps.values():
            self._provision(volumes)
        settings = BackupSettings(
            "/place", "p1", every_s=self.random.choice((30, 60)), trial_every_s=self.random.choice((50, 200)),
            keep_last=1, keep_hourly=0, keep_daily=1, since_ms=self.clock.wall_ms(), node_key_id="k", cluster_id="c1",
        )  # fmt: skip
        await write_settings(self.user, settings)

    def _provision(self, volumes):
        machine = self.random.choice(list(self.machines.values()))
        for name in volumes:
            self.checks.home[name] = machine.disk[name] = Directory(machine, name)
            marks = {FAILOVER: "true"} if self.random.random() < 0.6 else {}
            meta = {"namespace": "default", "name": self.claim_of(name)}
            claim = PersistentVolumeClaim(metadata=meta | {"annotations": marks}, spec={"volumeName": name})
            csi = {"driver": LOCAL_PROVISIONER, "volumeHandle": name, "volumeAttributes": {"node": machine.name}}
            spec = {"claimRef": meta, "persistentVolumeSource": {"csi": csi}}
            for obj in (claim, PersistentVolume(metadata={"name": name}, spec=spec, status={"phase": "Bound"})):
                self.store.put(as_unstructured(obj, "v1"))

    @staticmethod
    def claim_of(volume):
        """The first volume of a claim has the claim's name, and later ones add a suffix."""
        return volume.partition("-")[0]

    def recreate_claims(self, app):
        """Delete the pod of an application with its claims and volumes, and create the claims again."""
        if app in self.store.objects["Pod"]:
            self.store.remove("Pod", app)
        for name in self.apps[app]:
            self.store.remove("PersistentVolumeClaim", self.claim_of(name))
            self.store.remove("PersistentVolume", name)
            self.checks.volume_deleted(name)
        self.apps[app] = [f"{self.claim_of(name)}-{self.store.revision}" for name in self.apps[app]]
        self.app_of |= dict.fromkeys(self.apps[app], app)
        self._provision(self.apps[app])

    def _changed(self, kind, name, obj):
        if kind == "PersistentVolume" and obj is None:
            del self.volumes[name]
        elif kind == "PersistentVolume":
            self.volumes[name] = read(obj, PersistentVolume)
            self.checks.volume_changed(name)
            if self.manager is not None and self.random.random() < 0.1:  # some snapshots have an order in progress
                self._save_objects()
        elif kind == "VolumeBackup" and obj is not None:
            self.checks.backup_stored(obj)

    async def _user_wrote(self, patch):
        for key, text in patch.get("metadata", {}).get("annotations", {}).items():
            if key.endswith("restore"):
                order = RestoreOrder.decode(text)
                self.checks.users_orders[order.id] = order
                self.counts["orders"] += 1

    def set_clock_error(self, error_ms):
        self.note(f"the clock is wrong by {error_ms / 86_400_000:g} days")
        self.clock.error_ms = error_ms
        self.checks.clock_jumped()

    def _save_objects(self):
        self.snapshots.append((self.clock.now_s - 1000, self.store.snapshot()))

    def rewind(self, time_s, snapshot):
        self.note(f"the objects are rewound to {time_s:.2f}")
        self.counts["rewind"] += 1
        self.stop_manager(0)
        self.store.rewind(snapshot)
        self.volumes = {name: read(one, PersistentVolume) for name, one in snapshot["PersistentVolume"].items()}
        for name, machine in self.machines.items():
            if machine.has_session:
                self.store.put(self.store.edit("Node", name))

    # -- the rest of the control plane -------------------------------------------------------------------------------

    def stop_manager(self, gap_s):
        if self.manager is not None:
            self.manager.stop()
        self.manager, self._manager_at_s = None, self.clock.now_s + gap_s

    async def _tick(self):
        checked = None
        while True:
            if self.is_serving:
                for machine in self.machines.values():
                    self._mark_node(machine)
                for app in self.apps:
                    self._keep_pod(app)
                if self.manager is None and self.clock.now_s >= self._manager_at_s:
                    self.manager = Manager(self)
            for machine in self.machines.values():
                machine.tick()
            state = (list(self.place.saved), [list(one.disk) for one in self.machines.values()], len(self.log))
            if state != checked:
                checked = state
                self.checks.after_step()
            await asyncio.sleep(1)

    def _mark_node(self, machine):
        node = self.store.objects["Node"][machine.name]
        status = before = node.status.conditions[0].status
        if machine.has_session:
            status, machine.is_stopped_on_purpose = str(machine.has_runtime), False
        elif self.clock.now_s - max(machine.heard_s, self.serving_since_s) >= _SILENT_S:
            status = "Unknown"
        if status != before or (machine.has_session and STOPPED in node.metadata.annotations):
            node = self.store.edit("Node", machine.name)
            ready = node.status.conditions[0]
            ready.status, ready.lastTransitionTime.seconds = status, self.clock.wall_ms() // 1000
            self._marked_s[machine.name] = self.clock.now_s
            if machine.has_session:
                node.metadata.annotations.clear()
            self.store.put(node)

    def _keep_pod(self, app):
        """Create, schedule and evict the pod, as for a StatefulSet."""
        pod, nodes = self.store.objects["Pod"].get(app), self.store.objects["Node"]
        is_ending = pod is not None and pod.metadata.HasField("deletionTimestamp")
        if pod is None:
            pod = Pod(metadata={"namespace": "default", "name": app})
            pod.metadata.ownerReferences.add(kind="StatefulSet", name=app.partition("-")[0], controller=True)
            for name in self.apps[app]:
                pod.spec.volumes.add(name=name).volumeSource.persistentVolumeClaim.claimName = self.claim_of(name)
            self.store.put(pod)
        elif not pod.spec.nodeName:
            wanted = {node_of(self.volumes[name]) for name in self.apps[app]} - {""}
            free = [name for name, one in nodes.items() if node_is_ready(one) and not one.spec.unschedulable]
            if fitting := [name for name in free if wanted <= {name}]:
                pod = self.store.edit("Pod", app)
                pod.spec.nodeName = self.random.choice(fitting)
                self.store.put(pod)
        else:
            ready = nodes[pod.spec.nodeName].status.conditions[0]
            is_due = self.clock.now_s - self._marked_s[pod.spec.nodeName] >= self.toleration_s
            if ready.status == "Unknown" and is_due and not is_ending:
                self.store.end_pod(app)
