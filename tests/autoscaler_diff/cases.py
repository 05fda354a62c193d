"""Autoscalers with their targets, pods and scripted metrics: written ones for each rule, and seeded random ones.

The two controllers do not decide at the same moments. So no outcome may depend on time: a script advances with each
request, and every window and period is either shorter than the sync period or longer than the test.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from tests.api_diff.values import Object

#: Steps of a script at which the server answers with an error, or with no items.
FAILS: Final = "fails"
EMPTY: Final = "empty"
LONG_S: Final = 1800
#: The states of pods: the phase, the condition Ready, and how many seconds ago the pod started and Ready changed.
STATES: Final[dict[str, tuple[str, str | None, int, int]]] = {
    "ready": ("Running", "True", 7200, 7100),
    "young": ("Running", "True", 100, 90),
    "just ready": ("Running", "True", 100, 5),
    "starting": ("Running", "False", 100, 100),
    "never ready": ("Running", "False", 7200, 7190),
    "unready early": ("Running", "False", 7200, 7140),
    "unready": ("Running", "False", 7200, 600),
    "older, just ready": ("Running", "True", 900, 5),
    "unknown": ("Running", "Unknown", 100, 90),
    "no condition": ("Running", None, 7200, 0),
    "pending": ("Pending", None, 0, 0),
    "failed": ("Failed", "False", 7200, 600),
    "succeeded": ("Succeeded", "False", 7200, 600),
    "deleted": ("Running", "True", 7200, 7100),
}


def _container(name: str, cpu: str = "", memory: str = "", **more: Any) -> Object:
    requests = {resource: amount for resource, amount in (("cpu", cpu), ("memory", memory)) if amount}
    return {"name": name, "image": "host", "resources": {"requests": requests}, **more}


_MAIN: Final = _container("main", "100m", "100Mi")
POD_SPECS: Final[dict[str, Object]] = {
    "plain": {"containers": [_MAIN]},
    "two containers": {"containers": [_MAIN, _container("side", "33m", "50M")]},
    "sidecar": {"containers": [_MAIN], "initContainers": [_container("side", "50m", "64Mi", restartPolicy="Always")]},
    "init container": {"containers": [_MAIN], "initContainers": [_container("first", "900m")]},
    "no request": {"containers": [_MAIN, _container("side")]},
    "zero request": {"containers": [_container("main", "0", "0")]},
    "pod level": {"containers": [_MAIN, _container("side")], "resources": {"requests": {"cpu": "250m"}}},
    "only pod level": {"containers": [_container("main")], "resources": {"requests": {"cpu": "200m"}}},
}


@dataclass
class Case:
    """One Deployment with its autoscalers.

    Attributes:
        metrics: each metric with its script. A step is a value, a list with a value or None for each pod or series,
            FAILS or EMPTY. The last step repeats. A value is a CPU usage in millicores and a memory usage in MiB. All
            resource metrics of a case use the script of the first.
        pods: their states; by default as many ready pods as ``replicas``.
        spec: more fields of the autoscaler's spec.
        autoscalers: how many equal autoscalers the Deployment has.
    """

    title: str
    metrics: list[tuple[Object, list[Any]]]
    replicas: int = 4
    pods: list[str] | None = None
    pod_spec: str = "plain"
    status_replicas: int | None = None
    spec: Object = field(default_factory=dict)
    autoscalers: int = 1

    @property
    def states(self) -> list[str]:
        return ["ready"] * self.replicas if self.pods is None else self.pods


def _target(amount: int | str, kind: str = "AverageValue") -> Object:
    if isinstance(amount, int):
        return {"type": "Utilization", "averageUtilization": amount}
    return {"type": kind, "value" if kind == "Value" else "averageValue": amount}


def resource(amount: int | str = 50, name: str = "cpu", container: str = "") -> Object:
    source = {"name": name, "target": _target(amount)}
    if container:
        return {"type": "ContainerResource", "containerResource": {**source, "container": container}}
    return {"type": "Resource", "resource": source}


def custom(kind: str, amount: str = "50", target: str = "AverageValue", selector: Object | None = None) -> Object:
    """A metric of the type Pods, Object or External. It gets its name when it is created."""
    source: Object = {"metric": {} if selector is None else {"selector": selector}, "target": _target(amount, target)}
    if kind == "Object":
        source["describedObject"] = {"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "name": "front"}
    return {"type": kind, kind.lower(): source}


def rules(window_s: int | None, *policies: tuple[str, int, int], **more: str) -> Object:
    listed = [{"type": kind, "value": value, "periodSeconds": period_s} for kind, value, period_s in policies]
    window = {} if window_s is None else {"stabilizationWindowSeconds": window_s}
    return {**window, "policies": listed or [{"type": "Pods", "value": 1000, "periodSeconds": LONG_S}], **more}


def behavior(up: Object | None = None, down: Object | None = None, **spec: Any) -> Object:
    return {"behavior": {"scaleUp": up or rules(0), "scaleDown": down or rules(0)}, **spec}


_SELECTOR: Final = {
    "matchLabels": {"a": "b"},
    "matchExpressions": [{"key": "c", "operator": "In", "values": ["d", "e"]}],
}
_SHARED: Final = [(kind, target) for kind in ("Object", "External") for target in ("Value", "AverageValue")]


def written_cases() -> Iterator[Case]:
    cpu, free, queue = resource(), behavior(), custom("External")
    for state in STATES:
        for metric in (cpu, custom("Pods")):
            pods = ["ready", "ready", state]
            script = [[20, 20, 400], [90, 90, 1], [20, 20, None], [90, 90, None]]
            yield Case(f"a pod is {state}, {metric['type']}", [(metric, script)], 3, pods, spec=free)
    for name in POD_SPECS:
        for metric in (cpu, resource(50, "memory"), resource(50, container="side")):
            yield Case(f"pods with {name}", [(metric, [120, 10])], 2, pod_spec=name, spec=free)
    for kind, target in _SHARED:
        metric = custom(kind, target=target, selector=_SELECTOR)
        yield Case(f"{kind} {target}", [(metric, [100, FAILS, EMPTY, [70, 333]])], 3, spec=free)
        yield Case(f"{kind} {target} during a rollout", [(metric, [250, 52])], 3, status_replicas=5, spec=free)
        yield Case(f"{kind} {target} without pods", [(metric, [50, 200])], 2, [], spec=free)
        yield Case(f"{kind} {target} to zero and back", [(metric, [0, 0, 120])], 2, spec=behavior(minReplicas=0))
    yield Case("the tolerance", [(cpu, [55, 45, 56, 44])], 10, spec=free)
    tolerant = behavior(rules(0, tolerance="0.3"), rules(0, tolerance="0"))
    yield Case("a tolerance for each direction", [(cpu, [65, 66, 50, 44])], 10, spec=tolerant)
    yield Case("no behavior, one pod", [(queue, [1500])], 1)
    yield Case("no behavior, a short peak", [(queue, [1500, 10])], 3)
    yield Case("the maximum", [(queue, [1500])], 3, spec={"maxReplicas": 6})
    yield Case("the minimum", [(cpu, [1])], spec=behavior(minReplicas=2))
    yield Case("above the maximum", [(cpu, [50])], 5, spec={"maxReplicas": 3})
    yield Case("below the minimum", [(cpu, [50])], 1, spec={"minReplicas": 3})
    yield Case("switched off", [(cpu, [50])], 0)
    yield Case("no pods", [(cpu, [50]), (custom("Pods"), [50])], 2, [])
    yield Case("only starting pods", [(cpu, [50])], 2, ["starting", "pending"])
    yield Case("the metrics server fails", [(cpu, [100, FAILS, EMPTY, 20])], spec=free)
    yield Case("the first metric fails", [(queue, [FAILS]), (cpu, [100, 10, 200])], spec=free)
    yield Case("the last metric fails", [(cpu, [100, 10]), (custom("Pods"), [50, FAILS, EMPTY])], spec=free)
    yield Case("two metrics want nothing", [(queue, [0]), (cpu, [0])], spec=free)
    yield Case("a resource that nobody measures", [(resource("1Gi", "ephemeral-storage"), [1])])
    yield Case("a container that does not exist", [(resource(50, container="other"), [100])])
    yield Case("memory in binary units", [(resource("64Mi", "memory"), [128, [1, 2, 2, 2], 1024])], spec=free)
    yield Case("fractions", [(custom("Pods", "1500m"), [[1.0004, 2, 3, 3], 0.0001])], spec=free)
    yield Case("negative values", [(custom("Pods"), [[-1, -2, -2, 0.002]]), (custom("Object"), [-7, 400])], spec=free)
    yield Case("a target above 100%", [(resource(300), [[100, None, None, 100]])], spec=free)
    yield Case(
        "a value for a pod that is gone", [(custom("Pods"), [[100, 100, 400]]), (cpu, [[9, 9, 9]])], 2, spec=free
    )
    percent = behavior(rules(0, ("Percent", 10, LONG_S)), maxReplicas=99)
    yield Case("10% of 50 pods", [(queue, [9000])], 50, [], status_replicas=50, spec=percent)
    up_and_down = behavior(rules(0, ("Pods", 2, 1)), rules(0, ("Pods", 1, LONG_S)))
    yield Case("policies with different periods", [(queue, [900, 900, 900, 1])], spec=up_and_down)
    yield Case("a window for scaling up", [(cpu, [100, 25, 100])], spec=behavior(rules(LONG_S)))
    yield Case("the default window", [(cpu, [100, 25])], spec=behavior(down=rules(None)))
    yield Case("two autoscalers", [(cpu, [50])], autoscalers=2)
    for version, kind, name in (("apps/v1", "Deployment", "absent"), ("example.com/v1", "Absent", "absent")):
        reference = {"apiVersion": version, "kind": kind, "name": name}
        yield Case(f"no such {kind}", [(cpu, [50])], 0, spec={"scaleTargetRef": reference})


def random_case(seed: int) -> Case:
    rand = random.Random(seed)
    replicas = rand.randint(1, 6)
    count = max(0, replicas + rand.choice((0, 0, 0, -1, 1)))
    pods = [rand.choice(list(STATES)) if rand.random() < 0.3 else "ready" for _ in range(count)]

    def step(of_pods: bool) -> Any:
        if rand.random() < 0.1:
            return rand.choice((FAILS, EMPTY))
        level = rand.choice((5, 30, 50, 60, 100, 400))
        values = [round(level * rand.uniform(0.7, 1.3), rand.choice((0, 4))) for _ in range(count if of_pods else 1)]
        return [None if of_pods and rand.random() < 0.15 else value for value in values]

    def metric() -> tuple[Object, list[Any]]:
        name, container = rand.choice(("cpu", "cpu", "memory")), rand.choice(("", "", "main", "side"))
        kind, target = rand.choice(_SHARED)
        chosen = rand.choice((
            resource(rand.choice((30, 50, 80, 150)), name, container),
            resource(rand.choice((30, 50, 80, 150))),
            resource("50m" if name == "cpu" else "50Mi", name, container),
            custom("Pods", selector=rand.choice((None, _SELECTOR))),
            custom(kind, "50" if target == "Value" else "20", target, rand.choice((None, {}, _SELECTOR))),
        ))  # fmt: skip
        return chosen, [step(chosen["type"] not in ("Object", "External")) for _ in range(4)]

    def direction() -> Object:
        policies = [
            (kind, rand.choice(values), rand.choice((1, LONG_S)))
            for kind, values in rand.sample((("Pods", (1, 2, 5)), ("Percent", (20, 50, 100))), rand.randint(0, 2))
        ]
        more = {"selectPolicy": rand.choice(("Max", "Max", "Min", "Min", "Disabled"))}
        if rand.random() < 0.3:
            more["tolerance"] = rand.choice(("0", "0.05", "0.5"))
        return rules(rand.choice((0, 0, 0, None, LONG_S)), *policies, **more)

    spec = {"minReplicas": rand.randint(1, replicas), "maxReplicas": replicas + rand.randint(0, 6)}
    return Case(
        f"seed {seed}",
        [metric() for _ in range(rand.choice((1, 1, 2, 3)))],
        replicas,
        pods,
        rand.choice(("plain", *POD_SPECS)),
        max(1, count),
        behavior(direction(), direction(), **spec) if rand.random() < 0.7 else spec,
    )
