"""Pod Security admission: enforces the Pod Security level that the labels of a namespace select.

A violation of the ``pod-security.kubernetes.io/enforce`` level refuses the pod. A violation of the ``audit`` level is
recorded, and a violation of the ``warn`` level is reported to the client. Workloads such as Deployments are never
refused, but they cause warnings, so that their owners learn of the problem before pods are created.

Unlike in Kubernetes, a role in one namespace must not lead to the files of a node. So the plugin ``DefaultPodSecurity``
adds three rules to a cluster that several people use:

1. A namespace without the label enforces ``baseline``, except ``kube-system``. It also refuses volumes such as ``nfs``.
2. Only a role of the whole cluster can change the enforced level.
3. Only users with such a role can enter a running pod that the namespace would refuse under ``baseline``.
"""

from __future__ import annotations

import logging
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping
from functools import reduce
from typing import Any, Final, NamedTuple

from controlplane.api.access.gate import Access
from controlplane.api.access.node_authorizer import node_of
from controlplane.api.admission.newcomers import Newcomers
from controlplane.api.admission.pod_security_standards import (
    LATEST,
    LEVELS,
    SHARED_STORAGE,
    Violation,
    shared_storage,
    violations,
)
from controlplane.api.admission.step import Write
from controlplane.api.registry import Kind, invalid, kind_of_resource
from controlplane.api.request import Request
from controlplane.api.stored.listing import list_page
from controlplane.api.stored.objects import ObjectStore, Stored
from controlplane.base.clock import SystemClock
from controlplane.base.errors import Code
from controlplane.base.event_loop.cooperative import CooperativeLoop
from controlplane.kube.errors import ApiError
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.objects import BACKUP_HOOK, MIRROR_ANNOTATION
from controlplane.kube.users import Attributes
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Pod

__all__ = ["ENFORCE_LABEL", "PodSecurity", "Waiver", "refused_by_default", "waiver_for"]

_audit = logging.getLogger("quarterdeck.audit")

_PREFIX: Final = "pod-security.kubernetes.io/"
ENFORCE_LABEL: Final = _PREFIX + "enforce"
_PRIVILEGED: Final = LEVELS[0]
_BASELINE: Final = LEVELS[1]
_NAMESPACES: Final = kind_of_resource("namespaces")
_PODS: Final = kind_of_resource("pods")
_RELEASE: Final = re.compile(r"v1\.(0|[1-9][0-9]*)")
#: Maximum number of existing pods that are checked when the level of a namespace changes.
_EXAMINED_MAX: Final = 3_000


class PodSecurityLevel(NamedTuple):
    """A Pod Security level and the minor version of the standards that defines it. None is the newest version.

    ``is_default`` means that no label has chosen the level.
    """

    level: str = LEVELS[0]
    version: int | None = None
    is_default: bool = False

    def __str__(self) -> str:
        return f"{self.level}:{'latest' if self.version is None else f'v1.{self.version}'}"

    def violations(self, annotations: Mapping[str, str], spec: Any) -> list[Violation]:
        """Return the violations of this policy in a pod."""
        found = violations(self.level, LATEST if self.version is None else self.version, annotations, spec)
        if self.is_default and (storage := shared_storage(spec)):
            found.append(storage)
        return found


class NamespacePodSecurity(NamedTuple):
    """The policies that the labels of a namespace select."""

    enforce: PodSecurityLevel
    audit: PodSecurityLevel
    warn: PodSecurityLevel


