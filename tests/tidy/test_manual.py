"""The lists in the manual match the code: libraries, kinds, limits, defaults, and the interface for users' tests."""

from __future__ import annotations

import inspect
import re
import tomllib

import click
import pytest

from controlplane.__main__ import main as replica
from controlplane.api.admission import policies, reviews, webhook_calls
from controlplane.api.cel import program, syntax
from controlplane.api.extensions import admission_match, custom_schema
from controlplane.api.kinds import BUILT_IN
from controlplane.api.stored import conversion, encryption_at_rest
from controlplane.base import http, limits
from controlplane.base.limits import MIB
from controlplane.etcd import kv
from controlplane.kube.encoding import structural
from controlplane.rest import aggregator, flow, relay
from controlplane.rest import exec as rest_exec
from controlplane.rest import forward as rest_forward
from controlplane.store import txn
from controlplane.testing import cluster
from controlplane.testing.cluster import Cluster, Pods
from node.serving import exec as node_exec
from node.serving import forward as node_forward
from tests.tidy.sources import ROOT, modules


def page(name: str) -> str:
    (path,) = (ROOT / "docs").glob(f"*/{name}.md")
    return path.read_text()


def rows(text: str, first_header: str) -> list[list[str]]:
    """The cells of each row in the tables whose first column has this header."""
    found = []
    for table in re.findall(r"(?:^\|.*\n)+", text, re.MULTILINE):
        header, _, *lines = [[cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines()]
        if header[0] == first_header:
            found += lines
    return found


def test_the_page_of_dependencies_lists_all_libraries_and_no_others() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    lists = [project["build-system"]["requires"], project["project"]["dependencies"]]
    lists += [*project["project"]["optional-dependencies"].values(), *project["dependency-groups"].values()]
    required = {re.split(r"[^\w.-]", one)[0] for each in lists for one in each if isinstance(one, str)}
    assert len(required) > 30
    listed = {name for library, *_ in rows(page("dependencies"), "library")
              for name in re.sub(r" \(.*\)", "", library).split(", ")}  # fmt: skip
    assert listed == {"types-*" if name.startswith("types-") else name for name in required}


def test_the_page_of_the_kubernetes_api_lists_the_kinds_that_have_an_effect() -> None:
    named = {kind for kinds, *_ in rows(page("kubernetes-api"), "kinds") for kind in kinds.split(", ")}
    assert {name for name in named if name[0].isupper()} == {kind.kind for kind in BUILT_IN if kind.acted_on}


#: The numbers in each row of the tables of limits, by a part of the row's first cell. The code limits computations by
#: steps, and the manual by time.
STEPS_A_SECOND = 2_000_000
LIMITS: dict[str, dict[str, tuple[float, ...]]] = {
    "kubernetes-api": {
        "one call": (limits.REQUEST_S_MAX,),
        "response": (webhook_calls.ANSWER_BYTES_MAX / MIB,),
        "connections of a replica": (webhook_calls._CONNECTIONS_MAX, webhook_calls._CONNECTIONS_TO_ONE_MAX),
        "concurrent calls": (reviews.CALLS_MAX, reviews.CALLS_BYTES_MAX / MIB),
        "objects in one conversion": (conversion.BATCH_BYTES / 1024, conversion.WAITING_BYTES_MAX / MIB),
        "forwarded requests": (relay._REQUESTS_MAX, relay._REQUESTS_TO_ONE_MAX),
        "APIServices with a Service": (aggregator._SERVERS_MAX, aggregator._ANSWER_S),
        "rules for an object": (program.STEPS_MAX / STEPS_A_SECOND,),
        "characters of an expression": (
            program.STEPS_MAX / program._CHAR_STEPS,
            admission_match.EXPRESSIONS_STEPS_MAX / program._CHAR_STEPS,
        ),
        "nested brackets": (syntax._DEPTH_MAX, syntax._CHAIN_MAX),
        "parameter objects": (policies._PARAMS_MAX,),
        "watches and followed logs": (flow._STREAMS_MAX, flow._RESERVED_STREAMS, flow._FEW_STREAMS),
        "`exec` and `attach`": (rest_exec._CLIENTS_MAX, node_exec._OPEN_MAX),
        "`port-forward`": (
            rest_forward._CLIENTS_MAX,
            rest_forward._CONNECTIONS_MAX,
            node_forward._CONNECTIONS_MAX,
        ),
        "URL": (http._URL_BYTES_MAX / 1024,),
        "schema validation": (structural.STEPS_MAX / STEPS_A_SECOND, custom_schema._STEPS_MAX / STEPS_A_SECOND),
    },
    "etcd-api": {
        "request": (limits.REQUEST_BYTES_MAX / MIB, 3),
        "operations in a transaction": (limits.TXN_OPS_MAX, txn._TXN_OPS_ALL_MAX),
        "keys in ranges": (kv._TXN_KEYS_READ_MAX,),
        "keys deleted": (),
    },
}


@pytest.mark.parametrize("name", LIMITS)
def test_the_limits_on_a_page_are_those_of_the_code(name: str) -> None:
    found = {}
    for limit, value, *_ in rows(page(name), "limit"):
        (known,) = [key for key in LIMITS[name] if key in limit]
        found[known] = tuple(float(number.replace(",", "")) for number in re.findall(r"\d[\d,]*(?:\.\d+)?", value))
    assert found == LIMITS[name]


def test_the_page_of_metrics_lists_the_prefixes_of_all_other_metrics() -> None:
    made = re.compile(r'(?:Counter|Gauge|Histogram|MetricFamily)\(\s*"([a-z]+_[a-z_]+)"')
    names = {name for module in modules("controlplane", "node") for name in made.findall((ROOT / module).read_text())}
    assert len(names) > 100
    prefixes = {prefix for _, text in rows(page("metrics"), "process") for prefix in re.findall(r"`(\w+?)\*?`", text)}
    assert {name for name in names if not name.startswith(("quarterdeck_", *prefixes))} == set()
    assert {prefix for prefix in prefixes if not any(name.startswith(prefix) for name in names)} == {"process_"}


def test_the_page_about_tests_lists_all_fixtures() -> None:
    plugin = (ROOT / "quarterdeck" / "pytest_plugin.py").read_text()
    fixtures = re.findall(r"^@pytest\.fixture.*\ndef (\w+)", plugin, re.MULTILINE)
    assert fixtures == [name.strip("`") for name, *_ in rows(page("testing"), "fixture")]


@pytest.mark.parametrize(
    ("described", "header", "attributes"),
    [(Cluster, "member", {"kubeconfig", "url", "endpoint"}), (Pods, '`pods("app=web")`', set())],
)
def test_the_page_about_tests_lists_all_methods(described: type[object], header: str, attributes: set[str]) -> None:
    """Each method also takes the arguments that the page shows."""
    methods = {name: method for name, method in vars(described).items() if not name.startswith("_")}
    text = " ".join(cell for cell, *_ in rows(page("testing"), header))
    assert set(re.findall(r"`\.?(\w+)", text)) == methods.keys() | attributes
    for name, arguments in re.findall(r"`\.?(\w+)\((.*?)\)`", text):
        assert set(re.findall(r"(\w+)=", arguments)) <= inspect.signature(methods[name]).parameters.keys()


def test_the_page_about_tests_names_the_size_of_the_largest_cluster() -> None:
    assert f"at most {cluster._REPLICAS_MAX} replicas and {cluster._NODES_MAX} nodes" in page("testing")


def test_the_page_about_backups_has_the_defaults_of_the_archive() -> None:
    options = {option.opts[0]: option for option in replica.params if isinstance(option, click.Option)}
    shown = {flag.strip("`").split()[0]: default.strip("`") for flag, default, *_ in rows(page("backup"), "flag")}
    assert shown.keys() == {name for name in options if name.startswith("--archive-")}
    assert [name for name, default in shown.items() if default and default != str(options[name].default)] == []


def test_the_page_about_access_names_all_providers_of_encryption() -> None:
    (sentence,) = re.findall(r"^Providers are (.*?);", page("access"), re.MULTILINE)
    assert set(re.findall(r"`(\w+)`", sentence)) == {*encryption_at_rest._PROVIDERS, "identity"}
