"""Stores pod statuses until the control plane has acknowledged them. The module uses no clock and no network.

Only the newest report of each pod is kept. A batch that is not acknowledged is sent again in the next session. Any
other report is sent again only if a replica shows a different status, for example after a restore from a snapshot.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from controlplane.pb.k8s.core_v1_pb2 import Pod, PodStatus
from controlplane.pb.quarterdeck.v1.node_pb2 import PodStatusReport, StatusBatch

__all__ = ["BATCH_REPORTS_MAX", "StatusOutbox"]

#: The maximum number of reports in one message. This is about 1 MB with statuses of ordinary size.
BATCH_REPORTS_MAX: Final = 500
#: A report removes these conditions by leaving them out. The control plane keeps all others.
_REMOVABLE: Final = ("PodResizePending", "PodResizeInProgress")


class StatusOutbox:
    """The newest report of every pod of this node."""

    def __init__(self) -> None:
        self._reports: dict[str, PodStatusReport] = {}
        # Reports are sent in the order of insertion.
        self._unsent: dict[str, None] = {}
        self._in_flight: dict[str, PodStatusReport] = {}
        self._sequence = 0

    @property
    def all_stored(self) -> bool:
        """Whether the control plane has stored or refused all reports."""
        return not self._unsent and not self._in_flight

    def put(self, report: PodStatusReport) -> bool:
        """Set the report of a pod. Return False if it has not changed."""
        if self._reports.get(report.uid) == report:
            return False
        self._reports[report.uid] = report
        self._unsent[report.uid] = None
        return True

    def restore(self, stored: Pod) -> bool:
        """Send the report of a pod again if the stored status differs from it. Return whether it differs."""
        report = self._reports.get(stored.metadata.uid)
        if report is None or _is_part_of(report.status, stored.status):
            return False
        self._unsent[report.uid] = None
        return True

    def compare_with_list(self, pods: Iterable[Pod]) -> None:
        """Send only those reports of the listed pods that the control plane lacks. The list must be up to date."""
        for pod in pods:
            report = self._reports.get(pod.metadata.uid)
            if report is not None and not (self.restore(pod) or report.terminated or report.uid in self._in_flight):
                self._unsent.pop(report.uid, None)

    def drop(self, uid: str) -> None:
        """Remove the report of a pod whose object was deleted."""
        self._reports.pop(uid, None)
        self._unsent.pop(uid, None)

    def next_batch(self) -> StatusBatch | None:
        """The next batch to send; None while a batch is in flight or no status has changed."""
        if self._in_flight or not self._unsent:
            return None
        uids = list(self._unsent)[:BATCH_REPORTS_MAX]
        for uid in uids:
            del self._unsent[uid]
            self._in_flight[uid] = self._reports[uid]
        self._sequence += 1
        return StatusBatch(sequence=self._sequence, reports=self._in_flight.values())

    def ack(self, sequence: int) -> bool:
        """Record that the control plane has answered a batch. Return False if the number is not that of the batch in
        flight."""
        if sequence != self._sequence or not self._in_flight:
            return False
        for uid, report in self._in_flight.items():
            if report.terminated and self._reports.get(uid) is report:
                self.drop(uid)
        self._in_flight = {}
        return True

    def resend_unacknowledged(self) -> None:
        """Send the batch in flight again, because its session has ended."""
        self._unsent = {uid: None for uid in (*self._in_flight, *self._unsent) if uid in self._reports}
        self._in_flight = {}

    def resend_all(self) -> None:
        """Send all reports again, for a caller that does not compare them with the stored statuses."""
        self._in_flight = {}
        self._unsent = dict.fromkeys(self._reports)


def _is_part_of(reported: PodStatus, stored: PodStatus) -> bool:
    """Return whether storing a reported status would change nothing. In doubt, return False."""
    types = {one.type for one in reported.conditions}
    if any(one.type in _REMOVABLE and one.type not in types for one in stored.conditions):
        return False
    return all(one in stored.conditions for one in reported.conditions) and _rest(reported) == _rest(stored)


def _rest(status: PodStatus) -> PodStatus:
    """Return a status without its conditions, and without the fields that only the control plane sets."""
    rest = PodStatus()
    rest.CopyFrom(status)
    rest.ClearField("conditions")
    rest.ClearField("qosClass")
    rest.ClearField("nominatedNodeName")
    return rest
