"""Turns a seed into an application with one defect, or into its correct twin, which gets the same trial.

A correct pod has a readiness probe, and serves for five seconds after its deletion. A server's path ``/data`` calls
the URL ``BACKEND`` up to ``ATTEMPTS`` times, each for ``TIMEOUT_S``. Without ``RECONNECTS``, one failure is final.
"""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Any

from tests.calibration.images import SERVERS

#: Each defect has the id of the cause that the command must name, and the faults that are certain to expose it.
DEFECTS = {
    "single-replica": ("kill",),
    "one-node": ("drain", "unplug"),
    "no-readiness-probe": ("rollout",),
    "early-readiness-probe": ("rollout",),
    "dropped-at-sigterm": ("rollout",),
    "short-grace-period": ("rollout",),
    "recreate": ("rollout",),
    "max-unavailable": ("rollout",),
    "blocking-budget": ("drain",),
    "no-room": ("drain", "unplug"),
    "no-timeout": ("dependency",),
    "liveness-needs-dependency": ("dependency",),
    "retry-storm": ("dependency",),
    "no-recovery": ("dependency",),
}
_MACHINES_SHARE = 0.1
_CALLERS = ("gevent", "node", "go")
_LINGER_S = 5
#: The seconds before a server listens. With ``max-unavailable``, they must outlast the old pods.
_START_S = {
    "no-readiness-probe": 6,
    "early-readiness-probe": 6,
    "max-unavailable": 9,
    "single-replica": 2,
    "recreate": 1,
}


@dataclass(frozen=True)
class Case:
    """One run. ``has_hook``: a preStop hook delays the end of a pod, and not the container's entrypoint."""

    seed: int
    server: str
    defect: str
    is_planted: bool
    fault: str
    on_machines: bool
    has_hook: bool

    @property
    def is_busy(self) -> bool:
        return self.seed % 2 == 1

    @property
    def node(self) -> str:
        return f"{'m' if self.on_machines else 'node-'}{1 + self.seed % 3}"

    def options(self) -> list[str]:
        """Return the options of ``qd chaos app``."""
        subject = {"drain": self.node, "unplug": self.node, "dependency": "web:db"}.get(self.fault, "web")
        options = [f"--only={self.fault}:{subject}", f"--seed={self.seed}"]
        options += ["--url=http://web:8080/data"] * (self.fault == "dependency")
        return options + ["--no-machines"] * (not self.on_machines)


