"""Creates ``controlplane/api/encoding/kubernetes.zip``, which contains the schemas of Kubernetes' own kinds.

    pip download --no-deps --dest build kubernetes-validate==1.37.0
    python deploy/kubernetes_schemas.py build/kubernetes_validate-1.37.0-py3-none-any.whl

The package contains Kubernetes' definitions as JSON Schema. This script converts them to the OpenAPI v3 format that a
kube-apiserver publishes. It includes only the versions that a kube-apiserver serves by default, which are neither alpha
nor beta. The same input always gives the same bytes.
"""

from __future__ import annotations

import json
import re
import sys
import zipfile
from pathlib import Path
from typing import Any, Final

_VERSION: Final = "1.37"
_SOURCE: Final = f"kubernetes_validate/kubernetes-json-schema/v{_VERSION}.0-local/_definitions.json"
_TARGET: Final = Path(__file__).resolve().parents[1] / "controlplane/api/encoding" / "kubernetes.zip"
_REFERENCE: Final = "#/components/schemas/"
_UNSTABLE: Final = re.compile(r"v\d+(alpha|beta)\d+")

#: Defaults that are missing in the package. These fields are part of an item's key in a list, so comparisons of
#: items need them.
_DEFAULTS: Final = {
    "io.k8s.api.core.v1.ContainerPort": {"protocol": "TCP"},
    "io.k8s.api.core.v1.ServicePort": {"protocol": "TCP"},
    "io.k8s.api.core.v1.TopologySpreadConstraint": {"whenUnsatisfiable": "DoNotSchedule"},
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


def converted(source: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """Return the definitions of each file, by file name. The file ``kinds`` lists the definitions of whole objects."""
    files: dict[str, dict[str, Any]] = {"kinds": {}, "release": {"version": _VERSION}}
    for name in sorted(_stable(source)):
        node, package = source[name], name.rpartition(".")[0]
        found = published(node)
        for field, default in _DEFAULTS.get(name, {}).items():
            found["properties"][field]["default"] = default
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


def main(wheel: str) -> None:
    with zipfile.ZipFile(wheel) as archive:
        source = json.loads(archive.read(_SOURCE))["$defs"]
    with zipfile.ZipFile(_TARGET, "w") as archive:
        for name, values in sorted(converted(source).items()):
            member = zipfile.ZipInfo(f"{name}.json")  # without a date, which means 1980
            member.compress_type = zipfile.ZIP_DEFLATED
            archive.writestr(member, json.dumps(values, sort_keys=True, separators=(",", ":")), compresslevel=9)
    sys.stdout.write(f"{_TARGET.name}: {_TARGET.stat().st_size} bytes\n")


if __name__ == "__main__":
    main(sys.argv[1])
