"""Generates the histories for the scheduler. None depends on scores, which may differ.

Each node has a resource of its own. A pod that requests it can run only there, without any effect on its other
constraints. A pod that requests none is *free*: states hide its node, and it is removed as soon as it has one.
"""

from __future__ import annotations

from tests.controller_diff.steps import (
    KUBELETS,
    SLOW_KUBELETS,
    TAINTS,
    TOLERATIONS,
    claim_volume,
    create,
    node,
    on_pod,
    patch_node,
    pod_spec,
    volume,
)

_REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
#: Removes the probe, and the free pods that have a node.
_CLEAR = {"clear": True}
_DOMAINS = ("$H-zone", "$H-host")


def _nodes(chance, count):
    for number in range(1, count + 1):
        yield node(number, size=str(number), **{"$H-zone": chance.choice([*"aabb", None]), "$H-host": str(number)})


def _selector(chance):
    terms = [{"key": "app", "operator": "NotIn", "values": ["a"]}, {"key": "app", "operator": "Exists"}]
    return chance.choice(
        [*({"matchLabels": {"app": one}} for one in "aab"), {"matchExpressions": [chance.choice(terms)]}]
    )


def _pod_affinity(chance, kinds=("podAffinity", "podAntiAffinity")):
    def term():
        more = [{"matchLabelKeys": ["track"]}, {"mismatchLabelKeys": ["track"]}, {"namespaces": ["default"]}]
        more += [{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "$H"}}}, *[{}] * 5]
        return {"labelSelector": _selector(chance), "topologyKey": chance.choice(_DOMAINS), **chance.choice(more)}

    return {"affinity": {chance.choice(kinds): {_REQUIRED: [term() for _ in range(chance.choice([1, 1, 2]))]}}}


def _node_affinity(chance):
    expressions = [
        *({"key": "$H-zone", "operator": one, "values": ["a"]} for one in ("In", "NotIn")),
        *({"key": "$H-zone", "operator": one} for one in ("Exists", "DoesNotExist")),
        *({"key": "size", "operator": one, "values": ["2"]} for one in ("Gt", "Lt")),
    ]
    terms = [{"matchExpressions": chance.sample(expressions, count)} for count in (0, 1, 1, 2)]
    terms += [
        {"matchFields": [{"key": "metadata.name", "operator": one, "values": ["$H-n1"]}]} for one in ("In", "NotIn")
    ]
    return {
        "affinity": {"nodeAffinity": {_REQUIRED: {"nodeSelectorTerms": chance.sample(terms, chance.randint(1, 2))}}}
    }


def _spread(chance):
    fields = {
        "maxSkew": [1, 1, 2],
        "minDomains": [None, None, 3],
        "nodeAffinityPolicy": [None, "Ignore"],
        "nodeTaintsPolicy": [None, "Honor"],
        "matchLabelKeys": [None, None, ["track"]],
    }
    constraints = [
        {"topologyKey": key, "whenUnsatisfiable": "DoNotSchedule", "labelSelector": _selector(chance)}
        | {name: chance.choice(values) for name, values in fields.items()}
        for key in chance.sample(_DOMAINS, chance.choice([1, 1, 2]))
    ]
    return {"topologySpreadConstraints": constraints}


def _cpu(chance, amounts=(1, 2, 3)):
    return {"resources": {"requests": {"cpu": str(chance.choice(amounts))}}}


def _init_containers(chance):
    policies = chance.sample([None, "Always"], 2)
    containers = [
        {"name": f"i{n}", "image": "i", "restartPolicy": one, **_cpu(chance)} for n, one in enumerate(policies)
    ]
    return {"initContainers": containers}


def _port(chance):
    port = {"hostIP": chance.choice([None, "10.0.0.1", "10.0.0.2"]), "protocol": chance.choice(["TCP", "TCP", "UDP"])}
    return {"ports": [{"containerPort": 80, "hostPort": 80, **port}]}


def _pod(chance, name, container, **more):
    labels = {"app": chance.choice("aab"), "track": chance.choice("xxy")}
    return create("Pod", name, pod_spec("ready", container, **more), metadata={"labels": labels})


def _disturb(chance, nodes):
    """No node controller runs, so a cordon comes with its taint."""
    cordon = {"unschedulable": True, "taints": [{"key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule"}]}
    spec = chance.choice([*[{"unschedulable": False, "taints": TAINTS[0]}] * 2, cordon])
    return patch_node(chance.randint(1, nodes), spec=spec)


def filters(chance):
    """Try pods on each of three nodes."""
    yield from _nodes(chance, 3)
    for number in range(chance.randint(1, 4)):
        more = chance.choice([{}, {}, {}, _pod_affinity(chance, ["podAntiAffinity"])])
        container = chance.choice([{}, _cpu(chance), _port(chance)])
        yield _pod(chance, f"p{number}", container, nodeName=f"$H-n{chance.randint(1, 3)}", **more)
    for _ in range(2):
        yield chance.choice([_disturb(chance, 3), on_pod(chance, "delete", "succeed", "relabel")])
        drawn = [_pod_affinity, _pod_affinity, _node_affinity, _spread, _spread, _init_containers]
        drawn += [lambda _: {"tolerations": chance.choice(TOLERATIONS)}, lambda _: _cpu(chance, [3, 4])]
        more = {
            name: value for one in chance.sample(drawn, chance.randint(1, 2)) for name, value in one(chance).items()
        }
        probe = _pod(chance, "probe", chance.choice([{}, {}, _cpu(chance), _port(chance)]), **more)
        for number in (1, 2, 3):
            yield from (probe | {"only_on": number}, _CLEAR)


def preemption(chance):
    """Fill two nodes, and add pods of higher priority."""
    yield from _nodes(chance, 2)
    claim = {"volumes": claim_volume("a")} if chance.random() < 0.25 else {}
    if claim:
        spec = {"accessModes": ["ReadWriteOncePod"], "resources": {"requests": {"storage": "1"}}}
        yield volume(1, ["ReadWriteOncePod"])
        yield create("PersistentVolumeClaim", "a", spec | {"storageClassName": "$H"})
    sizes = [(number, cpu) for number in (1, 2) for cpu in chance.choice([[4], [2, 2], [1, 3], [1, 1, 2], [2, 1]])]
    for index, (number, cpu) in enumerate(sizes):
        more = {"priorityClassName": f"p{chance.choice([1, 1, 2, 3, 6])}", **(claim if index == 0 else {})}
        container = _cpu(chance, [cpu]) | chance.choice([{}, {}, _port(chance)])
        yield _pod(chance, f"p{index}", container, nodeName=f"$H-n{number}", **more)
    yield KUBELETS
    if chance.random() < 0.3:
        yield create("PodDisruptionBudget", "a", {"selector": _selector(chance), "minAvailable": chance.randint(1, 3)})
    for priority in (
        ["p8"] if chance.random() < 0.1 else chance.sample(["p3", "p4", "p5", "p7"], chance.choice([1, 1, 2]))
    ):
        more = chance.choice([{}, {}, {}, _pod_affinity(chance), _spread(chance)]) | claim
        container = _cpu(chance, [1, 2, 2, 3, 4]) | chance.choice([{}, {}, _port(chance)])
        yield _pod(chance, f"free-{priority}", container, priorityClassName=priority, **more)
        yield from (_CLEAR, chance.choice([_disturb(chance, 2), _disturb(chance, 2), KUBELETS, SLOW_KUBELETS]), _CLEAR)
        claim = {}
    yield from [KUBELETS, _CLEAR] * 2
