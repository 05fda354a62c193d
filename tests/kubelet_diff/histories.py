"""Generates a history from a seed. A step that makes no sense when its turn comes must fail alike on all nodes."""

from __future__ import annotations

import random

from tests.controller_diff.steps import create, without_nulls
from tests.kubelet_diff import pods
from tests.kubelet_diff.pods import IMAGE, LONG_GRACE_S, NAMES, PROBES, SHORT_GRACE_S, parts_of, role_of, some

#: Creates the pod that the earlier steps describe.
START = {"start": "pod"}
_DATA = {"key": "first", "other.key": "1"}
_NEW_DATA = ({"key": "second", "late": "2"}, {"key": "third"}, {"late": "3"}, None, None)


def generate(seed):
    chance = random.Random(seed)
    shares = (0.2, 0.3, 0.08, 0.08, 1, 0.3, 0)
    names = [name for name, share in zip(NAMES, shares, strict=True) if chance.random() < share]
    parts = without_nulls(list(_parts(chance, names)))
    kinds = [kind for kind in ("ConfigMap", "Secret") if kind.lower() in str(parts).lower()]
    sources = [{"source": kind, "name": "$H", "data": _DATA} for kind in kinds]
    life, end = list(_life(chance, parts, names, kinds)), list(_end(chance, parts, names))
    return [*sources, *parts, START, *_varied(random.Random(f"varied-{seed}"), parts, life), *end, *_after(parts, end)]


def _varied(chance, parts, life):
    """Let containers end beside a stopped keeper, and debug as another user. These choices have their own source, so
    that the other steps of a seed stay the same."""
    # On cgroup v1, a kubelet calls all containers OOMKilled if one exceeds the limit of its pod.
    may_debug = not any("debug" in step or "allocate" in step for step in life)
    if may_debug and "runAsUser" in str(parts) and "token" in str(parts).lower():
        life = [{"debug": None}, *life]
    for step in life:
        if "end" in step and chance.random() < 0.2:
            yield step | {"keeper": "stopped"}
        else:
            yield step | {"as": 2000} if "debug" in step and "runAsUser" in str(parts) else step


def _after(parts, end):
    """A pod that has passed its deadline keeps its object, but not its emptyDir."""
    return [{"released": "pod"}] * ({"stop": "deadline"} in end and "emptyDir" in str(parts))


def _parts(chance, names):
    """Each pod has only a few topics, so that one of them seldom keeps the others from showing."""
    policy = chance.choice([None, None, "OnFailure", "Never"])
    grace_s = chance.choice([None, None, 0, SHORT_GRACE_S, *[LONG_GRACE_S] * 4])
    yield {"pod": {"restartPolicy": policy, "terminationGracePeriodSeconds": grace_s}}
    yield from ({"container": name} for name in names if name != "main-1")
    serving = some(chance, 0.5, pods.probes, pods.hooks)
    topics = some(chance, 0.45, pods.endings, pods.limits, pods.users, pods.environment)
    for name in names:
        for topic in topics + serving * (role_of(name) != "init"):
            yield from topic(chance, name)
    if pods.limits in topics and policy != "Never":
        restarts = [{"resourceName": chance.choice(["cpu", "memory"]), "restartPolicy": "RestartContainer"}]
        yield from some(chance, 0.3, {"container": "main-1", "has": {"resizePolicy": restarts}})
    if pods.users in topics:
        yield from pods.pod_users(chance)
    if "init-1" in names and pods.environment in topics:
        yield from pods.variable_from_file(chance)
    if chance.random() < 0.6:
        yield from pods.volumes(chance, names)
    yield from (settings := list(pods.pod_settings(chance)))
    if not serving and "sysctls" not in str(settings) and "hostnameOverride" not in str(settings):
        yield from some(chance, 0.2, {"pod": {"hostNetwork": True}})
    if chance.random() < 0.4:
        port = {"name": "http", "containerPort": pods.port_of("main-1", "http")}
        yield from [{"container": "main-1", "has": {"ports": [port]}}] * bool(serving)
        ports = [{"port": 80, "targetPort": "http" if serving else 80}]
        yield create("Service", "$H", {"clusterIP": "None", "selector": {"pod": "$H"}, "ports": ports})


def _life(chance, parts, names, kinds):
    for name in names:  # most pods get through their start
        acts = parts_of(parts, name, "acts")
        steps = [{"end": name, "code": 0}] * (acts.get("start") == "lasts")
        steps += [{"probe": name, "purpose": one, "passes": True} for one in PROBES if one in acts]
        yield from some(chance, 0.7, *steps)
    for _ in range(chance.randint(1, 3)):
        name = chance.choice([one for one in names if role_of(one) != "init"] * 4 + names)
        moves = [*_container_moves(chance, parts, name), *_pod_moves(chance, str(parts), name, kinds)]
        yield from chance.choice(moves)


def _container_moves(chance, parts, name):
    has = parts_of(parts, name, "has")
    limits = has.get("resources", {}).get("limits", {})
    yield from [[{"end": name, "code": chance.choice([0, 1, 42]), "speaks": chance.random() < 0.4}]] * 3
    yield from [[{"end": name, "code": 42}]] * 3 * ("restartPolicyRules" in has)
    yield [{"image": name, "to": f"{IMAGE}:{chance.choice(['2', '2', 'user', 'absent'])}"}]
    for purpose in (one for one in PROBES if f"{one}Probe" in has):
        failure = {"probe": name, "purpose": purpose, "passes": False}
        yield from ([failure], [failure, failure | {"passes": True}], [{"hang": name}])
    if "requests" in has.get("resources", {}):
        size = pods.resources(chance)
        yield from ([{"resize": name, "to": size}], [{"resize": name, "to": {"requests": size["requests"]}}])
    if "memory" in limits:
        yield [{"allocate": name}]
    if "ephemeral-storage" in limits:
        yield [{"fill": name, "path": "/tmp/large"}]
    if "volumeMounts" in has:
        yield [{"write": name}]
    if "/v/emptyDir'" in str(has):
        yield [{"fill": name, "path": "/v/emptyDir/large"}]


def _pod_moves(chance, text, name, kinds):
    for kind in kinds:
        source = chance.choice(["$H", *["$H-late"] * ("$H-late" in text)])
        change = {"source": kind, "name": source, "data": chance.choice(_NEW_DATA)}
        yield from ([change], [change, {"end": name, "code": 1}], [change, {"end": name, "code": 1}])
    if "metadata.labels" in text:
        yield from [[{"label": chance.choice(["second", None])}]] * 2
    if "readinessGates" in text:
        yield from [[{"gate": chance.choice(["True", "True", "False"])}]] * 3
    yield from some(chance, 0.3, [{"debug": chance.choice([None, "main-1"])}])


def _end(chance, parts, names):
    """Hooks and programs that last hold a pod with a long grace period. Each is released in a step of its own, so the
    states show the order of hooks and signals."""
    how = chance.choice([*["delete"] * 5, "evict", "evict", "force", "deadline"])
    yield {"stop": how}
    if how != "force" and pods.spec_of(parts).get("terminationGracePeriodSeconds") == LONG_GRACE_S:
        held = [one for one in names for at in ("preStop", "signal") if parts_of(parts, one, "acts").get(at) == "lasts"]
        chance.shuffle(held)
        yield from ({"release": name} for name in held)
