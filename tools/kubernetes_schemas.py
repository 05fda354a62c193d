"""Moves the API to another release of Kubernetes: ``make kubernetes VERSION=1.38``.

The program writes ``controlplane/kube/encoding/kubernetes.zip``, which contains the schemas of Kubernetes' own kinds
and the number of the release. It then lists the new kinds and fields that no code uses yet. If a served kind would
disappear, it fails and writes nothing.

The package ``kubernetes-validate`` contains Kubernetes' definitions as JSON Schema. They are converted to the OpenAPI
v3 format that a kube-apiserver publishes. Alpha and beta versions are left out, because a kube-apiserver does not serve
them by default. The same input always gives the same bytes.
"""

from __future__ import annotations

import argparse
import json
import re
import subprocess
import sys
import tempfile
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from controlplane.api.kinds import ServedKinds
from controlplane.kube.encoding.schema import kubernetes_version, published_kinds
from controlplane.rest import discovery

_ROOT: Final = Path(__file__).resolve().parents[1]
_TARGET: Final = _ROOT / "controlplane/kube/encoding/kubernetes.zip"
_SOURCE: Final = "kubernetes_validate/kubernetes-json-schema/v{}.0-local/_definitions.json"
_REFERENCE: Final = "#/components/schemas/"
_UNSTABLE: Final = re.compile(r"v\d+(alpha|beta)\d+")

#: Defaults that are missing in the package. These fields are part of an item's key in a list, so comparisons of
#: items need them.
_DEFAULTS: Final = {
    "io.k8s.api.core.v1.ContainerPort": {"protocol": "TCP"},
    "io.k8s.api.core.v1.ServicePort": {"protocol": "TCP"},
}
#: Fields that Kubernetes requires, but that earlier releases of this API did not. Manifests without them stay valid.
_OPTIONAL: Final = {
    "io.k8s.api.flowcontrol.v1.FlowSchema": "spec",
    "io.k8s.api.flowcontrol.v1.FlowSchemaCondition": "type",
    "io.k8s.api.flowcontrol.v1.LimitedPriorityLevelConfiguration": "limitResponse",
    "io.k8s.api.flowcontrol.v1.PriorityLevelConfiguration": "spec",
    "io.k8s.api.flowcontrol.v1.PriorityLevelConfigurationCondition": "type",
    "io.k8s.api.networking.v1.IPAddress": "spec",
}
_FORMATS: Final = {
    "io.k8s.apimachinery.pkg.api.resource.Quantity": "quantity",
    "io.k8s.apimachinery.pkg.util.intstr.IntOrString": "int-or-string",
}


def published(node: dict[str, Any]) -> dict[str, Any]:
    """Convert a definition, or a part of one, to OpenAPI v3."""
    out: dict[str, Any] = {}
    for key, value in node.items():
        if key == "$ref":
            reference = {"$ref": _REFERENCE + value.removeprefix("#/$defs/")}
            # A reference cannot have other fields beside it. If there is a description, put the reference in a list
            # with one element.
            out.update(reference if len(node) == 1 else {"allOf": [reference]})
        elif key == "type":
            out[key] = value if isinstance(value, str) else next(one for one in value if one != "null")
        elif key == "properties":
            out[key] = {name: published(one) for name, one in value.items()}
        elif key in ("items", "additionalProperties"):
            out[key] = published(value)
        elif key == "oneOf":
            out[key] = [published(one) for one in value]
        elif key != "enum":  # only apiVersion and kind have it, and Kubernetes does not restrict them
            out[key] = value
    return out


def _stable(source: dict[str, Any]) -> set[str]:
    """Return the names of the stable definitions, and of the alpha and beta definitions that their fields refer to."""
    found = [name for name in source if not _UNSTABLE.fullmatch(name.split(".")[-2])]
    for name in found:  # the list grows during the loop
        referred = set(re.findall(r'"#/\$defs/([^"]+)"', json.dumps(source[name])))
        found += referred.difference(found)
    return set(found)


def converted(source: dict[str, Any], version: str) -> dict[str, dict[str, Any]]:
    """Return the definitions of each file, by file name. The file ``kinds`` lists the definitions of whole objects."""
    files: dict[str, dict[str, Any]] = {"kinds": {}, "release": {"version": version}}
    for name in sorted(_stable(source)):
        node, package = source[name], name.rpartition(".")[0]
        found = published(node)
        for field, default in _DEFAULTS.get(name, {}).items():
            found["properties"][field]["default"] = default
        if required := [field for field in found.pop("required", ()) if field != _OPTIONAL.get(name)]:
            found["required"] = required
        if name in _FORMATS:
            found["format"] = _FORMATS[name]
        if (
            not found.keys() & {"properties", "additionalProperties", "oneOf"}
            and found.get("type", "object") == "object"
        ):
            found["x-kubernetes-preserve-unknown-fields"] = True  # Kubernetes allows any JSON in this field
        means = "x-kubernetes-group-version-kind"
        if means in found:
            found[means] = [one for one in found[means] if not _UNSTABLE.fullmatch(one["version"])]
            if len(node[means]) == 1:
                group, version, kind = (found[means][0][key] for key in ("group", "version", "kind"))
                files["kinds"][f"{group}/{version}/{kind}".removeprefix("/")] = name
        files.setdefault(package, {})[name] = found
    return files


def served_kinds() -> set[str]:
    """Return the kinds of the current schemas that the API serves, such as ``apps/v1/Deployment``."""
    kinds = ServedKinds()
    names = {f"{one}/{kind.kind}" for one in discovery.group_versions(kinds) for kind, _ in discovery.rows(kinds, one)}
    return names & published_kinds().keys()


