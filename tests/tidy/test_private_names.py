"""A library whose private names we use has an upper bound and a contract test. See docs/internals/dependencies.md."""

from __future__ import annotations

import ast
import inspect
import re
import sys
import tomllib
from collections.abc import Iterator
from contextlib import suppress
from pkgutil import resolve_name

import pytest
from packaging.requirements import Requirement

from tests.tidy.sources import ROOT, modules

PRODUCT = ("controlplane", "node", "chaos", "quarterdeck")
#: The name that we import → the library, and its contract test below tests/unit.
CONTRACTS = {
    "_pytest": ("pytest", "contracts/test_pytest.py"),
    "aiohttp": ("aiohttp", "contracts/test_aiohttp.py"),
    "botocore": ("botocore", "contracts/test_botocore.py"),
    "click": ("click", "contracts/test_click.py"),
    "google": ("protobuf", "contracts/test_protobuf.py"),
    "grpc": ("grpcio", "contracts/test_grpcio.py"),
    "pysyncobj": ("pysyncobj", "raft/test_engine_contract.py"),
    "yaml": ("PyYAML", "contracts/test_pyyaml.py"),
}
#: The modules below a library's top level that it documents or exports. All others count as private.
PUBLIC_MODULES = re.compile(
    r"""aiobotocore\.session | aiohttp\.(abc|web) | botocore\.(config|exceptions)
    | click\.(core|shell_completion) | cryptography\.(exceptions|x509|hazmat\.primitives).* | fsspec\.core
    | google\.(protobuf(?!\.internal)|rpc).* | grpc_health\.v1 | grpc_reflection\.v1alpha | hpack\.exceptions
    | jwt\.algorithms | nacl\.(exceptions|secret) | prometheus_client\.(core|registry)
    | rich\.(console|filesize|live|progress|table|text)
    """,
    re.VERBOSE,
)
_OF_NAMED_TUPLES = {"_asdict", "_field_defaults", "_fields", "_make", "_replace"}
#: Private attributes that belong to another of our own modules, or to our own messages.
_OURS = {"_before_close", "_guard", "_ref"}
_NO_LIBRARIES = {*PRODUCT, *sys.stdlib_module_names}
_IMPORT = re.compile(r"\n *(from ([\w.]+) import (?:\([^)]*\)|.*)|import ([\w.]+)(?: as \w+)?(?= *[#\n]))")
_PRIVATE_ATTRIBUTE = re.compile(r"\.(?<!\bself\.)_[^\W_]")
_PRIVATE_STRING = re.compile(r'"_[a-z][\w.]*"')
_BASES = re.compile(r"class \w+\(([^)]*)\)")


def is_private(name: str) -> bool:
    return name.startswith("_") and name != "_" and not name.endswith("__") and name not in _OF_NAMED_TUPLES


def is_library(path: str) -> bool:
    return path.partition(".")[0] not in _NO_LIBRARIES


def part_to_parse(source: str) -> str:
    """Return only the imports of libraries if the rest cannot use a private name. Parsing all files takes too long."""
    if _PRIVATE_ATTRIBUTE.search(source) or _PRIVATE_STRING.search(source):
        return source
    imports = "\n".join(line for line, *module in _IMPORT.findall(f"\n{source}\n") if is_library("".join(module)))
    bases = re.findall(r"\w+", " ".join(_BASES.findall(source)))
    return imports if set(bases).isdisjoint(re.findall(r"\w+", imports)) else source


def private_names(source: str) -> set[tuple[str, str]]:
    """Return the private names of libraries in a module, as (imported package, name). The package is empty for an
    attribute of an object whose type is unknown."""
    nodes = list(ast.walk(ast.parse(part_to_parse(source))))
    imports = list(_imports(nodes))
    paths = {local: path for local, path, _ in imports}
    found = {
        (path.partition(".")[0], path.rpartition(".")[2])
        for _, path, module in imports
        if is_library(path)
        and (any(map(is_private, path.split("."))) or ("." in module and not PUBLIC_MODULES.fullmatch(module)))
    }
    own = {*_own_names(nodes), *_OURS}
    for node in nodes:
        match node:
            case (
                ast.Attribute(value=owner, attr=name)
                | ast.Call(
                    func=ast.Name(id="getattr" | "setattr" | "hasattr"), args=[owner, ast.Constant(value=str(name)), *_]
                )
            ) if is_private(name):
                path = _path(owner, paths)
                if path and is_library(path):
                    found.add((path.partition(".")[0], name))
                elif not path and name not in own:
                    found.add(("", name))
            case ast.Constant(value=str(text)) if re.fullmatch(r"_pytest(\.\w+)*", text):
                found.add(("_pytest", text))
            case ast.ClassDef():
                for base in (path for one in node.bases if (path := _path(one, paths)) and is_library(path)):
                    used = set(_own_names(list(ast.walk(node)))) & _private_members(base)
                    found |= {(base.partition(".")[0], name) for name in used}
    return found


