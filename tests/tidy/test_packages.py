"""Each package has a map, and the import contracts cover every module that must be pure."""

from __future__ import annotations

import ast
import tomllib

from tests.tidy.sources import ROOT, modules, parsed

SOURCES = ("controlplane", "node", "chaos", "tools")


def test_every_package_has_a_map() -> None:
    packages = [name for name in modules(*SOURCES) if name.endswith("/__init__.py")]
    assert [name for name in packages if not ast.get_docstring(parsed(name))] == []


def test_a_contract_forbids_io_in_every_module_that_decides() -> None:
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    covered = {
        module
        for contract in contracts
        if {"os", "socket", "time"} <= set(contract.get("forbidden_modules", ()))
        for module in contract["source_modules"]
    }
    deciding = [name.removesuffix(".py").replace("/", ".") for name in modules(*SOURCES) if name.endswith("_decide.py")]
    assert [module for module in ("controlplane.kube", *deciding) if module not in covered] == []
