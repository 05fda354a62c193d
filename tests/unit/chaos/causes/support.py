"""Writes small histories of an application's run. Times are seconds since the fault of the current trial."""

from __future__ import annotations

from dataclasses import asdict, replace
from typing import Any

from chaos.causes import AppResult, explain
from chaos.history import Header, History, Mark, ObjectSeen, Op
from chaos.judge.objects import RecordedBudget, RecordedPod, RecordedService, RecordedWorkload
from chaos.judge.verdict import judge_history

URL = "http://shop.example/"
REFUSED, CLOSED, TIMEOUT = "Connection refused", "the connection closed before an answer", "no answer within 2 s"
WEB = "shop/deployment/web"
CHECK = "the check failed: 3 orders are missing"
NO_CPU = "0/3 nodes are available: 1 node(s) were unschedulable, 2 Insufficient cpu."


def refusal(reason: str, nodes: int = 2) -> str:
    """Return the scheduler's message if one node is drained, and the others have this reason."""
    return f"0/3 nodes are available: 1 node(s) were unschedulable, {nodes} node(s) {reason}."


class Run:
    """A run in which each trial lasts from -2 s to 20 s, and its fault is undone at 15 s."""

    def __init__(self) -> None:
        self.history = History(Header("run", "/chaos/", "2026-01-01T00:00:00+00:00", []))
        self._zero_s = 10.0
        self._trial = ""
        self._pods: dict[str, RecordedPod] = {}

    def _ns(self, at_s: float) -> int:
        return round((self._zero_s + at_s) * 1e9)

    def _seen(self, at_s: float, kind: str, name: str, facts: Any) -> None:
        self.history.objects.append(ObjectSeen(self._ns(at_s), kind, "shop", name, name, asdict(facts)))

    def workload(self, name: str, *nodes: str, kind: str = "Deployment", service: bool = True, **facts: Any) -> Run:
        """Add a workload with the Ready pods NAME-0, NAME-1 and so on, one for each of the nodes."""
        given = RecordedWorkload(len(nodes), (f"app={name}",), "RollingUpdate", "25%", container="main", port=8080)
        self._seen(-5, kind, name, replace(given, **{"surges": kind == "Deployment", **facts}))
        if service:
            self._seen(-5, "Service", name, RecordedService((f"app={name}",)))
        for n, node in enumerate(nodes):
            workload = f"shop/{kind.removeprefix('Bare').lower()}/{name}"
            self.pod(-5, f"{name}-{n}", workload=workload, node=node, ready=True)
        return self

    def budget(self, name: str, rule: str, expected: int, required: int) -> Run:
        self._seen(-5, "PodDisruptionBudget", name, RecordedBudget(rule, expected, expected, required))
        return self

    def pod(self, at_s: float, name: str, **changes: Any) -> Run:
        """Change a pod. A new pod belongs to the workload of the pod NAME-0."""
        first = self._pods.get(f"{name.rpartition('-')[0]}-0", RecordedPod())
        self._pods[name] = replace(self._pods.get(name, RecordedPod(first.workload)), **changes)
        self._seen(at_s, "Pod", name, self._pods[name])
        return self

    def end(self, name: str, deleted_s: float, ended_s: float, exit_code: int = 0) -> Run:
        """Delete a pod."""
        self.pod(deleted_s, name, deleting=True).pod(ended_s, name, ready=False, ended=True, exit_code=exit_code)
        self.history.objects.append(ObjectSeen(self._ns(ended_s + 0.1), "Pod", "shop", name, name, gone=True))
        return self

    def trial(self, fault: str, subject: str, victim: str = "") -> Run:
        """Begin a trial in which all requests succeed."""
        self._zero_s += 30 * bool(self._trial)
        self._trial = f"{fault} {subject}"
        limit = {"urls_failing_s": 2.0, "urls_failed": None} if fault in ("kill", "unplug") else {"urls_failed": 0}
        budgets = {"downtime": True, "pods_restarted": None} | ({"urls_failed": None} if fault == "restore" else limit)
        self.mark(-2, "begin", app={"fault": fault, "subject": subject}, workload=["urls", "objects"], budgets=budgets)
        self.mark(0, "fault", id=1, fault=fault, victims=[f"pod/{victim}" if victim else subject], says=self._trial)
        self.mark(15, "healed", id=1).mark(18, "recovered").mark(20, "observed")
        for tenth in range(-19, 199, 2):
            self._request(tenth / 10, 0.01, "")
        return self

    def mark(self, at_s: float, name: str, **detail: Any) -> Run:
        self.history.marks.append(Mark(self._trial, 1, name, self._ns(at_s), detail))
        return self

    def fail(self, from_s: float, until_s: float, error: str = REFUSED) -> Run:
        """Let all requests fail that begin in a period."""
        took_ns = 2 * 10**9 if error == TIMEOUT else 10**7
        self.history.ops = [
            replace(op, outcome="fail", error=error, return_ns=op.call_ns + took_ns)
            if self._ns(from_s) <= op.call_ns <= self._ns(until_s)
            else op
            for op in self.history.ops
        ]
        return self

    def drop(self, at_s: float) -> Run:
        """Let a slow request break at this moment."""
        self._request(at_s - 1.8, 1.8, CLOSED, "url-slow")
        return self

    def _request(self, at_s: float, took_s: float, error: str, part: str = "url-new") -> None:
        n, call_ns, return_ns = len(self.history.ops), self._ns(at_s), self._ns(at_s + took_s)
        outcome: Any = "fail" if error else "ok"
        self.history.ops.append(Op(n, f"p{n}", "http", "", URL, call_ns, return_ns, outcome, error=error, part=part))

    def finished(self) -> History:
        ended = Mark("run", 1, "run-ended", self._ns(21))
        return replace(self.history, marks=[*sorted(self.history.marks, key=lambda mark: mark.at_ns), ended])

    def result(self) -> AppResult:
        history = self.finished()
        return explain(judge_history(history), history)

    def causes(self) -> list[tuple[str, str]]:
        """Return the id and the object's name of each cause of the last trial."""
        return [(cause.id, cause.subject.rpartition("/")[2]) for cause in self.result().trials[-1].causes]

    def change(self) -> str:
        """Return the change for the only cause of the last trial."""
        (cause,) = self.result().trials[-1].causes
        return cause.change


def rollout(**facts: Any) -> Run:
    """A rollout in which the new pods are Ready after 1 s and 2 s, and each old pod ends 1.5 s later."""
    code = facts.pop("exit_code", 0)
    run = Run().workload("web", "m1", "m2", **facts).trial("rollout", WEB)
    run.pod(1, "web-2", node="m3", ready=True).end("web-0", 1, 2.5, code)
    return run.pod(2, "web-3", node="m1", ready=True).end("web-1", 2, 3.5, code)


def drained(message: str, *nodes: str, **facts: Any) -> Run:
    run = Run().workload("web", *nodes, **facts).trial("drain", "m1").end("web-0", 0.1, 1)
    return run.pod(0.2, "web-9", unschedulable=message)