def policies_of(labels: Mapping[str, str], faults: FieldErrors) -> NamespacePodSecurity:
    """Read the policies from the labels of a namespace.

    An invalid value is added to ``faults``. For ``enforce``, an invalid level then counts as the strictest level.
    """
    found = {}
    for mode in NamespacePodSecurity._fields:
        label, level = _PREFIX + mode, labels.get(_PREFIX + mode, LEVELS[0])
        if level not in LEVELS:
            faults.invalid(f"metadata.labels[{label}]", level, f"must be one of {', '.join(LEVELS)}")
            level = LEVELS[-1] if mode == "enforce" else LEVELS[0]
        version = labels.get(f"{label}-version", "latest")
        release = _RELEASE.fullmatch(version)
        if release is None and version != "latest":
            faults.invalid(f"metadata.labels[{label}-version]", version, 'must be "latest" or "v1.x"')
        found[mode] = PodSecurityLevel(level, int(release[1]) if release is not None else None)
    policies = NamespacePodSecurity(**found)
    if _PREFIX + "warn" not in labels and labels.get(_PREFIX + "enforce") in LEVELS[1:]:
        version_of = policies.warn if f"{_PREFIX}warn-version" in labels else policies.enforce
        return policies._replace(warn=PodSecurityLevel(policies.enforce.level, version_of.version))
    return policies


def refused_by_default(namespace: Namespace, pod: Any) -> list[str]:
    """Return the reasons for which the default of a namespace refuses a pod or a pod template."""
    meta = namespace.metadata
    if not _has_default(meta.name, meta.labels):
        return []
    policy = _policies_with_default(meta.name, meta.labels).enforce
    return [one.reason for one in policy.violations(pod.metadata.annotations, pod.spec)]


class Waiver(NamedTuple):
    """A level for a namespace, and what it lets the users of that namespace do."""

    level: str
    price: str

    def command(self, namespace: str) -> str:
        return f"kubectl label namespace {namespace} {ENFORCE_LABEL}={self.level}"


def waiver_for(reasons: Iterable[str]) -> Waiver:
    """Return the strictest level that accepts a pod which the default refuses for these reasons."""
    if set(reasons) == {SHARED_STORAGE}:
        return Waiver(_BASELINE, "mount any share that trusts the nodes")
    return Waiver(_PRIVILEGED, "control the nodes")


