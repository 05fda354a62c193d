"""The page about metrics, from the declarations in the source code.

The sources are parsed and not run, because many collectors exist only in a running replica. A declaration is a call or
a tuple that starts with a metric's name and also has its help text.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from tests.manual.markdown import code, prose, table
from tests.tidy.sources import ROOT, modules

#: The sections of the page, with the prefixes of their metrics.
SECTIONS = {
    "Quarterdeck": ("quarterdeck_",),
    "Store and Raft, as in etcd": ("etcd_", "grpc_server_"),
    "API, as in kube-apiserver": ("apiserver_", "kubernetes_"),
    "Controllers and scheduler": ("scheduler_", "workqueue_", "node_collector_", "leader_election_", "rest_client_"),
    "Objects, as in kube-state-metrics": ("kube_",),
    "Agents, as in kubelet and kube-proxy": (
        "kubelet_",
        "kubeproxy_",
        "prober_",
        "storage_operation_",
        "volume_manager_",
    ),
    "Containers, as in cAdvisor": ("container_", "machine_"),
}
_PATHS = (
    ("`/metrics/cadvisor`", "the metrics below", "open", "`nodes/metrics`"),
    ("`/metrics/resource`", "processor time and memory, for metrics-server", "open", "`nodes/metrics`"),
    ("`/metrics/probes`", "`prober_probe_total`, as in `/metrics`", "open", "`nodes/metrics`"),
    ("`/stats/summary`", "JSON, with volumes and logs; takes `only_cpu_and_memory=true`", "no", "`nodes/stats`"),
    ("`/pods`, `/runningpods`", "the node's pods, as a PodList", "no", "`nodes/pods` or `nodes/proxy`"),
    ("`/logs/pods/`", "the files in `/var/log/pods`, but no other logs of the machine", "no", "`nodes/log`"),
    ("`/healthz`", "`ok`", "open", "`nodes/healthz` or `nodes/proxy`"),
)
_FIGURES = (
    ("processor time, working set, RSS, swap", "all containers"),
    ("page cache, `container_memory_usage_bytes`", "containers with a control group for memory"),
    ("throttling, CPU quota", "containers whose CPU limit a control group enforces"),
    ("reads, writes and their bytes by `device`", "containers whose control group counts them, usually with CRI"),
    ("bytes read and written, without `device`", "other containers, if the agent may inspect their processes"),
    ("network", "pods with a routed network or `--runtime cri`; not if a helper process relays their connections"),
)
#: The paragraphs between the title of a section and its table.
_INTRODUCTIONS = {
    "Agents, as in kubelet and kube-proxy": """
`kubelet_volume_stats_*` exist while a pod uses the claim. Nothing enforces the size that a claim requests, so capacity
and free space are those of its file system. The used bytes and inodes are those of the claim's own files. They are
those of the whole file system for NFS and other mount points, for more than a million files, and for files that the
agent may not read.

Agents lack the kubelet's `*_renew_errors`, because they do not renew their certificates themselves. They lack
`kubeproxy_network_programming_duration_seconds`, because EndpointSlices do not record the time of their cause.
""",
    "Containers, as in cAdvisor": f"""
Agents serve the usage of containers at the kubelet's paths:

{table(("path", "content", "HTTP port", "permission at the HTTPS port"), _PATHS)}

With the permission `nodes/proxy`, these paths and `metrics` also work through the API:
`kubectl get --raw /api/v1/nodes/NAME/proxy/stats/summary`. A cluster without TLS has only open paths. The API waits
8 s for an agent, and 2 s for a node that has stopped sending heartbeats.

An agent measures only when it is asked, and scrapes within 1 to 5 s share a result. It counts files in the background,
at most every 10 s, and less often if there are many. A scrape waits 0.5 s for that, and then gets the previous count.
The series of a volume disappear when its server has not answered for 30 s. If the disk of the agent's state does not
answer within 4 s, `/metrics` lacks all volumes. A pod has series for at most 8 network interfaces.

A figure that cannot be measured is absent:

{table(("figures", "exist for"), _FIGURES)}

The working set includes the active page cache only with a control group for memory, and in `kubectl top` never.

