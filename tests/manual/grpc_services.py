"""The page about gRPC services, from the comments in ``proto/``."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    FieldDescriptorProto,
    FileDescriptorProto,
    FileDescriptorSet,
    MethodDescriptorProto,
)

from tests.manual.markdown import code, prose, table
from tests.tidy.sources import ROOT

PACKAGE = "quarterdeck.v1"
#: The headings of the page, with their files in ``quarterdeck/v1``.
_SECTIONS = {
    "Objects": "api.proto",
    "Control-plane replicas and snapshots": "operator.proto",
    "Nodes and agents": "node.proto",
    "Backups of volumes": "backup.proto",
    "Faults": "chaos.proto",
}
_KUBERNETES = "https://kubernetes.io/docs/reference/kubernetes-api/"
_ETCD = "https://etcd.io/docs/v3.5/dev-guide/api_reference_v3/"
_ETCD_CONCURRENCY = "https://etcd.io/docs/v3.5/dev-guide/api_concurrency_reference_v3/"
#: The fields of descriptors whose elements can have comments.
_PARTS = {"service", "method", "message_type", "field", "enum_type", "value"}


@cache
def public_files() -> dict[str, FileDescriptorProto]:
    """Compile the files of the services that clients can call. Generated modules have no comments."""
    folder = ROOT / "proto"
    paths = sorted([*folder.glob("quarterdeck/v1/*.proto"), *folder.glob("etcd/*.proto")])
    with tempfile.TemporaryDirectory() as temporary:
        out = Path(temporary) / "descriptors"
        protoc = (sys.executable, "-m", "grpc_tools.protoc", f"-I{folder}", "--include_source_info", f"-o{out}")
        subprocess.run([*protoc, *paths], check=True)
        return {file.name: file for file in FileDescriptorSet.FromString(out.read_bytes()).file}


def comments(file: FileDescriptorProto) -> dict[str, str]:
    """Return the comments of a file by the name of their definition, such as ``Resources.Get``."""
    found = {}
    for location in file.source_code_info.location:
        if not location.leading_comments or len(location.path) % 2:
            continue
        element, names = file, []
        for number, index in zip(location.path[::2], location.path[1::2], strict=True):
            part = element.DESCRIPTOR.fields_by_number[number].name
            assert part in _PARTS, f"{file.name}:{location.span[0] + 1}: the page cannot show the comment of a {part}"
            element = getattr(element, part)[index]
            names.append(element.name)
        found[".".join(names)] = prose(location.leading_comments)
    return found


def page() -> Iterator[str]:
    yield "# gRPC services"
    yield (
        f"These are the services and messages of the package `{PACKAGE}`, and [the services of etcd](#etcd). "
        "[gRPC](grpc.md) explains how to connect, retry and resume a watch. "
        "`qd proto` writes their [proto files](../../proto/README.md). Types that start with `k8s` are described in "
        f"[Kubernetes' reference]({_KUBERNETES})."
    )
    files = {Path(name).name: file for name, file in public_files().items() if file.package == PACKAGE}
    assert files.keys() == set(_SECTIONS.values()), "each file needs a heading in _SECTIONS"
    for heading, name in _SECTIONS.items():
        yield f"## {heading}"
        yield from _definitions(files[name])
    yield "## etcd"
    yield (
        f"etcd's references describe the messages of [its API]({_ETCD}), and of [locks and elections]"
        f"({_ETCD_CONCURRENCY}). [The etcd v3 API](etcd-api.md) lists the differences."
    )
    yield table(
        ("service", "purpose", "methods"),
        (
            (code(f"{file.package}.{one.name}"), comments(file)[one.name], ", ".join(map(_method_name, one.method)))
            for file in public_files().values()
            if file.package != PACKAGE
            for one in file.service
        ),
    )


def _method_name(method: MethodDescriptorProto) -> str:
    streams = " (streams both ways)" if method.client_streaming else " (stream)" if method.server_streaming else ""
    return code(method.name) + streams


def _definitions(file: FileDescriptorProto) -> Iterator[str]:
    described = comments(file)
    for service in file.service:
        yield f"### Service {service.name}"
        yield described[service.name]
        yield table(
            ("method", "request", "response", "description"),
            (
                (
                    code(method.name),
                    "stream of " * method.client_streaming + _type_name(method.input_type),
                    "stream of " * method.server_streaming + _type_name(method.output_type),
                    described[f"{service.name}.{method.name}"],
                )
                for method in service.method
            ),
        )
    for message in file.message_type:
        yield f"### {message.name}"
        yield described[message.name] + ("" if message.field else " It has no fields.")
        if message.field:
            yield "\n".join(line for field in message.field for line in _field_lines(message, field, described))


def _field_lines(message: DescriptorProto, field: FieldDescriptorProto, described: dict[str, str]) -> Iterator[str]:
    """Yield the list item of a field, and an item below it for each value of its enum."""
    yield _item(f"- `{field.name}` ({_field_type(message, field)})", described.get(f"{message.name}.{field.name}"))
    for enum in message.enum_type:
        if field.type_name.endswith(f".{message.name}.{enum.name}"):
            for value in enum.value:
                if not value.name.endswith("_UNSPECIFIED"):
                    yield _item(f"  - `{value.name}`", described.get(f"{message.name}.{enum.name}.{value.name}"))


def _item(name: str, comment: str | None) -> str:
    return f"{name}: {comment}" if comment else name


def _field_type(message: DescriptorProto, field: FieldDescriptorProto) -> str:
    for entry in message.nested_type:
        if entry.options.map_entry and field.type_name.endswith(f".{message.name}.{entry.name}"):
            return "map from {} to {}".format(*(_field_type(entry, part) for part in entry.field))
    if field.type == field.TYPE_MESSAGE:
        name = _type_name(field.type_name)
    else:
        name = field.Type.Name(field.type).removeprefix("TYPE_").lower()
    if field.proto3_optional:
        return f"optional {name}"
    if field.HasField("oneof_index"):
        return f"{name}, in oneof `{message.oneof_decl[field.oneof_index].name}`"
    return f"repeated {name}" if field.label == field.LABEL_REPEATED else name


def _type_name(full_name: str) -> str:
    package, _, name = full_name.removeprefix(".").rpartition(".")
    return f"[{name}](#{name.lower()})" if package == PACKAGE else code(f"{package}.{name}")