class PodSecurity:
    """Checks writes against the Pod Security policies of their namespace.

    ``newcomers`` is None if only the labels decide, as in Kubernetes.
    """

    def __init__(self, store: ObjectStore, access: Access, newcomers: Newcomers | None) -> None:
        self._store = store
        self._access = access
        self._newcomers = newcomers

    def _is_shared(self) -> bool:
        return self._newcomers is not None and self._newcomers.is_shared()

    async def admit(self, write: Write) -> None:
        """Check a new or changed pod, workload or namespace. Raises ApiError."""
        kind, new, old = write.kind, write.new, write.old
        if kind is _NAMESPACES:
            if old is None or new.metadata.labels != old.metadata.labels:
                await self._check_namespace(write)
            return
        if kind is _PODS:
            if old is not None and not _runs_new_code(new, old):
                return
        elif not kind.template or not write.request.warnings.is_read:
            return
        home = write.namespace or await self._store.get(
            _NAMESPACES, "", new.metadata.namespace, serializable=write.serializable
        )
        if home is not None:
            self._check(write.request, kind, new, home)
            if kind is _PODS:  # only pods can be refused; other kinds get warnings
                write.compare[home.key] = home.mod_revision

    async def admit_connection(self, request: Request, pod: Pod) -> None:
        """Check ``exec``, ``attach`` or ``port-forward``. The pod may be older than the level of its namespace.

        Raises:
            ApiError: Forbidden.
        """
        if self._newcomers is not None:
            await self._newcomers.notice_caller(request)
        meta = pod.metadata
        if not self._is_shared() or await self._may_choose_level(request, meta.namespace):
            return
        labels = (await self._store.require(_NAMESPACES, "", meta.namespace)).message().metadata.labels
        enforced = _policies_with_default(meta.namespace, labels).enforce
        if enforced.level == _PRIVILEGED:
            return
        policy = enforced._replace(level=_BASELINE)
        if found := policy.violations(meta.annotations, pod.spec):
            which = f'a pod that violates PodSecurity "{policy}": {_text(found)}'
        elif MIRROR_ANNOTATION in meta.annotations:  # users can write a harmless mirror pod with the same name
            which = "a static pod"
        else:
            return
        text = f'pods "{meta.name}" is forbidden: only an administrator may enter {which}'
        raise ApiError(Code.PERMISSION_DENIED, f"{text}. {_advice(meta.namespace, labels, found)}", reason="Forbidden")

    async def _may_choose_level(self, request: Request, namespace: str) -> bool:
        """Return whether a role of the whole cluster lets the caller change a Namespace."""
        if not request.caller.limited:
            return True
        for verb in ("patch", "update"):
            if await self._access.why(request.caller.user, Attributes(verb, "", "namespaces", name=namespace)):
                return True
        return False

    def _check(self, request: Request, kind: Kind, obj: Any, home: Stored) -> None:
        """Check a pod, or a workload with a pod template, against the policies of its namespace.

        Raises:
            ApiError: Forbidden, the pod violates the enforced level.
        """
        namespace, warnings = obj.metadata.namespace, request.warnings
        labels = home.message().metadata.labels if _PREFIX.encode() in home.raw else {}
        # A static pod runs whether or not it has a mirror pod, which only shows it.
        is_mirror = kind is _PODS and MIRROR_ANNOTATION in obj.metadata.annotations and node_of(request.caller.user)
        by_default = _has_default(namespace, labels) and not is_mirror and self._is_shared()
        if not labels and not by_default:
            return
        policies = _policies_with_default(namespace, labels) if by_default else policies_of(labels, FieldErrors())
        pod = obj if kind is _PODS else reduce(getattr, kind.template, obj)
        broken = {policy: policy.violations(pod.metadata.annotations, pod.spec) for policy in set(policies)}
        found = {policy: _text(some) for policy, some in broken.items()}
        refused = broken[policies.enforce]
        advice = f". {_advice(namespace, labels, refused)}" if by_default and refused else ""
        if found[policies.audit]:
            said = f'would violate PodSecurity "{policies.audit}": {found[policies.audit]}'
            warnings.annotate(f"{_PREFIX}audit-violations", said)
            key = f"{namespace}/{obj.metadata.name}"
            _audit.info("event=pod_security kind=%s object=%s violation=%r", kind.kind, key, said)
        if kind is _PODS:
            warnings.annotate(f"{_PREFIX}enforce-policy", str(policies.enforce))
            if found[policies.enforce]:
                why = f'violates PodSecurity "{policies.enforce}": {found[policies.enforce]}'
                text = f'pods "{obj.metadata.name}" is forbidden: {why}{advice}'
                raise ApiError(Code.PERMISSION_DENIED, text, reason="Forbidden")
        if found[policies.warn]:
            warnings.warn([f'would violate PodSecurity "{policies.warn}": {found[policies.warn]}'])
        if advice:  # a warning of its own, because long warnings are shortened
            warnings.warn([f"the namespace refuses these pods{advice}"])

    async def _check_namespace(self, write: Write) -> None:
        """Check the labels of a namespace. Warn about existing pods that violate a new, stricter level.

        Raises:
            InvalidError: a label has an invalid value.
            ApiError: Forbidden, the caller may not change the enforced level.
        """
        request, name, labels = write.request, write.new.metadata.name, write.new.metadata.labels
        earlier = {} if write.old is None else write.old.metadata.labels
        faults, known = FieldErrors(), FieldErrors()
        policy = policies_of(labels, faults).enforce
        before = policies_of(earlier, known).enforce
        if faults.causes and faults.causes != known.causes:
            raise invalid(_NAMESPACES, name, faults)
        if write.old is None or (policy == before and labels.get(ENFORCE_LABEL) == earlier.get(ENFORCE_LABEL)):
            return
        if self._is_shared():
            if not await self._may_choose_level(request, name):
                raise write.forbidden(f"a role in the namespace is not enough to change the label {ENFORCE_LABEL}")
            policy = _policies_with_default(name, labels).enforce
        is_relaxed = policy.version == before.version and LEVELS.index(policy.level) <= LEVELS.index(before.level)
        if policy.is_default:
            is_relaxed = False
        if policy.level != _PRIVILEGED and not is_relaxed and request.warnings.is_read:
            request.warnings.warn(await self._existing(name, policy))

    async def _existing(self, namespace: str, policy: PodSecurityLevel) -> list[str]:
        """Return warnings about existing pods that violate a policy. Pods with the same problems share a warning."""
        page = await list_page(self._store.kv, _PODS, namespace, limit=_EXAMINED_MAX, serializable=True)
        names: dict[str, list[str]] = defaultdict(list)
        turns = CooperativeLoop(SystemClock())
        for pod in page.objects():
            await turns.give()
            if found := policy.violations(pod.metadata.annotations, pod.spec):
                names[", ".join(one.reason for one in found)].append(pod.metadata.name)
        warnings = []
        if page.continue_token:
            count = f"{len(page.items)} of {len(page.items) + page.remaining}"
            warnings.append(f"new PodSecurity enforce level only checked against the first {count} existing pods")
        if names:
            warnings.append(
                f'existing pods in namespace "{namespace}" violate the new PodSecurity enforce level "{policy}"'
            )
        return [*warnings, *sorted(f"{_first_of(some)}: {reasons}" for reasons, some in names.items())]


