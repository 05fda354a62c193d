"""The recent moves and failures of a ReplicaSet. They are stored in the ReplicaSet, so that no change of leader resets
the limits. Times are seconds of the wall clock. The module has no side effects."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, replace
from typing import Final, Self

from controlplane.base.formats.json_limits import parse_json
from controlplane.kube.pod_moves import RECORD
from controlplane.pb.k8s.apps_v1_pb2 import ReplicaSet

__all__ = ["MoveRecord"]

#: In this time, a ReplicaSet gets as many moves as it has replicas, but at least ``_MOVES_MIN``.
_WINDOW_S: Final = 3_600
_MOVES_MIN: Final = 10
#: The pause after a failure doubles from the first value up to the second.
_PAUSE_S: Final = 600
_PAUSE_S_MAX: Final = 86_400
_REASON_CHARS_MAX: Final = 500


@dataclass(frozen=True, slots=True)
class MoveRecord:
    """``moves`` were begun since ``since_s``. The last ``failures`` have failed, the latest at ``failed_s``."""

    moves: int = 0
    since_s: int = 0
    failures: int = 0
    failed_s: int = 0
    reason: str = ""

    @classmethod
    def of(cls, replica_set: ReplicaSet) -> Self:
        """Read the record. A missing or damaged one is empty."""
        try:
            values = parse_json(replica_set.metadata.annotations.get(RECORD, "{}"))
            numbers = (max(0, int(values.get(name, 0))) for name in ("moves", "since_s", "failures", "failed_s"))
            moves, since_s, failures, failed_s = numbers
            return cls(moves, since_s, failures, failed_s, str(values.get("reason", "")))
        except ValueError, TypeError, AttributeError, OverflowError:
            return cls()

    def encode(self) -> str:
        return json.dumps(asdict(self))

    def allows_move(self, replicas: int, now_s: int) -> bool:
        """Whether the pause after a failure is over, and the moves of this hour are not used up. A time that is far in
        the future is unknown, and delays nothing."""
        pause_s = min(_PAUSE_S_MAX, _PAUSE_S << min(self.failures - 1, 10)) if self.failures else 0
        is_used_up = self._is_in_window(now_s) and self.moves >= max(_MOVES_MIN, replicas)
        return abs(now_s - self.failed_s) >= pause_s and not is_used_up

    def _is_in_window(self, now_s: int) -> bool:
        return abs(now_s - self.since_s) < _WINDOW_S

    def with_move(self, now_s: int) -> Self:
        if self._is_in_window(now_s):
            return replace(self, moves=self.moves + 1)
        return replace(self, moves=1, since_s=now_s)

    def with_failure(self, reason: str, now_s: int) -> Self:
        return replace(self, failures=self.failures + 1, failed_s=now_s, reason=reason[:_REASON_CHARS_MAX])

    def with_success(self) -> Self:
        return replace(self, failures=0, failed_s=0, reason="")
