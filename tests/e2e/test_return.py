"""The last release opens a local cluster of this source tree. ``test_release_upgrade`` returns machines."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from controlplane.base.releases import PREVIOUS
from tests.e2e.support import WEB, Qd
from tests.e2e.upgrades import qd_of_last_release

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def uids(qd: Qd, kind: str) -> list[str]:
    return [one["metadata"]["uid"] for one in json.loads(qd.ok("get", kind, "-o", "json").stdout)["items"]]


@pytest.mark.parametrize("store", ["embedded", pytest.param("etcd", marks=pytest.mark.needs("etcd", "etcd-server"))])
def test_a_local_cluster_returns_to_the_last_release_and_is_upgraded_again(tmp_path: Path, store: str) -> None:
    qd = Qd(tmp_path)
    old = qd_of_last_release(tmp_path)
    try:
        qd.ok("local", "up", "--port-base", "23600", "--nodes", "1", "--store", store, "--apply", str(WEB))
        before = {kind: uids(qd, kind) for kind in ("deployments", "services", "nodes")}
        for running, following in ((qd, old), (old, qd)):
            running.ok("local", "down")
            following.ok("local", "up", "--apply", str(WEB))
            versions = [one["version"] for one in following.status()["replicas"]]
            assert {one.endswith(PREVIOUS.code_id) for one in versions} == {following is old}
            assert {kind: uids(following, kind) for kind in before} == before
    finally:
        qd.clean_up()