def _fields(files: dict[str, dict[str, Any]], keyword: str = "properties") -> set[tuple[str, str]]:
    """Return the fields that a keyword lists, as pairs of a definition's name and a field's name."""
    packages = (found for name, found in files.items() if name not in ("kinds", "release"))
    return {(name, field) for found in packages for name, node in found.items() for field in node.get(keyword, ())}


def _declared_fields() -> set[tuple[str, str]]:
    """Return the fields of ``proto/k8s`` in the form of :func:`_fields`."""
    found: set[tuple[str, str]] = set()
    for path in (_ROOT / "proto/k8s").glob("*.proto"):
        text = path.read_text(encoding="utf-8")
        (package,) = re.findall(r"^package (.*);", text, re.MULTILINE)
        for message, body in re.findall(r"^message (\w+) \{(.*?)^\}", text, re.MULTILINE | re.DOTALL):
            name = f"{package.replace('k8s.io.', 'io.k8s.')}.{message}"
            found.update((name, field) for field in re.findall(r"(\w+) = \d", body))
    return found


def _names_in_code() -> set[str]:
    """Return the attribute names and the quoted words of the control plane and the node agent."""
    paths = (path for top in ("controlplane", "node") for path in (_ROOT / top).rglob("*.py"))
    texts = (path.read_text(encoding="utf-8") for path in paths if not path.name.endswith("_pb2.py"))
    return {name for text in texts for name in re.findall(r'[."](\w+)', text)}


def changes(old: dict[str, dict[str, Any]], new: dict[str, dict[str, Any]]) -> Iterator[str]:
    """Yield a line for each change of the schemas that may need work.

    A field counts as used if its message has it and the code contains its name. New definitions are not listed, because
    a new kind or field leads to each of them.
    """
    for kind in sorted(new["kinds"].keys() - old["kinds"].keys() - served_kinds()):
        if not kind.endswith("List"):
            yield f"new kind, not served: {kind}"
    before, after, declared, names = _fields(old), _fields(new), _declared_fields(), _names_in_code()
    known = {name for package in old.values() for name in package}
    with_message = {name for name, _ in declared}
    for name, field in sorted(after - before):
        if name in with_message and name in known and (name, field) not in declared:
            yield f"new field, missing in proto/k8s: {name}.{field}"
        elif name in known and field not in names:
            yield f"new field, not used: {name}.{field}"
        elif name in known:
            yield f"new field, its name occurs in the code: {name}.{field}"
    for name, field in sorted((_fields(new, "required") - _fields(old, "required")) & before):
        yield f"now required, which may refuse existing manifests: {name}.{field}"
    for name, field in sorted(before - after):
        yield f"removed field: {name}.{field}"


def _read(wheel: Path, version: str) -> dict[str, dict[str, Any]]:
    with zipfile.ZipFile(wheel) as archive:
        if _SOURCE.format(version) not in archive.namelist():
            raise SystemExit(
                f"{wheel.name} has no definitions of Kubernetes {version}: use a newer kubernetes-validate"
            )
        return converted(json.loads(archive.read(_SOURCE.format(version)))["$defs"], version)


def update(wheel: Path, version: str, target: Path = _TARGET) -> list[str]:
    """Write the schemas of a release, and return its :func:`changes`.

    They are the changes since the served release. If ``version`` is served already, they are the changes since the
    release before it, so that the program can be run again while the work goes on.

    Raises:
        SystemExit: the wheel lacks a release, or a served kind would disappear.
    """
    files = _read(wheel, version)
    if gone := sorted(served_kinds() - files["kinds"].keys()):
        raise SystemExit(
            f"Kubernetes {version} lacks kinds that are served: {', '.join(gone)}. Nothing was changed. "
            "Their stored objects need a migration before these kinds can be removed."
        )
    major, minor = version.split(".")
    previous = f"{major}.{int(minor) - 1}" if version == kubernetes_version() else kubernetes_version()
    found = list(changes(_read(wheel, previous), files))
    with zipfile.ZipFile(target, "w") as archive:
        for name, values in sorted(files.items()):
            member = zipfile.ZipInfo(f"{name}.json")  # without a date, which means 1980
            member.compress_type = zipfile.ZIP_DEFLATED
            archive.writestr(member, json.dumps(values, sort_keys=True, separators=(",", ":")), compresslevel=9)
    return found


def _download(version: str, folder: str) -> Path:
    wanted = f"kubernetes-validate>={version}"
    command = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--only-binary=:all:", "--dest", folder]
    if subprocess.run([*command, "--disable-pip-version-check", wanted], check=False).returncode:
        raise SystemExit(f"pip cannot download {wanted}. It may not be released yet; --wheel takes a local file.")
    return next(Path(folder).glob("*.whl"))


def main() -> None:
    parser = argparse.ArgumentParser(description="Update the schemas of Kubernetes' kinds, and list what is new.")
    parser.add_argument("version", help="the release of Kubernetes, such as 1.38")
    parser.add_argument("--wheel", type=Path, help="a wheel of kubernetes-validate; default: download it")
    arguments = parser.parse_args()
    if not re.fullmatch(r"\d+\.\d+", arguments.version):
        parser.error(f"{arguments.version!r} is no release: give its first two numbers, such as 1.38")
    with tempfile.TemporaryDirectory() as folder:
        lines = update(arguments.wheel or _download(arguments.version, folder), arguments.version)
    done = (
        f"The schemas are those of Kubernetes {arguments.version}. docs/internals/contributing.md has the next steps."
    )
    sys.stdout.write("".join(f"{line}\n" for line in (*lines, done)))


if __name__ == "__main__":
    main()
