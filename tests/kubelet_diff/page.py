"""The part of docs/reference/api-agreement.md about the node agent."""

from __future__ import annotations

from controlplane.pb.k8s.core_v1_pb2 import Container, PodSpec, Volume
from tests.controller_diff.options import unset_fields
from tests.kubelet_diff.histories import generate
from tests.kubelet_diff.pods import spec_of
from tests.manual.markdown import table
from tools.bench.go_programs import KUBERNETES_RELEASE

_HEAD = f"""## The node agent

`make kubelet-diff` plays generated pods on a kubelet {KUBERNETES_RELEASE} with containerd, and on an agent with each
runtime. Steps end or hang a container, fail a probe, exceed a limit, change a ConfigMap, Secret or image, resize, evict
and delete. They also stop `qd-keeper`, debug as another user, and look for the volumes of a terminated pod.
After each step, it compares what the containers see, the order of their starts, hooks and signals, the
pod's status, and its endpoints. It ignores Events, times and the wording of messages. Both sides have races, so an
agent agrees if it does so in one of three plays. [Runtimes](runtimes.md#differences-that-we-keep) lists what remains.
The last run of 1,000 new seeds found five unknown differences, so expect more.
Two idle cores play about 20 histories a minute, or 10 with `FAULTS=restarts`. Beside other work,
starved containers fail their probes, and so cause false reports.

`FAULTS=restarts` kills and stops the agents meanwhile, and `FAULTS=upgrade` upgrades them from the last release. In no
play may a container then be stopped or turn unready without a cause, an init container run again, or a request to a
Service fail. In an upgrade only these rules judge, because a pod keeps what the earlier release has given it. Exit
codes must also be right in every play.

No history varies these fields, except that steps set `activeDeadlineSeconds` and `ephemeralContainers`:"""


def blocks():
    yield _HEAD
    specs = [spec_of(generate(seed)) for seed in range(1_000)]
    containers = [one for spec in specs for one in spec["containers"] + spec.get("initContainers", [])]
    values = {PodSpec: specs, Container: containers, Volume: [one for spec in specs for one in spec["volumes"]]}
    rows = []
    for schema, some in values.items():
        fields = (one for one in unset_fields(schema.DESCRIPTOR, some) if not one.startswith("initContainers."))
        rows.append((schema.__name__, ", ".join(f"`{one}`" for one in sorted(fields))))
    yield table(("message", "fields"), rows)
