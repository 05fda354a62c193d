"""Fixtures with a whole cluster (docs/reference/testing.md).

Pytest imports this module in every run, so it imports nothing itself.

``quarterdeck`` is a cluster of the test's own. ``quarterdeck_session`` is one for all tests of a run, in which
``quarterdeck_namespace`` is a namespace of the test's own. While a test has one of these, whatever looks for a
kubeconfig finds that of its cluster: no test reaches another by mistake. The report of a failed test says why pods are
not ready.
"""

from __future__ import annotations

import sys
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from controlplane.testing.cluster import Cluster
    from controlplane.testing.operators.testers import OperatorTester


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers", "quarterdeck(replicas=1, nodes=1): what the test's cluster has, as quarterdeck.cluster takes it"
    )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add to the report of a failed test why pods of its clusters are not ready."""
    report = yield
    loaded = sys.modules.get("controlplane.testing.cluster")
    if report.failed and call.when != "teardown" and loaded is not None:
        fixtures: dict[str, object] = getattr(item, "funcargs", {})
        for name, cluster in fixtures.items():
            if isinstance(cluster, loaded.Cluster):
                shared = name == "quarterdeck_session"
                namespace = str(fixtures.get("quarterdeck_namespace", "")) if shared else ""
                if why := _unready_pods(cluster, namespace):
                    report.sections.append((f"pods of {name} that are not ready", why))
    return report


def _unready_pods(cluster: Cluster, namespace: str) -> str:
    try:
        return cluster.unready_pods(namespace)
    except Exception as error:  # noqa: BLE001 - the test may have broken it, and its own failure matters more
        return f"not known: {error}"


@pytest.fixture
def quarterdeck(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """A control plane with nodes, for this test alone."""
    from controlplane.testing.load import load

    marker = request.node.get_closest_marker("quarterdeck")
    with load().cluster(**(marker.kwargs if marker is not None else {})) as made, _found_by_clients(made):
        yield made


@pytest.fixture(scope="session")
def quarterdeck_session() -> Iterator[Cluster]:
    """A control plane with nodes, for all tests of this run."""
    from controlplane.testing.load import load

    with load().cluster() as made:
        yield made


@pytest.fixture
def quarterdeck_namespace(quarterdeck_session: Cluster) -> Iterator[str]:
    """The name of a new namespace in ``quarterdeck_session``, which goes with the test."""
    with quarterdeck_session.namespace() as name, _found_by_clients(quarterdeck_session):
        yield name


@pytest.fixture
def quarterdeck_operator(request: pytest.FixtureRequest) -> OperatorTester:
    """Tests operators under faults: all of them with ``sweep``, or chosen ones in ``quarterdeck`` with ``start``."""
    from controlplane.base.host.system import linux_refusal
    from controlplane.testing.load import load

    if (refusal := linux_refusal("the fixture quarterdeck_operator")) is not None:
        pytest.fail(refusal, pytrace=False)
    load()
    from controlplane.testing.operators.testers import OperatorTester

    return OperatorTester(lambda: request.getfixturevalue("quarterdeck"))


@contextmanager
def _found_by_clients(cluster: Cluster) -> Iterator[None]:
    path = str(cluster.kubeconfig)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("KUBECONFIG", path)
        # Kubernetes' Python client has read the variable when it was imported.
        if (client := sys.modules.get("kubernetes.config.kube_config")) is not None:
            patch.setattr(client, "KUBE_CONFIG_DEFAULT_LOCATION", path)
        yield
