"""Each test has a cluster of its own."""

import pytest

from controlplane.testing.cluster import cluster
from tests.unit.recovery.objects.support import Application


@pytest.fixture
def app(tmp_path):
    with cluster() as running:
        yield Application(running, "shop", tmp_path)
