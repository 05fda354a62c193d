"""Builds the steps of histories. They are plain data, so a file can keep them; ``player`` carries them out.

``$H`` stands for the name of the history's namespace. It keeps apart the nodes and volumes of concurrent histories.
"""

from __future__ import annotations

#: The kubelets start all new pods, and remove all terminating ones.
KUBELETS = {"kubelets": "all"}
#: The terminating pods stay.
SLOW_KUBELETS = {"kubelets": "start"}
TAINTS = [[{"key": "t", "value": "x", "effect": one}] for one in ("NoSchedule", "NoSchedule", "NoExecute")]
TOLERATIONS = [
    [{"key": "t", "operator": "Exists"}],
    [{"key": "t", "value": "x", "effect": "NoSchedule"}],
    [{"key": "t", "value": "y"}],
    [{"key": "t", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 1_000_000}],
]
PRIORITIES = range(1, 9)


def without_nulls(value):
    if isinstance(value, dict):
        return {name: without_nulls(one) for name, one in value.items() if one is not None}
    return list(map(without_nulls, value)) if isinstance(value, list) else value


def create(kind, name, spec=None, **more):
    return without_nulls({"create": kind, "name": name, "spec": spec, **more})


def patch(kind, name, **parts):
    return {"patch": kind, "name": name, **parts}


def delete(kind, name, policy="Background"):
    return {"delete": kind, "name": name, "policy": policy}


def on_pod(chance, *actions):
    return {"pod": chance.choice(actions), "number": chance.choice([0, 0, 1, 2, 3])}


def node(number, **labels):
    return {"node": number, "labels": without_nulls(labels)}


def patch_node(number, **parts):
    return patch("Node", f"$H-n{number}", **parts)


def pod_spec(image="ready", container=None, **more):
    """The image says what the kubelet does with the pod: it becomes ``ready``, stays ``unready``, or stays
    ``pending``."""
    containers = [{"name": "main", "image": image, **(container or {})}]
    return {"containers": containers, "nodeSelector": {"history": "$H"}, **more}


def claim_volume(name):
    return [{"name": "data", "persistentVolumeClaim": {"claimName": name}}]


def volume(number, modes, metadata=None, **more):
    source = {"csi": {"driver": "example.com", "volumeHandle": f"$H-{number}"}, "storageClassName": "$H"}
    spec = {"capacity": {"storage": f"{number}Gi"}, "accessModes": modes, **source, **more}
    return create("PersistentVolume", f"$H-v{number}", spec, metadata=metadata)
