"""Turn the end state of a fault into findings. All functions are pure."""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from pathlib import PurePosixPath
from typing import Final

from controlplane.kube.backups import is_ephemeral
from controlplane.kube.objects import containers_of
from controlplane.kube.volumes import claim_name
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.qd.forecast.index import ClusterIndex, belongs_to_node, owner_uid
from controlplane.qd.forecast.playback import Playback
from controlplane.qd.forecast.result import Effect, Severity, some

__all__ = ["of_budgets", "of_pods", "of_services"]

#: Paths that belong to the system of each node, and hold no data of a pod. Disks and mounted media can hold data.
_SYSTEM_PATH: Final = re.compile(
    r"/(etc(/(localtime|machine-id|os-release))?|usr|var/log|var/lib/docker|.*/kubelet|.*\.sock)?"
    r"|/(proc|sys|boot|dev(?!/([shv]d|xvd|nvme|mmcblk|md|dm-|disk/.*/|mapper/))|(var/)?run(?!/(media|desktop)/)"
    r"|(usr/)?lib/modules|(etc|opt|var/lib)/cni|var/lib/(kubelet|containerd|docker/containers)"
    r"|var/log/(pods|containers|journal)|.*/kubelet/(plugins|plugins_registry|device-plugins|pods))(/.*)?"
)


def of_services(played: Playback, *, is_drain: bool) -> Iterator[Effect]:
    """Yield the Services that lose all endpoints, or all on one node, and the webhooks behind them."""
    index = played.index
    for key, gap_s in sorted(played.gaps.items()):
        severity = Severity.LASTING if gap_s == math.inf else Severity.TEMPORARY
        if gap_s == math.inf:
            time = "until the node is uncordoned" if is_drain else "until the machine returns"
            if not any(owner_uid(index.pods[uid]) for uid in index.endpoints[key]):
                time = "until its pod is created again"
        else:
            time = f"{f'for {gap_s:g} s, and then ' if gap_s else ''}until a replacement is Ready"
        yield Effect("no-endpoint", severity, (key,), f"Service {key} has no endpoint {time}")
        if names := tuple(sorted({one.name for one in index.webhooks.get(key, ())})):
            text = f"webhook {some(names)} blocks the requests that it checks, while Service {key} has no endpoint"
            yield Effect("webhook", severity, names, text)
    touched = {key for uid in (*played.down, *played.moved) for key in index.services_of[uid]}
    for key in sorted(touched):
        if played.gaps.get(key) != math.inf:
            yield from _of_local_traffic(played, key, is_drain=is_drain)


def _of_local_traffic(played: Playback, key: str, *, is_drain: bool) -> Iterator[Effect]:
    index, spec = played.index, played.index.services[key].spec
    if "Local" not in (spec.internalTrafficPolicy, spec.externalTrafficPolicy):
        return
    pods = {uid: index.pods[uid] for uid in index.endpoints[key]}
    after = {played.moved.get(uid, pod.spec.nodeName) for uid, pod in pods.items() if uid not in played.down}
    # A Service with a pod on every node loses only the traffic of the failed machine, as any Service does.
    before = {pod.spec.nodeName for pod in pods.values() if not belongs_to_node(pod)}
    emptied = sorted(before - after)
    running = [name for name in emptied if is_drain or name not in played.lost]
    if spec.internalTrafficPolicy == "Local" and running:
        text = f"Service {key} has no endpoint for clients on {some(running)} (internalTrafficPolicy: Local)"
        yield Effect("no-local-endpoint", Severity.LASTING, (key,), text)
    if spec.externalTrafficPolicy == "Local" and emptied:
        text = (
            f"Service {key} takes outside traffic only on {some(sorted(after))}, no longer on {some(emptied)} "
            "(externalTrafficPolicy: Local)"
        )
        # The address of a load balancer follows the pods, but clients of a node port do not.
        follows = spec.type == "LoadBalancer"
        yield Effect("no-local-endpoint", Severity.TEMPORARY if follows else Severity.LASTING, (key,), text)


