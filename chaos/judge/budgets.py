"""The budgets of an experiment: how long service may be interrupted, and how many operations may fail.

A budget that is None is not judged. Times are in seconds and memory is in MiB; the others are counts for each trial.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, fields, replace
from typing import Any, Final, Self

from controlplane.base.errors import ConfigError

__all__ = ["TrialBudgets", "budgets_of_old", "with_slack"]


@dataclass(frozen=True, slots=True)
class TrialBudgets:
    """The limits for one trial.

    Attributes:
        write_gap_s, read_gap_s: longest time without an acknowledged write or an answered read.
        leader_s: from the fault until another replica leads.
        replaced_s: from the fault until all pods are Ready on other nodes.
        controllers_s: from the fault until all pods of a workload that was scaled have a node.
        converged_s: from the end of the fault until the cluster is in its steady state again.
        first_write_s: from a loss of service to the first acknowledged write.
        leases_failed: grants, renewals and revocations of leases that failed or were not answered.
        elections: new terms of Raft.
        steady_gap_s: longest time for which a steady-state probe was out of its tolerance while a fault was active.
        api_failed, api_p99_s: failed requests of each bystander, and their 99th percentile during the incident.
        load_recovered_s: from the end of the trigger until all clients are served as before.
        sessions_lost: sessions that each node agent may lose.
        memory_mib: growth of a replica's resident memory.
        address_gap_s: longest time without a timely answer at a published address of the application.
        service_failed, ingress_failed, paths_failed: failed requests on each path to the Service (from a pod, or
            through a NodePort), on each path through a machine's Ingress, and on each path of any kind.
        failing_s: from the fault until no request fails any more.
        reset_s: from the fault until the kept connections to the victims' pods have ended.
        address_settled_s: from the end of the fault until exactly one machine has the address.
        kept_pods_ended: pods of the fault ``kept-pods`` that were deleted or lost their process.
        urls_failed, urls_failing_s, urls_downtime_s: failed requests to each URL, the time from the first to the last
            of them, and the time in which the URL gave no good answer at all. An experiment that names none of them
            and expects no downtime gets ``urls_downtime_s`` 0.
        demand_latency_s, demand_recovered_s: the latency that counts as recovered for the load ``demand`` (1 s if it is
            None), and the time from the rise of the requests until then.
        served_s, served_hung_s: from the beginning or the end of a fault until the clients of the load ``fleet`` are
            served again. The second budget is for hung disks and processes.
        diagnosed_s: from the fault until ``qd status`` has named the machine and the cause.
        detection_s: after an unplanned fault, calls of plain clients may fail if they are sent within this time.
        freshness_s: longest time for which a cache of a plain client had an open watch, but lacked a write.
        downtime: a loss of service is expected. Write gaps, failed and unanswered operations are then only judged if
            the experiment sets their budgets.
    """

    write_gap_s: float | None = 1.0
    read_gap_s: float | None = None
    leader_s: float | None = None
    replaced_s: float | None = None
    controllers_s: float | None = None
    converged_s: float | None = None
    first_write_s: float | None = None
    requests_failed: int | None = 0
    operations_failed: int | None = 0
    operations_unknown: int | None = 0
    leases_failed: int | None = 0
    elections: int | None = None
    pods_restarted: int | None = 0
    steady_gap_s: float | None = None
    downtime: bool = False
    api_failed: int | None = 0
    api_p99_s: float | None = None
    load_recovered_s: float | None = None
    sessions_lost: int | None = None
    memory_mib: float | None = None
    address_gap_s: float | None = None
    service_failed: int | None = None
    ingress_failed: int | None = None
    paths_failed: int | None = None
    failing_s: float | None = None
    reset_s: float | None = None
    address_settled_s: float | None = None
    kept_pods_ended: int | None = None
    urls_failed: int | None = None
    urls_failing_s: float | None = None
    urls_downtime_s: float | None = None
    demand_latency_s: float | None = None
    demand_recovered_s: float | None = None
    served_s: float | None = None
    served_hung_s: float | None = None
    diagnosed_s: float | None = None
    detection_s: float | None = 6.0
    freshness_s: float | None = 5.0

    @classmethod
    def of(cls, given: Mapping[str, Any], workload: Collection[str] = ()) -> Self:
        """Create the budgets from the settings of an experiment with these parts of the load.

        Raises:
            ConfigError: a name is unknown, or a value has the wrong type.
        """
        known = {field.name for field in fields(cls)}
        for name, value in given.items():
            if name not in known:
                raise ConfigError(f"budget {name!r} is unknown; there are: {', '.join(sorted(known))}")
            if name == "downtime":
                if not isinstance(value, bool):
                    raise ConfigError(f"budget downtime is {value!r}, must be true or false")
            elif value is None:
                continue
            elif isinstance(value, bool) or not isinstance(value, int | float) or not value >= 0:  # also refuses NaN
                raise ConfigError(f"budget {name} is {value!r}, must be a number >= 0, or null to ignore it")
        base = cls()
        if given.get("downtime"):
            base = cls(
                write_gap_s=None, operations_failed=None, operations_unknown=None, leases_failed=None, api_failed=None
            )
        elif "urls" in workload and not any(name.startswith("urls_") for name in given):
            base = cls(urls_downtime_s=0.0)
        return replace(base, **given)


def with_slack(given: Mapping[str, Any], times: float) -> dict[str, Any]:
    """Return the settings of an experiment with all time limits multiplied by ``times``. Counts are unchanged."""
    base = asdict(TrialBudgets.of(given))
    longer = {name: times * value for name, value in base.items() if name.endswith("_s") and value is not None}
    return {**given, **longer}


#: Budgets for old histories, which do not contain the budgets of their experiments. They are several times the normal
#: values, so that a busy machine does not fail a run, but well below an outage.
_OLD: Final[Mapping[str, TrialBudgets]] = {
    "leader-kill": TrialBudgets(),
    "node-kill": TrialBudgets(replaced_s=10.0),
    "scaling": TrialBudgets(),
    "store-leader-kill": TrialBudgets(write_gap_s=5.0, operations_failed=None),
    "disaster": TrialBudgets(write_gap_s=15.0),
}


def budgets_of_old(experiment: str) -> TrialBudgets:
    """Return the budgets of a trial whose ``begin`` mark contains none."""
    return _OLD.get(experiment, TrialBudgets())