def case_of(seed: int) -> Case:
    """Draw a case. The defects take turns, each with a quiet and a busy run. Two seeds in five are correct."""
    rand, defect = random.Random(seed), list(DEFECTS)[seed // 2 % len(DEFECTS)]
    fault = rand.choice(DEFECTS[defect])
    servers = list(_CALLERS if fault == "dependency" else SERVERS)
    if defect in ("dropped-at-sigterm", "short-grace-period"):
        servers.remove("gunicorn")  # its only worker has no request left when SIGTERM comes, so nothing is lost
    on_machines = rand.random() < _MACHINES_SHARE and fault != "dependency"
    is_planted = seed % 5 >= 2
    return Case(seed, rand.choice(servers), defect, is_planted, fault, on_machines, has_hook=rand.random() < 0.5)


def manifests_of(case: Case) -> list[dict[str, Any]]:
    """Return the objects of the application."""
    web, service = _workload(case, "web", 3 if case.fault in ("drain", "unplug") else 2)
    budget = _object("policy/v1", "PodDisruptionBudget", "web", selector=web["spec"]["selector"], maxUnavailable=1)
    settings = {"BACKEND": "http://db:8080/", "ATTEMPTS": 1, "TIMEOUT_S": 2, "RECONNECTS": 1}
    pod = web["spec"]["template"]["spec"]
    container = pod["containers"][0]
    liveness = {"httpGet": {"path": "/", "port": 8080}, "periodSeconds": 2, "timeoutSeconds": 2}
    match case.defect if case.is_planted else None:
        case "single-replica":
            web["spec"]["replicas"] = 1
        case "one-node":
            pod["nodeSelector"] = {"kubernetes.io/hostname": case.node}
        case "no-readiness-probe":
            del container["readinessProbe"]
        case "early-readiness-probe":
            container["readinessProbe"] = {"exec": {"command": ["true"]}, "periodSeconds": 2}
        case "dropped-at-sigterm":
            container.update(lifecycle={}, command=_command(case, "exit"))
        case "short-grace-period":
            container.update(lifecycle={}, command=_command(case, f"sleep {_LINGER_S}; exit"))
            # With 1 s, SIGKILL comes 1.5 s after the deletion. No request to gevent is certain to last longer.
            pod["terminationGracePeriodSeconds"] = 0 if case.server == "gevent" else 1
        case "recreate":
            web["spec"]["strategy"] = {"type": "Recreate"}
        case "max-unavailable":
            web["spec"]["strategy"] = {"rollingUpdate": {"maxUnavailable": "100%"}}
        case "blocking-budget":
            budget["spec"]["maxUnavailable"] = 0
        case "no-room":
            container["resources"] = {"requests": {"memory": "2100Mi"}}
        case "no-timeout":
            settings["TIMEOUT_S"] = 86_400
        case "liveness-needs-dependency":
            liveness["httpGet"] = {"path": "/data", "port": 8080}
        case "retry-storm":
            settings["ATTEMPTS"] = 15
        case "no-recovery":
            settings["RECONNECTS"] = 0
    if case.fault != "dependency":
        return [web, service, *[budget] * (case.defect == "blocking-budget")]
    container["env"] = [{"name": name, "value": str(value)} for name, value in settings.items()]
    container.update(livenessProbe=liveness, startupProbe={**container["readinessProbe"], "failureThreshold": 120})
    wait = "until busybox wget -qO- http://db:8080/; do sleep 1; done"
    pod["initContainers"] = [{"name": "wait", "image": container["image"], "command": ["sh", "-c", wait]}]
    return [*_workload(case, "db", 1), web, service]


def _workload(case: Case, name: str, replicas: int) -> list[dict[str, Any]]:
    labels = {"app": name}
    handler = {"grpc": {"port": 8080}} if case.server == "grpc" else {"httpGet": {"path": "/", "port": 8080}}
    container = {
        "name": "main",
        "image": f"localhost/{case.server}:1",
        "command": _command(case, f"sleep {0 if case.has_hook else _LINGER_S}; kill $!; wait; exit"),
        "ports": [{"containerPort": 8080}],
        "readinessProbe": {**handler, "periodSeconds": 1, "timeoutSeconds": 3},
        "lifecycle": {"preStop": {"sleep": {"seconds": _LINGER_S}}} if case.has_hook else {},
    }
    spread = {
        "topologyKey": "kubernetes.io/hostname", "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule",
        "nodeTaintsPolicy": "Honor", "labelSelector": {"matchLabels": labels},
    }  # fmt: skip
    pod = {"metadata": {"labels": labels}, "spec": {"containers": [container], "topologySpreadConstraints": [spread]}}
    port = {"name": "grpc" if case.server == "grpc" else "http", "port": 8080}
    return [
        _object("apps/v1", "Deployment", name, replicas=replicas, selector={"matchLabels": labels}, template=pod),
        _object("v1", "Service", name, selector=labels, ports=[port]),
    ]


def _command(case: Case, at_sigterm: str) -> list[str]:
    """The end of the shell ends the container, and so kills the server."""
    start = f"sleep {_START_S.get(case.defect, 0)}; {SERVERS[case.server].command}"
    return ["sh", "-c", f"trap '{at_sigterm}' TERM; {start} & wait"]


def _object(version: str, kind: str, name: str, **spec: Any) -> dict[str, Any]:
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec}