def of_pods(played: Playback) -> Iterator[Effect]:
    """Yield the pods that do not come back, come back late, lose their files, or are preempted."""
    pods = played.index.pods
    for names, subject, why in _grouped(played, played.unplaced):
        yield Effect("no-room", Severity.LASTING, names, f"no node fits {subject}: {why}")
    for names, subject, why in _grouped(played, played.stuck):
        yield Effect("not-replaced", Severity.LASTING, names, f"nothing replaces {subject}: {why}")
    groups = _grouped(played, dict.fromkeys(played.preempted.values(), ""))
    phrases = {name: subject for names, subject, _ in groups for name in names}
    causes = {victim: phrases[played.index.names[uid]] for victim, uid in played.preempted.items()}
    for names, subject, winners in _grouped(played, causes):
        yield Effect("preempted", Severity.TEMPORARY, names, f"the scheduler preempts {subject} for {winners}")
    for names, subject, after in _grouped(played, {uid: f"{after_s:g} s" for uid, after_s in played.late.items()}):
        yield Effect("late", Severity.NOTE, names, f"the cluster replaces {subject} only after {after}")
    paths = {
        uid: some(written)
        for uid, node in played.moved.items()
        if node != pods[uid].spec.nodeName and (written := list(_written_host_paths(played.index, pods[uid])))
    }
    for names, subject, path in _grouped(played, paths):
        yield Effect("host-path", Severity.LASTING, names, f"the files of {subject} in the hostPath {path} stay behind")


def _written_host_paths(index: ClusterIndex, pod: Pod) -> Iterator[str]:
    """Yield the directories of its node to which a pod may write data, directly or through a claim."""
    for volume in (one for one in pod.spec.volumes if not one.volumeSource.HasField("projected")):
        source = volume.volumeSource.hostPath
        claim = index.storage.claims.get(f"{pod.metadata.namespace}/{claim_name(pod, volume)}")
        if claim is not None and (bound := index.storage.volumes.get(claim.spec.volumeName)) is not None:
            source = source if is_ephemeral(claim) else bound.spec.persistentVolumeSource.hostPath
        if source.path and source.type not in ("Socket", "CharDevice"):
            mounts = (m for c in containers_of(pod.spec) for m in c.volumeMounts if m.name == volume.name)
            root = PurePosixPath("/", source.path.lstrip("/"))
            written = (str(root / (one.subPath or one.subPathExpr)) for one in mounts if not one.readOnly)
            if any(source.type == "BlockDevice" or not _SYSTEM_PATH.fullmatch(path) for path in written):
                yield source.path


def of_budgets(played: Playback) -> Iterator[Effect]:
    """Yield what blocks or slows a drain."""
    index = played.index
    for key, uids in sorted(played.refused.items()):
        status, healthy = index.budgets[key].status, played.healthy(key)
        why = f"{status.desiredHealthy} of its pods must be ready, and "
        if failure := index.budget_failure(key):
            why = f"it cannot be computed: {failure}"
        elif not status.expectedPods:
            why = "it expects no pods, and so allows no eviction"
        elif healthy < status.currentHealthy:
            why += "the evicted pods do not come back"
        elif status.expectedPods > status.desiredHealthy:
            why += f"only {healthy} of {status.expectedPods} are ready"
        else:
            why += f"it has only {status.expectedPods}"
        text = f"budget {key} blocks the drain for ever at {_named(played, uids)[1]}: {why}"
        yield Effect("budget-blocks", Severity.LASTING, (key,), text)
    several = {uid: ", ".join(sorted(index.budgets_of[uid])) for uid in played.ambiguous}
    for names, subject, budgets in _grouped(played, several):
        text = f"the drain fails at {subject}: a pod with several budgets ({budgets}) cannot be evicted"
        yield Effect("several-budgets", Severity.LASTING, names, text)
    for names, subject, _ in _grouped(played, dict.fromkeys(played.pinned, "")):
        text = f"nodeName or a toleration brings {subject} back to the node"
        if index.stock:  # kubectl lists the pods only once
            yield Effect("returns", Severity.NOTE, names, text)
        else:
            yield Effect("returns", Severity.LASTING, names, f"the drain does not end: {text}")
    for key in sorted(played.slowed):
        text = f"budget {key} slows the drain, which waits until replacements are Ready"
        yield Effect("budget-slows", Severity.NOTE, (key,), text)


def _grouped(played: Playback, reasons: Mapping[str, str]) -> list[tuple[tuple[str, ...], str, str]]:
    """Group the pods with the same controller and reason. Return their names, a phrase for them, and the reason."""
    groups: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
    for uid, reason in reasons.items():
        groups[played.index.owners[uid], reason].append(uid)
    return sorted((*_named(played, uids), reason) for (_, reason), uids in groups.items())


def _named(played: Playback, uids: Iterable[str]) -> tuple[tuple[str, ...], str]:
    names = tuple(sorted(played.index.names[uid] for uid in uids))
    return names, f"{'pod' if len(names) == 1 else 'pods'} {some(names, 1)}"
