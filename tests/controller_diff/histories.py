"""Generates a history from a seed. A step that makes no sense when its turn comes must fail alike on both sides."""

from __future__ import annotations

import random

from tests.controller_diff import placements
from tests.controller_diff.options import BUDGETS, INDEXED_JOBS, MUTABLE, draw_spec
from tests.controller_diff.steps import (
    KUBELETS,
    SLOW_KUBELETS,
    TAINTS,
    TOLERATIONS,
    claim_volume,
    create,
    delete,
    node,
    on_pod,
    patch,
    patch_node,
    pod_spec,
    volume,
)

_POLICIES = ("Background", "Foreground", "Orphan", "Orphan")
_LABELS = {"app": "a"}
_MISHAPS = ("unready", "unready", "ready", "fail", "delete", "evict", "relabel", "force")


def generate(seed):
    return list(family_of(seed)(random.Random(seed)))


def family_of(seed):
    return FAMILIES[seed % len(FAMILIES)]


def _mix(chance, *moves, count=(3, 6)):
    """Yield the steps of random moves. The kubelets work between them, but seldom until a rollout is complete."""
    for _ in range(chance.randint(*count)):
        drawn = chance.choice(moves)()
        yield from drawn if isinstance(drawn, list) else [drawn]
        yield from chance.choice([[], [], [KUBELETS], [KUBELETS], [SLOW_KUBELETS], [KUBELETS] * 2])
    yield from [KUBELETS] * 2


def _change(chance, kind, field=None):
    field = field or chance.choice(list(MUTABLE[kind]))
    return patch(kind, "a", spec={field: chance.choice(MUTABLE[kind][field])})


