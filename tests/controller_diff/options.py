"""The values that histories give to the fields of each kind. None leaves a field out."""

from __future__ import annotations

from controlplane.kube.encoding.presence import is_inlined
from controlplane.pb.k8s import apps_v1_pb2 as apps
from controlplane.pb.k8s import batch_v1_pb2 as batch
from controlplane.pb.k8s import core_v1_pb2 as core
from controlplane.pb.k8s import policy_v1_pb2 as policy

#: A time in seconds that never passes. All other times pass while the control plane settles.
NEVER = 1_000_000
_MIN_READY = [None, None, None, None, 1, NEVER]
_HISTORY = [None, 0, 1]

SCHEMAS = {
    "Deployment": apps.DeploymentSpec,
    "StatefulSet": apps.StatefulSetSpec,
    "DaemonSet": apps.DaemonSetSpec,
    "Job": batch.JobSpec,
    "CronJob": batch.CronJobSpec,
    "PodDisruptionBudget": policy.PodDisruptionBudgetSpec,
    "Service": core.ServiceSpec,
    "PersistentVolumeClaim": core.PersistentVolumeClaimSpec,
    "ResourceQuota": core.ResourceQuotaSpec,
    "Pod": core.PodSpec,
}


def _rolling(*pairs):
    return [{"type": "RollingUpdate", "rollingUpdate": {"maxSurge": a, "maxUnavailable": b}} for a, b in pairs]


def _exit_rule(action, operator, **more):
    return {"action": action, "onExitCodes": {"operator": operator, "values": [2], **more}}


def _scope(name, operator, *values):
    return {"matchExpressions": [{"scopeName": name, "operator": operator, "values": list(values)}]}


_DISRUPTED = [{"type": "DisruptionTarget", "status": "True"}]