def _imports(nodes: list[ast.AST]) -> Iterator[tuple[str, str, str]]:
    """Yield each imported name, its full path, and the module in the statement."""
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from ((one.asname or one.name, one.name, one.name) for one in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield from ((one.asname or one.name, f"{node.module}.{one.name}", node.module) for one in node.names)


def _path(node: ast.expr, paths: dict[str, str]) -> str:
    """Return the full path of an expression that starts with an imported name, or an empty string."""
    match node:
        case ast.Name(id=name):
            return paths.get(name, "")
        case ast.Subscript(value=value):
            return _path(value, paths)
        case ast.Attribute(value=value, attr=name) if owner := _path(value, paths):
            return f"{owner}.{name}"
    return ""


def _own_names(nodes: list[ast.AST]) -> Iterator[str]:
    """Yield the names that the code defines, or uses as its own attributes."""
    for node in nodes:
        match node:
            case (
                ast.FunctionDef(name=name)
                | ast.AsyncFunctionDef(name=name)
                | ast.Name(id=name, ctx=ast.Store())
                | ast.Attribute(value=ast.Name(id="self" | "cls") | ast.Call(func=ast.Name(id="super")), attr=name)
            ):
                yield name


def _private_members(path: str) -> set[str]:
    names = set()
    for base in resolve_name(path).__mro__:
        if is_library(base.__module__):
            names.update(vars(base))
            with suppress(OSError, TypeError):  # a compiled class has no source
                for method in filter(inspect.isfunction, vars(base).values()):
                    names.update(re.findall(r"\bself\.(_\w+)", inspect.getsource(method)))
    return set(filter(is_private, names))


def is_under_contract(package: str, name: str) -> bool:
    if package == "pysyncobj":  # it has one allowed version, so none of its names can change
        return True
    tests = [test for imported, (_, test) in CONTRACTS.items() if package in ("", imported)]
    return any(re.search(rf"\b{re.escape(name)}\b", (ROOT / "tests" / "unit" / test).read_text()) for test in tests)


def test_every_private_name_of_a_library_is_in_a_contract_test() -> None:
    missing = [
        f"{file}: {name} of {package or 'another module'}"
        for file in modules(*PRODUCT)
        for package, name in sorted(private_names((ROOT / file).read_text()))
        if not is_under_contract(package, name)
    ]
    assert missing == [], "use a public name, or add an upper bound and a contract test (CONTRACTS in this file)"


@pytest.mark.parametrize(("library", "test"), CONTRACTS.values())
def test_a_library_with_a_contract_test_has_a_documented_upper_bound(library: str, test: str) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    lists = [project["dependencies"], *project["optional-dependencies"].values()]
    (required,) = (one for each in lists for one in map(Requirement, each) if one.name == library)
    (bound,) = (one for one in required.specifier if one.operator in ("<", "=="))
    assert f"`{library}{bound}`" in (ROOT / "docs" / "internals" / "dependencies.md").read_text()
    assert (ROOT / "tests" / "unit" / test).is_file()


@pytest.mark.parametrize(
    ("source", "found"),
    [
        ("from psutil._common import bytes2human", {("psutil", "bytes2human")}),
        ("from hpack.table import HeaderTable", {("hpack", "HeaderTable")}),
        ("import rich.cells", {("rich", "cells")}),
        ("import psutil\npsutil._psplatform.boot_time()", {("psutil", "_psplatform")}),
        ("counter._value.get()", {("", "_value")}),
        ('getattr(counter, "_lock")', {("", "_lock")}),
        (
            "from rich.console import Console\nclass A(Console):\n def _render_buffer(self): ...",
            {("rich", "_render_buffer")},
        ),
        (
            "import sortedcontainers as s\nclass A(s.SortedList):\n def f(self): self._maxes",
            {("sortedcontainers", "_maxes")},
        ),
        ("from rich.console import Console\nclass A(Console):\n def _ours(self, other): other._ours", set()),
        ("import sys\nsys._getframe()\npoint._replace(x=1)", set()),
    ],
)
def test_private_names_are_found_and_have_no_contract(source: str, found: set[tuple[str, str]]) -> None:
    assert private_names(source) == found
    assert not any(is_under_contract(*one) for one in found)
