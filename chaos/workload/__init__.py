"""The parts of the load, one module for each. They send requests to the cluster at a given rate and record the results.

The record is complete: the time of an operation includes its retries, and failed operations are recorded as failed.

Start with ``load``, which runs all parts. ``pace`` decides when a client acts.

- The key-value API: ``fresh``, ``shared``, ``watchers``, ``leases``.
- Pods: ``deploy``, ``stateful``, ``stateful_pod``.
- Test machines: ``application`` runs on them, and ``paths`` and ``fleet`` have its users.
- A user's application: ``urls`` has its users, and ``url_client`` and ``grpc_health`` send their requests.
  ``url_pods`` requests new pods directly.
- The autoscaled application: ``demand`` has its users, ``demand_app`` its manifests, and ``demand_pod`` its program.
- ``objects`` records the state of an application, from which ``chaos.causes`` explains failures. ``stores``
  recognizes programs that keep data.
- ``bystanders`` are programs that must not notice an overload.
"""

from chaos.workload.fresh import (
    AcknowledgedKeys,
    KeyValue,
    KeyWatcher,
    Reader,
    ServiceClient,
    Writer,
    fetch,
    read_prefix,
)
from chaos.workload.pace import Pace, Process

__all__ = [
    "AcknowledgedKeys",
    "KeyValue",
    "KeyWatcher",
    "Pace",
    "Process",
    "Reader",
    "ServiceClient",
    "Writer",
    "fetch",
    "read_prefix",
]
