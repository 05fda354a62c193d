"""Turns the user's command and objects into what each trial installs and starts."""

from __future__ import annotations

import copy
import os
import re
import shlex
import shutil
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from controlplane.api.registry import BUILT_IN, Kind
from controlplane.base.errors import ConfigError
from controlplane.kube.encoding.values import at, items_at
from controlplane.testing.operators.deployment import OperatorDeployment, find_deployment, object_references
from controlplane.testing.operators.manifests import Manifest, reference_to
from controlplane.testing.operators.pod import OperatorPod, mount_problem, names_certificates
from controlplane.testing.operators.webhooks import OperatorWebhooks

__all__ = ["OperatorInstallation", "plan_installation"]

_LEADER_ELECTION: Final = re.compile(r"--?(leader-elect|enable-leader-election)(=true)?")
_PLAIN_PORT_MIN: Final = 1024
_WEBHOOKS_OFF: Final = re.compile(r"(^|\s)-{0,2}enable[-_]webhooks?=false\b", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class OperatorInstallation:
    """The objects to apply before the operator's start, and its pod.

    Attributes:
        notes: sentences that tell the user what was chosen, added or left out.
    """

    manifests: list[Manifest]
    pod: OperatorPod
    notes: list[str]


def plan_installation(
    command: Sequence[str], applied: Sequence[Manifest], deployment: str = "", served: Iterable[Kind] = BUILT_IN
) -> OperatorInstallation:
    """Plan to start a command as the operator's Deployment would. Raises ConfigError.

    Args:
        deployment: the name of the operator's Deployment, or ``none``. By default, it is found.
        served: the kinds that the cluster serves already.
    """
    if not command:
        raise ConfigError("the operator's command is missing; put it after --")
    if (program := shutil.which(command[0])) is None:
        raise ConfigError(f"cannot start the operator: {command[0]} does not exist or is not executable")
    manifests = [_slim(one) if one["kind"] == "CustomResourceDefinition" else copy.deepcopy(one) for one in applied]
    notes: list[str] = []
    own = find_deployment(manifests, command[0], deployment)
    arguments = _arguments(own, command, notes) if own else []
    variables = {str(at(one, "name")): at(one, "value") for one in items_at(own and own.container, "env")}
    if overridden := [name for name, value in variables.items() if os.environ.get(name, value) != value]:
        notes.append(f"Your environment overrides the container's {', '.join(overridden)}.")
    settings = [*command, *arguments, *(f"{name}={value}" for name, value in (variables | os.environ).items())]
    webhooks = OperatorWebhooks(manifests, own, is_enabled=not any(map(_WEBHOOKS_OFF.search, settings)))
    if webhooks.left_out:
        notes.append(f"Left out, because the operator does not serve them: webhooks {', '.join(webhooks.left_out)}.")
    if os.geteuid() and (port := min(webhooks.ports, default=_PLAIN_PORT_MIN)) < _PLAIN_PORT_MIN:
        notes.append(
            f"The webhooks lead to port {port}, on which most systems let only root listen. If the operator cannot, "
            f"give it and its Service's targetPort a port from {_PLAIN_PORT_MIN} on, or run as root."
        )
    if problem := mount_problem():
        notes.append(
            f"The operator gets no mount namespace ({problem}). It finds mounted files only through TMPDIR, its "
            "arguments and its variables. Leader election works only if you name its namespace, so --leader-elect is "
            "not taken from a Deployment. Allow user namespaces, or give the container CAP_SYS_ADMIN."
        )
    pod = _startable(own, manifests, notes) if own else None
    in_tmp = names_certificates(program, settings)
    return OperatorInstallation(
        _served(manifests, served, notes),
        OperatorPod(pod, arguments, webhooks.certificate, sorted(webhooks.ports), webhooks.is_routed, in_tmp),
        notes,
    )


def _arguments(own: OperatorDeployment, command: Sequence[str], notes: list[str]) -> list[str]:
    """Return the container's arguments, unless the command has its own: a mixture could contradict itself."""
    note = f"The operator gets the variables and files of {reference_to(own.manifest)}"
    arguments = own.arguments(command[0])
    if len(command) > 1:
        notes.append(f"{note}, but not its arguments, because your command has some.")
        return []
    if arguments is None:
        notes.append(f"{note}, but not its arguments, because they are for a shell or interpreter.")
        return []
    if mount_problem():
        arguments = [one for one in arguments if not _LEADER_ELECTION.fullmatch(one)]
    notes.append(f"{note}, and its arguments: {shlex.join(arguments)}" if arguments else f"{note}.")
    return arguments


def _startable(own: OperatorDeployment, manifests: Sequence[Manifest], notes: list[str]) -> Manifest:
    """Return the operator's pod, in which Secrets, ConfigMaps and their keys are optional. A job may create them."""
    pod, present = copy.deepcopy(own.pod()), set(map(reference_to, manifests))
    missing = set()
    for kind, name, reference in object_references(pod["spec"]):
        if f"{kind}/{name}" not in present and not reference.get("optional"):
            missing.add(f"{kind}/{name}")
        reference["optional"] = True
    if missing := missing - {"ConfigMap/kube-root-ca.crt"}:
        notes.append(f"The operator starts without {', '.join(sorted(missing))}; pass what it needs with --apply.")
    return pod


def _served(manifests: Sequence[Manifest], served: Iterable[Kind], notes: list[str]) -> list[Manifest]:
    """Leave out the objects for other programs, such as cert-manager and Prometheus, whose definitions are absent,
    and those of beta versions that Kubernetes has removed."""
    versions = {kind.api_version for kind in served}
    defined = {str(at(one, "spec", "group")) for one in manifests if one["kind"] == "CustomResourceDefinition"}
    groups = defined | {one.rpartition("/")[0] for one in versions}

    def is_foreign(manifest: Manifest) -> bool:
        group, _, version = manifest["apiVersion"].rpartition("/")
        is_removed = "beta" in version and group not in defined and manifest["apiVersion"] not in versions
        return group not in groups or is_removed  # any other unknown kind is a mistake, which the API reports

    if kinds := sorted({f"{one['kind']} ({one['apiVersion']})" for one in manifests if is_foreign(one)}):
        notes.append(f"Left out, because the API does not serve them: {', '.join(kinds)}.")
    return [one for one in manifests if not is_foreign(one)]


def _slim(value: Any) -> Any:
    """Copy a definition without its descriptions. They are most of its size, and every trial would pay for them."""
    if isinstance(value, dict):
        is_schema = isinstance(value.get("type"), str)
        return {
            name: inner if is_schema and name in ("default", "enum", "example") else _slim(inner)
            for name, inner in value.items()
            if not (name == "description" and isinstance(inner, str))
        }
    return [_slim(one) for one in value] if isinstance(value, list) else value
