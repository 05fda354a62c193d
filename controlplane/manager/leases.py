"""The Leases in ``kube-system`` that decide which program does the work of kube-controller-manager and kube-scheduler.

Kubernetes' own programs use the same Leases. So only one program does this work at a time, either a Kubernetes program
or a Quarterdeck manager. A manager does not wait for a Lease of an earlier Quarterdeck manager, because the store
refuses the writes of that manager since the new one was appointed.

A kube-controller-manager takes over as soon as it is started: a manager holds that Lease for a shorter time than it
takes to renew it. The Lease of the scheduler does not expire, because a kube-scheduler is often started for another
profile only, and then pods would lose their default scheduler.

The Lease of the controllers also carries the record of their time (``controllers.cluster_time``) to the next manager.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from datetime import UTC, datetime
from typing import Any, Final

from controlplane.base.clock import Clock, run_until_first, until_tick_s
from controlplane.base.formats.times import time_s
from controlplane.base.rand import Rand
from controlplane.client.fenced import FencedClient, NotLeadingError
from controlplane.client.informer import Informer
from controlplane.client.interface import AlreadyExistsError, ApiError, ConflictError, FencedError, NotFoundError
from controlplane.client.typed import TypedClient
from controlplane.controllers.cluster_time import RECORD_ANNOTATION, RECORD_EVERY_S, RECORD_LEASE, ClusterTime
from controlplane.kube.encoding.unstructured import fields_of, set_fields
from controlplane.kube.kinds import KindInfo
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = ["CONTROLLERS", "SCHEDULER", "follow_time", "work_while_held"]

log = logging.getLogger("quarterdeck.leases")

CONTROLLERS: Final = RECORD_LEASE
SCHEDULER: Final = "kube-scheduler"

_LEASE: Final = KindInfo(
    api_pb2.Unstructured, "Lease", "coordination.k8s.io/v1", "leases", "unstructured", True
).as_type  # fmt: skip
_NAMESPACE: Final = "kube-system"
#: The identity of every Quarterdeck manager begins with this prefix. The identity of a Kubernetes program begins with a
#: host name.
_OURS: Final = "quarterdeck/"
#: Duration of a Lease that names none, as in Kubernetes' programs by default.
_DURATION_S: Final = 15
#: For each of our Leases: its duration, the time between two renewals, and the time between two reads. The scheduler's
#: Lease outlasts a failed renewal. Kubernetes' program must read the same Lease of the controllers twice before it
#: takes it, and reads it at least every 4.4 s.
_TIMES_S: Final = {SCHEDULER: (20, 10.0, 5.0), CONTROLLERS: (1, RECORD_EVERY_S, 1.0)}
_LOOK_S: Final = 1.0
#: The clocks of two machines may differ by this time. If a Lease expired longer ago, the manager does not wait for it.
_CLOCKS_DIFFER_S: Final = 60.0


async def work_while_held(
    name: str,
    client: FencedClient,
    holder: str,
    clock: Clock,
    work: Callable[[], Coroutine[Any, Any, None]],
    awaited: set[str] | None = None,
    time: ClusterTime | None = None,
) -> None:
    """Run ``work`` whenever no program of Kubernetes holds the Lease, until cancelled.

    Args:
        name: name of the Lease.
        holder: describes this process. The Lease shows it.
        work: does the work, until cancelled.
        awaited: contains ``name`` while this function waits for the Lease.
        time: the time that this Lease records, if any.
    """
    awaited = set() if awaited is None else awaited
    lease = _Lease(name, client, _OURS + holder, clock, time)
    while True:
        awaited.add(name)
        try:
            await lease.wait_until_free()
            awaited.discard(name)
            await run_until_first(work(), lease.keep())
        finally:
            awaited.discard(name)
            if time is not None:
                time.is_recorded = False


async def follow_time(time: ClusterTime, client: TypedClient, clock: Clock, rand: Rand) -> None:
    """Adopt the records of other managers as soon as they are written, until cancelled."""

    def adopt(_old: api_pb2.Unstructured | None, lease: api_pb2.Unstructured | None) -> None:
        if not time.is_recorded:  # otherwise this manager writes the records, and the event may be outdated
            time.adopt(_record_in(lease))

    selector = f"metadata.name={CONTROLLERS}"
    informer = Informer(client, _LEASE, namespace=_NAMESPACE, field_selector=selector, clock=clock, rand=rand)
    informer.on_change(adopt)
    await informer.run()


def _record_in(lease: api_pb2.Unstructured | None) -> str:
    return "" if lease is None else lease.metadata.annotations.get(RECORD_ANNOTATION, "")


class _Lease:
    def __init__(self, name: str, client: FencedClient, identity: str, clock: Clock, time: ClusterTime | None) -> None:
        self._time = time
        self._name = name
        self._client = client
        self._identity = identity
        self._clock = clock
        self._duration_s, self._renew_s, self._read_s = _TIMES_S[name]
        #: The version of the Lease that was read last, and the time when it was first seen.
        self._seen: tuple[str, float] = ("", 0.0)

    async def wait_until_free(self) -> None:
        """Return when no program of Kubernetes holds the Lease."""
        told = ""
        while True:
            try:
                lease = await self._read()
            except ApiError as error:
                log.info("event=lease_not_read lease=%s reason=%s", self._name, error)
            else:
                holder = self._foreign_holder(lease)
                if not holder:
                    await self._take_over_time(lease)
                    return
                if holder != told:
                    log.warning(
                        "event=lease_held lease=%s holder=%s: waiting until the lease expires", self._name, holder
                    )
                    told = holder
            await self._clock.sleep(_LOOK_S)

    async def _take_over_time(self, lease: api_pb2.Unstructured | None) -> None:
        """Continue the time of the last manager. If this machine's clock differs, record that before any work, so that
        the first timestamps already follow this clock."""
        if self._time is None:
            return
        self._time.adopt(_record_in(lease))
        self._time.is_recorded = True
        if self._time.has_jumped:
            try:
                await self._renew(lease)
            except ApiError as error:
                log.info("event=lease_not_renewed lease=%s reason=%s", self._name, error)

    async def keep(self) -> None:
        """Hold the Lease, and return when a program of Kubernetes has taken it."""
        due_s = self._clock.monotonic()
        while True:
            try:
                lease = await self._read()
                if self._foreign_holder(lease):
                    log.warning("event=lease_taken lease=%s", self._name)
                    return
                is_due = self._clock.monotonic() >= due_s - self._read_s / 2  # timers are not exact
                if is_due or (self._time is not None and self._time.has_jumped):
                    await self._renew(lease)
                    due_s = self._clock.monotonic() + until_tick_s(self._clock, self._renew_s)
            except ConflictError, AlreadyExistsError:
                continue  # another program has written the Lease: read it again
            except FencedError, NotLeadingError:
                await asyncio.Event().wait()  # another manager is appointed, which ends all work here
            except ApiError as error:
                log.info("event=lease_not_renewed lease=%s reason=%s", self._name, error)
            await self._clock.sleep(until_tick_s(self._clock, self._read_s))

    async def _read(self) -> api_pb2.Unstructured | None:
        try:
            lease: api_pb2.Unstructured = await self._client.get(_LEASE, self._name, namespace=_NAMESPACE)
        except NotFoundError:
            return None
        if self._seen[0] != lease.metadata.resourceVersion:
            self._seen = lease.metadata.resourceVersion, self._clock.monotonic()
        return lease

    def _foreign_holder(self, lease: api_pb2.Unstructured | None) -> str:
        """Return the identity of the Kubernetes program that holds the Lease. Empty if there is none."""
        if lease is None:
            return ""
        spec = fields_of(lease).get("spec") or {}
        holder = str(spec.get("holderIdentity") or "")
        duration_s = float(spec.get("leaseDurationSeconds") or _DURATION_S)
        is_ours = holder.startswith(_OURS)
        ended = self._clock.monotonic() - self._seen[1] >= duration_s or self._ended_long_ago(spec, duration_s)
        return "" if is_ours or ended else holder

    def _ended_long_ago(self, spec: dict[str, Any], duration_s: float) -> bool:
        try:
            renewed_s = time_s(str(spec["renewTime"]))
        except KeyError, ValueError:
            return False
        return self._clock.wall_ms() / 1000 - renewed_s > duration_s + _CLOCKS_DIFFER_S

    async def _renew(self, lease: api_pb2.Unstructured | None) -> None:
        now = datetime.fromtimestamp(self._clock.wall_ms() / 1000, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        changed = api_pb2.Unstructured(api_version="coordination.k8s.io/v1", kind="Lease")
        fields: dict[str, Any] = {"spec": {"leaseTransitions": 0}}
        if lease is not None:
            changed.CopyFrom(lease)
            fields = fields_of(lease)
        spec = fields["spec"] = dict(fields.get("spec") or {})
        if spec.get("holderIdentity") != self._identity:
            transitions = int(spec.get("leaseTransitions") or 0) + (lease is not None)
            spec |= {"acquireTime": now, "leaseTransitions": transitions}
        spec |= {"holderIdentity": self._identity, "leaseDurationSeconds": self._duration_s, "renewTime": now}
        set_fields(changed, fields)
        if self._time is not None:
            changed.metadata.annotations[RECORD_ANNOTATION] = self._time.record()
        if lease is None:
            changed.metadata.name, changed.metadata.namespace = self._name, _NAMESPACE
            await self._client.create(changed)
        else:
            await self._client.update(changed)
        if self._time is not None:
            self._time.adopt(_record_in(changed))
