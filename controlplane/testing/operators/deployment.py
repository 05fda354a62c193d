"""Finds the operator's own Deployment among the applied objects, and reads its container. This module does no I/O."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import Any, Final

from controlplane.base.errors import ConfigError
from controlplane.kube.encoding.values import at, items_at
from controlplane.testing.operators.manifests import Manifest, mappings_in

__all__ = ["WORKLOADS", "OperatorDeployment", "find_deployment", "object_references"]

WORKLOADS: Final = ("Deployment", "StatefulSet")
_OPERATOR_WORD: Final = re.compile(r"operator|controller|manager")
_HELPER_WORD: Final = re.compile(r"proxy|webhook|cainjector|cert-manager")
#: The words after these programs are not the operator's arguments.
_WRAPPER: Final = re.compile(r"(ba|a|da)?sh|env|tini|dumb-init|python[\d.]*|java|node|dotnet|kopf|.*\.sh")
_SETTINGS_SUFFIXES: Final = (".yaml", ".yml", ".json", ".toml", ".conf", ".properties")
#: The fields that refer to a Secret or ConfigMap, with its kind.
_REFERENCES: Final = {
    "secret": "Secret", "secretRef": "Secret", "secretKeyRef": "Secret",
    "configMap": "ConfigMap", "configMapRef": "ConfigMap", "configMapKeyRef": "ConfigMap",
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class OperatorDeployment:
    """A Deployment or StatefulSet, and the container in which it runs the operator."""

    manifest: Manifest
    container: dict[str, Any]

    @property
    def namespace(self) -> str:
        return str(self.manifest["metadata"].get("namespace") or "")

    def is_selected_by(self, selector: dict[str, Any]) -> bool:
        return selector.items() <= (at(self.manifest, "spec", "template", "metadata", "labels") or {}).items()

    def volumes(self) -> list[dict[str, Any]]:
        """Return the volumes that the container mounts."""
        mounted = [at(one, "name") for one in items_at(self.container, "volumeMounts")]
        return [one for one in items_at(_pod_spec(self.manifest), "volumes") if at(one, "name") in mounted]

    def arguments(self, program: str) -> list[str] | None:
        """Return the arguments that the container gives to the program. None: a shell or interpreter hides them."""
        command, arguments = ([str(one) for one in items_at(self.container, key)] for key in ("command", "args"))
        words = [self._absolute(one) for one in (*command, *arguments)]
        names = [PurePosixPath(word).name for word in words]
        if not command or not _WRAPPER.fullmatch(names[0]):
            return words[1:] if command else words
        name = PurePosixPath(program).name
        return words[names.index(name) + 1 :] if name in names else None

    def _absolute(self, word: str) -> str:
        """Complete a relative path of a mounted file, because the process does not run in the container's folder."""
        flag, equals, value = word.rpartition("=")
        folder = PurePosixPath(self.container.get("workingDir") or "/")
        path = str(folder / value)
        mounts = [str(at(one, "mountPath")) for one in items_at(self.container, "volumeMounts")]
        if not value.endswith(_SETTINGS_SUFFIXES):  # any word would lie in a volume that contains the folder
            mounts = [one for one in mounts if not folder.is_relative_to(one)]
        # A plain word may be a subcommand that is named like a volume.
        is_mounted = re.search("[./]", value) and any(PurePosixPath(path).is_relative_to(one) for one in mounts)
        return f"{flag}{equals}{path}" if is_mounted and not value.startswith("/") else word

    def pod(self) -> Manifest:
        """Return a pod with only this container and its volumes."""
        template = at(self.manifest, "spec", "template")
        metadata = {key: at(template, "metadata", key) or {} for key in ("labels", "annotations")}
        account = at(template, "spec", "serviceAccountName") or "default"
        return {
            "metadata": metadata | {"name": self.manifest["metadata"]["name"], "namespace": self.namespace},
            "spec": {"serviceAccountName": account, "containers": [self.container], "volumes": self.volumes()},
        }


def find_deployment(manifests: Sequence[Manifest], program: str, name: str = "") -> OperatorDeployment | None:
    """Return the Deployment that most probably runs the program. None if all look like other applications.

    Args:
        name: the user's choice, or ``none``.

    Raises:
        ConfigError: no Deployment has this name.
    """
    program = PurePosixPath(program).name
    found = [
        OperatorDeployment(one, max(containers, key=lambda each: _container_score(one, each, program)))
        for one in manifests
        if one["kind"] in WORKLOADS
        and (containers := [each for each in items_at(_pod_spec(one), "containers") if isinstance(each, dict)])
    ]
    if name and name != "none":
        by_name = {one.manifest["metadata"]["name"]: one for one in found}
        if name not in by_name:
            raise ConfigError(f"no applied Deployment is named {name}; choose one of: {', '.join([*by_name, 'none'])}")
        return by_name[name]
    scored = [(score, one) for one in found if any(score := _deployment_score(one, manifests, program))]
    if name or not scored:
        return None
    return max(scored, key=lambda pair: (pair[0][0], not _is_helper(pair[1].manifest), *pair[0][1:]))[1]


def object_references(value: Any) -> Iterator[tuple[str, str, dict[str, Any]]]:
    """Yield the kind and name of each Secret and ConfigMap that a part of a pod refers to, with the reference."""
    for mapping in mappings_in(value):
        for key, kind in _REFERENCES.items():
            if isinstance(reference := mapping.get(key), dict):
                yield kind, str(reference.get("secretName") or reference.get("name")), reference


def _pod_spec(workload: Manifest) -> Any:
    return at(workload, "spec", "template", "spec")


def _is_helper(workload: Manifest) -> bool:
    return bool(_HELPER_WORD.search(workload["metadata"]["name"]))


def _runs(container: dict[str, Any], program: str) -> bool:
    if _WRAPPER.fullmatch(program):
        return False
    image = re.split("[:@]", str(container.get("image")).rpartition("/")[2])[0]
    return program in (image, *(PurePosixPath(str(word)).name for word in items_at(container, "command")))


def _container_score(workload: Manifest, container: dict[str, Any], program: str) -> tuple[bool, ...]:
    default = at(workload, "spec", "template", "metadata", "annotations", "kubectl.kubernetes.io/default-container")
    name = str(container.get("name"))
    return name == default, _runs(container, program), not _HELPER_WORD.search(name), bool(_OPERATOR_WORD.search(name))


def _deployment_score(found: OperatorDeployment, manifests: Sequence[Manifest], program: str) -> tuple[bool, ...]:
    """Return the signs that a Deployment is the operator's, the strongest first."""
    account = at(_pod_spec(found.manifest), "serviceAccountName")
    roles = [
        at(one, "roleRef", "name")
        for one in manifests
        if account and any(at(subject, "name") == account for subject in items_at(one, "subjects"))
    ]
    rules = [rule for one in manifests if one["metadata"]["name"] in roles for rule in items_at(one, "rules")]
    defined = [at(one, "spec", "group") for one in manifests if one["kind"] == "CustomResourceDefinition"]
    return (
        _runs(found.container, program),
        any(group in defined for rule in rules for group in items_at(rule, "apiGroups")),
        bool(_OPERATOR_WORD.search(f"{found.manifest['metadata']['name']} {found.container.get('name')}")),
    )
