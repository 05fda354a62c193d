"""Fixtures of the conformance tests, and the selection of behaviours.

The tests are collected only if ``CONFORMANCE_KUBECONFIG`` names a cluster. They ignore ``KUBECONFIG``, because they
taint nodes and evict pods. ``CONFORMANCE_BEHAVIOURS`` may name a file with the behaviours to run, one on each line.
"""

import os
from pathlib import Path

import pytest

from tests.conformance.objects import Space
from tests.conformance.results import behaviour_of
from tests.conformance.support import Api, unique

collect_ignore_glob = [] if "CONFORMANCE_KUBECONFIG" in os.environ else ["test_*.py"]


@pytest.fixture(scope="session")
def api(tmp_path_factory):
    with Api(Path(os.environ["CONFORMANCE_KUBECONFIG"]), tmp_path_factory.mktemp("client")) as client:
        yield client


@pytest.fixture
def ns(api):
    """The name of a new namespace that already has its default ServiceAccount."""
    with api.namespace(unique("conf")) as name:
        yield name


@pytest.fixture
def at(api, ns):
    return Space(api, ns)


def pytest_collection_modifyitems(items):
    """Name the behaviour of each test in its report. Keep only the selected behaviours, in the order of their file."""
    if collect_ignore_glob:
        return
    for item in items:
        item.user_properties.append(("behaviour", behaviour_of(item)))
    if path := os.environ.get("CONFORMANCE_BEHAVIOURS"):
        order = {name: index for index, name in enumerate(Path(path).read_text().splitlines())}
        selected = [item for item in items if behaviour_of(item) in order]
        items[:] = sorted(selected, key=lambda item: order[behaviour_of(item)])
