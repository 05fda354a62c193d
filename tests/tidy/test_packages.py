"""Each package has a map and a test on a real cluster. The import contracts cover every module that must be pure."""

from __future__ import annotations

import ast
import tomllib

from tests.tidy.sources import ROOT, modules, parsed

SOURCES = ("controlplane", "node", "chaos", "tools")
#: Files without long tests, and the packages whose work they check on a real cluster.
ON_REAL_CLUSTERS = {
    "e2e/test_endpoints.py": "base etcd replica",
    "e2e/test_kubectl.py": "api controllers kube manager rest scheduler",
    "e2e/test_local.py": "qd cli diagnosis local local_cluster procedures cli_common",
    "e2e/test_machines.py": "machine network node_views",
    "e2e/test_old_access.py": "old_access",
    "e2e/test_owner_commands.py": "console doctor forecast rebalance",
    "e2e/test_pods.py": "node",
    "e2e/test_promises.py": "chaos cloud recovery",
    "e2e/test_readme.py": "client pb",
    "e2e/test_tls.py": "transport",
    "integration/test_crash_points.py": "raft store",
    "integration/test_envtest_reference.py": "envtest",
    "integration/test_etcd_mirror.py": "external_etcd",
    "integration/test_macos.py": "quarterdeck testing",
}


def test_every_package_has_a_map() -> None:
    packages = [name for name in modules(*SOURCES) if name.endswith("/__init__.py")]
    assert [name for name in packages if not ast.get_docstring(parsed(name))] == []


def test_every_package_has_a_test_against_a_real_cluster_in_ci() -> None:
    maps = [*ROOT.glob("controlplane/*/__init__.py"), *ROOT.glob("controlplane/qd/*/__init__.py")]
    packages = {path.parent.name for path in maps} | {"node", "chaos", "quarterdeck"}
    assert {name for names in ON_REAL_CLUSTERS.values() for name in names.split()} == packages
    assert [file for file in ON_REAL_CLUSTERS if "mark." + "long" in (ROOT / "tests" / file).read_text()] == []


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
