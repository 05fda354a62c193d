"""Recognize and gather the renewals of Leases, which are the most frequent writes of a large cluster of kubelets.

A renewal changes only ``spec.renewTime``, and its writer owns that field already. So it needs no merge and no
comparison of fields. Admission and validation run as for any write.

Invariant: the result equals that of an ordinary update.
"""

from __future__ import annotations

import re
from datetime import datetime
from typing import Any, Final

from controlplane.api.options import Patch, PatchType
from controlplane.api.ownership.entries import UPDATE
from controlplane.api.ownership.recording import FieldWriter
from controlplane.base.clock import Clock
from controlplane.kube.encoding.originals import has_original
from controlplane.pb.k8s.coordination_v1_pb2 import Lease
from controlplane.pb.k8s.meta_v1_pb2 import MicroTime

__all__ = ["RenewalRounds", "renewed_by_patch", "renewed_by_update"]

_PATCH: Final = re.compile(rb'\{"spec": ?\{"renewTime": ?"(2\d{3}-\d\d-\d\dT(?!24)\d\d:\d\d:\d\d)\.(\d{6})Z"\}\}')
_OWNS_RENEW_TIME: Final = b'"f:renewTime":{}}}'
#: Kubelets renew after a quarter of the Lease's duration, with a jitter of 4 %.
_ON_SCHEDULE_SHARE: Final = 0.3
_ROUND_MS: Final = 250
#: Renewals wait only if the round before had this many, so those of small clusters rarely do.
_ROUND_MIN: Final = 3
#: A renewal that waits has no seat in flow control, so their number needs its own limit.
_ROUND_MAX: Final = 500


def renewed_by_patch(old: Any, patch: Patch, writer: FieldWriter) -> Lease | None:
    """Return the next state of ``old``, or None if the patch is no renewal."""
    if not isinstance(old, Lease) or patch.type not in (PatchType.MERGE, PatchType.STRATEGIC):
        return None
    if (match := _PATCH.fullmatch(patch.body)) is None:
        return None
    try:
        seconds = int(datetime.fromisoformat(f"{match[1].decode()}Z").timestamp())
    except ValueError:
        return None  # the ordinary path words the error
    return _with_time(old, MicroTime(seconds=seconds, nanos=1000 * int(match[2])), writer)


def renewed_by_update(old: Any, sent: Any, writer: FieldWriter) -> Lease | None:
    """Return the next state of ``old``, or None if the sent object is no renewal."""
    if not isinstance(old, Lease) or sent.metadata != old.metadata:
        return None
    new = _with_time(old, sent.spec.renewTime, writer)
    return new if new is not None and new.spec == sent.spec and not has_original(sent) else None


class RenewalRounds:
    """Gathers the renewals of many nodes, so that they share few log entries. Rounds end at the same times of the wall
    clock on all replicas. A holder that renews in a loop, or has fallen behind by its own clock, never waits."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._round = 0
        #: Numbers of renewals.
        self._in_round = self._in_last_round = 0

    def wait_s(self, old: Lease, new: Lease) -> float:
        """Record a renewal, and return the time for which it should wait."""
        interval_s = new.spec.renewTime.seconds - old.spec.renewTime.seconds
        if not 1 < interval_s <= _ON_SCHEDULE_SHARE * old.spec.leaseDurationSeconds:
            return 0.0
        number, past_ms = divmod(self._clock.wall_ms(), _ROUND_MS)
        if number != self._round:
            self._in_last_round = self._in_round if number == self._round + 1 else 0
            self._round, self._in_round = number, 0
        self._in_round += 1
        waits = self._in_last_round >= _ROUND_MIN and self._in_round <= _ROUND_MAX
        return (_ROUND_MS - past_ms) / 1000 if waits else 0.0


def _with_time(old: Lease, time: MicroTime, writer: FieldWriter) -> Lease | None:
    entries, stored = old.metadata.managedFields, old.spec.renewTime
    if len(entries) != 1 or has_original(old) or time.seconds <= stored.seconds:
        return None
    entry = entries[0]
    wanted = writer.manager, UPDATE, "coordination.k8s.io/v1", writer.subresource
    if (entry.manager, entry.operation, entry.apiVersion, entry.subresource) != wanted:
        return None
    if writer.subresource or not entry.fieldsV1.Raw.endswith(_OWNS_RENEW_TIME):
        return None
    new = Lease()
    new.CopyFrom(old)
    new.spec.renewTime.seconds, new.spec.renewTime.nanos = time.seconds, time.nanos
    new.metadata.managedFields[0].time.seconds = writer.now_s
    return new
