"""Reads Kubernetes objects from files, folders and kustomizations."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final

from controlplane.api.registry import BUILT_IN
from controlplane.base.errors import ConfigError
from controlplane.base.formats.text import read_text
from controlplane.kube.encoding.documents import DOCUMENT_BYTES_MAX, DocumentError, load_yaml_documents
from controlplane.kube.encoding.values import at, items_at

__all__ = ["Manifest", "checked_manifests", "mappings_in", "read_manifests", "reference_to", "webhooks_in"]

Manifest = dict[str, Any]

_SUFFIXES: Final = (".yaml", ".yml", ".json")
_KUSTOMIZATIONS: Final = ("kustomization.yaml", "kustomization.yml", "Kustomization")
_FILE_BYTES_MAX: Final = 64 << 20
_RENDER_S: Final = 120
_SEPARATOR: Final = re.compile(r"^(?=---\s*$)", re.MULTILINE)


def reference_to(manifest: Manifest) -> str:
    return f"{manifest['kind']}/{manifest['metadata']['name']}"


def mappings_in(value: Any) -> Iterator[dict[str, Any]]:
    """Yield all mappings in a value, at any depth."""
    if isinstance(value, dict):
        yield value
        value = list(value.values())
    for inner in value if isinstance(value, list) else ():
        yield from mappings_in(inner)


def webhooks_in(manifests: Iterable[Manifest]) -> Iterator[Any]:
    """Yield the admission and conversion webhooks of objects. Some values may be None or invalid."""
    for one in manifests:
        yield from (*items_at(one, "webhooks"), at(one, "spec", "conversion", "webhook"))


def read_manifests(path: Path) -> list[Manifest]:
    """Read the objects of a file, of a kustomization, or of the YAML and JSON files directly in a folder.

    Raises:
        ConfigError: there are no objects, or one is invalid.
    """
    folder = path.parent if path.name in (*_KUSTOMIZATIONS, "Chart.yaml") and path.is_file() else path
    kustomization = next((folder / name for name in _KUSTOMIZATIONS if (folder / name).is_file()), None)
    files = _listed_files(kustomization) if kustomization else []
    if files is None:
        texts = {str(folder): _kustomize(folder)}
    elif (folder / "Chart.yaml").is_file() or path.suffix == ".tgz":
        raise ConfigError(f"{path} is a Helm chart; {_helm_advice(folder)}")
    else:
        files = files or (sorted(filter(_has_objects, folder.iterdir())) if folder.is_dir() else [path])
        texts = {str(file): read_text(file, bytes_max=_FILE_BYTES_MAX) for file in files}
    found = [one for where, text in texts.items() for one in checked_manifests(_documents(text, where), where)]
    if not found:
        hint = "; subfolders are not read" if path.is_dir() else ""
        raise ConfigError(f"{path}: there are no Kubernetes objects in it{hint}")
    return _in_release_namespace(found)


def _in_release_namespace(manifests: list[Manifest]) -> list[Manifest]:
    """Give the objects of a rendered chart the namespace into which Helm would install them.

    Helm leaves that namespace out of most objects, but a webhook must name it for the chart's Service.
    """
    unplaced = [one for one in manifests if not one["metadata"].get("namespace")]
    services = [one["metadata"]["name"] for one in unplaced if one["kind"] == "Service"]
    named = (at(webhook, "clientConfig", "service") for webhook in webhooks_in(manifests))
    if namespace := next((at(one, "namespace") for one in named if at(one, "name") in services), None):
        namespaced = [(kind.api_version, kind.kind) for kind in BUILT_IN if kind.namespaced]
        for one in unplaced:
            if (one["apiVersion"], one["kind"]) in namespaced:
                one["metadata"]["namespace"] = namespace
    return manifests


def checked_manifests(documents: Iterable[Any], where: str) -> Iterator[Manifest]:
    """Yield the objects in documents and lists. Raises ConfigError."""
    for number, one in enumerate(documents, 1):
        if isinstance(one, dict) and one.get("kind") == "List" and isinstance(one.get("items"), list):
            yield from checked_manifests(one["items"], where)
            continue
        metadata = one.get("metadata") if isinstance(one, dict) else None
        if not isinstance(metadata, dict) or not all(
            isinstance(name, str) and name for name in (one.get("apiVersion"), one.get("kind"), metadata.get("name"))
        ):
            raise ConfigError(f"{where}: object {number} needs apiVersion, kind and metadata.name")
        if one["apiVersion"] == "apiextensions.k8s.io/v1beta1":
            raise ConfigError(
                f"{where}: the definition {metadata['name']} has the version apiextensions.k8s.io/v1beta1, which "
                "Kubernetes 1.22 has removed. Take the definition from a newer release of the operator, or generate "
                "it as v1 with a current `controller-gen crd paths=./...`"
            )
        yield one


def _has_objects(file: Path) -> bool:
    return file.suffix.lower() in _SUFFIXES and file.stem not in ("kustomization", "kustomizeconfig")


def _listed_files(kustomization: Path) -> list[Path] | None:
    """Return the files of a kustomization that only lists files, which needs no program. None: it does more."""
    documents = _documents(read_text(kustomization, bytes_max=DOCUMENT_BYTES_MAX), str(kustomization))
    settings = documents[0] if documents else {}
    if not isinstance(settings, dict) or settings.keys() - {"apiVersion", "kind", "resources"}:
        return None
    files = [kustomization.parent / str(one) for one in items_at(settings, "resources")]
    return files if all(one.is_file() for one in files) else None


def _helm_advice(chart: Path | str) -> str:
    return f"render it with `helm template operator {chart} --include-crds > operator.yaml`, and pass that file"


def _documents(text: str, where: str) -> list[Any]:
    # The limit is for one object. A text is split only if necessary, because errors then count lines from the split.
    parts = _SEPARATOR.split(text) if len(text) > DOCUMENT_BYTES_MAX else [text]
    # Charts often repeat a key, such as a label. Helm takes the last value.
    repeated: list[str] | None = [] if "\n# Source: " in text else None
    try:
        return [document for part in parts for document in load_yaml_documents(part, repeated=repeated)]
    except DocumentError as error:
        hint = f". If this is a template of a Helm chart, {_helm_advice('CHART')}" if "{{" in text else ""
        raise ConfigError(f"{where}: {error.message}{hint}") from None


def _kustomize(folder: Path) -> str:
    programs = (["kustomize", "build"], ["kubectl", "kustomize"])
    if (command := next((one for one in programs if shutil.which(one[0])), None)) is None:
        raise ConfigError(
            f"{folder} is a kustomization, but neither kustomize nor kubectl is in PATH. Install one of them, or pass "
            "the output of `kustomize build` as a file (Kubebuilder's `make build-installer` writes dist/install.yaml)"
        )
    name = f"`{' '.join(command)} {folder}`"
    try:
        done = subprocess.run(
            [*command, str(folder.absolute())],
            env=os.environ | {"KUBECONFIG": os.devnull},  # some wrappers of kubectl ask the user's cluster first
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            timeout=_RENDER_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise ConfigError(f"{name} takes more than {_RENDER_S} s; run it yourself, and pass its output") from None
    if done.returncode:
        raise ConfigError(f"{name} has failed: {done.stderr.strip()}")
    return done.stdout
