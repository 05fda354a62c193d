"""What an application did while one of its workloads could not use a Service, and which of that is a defect."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

__all__ = ["DEPENDENCY", "Dependency", "dependents"]

DEPENDENCY: Final = "dependency"
#: Three retries are usual. A caller with a cache may call once for each request, of which a URL gets 20 a second.
_STORM_FACTOR, _STORM_PER_URL_S, _URLS_AT_FULL_RATE = 5, 30, 6


@dataclass(slots=True)
class Dependency:
    """The calls of a workload to a Service, which leads to the workloads ``backends``.

    Attributes:
        hit: the caller used the Service during the trial.
        timeout_s: after which the caller closed a silent connection. None: not within ``waited_s``.
        slowest_s: the longest request to a URL that ended during the silence.
        liveness_kills: the ``workload`` and the ``container`` that each liveness probe killed.
        calls_per_s, retries_per_s: the calls without a fault, and the connections during the refusal, if there was one.
        recovery_s: the longest time from the end of a fault until all was well, or until the trial gave up.
        unrecovered: what was still wrong then.
    """

    caller: str
    service: str
    backends: Sequence[str] = ()
    tried: bool = False
    hit: bool = False
    failing_urls: Sequence[str] = ()
    hanging_urls: Sequence[str] = ()
    timeout_s: float | None = None
    waited_s: float = 0.0
    slowest_s: float = 0.0
    liveness_kills: Sequence[Mapping[str, Any]] = ()
    restarts: int = 0
    calls_per_s: float = 0.0
    retries_per_s: float | None = None
    recovery_s: float = 0.0
    unrecovered: str = ""

    @property
    def subject(self) -> str:
        """The subject of its trial."""
        return f"{self.caller}:{self.service}"

    def defects(self) -> dict[str, str]:
        """Return the evidence for each defect, by the id of its cause. Failed requests are no defect."""
        found, urls = {}, min(max(len(self.failing_urls), 1), _URLS_AT_FULL_RATE)
        if self.unrecovered:
            found["no-recovery"] = f"{self.recovery_s:.0f} s after {self.service} was back, {self.unrecovered}"
        if self.liveness_kills:
            found["liveness-needs-dependency"] = f"a liveness probe killed a container while {self.service} was away"
        if self.hanging_urls and self.waited_s and self.timeout_s is None:
            found["no-timeout"] = f"{self.hanging_urls[0]} still waited for {self.service} after {self.waited_s:.0f} s"
        if (self.retries_per_s or 0) > max(_STORM_FACTOR * self.calls_per_s, _STORM_PER_URL_S * urls):
            rates = f"{self.retries_per_s:.0f} connections a second, instead of {self.calls_per_s:.0f} calls"
            found["retry-storm"] = f"while {self.service} refused, it got {rates}"
        return found if self.hit else {}


def dependents(workload: str, graph: Sequence[Dependency]) -> list[str]:
    """Return a workload, and then all that call it, directly or through others."""
    found = [workload]
    for called in found:
        found += sorted({one.caller for one in graph if called in one.backends}.difference(found))
    return found