The machine has `id="/"`, and the network of a pod has no `container`. Unlike in a kubelet, there are no series for
pause containers, system services or the sum of a pod, `id` is not the path of a control group, and samples have no
timestamps.
""",
}
_TYPE = re.compile(r"(Counter|Gauge|Histogram|Unknown)(?:MetricFamily)?")
_MENTIONS_METRICS = re.compile(r"prometheus_client")


@dataclass(frozen=True)
class Declaration:
    name: str
    type: str
    labels: tuple[str, ...]
    help: str


def declarations() -> list[Declaration]:
    """Return the metrics of replicas and agents, sorted by name."""
    found = {}
    for module in modules("controlplane", "node"):
        source = (ROOT / module).read_text()
        if _MENTIONS_METRICS.search(source):
            found |= {one.name: one for one in declared_in(source)}
    return [found[name] for name in sorted(found)]


def declared_in(source: str) -> Iterator[Declaration]:
    tree = ast.parse(source)
    constants = {}
    for statement in tree.body:
        if isinstance(statement, ast.AnnAssign) and statement.value is not None:
            constants[ast.unparse(statement.target)] = statement.value
        elif isinstance(statement, ast.Assign):
            constants[ast.unparse(statement.targets[0])] = statement.value
    in_loops = {  # for name, text, value in (...): yield GaugeMetricFamily(name, text, ...)
        row: metric_type
        for loop in ast.walk(tree)
        if isinstance(loop, ast.For) and isinstance(loop.iter, ast.Tuple)
        for metric_type in filter(None, map(_type_of, ast.walk(loop)))
        for row in loop.iter.elts
    }
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and (metric_type := _type_of(node)) and len(node.args) > 1:
            name, text, *others = (_strings(argument, constants) for argument in node.args)
            others += [_strings(one.value, constants) for one in node.keywords if one.arg in ("labels", "labelnames")]
            if name and text:
                yield _declaration(name[0], metric_type, others[0] if others else [], text[0])
        elif _is_row(node) and len(words := _strings(node, constants)) > 1:
            is_metric = any(words[0].startswith(prefixes) for prefixes in SECTIONS.values())
            if is_metric and words[-1].endswith("."):
                yield _declaration(words[0], in_loops.get(node, "gauge"), words[1:-1], words[-1])


def _declaration(name: str, metric_type: str, labels: list[str], text: str) -> Declaration:
    suffix = "_total" if metric_type == "counter" and not name.endswith("_total") else ""
    return Declaration(name + suffix, "untyped" if metric_type == "unknown" else metric_type, tuple(labels), text)


def _is_row(node: ast.AST) -> bool:
    return isinstance(node, ast.Tuple) and not any(isinstance(item, ast.Tuple) for item in node.elts)


def _type_of(node: ast.AST) -> str:
    found = _TYPE.fullmatch(ast.unparse(node.func)) if isinstance(node, ast.Call) else None
    return found[1].lower() if found else ""


def _strings(node: ast.AST, constants: Mapping[str, ast.expr]) -> list[str]:
    """Return the strings of an expression that consists of literals and the module's constants. Other parts are left
    out."""
    match node:
        case ast.Constant(value=str(text)):
            return [text]
        case ast.Name(id=name) if name in constants:
            return _strings(constants[name], constants)
        case ast.Starred(value=value) | ast.FormattedValue(value=value):
            return _strings(value, constants)
        case ast.List(elts=items) | ast.Tuple(elts=items):
            return [text for item in items for text in _strings(item, constants)]
        case ast.JoinedStr(values=values):
            parts = [_strings(value, constants) for value in values]
            return ["".join(part[0] for part in parts)] if all(parts) else []
    return []


def page() -> Iterator[str]:
    yield "# Metrics"
    yield (
        "Control-plane replicas and agents serve `/metrics` on their [HTTP ports](ports.md). A replica includes the "
        "metrics of its manager. Every process also has Prometheus' `process_*` metrics, and `*_healthcheck` for its "
        "health checks. [Monitoring](../operating/monitoring.md) explains scraping and alerts."
    )
    metrics = declarations()
    for title, prefixes in SECTIONS.items():
        yield f"## {title}"
        yield from filter(None, _INTRODUCTIONS.get(title, "").strip().split("\n\n"))
        rows = ((code(m.name), m.type, code(*m.labels), prose(m.help)) for m in metrics if m.name.startswith(prefixes))
        yield table(("metric", "type", "labels", "meaning"), rows)