#: Steps may change these fields.
MUTABLE = {
    "Deployment": {
        "replicas": [0, 1, 2, 3, 3, 4, 6],
        "strategy": [
            *[{"type": "Recreate", "rollingUpdate": None}] * 2,
            *_rolling(("25%", "25%"), (1, 0), (0, 1), (2, 1), ("100%", 0), (0, "10%"), ("50%", "100%")),
        ],
        "minReadySeconds": _MIN_READY,
        "revisionHistoryLimit": _HISTORY,
        "progressDeadlineSeconds": [*[2 * NEVER] * 5, 2**31 - 1],
    },
    "StatefulSet": {
        "replicas": [0, 1, 2, 3, 3, 4],
        "updateStrategy": [
            {"type": "OnDelete", "rollingUpdate": None},
            *({"type": "RollingUpdate", "rollingUpdate": {"partition": n}} for n in (0, 0, 0, 1, 2, 5)),
        ],
        "minReadySeconds": _MIN_READY,
        "ordinals": [None, None, None, {"start": 1}, {"start": 5}],
        "persistentVolumeClaimRetentionPolicy": [
            {"whenDeleted": a, "whenScaled": b} for a in ("Retain", "Delete") for b in ("Retain", "Delete")
        ],
    },
    "DaemonSet": {
        "updateStrategy": [
            {"type": "OnDelete", "rollingUpdate": None},
            *_rolling((0, 1), (0, 2), (0, "34%"), (1, 0), (1, 0), ("50%", 0), ("100%", 0)),
        ],
        "minReadySeconds": _MIN_READY,
        "revisionHistoryLimit": _HISTORY,
    },
    "Job": {
        "parallelism": [None, 0, 2, 2, 3, 3],
        "backoffLimit": [None, 0, 1, 2],
        "ttlSecondsAfterFinished": [None, None, None, 0, NEVER],
        "activeDeadlineSeconds": [None, NEVER],
    },
    "CronJob": {
        "concurrencyPolicy": ["Allow", "Forbid", "Replace"],
        "successfulJobsHistoryLimit": _HISTORY,
        "failedJobsHistoryLimit": [None, 0, 2],
        "startingDeadlineSeconds": [None, None, None, 60, 100 * NEVER],
    },
    "PodDisruptionBudget": {
        "unhealthyPodEvictionPolicy": [None, "IfHealthyBudget", "AlwaysAllow"],
        "selector": [
            *[{"matchLabels": {"app": "a"}}] * 3,
            {},
            {"matchExpressions": [{"key": "app", "operator": "In", "values": ["a", "b"]}]},
        ],
    },
    "Service": {
        "publishNotReadyAddresses": [None, None, True],
        "selector": [{"app": "a"}, {"app": "a"}, {"app": "a"}, {"app": "b"}],
        "trafficDistribution": [None, None, "PreferClose", "PreferSameNode"],
        "ports": [
            [{"port": 80}],
            [{"port": 80, "targetPort": "http", "appProtocol": "http"}],
            [{"name": "a", "port": 80, "targetPort": "http"}, {"name": "b", "port": 53, "protocol": "UDP"}],
            [{"port": 80, "targetPort": "absent"}],
        ],
    },
    "ResourceQuota": {"hard": [{"pods": "1"}, {"pods": "2"}, {"pods": "4"}, {"pods": "20"}]},
}
IMMUTABLE = {
    "StatefulSet": {
        "podManagementPolicy": [None, None, "Parallel"],
        "revisionHistoryLimit": _HISTORY,
        "serviceName": [None, "a"],
    },
    "Job": {
        "completions": [None, 1, 2, 3, 4],
        "suspend": [None, None, None, None, True],
        "podReplacementPolicy": [None, "Failed"],
        "managedBy": [*[None] * 19, "example.com/other"],
        "podFailurePolicy": [
            *[None] * 4,
            {"rules": [_exit_rule("FailJob", "In", containerName="main")]},
            {"rules": [_exit_rule("Ignore", "NotIn")]},
            {"rules": [{"action": "Ignore", "onPodConditions": _DISRUPTED}, _exit_rule("Count", "In")]},
        ],
    },
    "CronJob": {"timeZone": [None, "UTC"]},
    "Service": {"clusterIP": [None, "None"]},
    "ResourceQuota": {
        "scopes": [None, None, None, ["NotTerminating"], ["BestEffort"], ["NotBestEffort"]],
        "scopeSelector": [None, None, None, _scope("PriorityClass", "NotIn", "p1"), _scope("PriorityClass", "Exists")],
    },
    "PersistentVolumeClaim": {
        "accessModes": [["ReadWriteOnce"], ["ReadWriteOnce"], ["ReadWriteMany"], ["ReadWriteOncePod"]],
        "resources": [{"requests": {"storage": size}} for size in ("1Gi", "1Gi", "3Gi")],
        "volumeMode": [*[None] * 7, "Block"],
        "selector": [None, None, None, {"matchLabels": {"fast": "yes"}}],
        "volumeName": [*[None] * 5, "$H-v1"],
    },
}
#: Fields that are valid only together.
INDEXED_JOBS = [
    {},
    {"backoffLimitPerIndex": 0},
    {"backoffLimitPerIndex": 1, "maxFailedIndexes": 0},
    {"backoffLimitPerIndex": 1, "podFailurePolicy": {"rules": [_exit_rule("FailIndex", "In")]}},
    {"successPolicy": {"rules": [{"succeededCount": 1}]}},
    {"successPolicy": {"rules": [{"succeededIndexes": "0-1"}, {"succeededIndexes": "1", "succeededCount": 1}]}},
]
BUDGETS = [
    {"minAvailable": None, "maxUnavailable": None} | {field: value}
    for field in ("minAvailable", "maxUnavailable")
    for value in (0, 1, 2, "50%", "100%")
]


def draw_spec(chance, kind):
    fields = MUTABLE.get(kind, {}) | IMMUTABLE.get(kind, {})
    return {name: chance.choice(values) for name, values in fields.items()}


def unvaried_fields(histories):
    """Return the fields of each schema that none of these histories sets. A field stands for all fields below it."""
    specs = {kind: [] for kind in SCHEMAS}
    for step in (step for history in histories for step in history):
        specs.get(step.get("create") or step.get("patch"), []).append(step.get("spec") or {})
    specs["Pod"] += [one["template"]["spec"] for some in specs.values() for one in some if "template" in one]
    return {kind: sorted(unset_fields(SCHEMAS[kind].DESCRIPTOR, some)) for kind, some in specs.items()}


def unset_fields(schema, values):
    for field in schema.fields:
        if is_inlined(field):
            yield from unset_fields(field.message_type, values)
            continue
        found = [one[field.name] for one in values if one.get(field.name) is not None]
        found = [item for one in found for item in (one if isinstance(one, list) else [one])]
        is_covered = field.name in ("template", "jobTemplate", "volumeClaimTemplates", "containers", "volumes")
        if not found:
            yield field.name
        elif isinstance(found[0], dict) and not is_covered and not field.message_type.GetOptions().map_entry:
            yield from (f"{field.name}.{name}" for name in unset_fields(field.message_type, found))