class _Workload:
    """The moves that Deployments, StatefulSets and DaemonSets share. ``vary`` returns fields for a new pod spec."""

    def __init__(self, chance, kind, vary=dict, **spec):
        self._chance, self._kind, self._vary, self._templates = chance, kind, vary, []
        self._spec = draw_spec(chance, kind) | {"selector": {"matchLabels": _LABELS}} | spec
        self._add_template(chance.choice([*["ready"] * 7, "unready"]))
        self.moves = [self.roll, self.roll, self.roll, self.undo, self.change, self.mishap, self.mishap, self.replace]

    def _add_template(self, image):
        version = len(self._templates) + 1
        container = {"ports": [{"name": "http", "containerPort": 8080 + version // 3}]}
        metadata = {"labels": _LABELS, "annotations": {"version": str(version)}}
        self._templates.append({"metadata": metadata, "spec": pod_spec(image, container, **self._vary())})

    def create(self):
        return create(self._kind, "a", self._spec | {"template": self._chance.choice(self._templates)})

    def roll(self):
        self._add_template(self._chance.choice(["ready", "ready", "ready", "unready", "unready", "pending"]))
        return patch(self._kind, "a", spec={"template": self._templates[-1]})

    def roll_and_scale(self):
        return patch(self._kind, "a", spec=self.roll()["spec"] | self.scale()["spec"])

    def undo(self):
        """Restore an earlier template, as ``kubectl rollout undo`` does."""
        return patch(self._kind, "a", spec={"template": self._chance.choice(self._templates[:-1] or self._templates)})

    def change(self):
        return _change(self._chance, self._kind)

    def scale(self):
        return _change(self._chance, self._kind, "replicas")

    def mishap(self):
        return on_pod(self._chance, *_MISHAPS)

    def replace(self):
        return [delete(self._kind, "a", self._chance.choice(_POLICIES)), KUBELETS, self.create()]


def _taint(chance, nodes=1):
    return patch_node(chance.randint(1, nodes), spec={"taints": chance.choice([*TAINTS, None])})


def deployments(chance):
    made = _Workload(chance, "Deployment", replicas=chance.randint(2, 4))
    yield from (node(1), made.create(), KUBELETS, made.roll(), chance.choice([KUBELETS, SLOW_KUBELETS]))
    yield from _mix(
        chance, *made.moves, made.scale, made.scale, made.scale, made.roll_and_scale, lambda: _taint(chance),
        lambda: [patch("Deployment", "a", spec={"paused": True}), chance.choice([made.roll, made.scale])()],
        lambda: patch("Deployment", "a", spec={"paused": False}),
        lambda: on_pod(chance, "cheap"),
        count=(2, 5),
    )  # fmt: skip
    if chance.random() < 0.3:
        yield patch("Deployment", "a", spec={"progressDeadlineSeconds": 2})
        yield patch("Deployment", "a", spec={"paused": chance.random() < 0.5})


def stateful_sets(chance):
    if chance.random() < 0.3:  # the claims get no volumes, so the pods bypass the scheduler
        spec = {"accessModes": ["ReadWriteOnce"], "storageClassName": "$H", "resources": {"requests": {"storage": "1"}}}
        claims = [{"metadata": {"name": "data"}, "spec": spec}]
        made = _Workload(chance, "StatefulSet", lambda: {"nodeName": "$H-n1"}, volumeClaimTemplates=claims)
    else:
        made = _Workload(chance, "StatefulSet")
    yield from (node(1), made.create(), *[KUBELETS] * chance.randint(2, 4))
    yield from _mix(chance, *made.moves, made.scale, made.scale, lambda: [on_pod(chance, "unready"), made.scale()])


def daemon_sets(chance):
    """Kubernetes updates the nodes in a random order. So one node is special, or else the nodes stay alike."""
    count, is_special = chance.choice([(3, False), (3, False), (1, True), (2, True)])

    def vary():
        selector = {"history": "$H", "disk": chance.choice([None, None, "ssd"])}
        return {"tolerations": chance.choice([None, None, *TOLERATIONS]), "nodeSelector": selector}

    made = _Workload(chance, "DaemonSet", vary if is_special else dict)
    yield from (node(number, disk="ssd") for number in range(1, count + 1))
    yield from (made.create(), KUBELETS)
    of_node = [
        lambda: _taint(chance),
        *[lambda: [_taint(chance), made.roll()]] * 2,
        lambda: patch_node(1, metadata={"labels": {"disk": chance.choice(["ssd", None])}}),
        lambda: patch_node(1, spec={"unschedulable": True}),
    ]
    yield from _mix(chance, *made.moves, *of_node * is_special, lambda: node(4, disk="ssd"))


def _job_template(policy="Never"):
    return {"metadata": {"labels": _LABELS}, "spec": pod_spec(restartPolicy=policy)}


def jobs(chance):
    spec = draw_spec(chance, "Job")
    if chance.random() < 0.5:
        spec |= {"completionMode": "Indexed", "completions": chance.randint(2, 4), **chance.choice(INDEXED_JOBS)}
    if chance.random() < 0.15:
        spec |= {"manualSelector": True, "selector": {"matchLabels": _LABELS}}
    restarts = not spec["podFailurePolicy"] and "backoffLimitPerIndex" not in spec and chance.random() < 0.3
    job = create("Job", "a", spec | {"template": _job_template("OnFailure" if restarts else "Never")})
    yield from (node(1), job, KUBELETS)
    yield from _mix(
        chance, *[lambda: on_pod(chance, "succeed", "succeed", "fail", "restart" if restarts else "fail-2")] * 8,
        *[lambda: on_pod(chance, *_MISHAPS)] * 2,
        *[lambda: patch("Job", "a", spec={"suspend": chance.random() < 0.4})] * 2,
        lambda: _change(chance, "Job"),
        lambda: patch("Job", "a", spec=dict.fromkeys(("completions", "parallelism"), chance.randint(0, 4))),
        count=(4, 8),
    )  # fmt: skip
    ends = [[], [patch("Job", "a", spec={"activeDeadlineSeconds": 1})], [delete("Job", "a", chance.choice(_POLICIES))]]
    yield from (*chance.choice(ends), KUBELETS)


def cron_jobs(chance):
    days_ago = iter(range(30, 0, -1))
    template = {"spec": {"backoffLimit": 0, "template": _job_template()}}
    yield node(1)
    yield create("CronJob", "a", draw_spec(chance, "CronJob") | {"schedule": "0 0 29 2 *", "jobTemplate": template})
    yield {"due": next(days_ago)}
    yield from _mix(
        chance, *[lambda: {"due": next(days_ago)}] * 3, *[lambda: on_pod(chance, "succeed", "fail")] * 3,
        lambda: _change(chance, "CronJob"),
        lambda: patch("CronJob", "a", spec={"suspend": chance.random() < 0.5}),
        lambda: delete("Job", "a-30-days-ago", chance.choice(_POLICIES)),
    )  # fmt: skip


def _application(chance, **spec):
    kind = chance.choice(["Deployment", "StatefulSet"])
    return _Workload(chance, kind, replicas=chance.randint(1, 3), minReadySeconds=None, **spec)


def _bare_pod(chance, name, **more):
    labels = {"app": chance.choice("aab")}
    return create("Pod", name, pod_spec(chance.choice(["ready", "unready"]), **more), metadata={"labels": labels})


def budgets(chance):
    made, kind = _application(chance), "PodDisruptionBudget"
    yield from (node(1), made.create(), create(kind, "a", draw_spec(chance, kind) | chance.choice(BUDGETS)))
    yield from [KUBELETS] * 3
    yield from _mix(
        chance, made.roll, made.scale, made.mishap, made.replace, *[lambda: on_pod(chance, "evict")] * 4,
        lambda: _change(chance, kind),
        lambda: patch(kind, "a", spec=chance.choice(BUDGETS)),
        lambda: _bare_pod(chance, "bare"),
    )  # fmt: skip


def endpoints(chance):
    made = _application(chance)
    yield node(1, **{"topology.kubernetes.io/zone": chance.choice(["east", None])})
    yield from (made.create(), create("Service", "a", draw_spec(chance, "Service")), KUBELETS)
    yield from _mix(
        chance, made.roll, made.scale, made.mishap, made.mishap, *[lambda: _change(chance, "Service")] * 3,
        lambda: _bare_pod(chance, "bare", hostname="bare", subdomain=chance.choice("ab")),
        lambda: patch("Service", "a", metadata={"labels": {"team": chance.choice(["x", None])}}),
        lambda: [delete("Service", "a"), create("Service", "a", draw_spec(chance, "Service"))],
    )  # fmt: skip


def quotas(chance):
    spec, names = draw_spec(chance, "ResourceQuota"), iter(range(99))
    if not spec["scopes"] and not spec["scopeSelector"]:
        more = [{"count/pods": "3"}, {"requests.cpu": "1"}, {"limits.memory": "1Gi"}, {"services": "1"}]
        spec["hard"] = spec["hard"] | chance.choice(more)

    def pod():
        resources = chance.choice([{}, {"requests": {"cpu": "400m"}}, {"limits": {"cpu": "300m", "memory": "600Mi"}}])
        more = chance.choice([{}, {"priorityClassName": "p1"}, {"activeDeadlineSeconds": 1_000_000}])
        return _bare_pod(chance, f"p{next(names)}", container={"resources": resources}, **more)

    made = _application(chance, podManagementPolicy=None)  # parallel pods would race for the quota
    yield from (node(1), *chance.sample([create("ResourceQuota", "a", spec), chance.choice([pod, made.create])()], 2))
    yield from _mix(
        chance, pod, pod, pod, made.scale, *[lambda: on_pod(chance, "succeed", "fail", "delete")] * 2,
        lambda: _change(chance, "ResourceQuota"),
        lambda: create("Service", f"s{next(names)}", {"ports": [{"port": 80}]}),
    )  # fmt: skip


def garbage(chance):
    names = [f"c{number}" for number in range(chance.randint(3, 5))]

    def owners(among):
        chosen = chance.sample(among, min(len(among), chance.choice([1, 1, 2])))
        reference = {"apiVersion": "v1", "kind": "ConfigMap"}
        return [reference | {"name": one, "uid": "", "blockOwnerDeletion": chance.random() < 0.7} for one in chosen]

    def adopt():
        number = chance.randrange(len(names))
        return patch("ConfigMap", names[number], metadata={"ownerReferences": owners([*names[:number], "absent"])})

    for number, name in enumerate(names):
        finalizers = chance.choice([None, None, ["example.com/kept"]])
        yield create("ConfigMap", name, metadata={"ownerReferences": owners(names[:number]), "finalizers": finalizers})
    yield from _mix(
        chance, adopt, *[lambda: delete("ConfigMap", chance.choice(names), chance.choice(_POLICIES[:3]))] * 3,
        lambda: {"release": chance.choice(names)},
    )  # fmt: skip


def claims(chance):
    """Only one claim waits at a time, because it is open which of several gets a volume."""
    kind, sizes = "PersistentVolumeClaim", iter(chance.sample(range(1, 5), 4) + list(range(5, 20)))

    def new_volume():
        modes = chance.choice([["ReadWriteOnce"], ["ReadWriteOnce", "ReadWriteMany"], ["ReadWriteOncePod"]])
        reserved = chance.choice([*[None] * 5, {"namespace": "$H", "name": chance.choice("ab")}])
        return volume(next(sizes), modes, {"labels": {"fast": chance.choice(["yes", "no"])}}, claimRef=reserved)

    def new_claim():
        return create(kind, "a", draw_spec(chance, kind) | {"storageClassName": "$H"})

    mode = chance.choice(["Immediate", "WaitForFirstConsumer"])
    yield create("StorageClass", "$H", provisioner="kubernetes.io/no-provisioner", volumeBindingMode=mode)
    yield from (node(1), new_volume(), *chance.sample([new_volume(), new_claim()], 2))
    yield from _mix(
        chance, new_volume, new_claim, *[lambda: create("Pod", "user", pod_spec(volumes=claim_volume("a")))] * 3,
        lambda: delete(kind, "a"),
        lambda: delete("PersistentVolume", f"$H-v{chance.randint(1, 4)}"),
        lambda: patch("PersistentVolume", f"$H-v{chance.randint(1, 4)}", spec={"claimRef": None}),
        lambda: on_pod(chance, "delete", "succeed"),
        count=(4, 8),
    )  # fmt: skip


FAMILIES = (
    *[deployments, stateful_sets, daemon_sets, jobs, placements.filters, placements.preemption] * 2,
    cron_jobs, budgets, endpoints, quotas, garbage, claims,
)  # fmt: skip
