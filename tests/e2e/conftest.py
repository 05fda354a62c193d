"""An empty folder for `qd`, and a cluster that several test modules share, because starting one takes seconds."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.support import Qd, cluster_up

SHARED_PORT_BASE = 18_400


@pytest.fixture(scope="session")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Qd]:
    """A cluster with three replicas and two nodes.

    Each test leaves all replicas healthy, and uses names for its objects that no other test uses.
    """
    with cluster_up(
        tmp_path_factory.mktemp("shared"), "--replicas", "3", "--nodes", "2", "--port-base", str(SHARED_PORT_BASE)
    ) as made:
        yield made


@pytest.fixture
def qd(tmp_path: Path) -> Iterator[Qd]:
    made = Qd(tmp_path)
    yield made
    made.clean_up()
    assert made.processes() == []