def _has_default(namespace: str, labels: Mapping[str, str]) -> bool:
    return ENFORCE_LABEL not in labels and namespace != "kube-system"


def _policies_with_default(namespace: str, labels: Mapping[str, str]) -> NamespacePodSecurity:
    """Return the policies of a namespace in a cluster that several people use."""
    if not _has_default(namespace, labels):
        return policies_of(labels, FieldErrors())
    baseline = policies_of({**labels, ENFORCE_LABEL: _BASELINE}, FieldErrors())
    default = baseline.enforce._replace(is_default=True)
    return baseline._replace(enforce=default, warn=default if baseline.warn == baseline.enforce else baseline.warn)


def _advice(namespace: str, labels: Mapping[str, str], found: Iterable[Violation]) -> str:
    """Name the command that allows pods with these violations in a namespace, and its price."""
    waiver = waiver_for(one.reason for one in found)
    command = waiver.command(namespace)
    if ENFORCE_LABEL in labels:
        command += " --overwrite"
    return f"To let the namespace's users {waiver.price} with such pods, an administrator can run: {command}"


def _text(found: Iterable[Violation]) -> str:
    return ", ".join(f"{reason} ({detail})" for reason, detail in found)


def _runs_new_code(new: Pod, old: Pod) -> bool:
    """Whether an update changes an image or a backup hook. Other updates pass even if the pod violates its level."""
    if new.metadata.annotations != old.metadata.annotations and _backup_hooks(new) not in ({}, _backup_hooks(old)):
        return True
    return new.spec != old.spec and _images(new.spec) != _images(old.spec)


def _backup_hooks(pod: Pod) -> dict[str, str]:
    return {key: value for key, value in pod.metadata.annotations.items() if BACKUP_HOOK in key}


def _images(spec: Any) -> list[tuple[str, str]]:
    """Return the names and images of all containers."""
    ephemeral = (one.ephemeralContainerCommon for one in spec.ephemeralContainers)
    return [(one.name, one.image) for one in (*spec.initContainers, *spec.containers, *ephemeral)]


def _first_of(names: list[str]) -> str:
    """Format a list of pod names as ``web-1 (and 2 other pods)``."""
    others = len(names) - 1
    return min(names) + (f" (and {others} other pod{'s' if others > 1 else ''})" if others else "")
