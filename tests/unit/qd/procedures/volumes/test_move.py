"""``qd backup move`` on a node that is ready."""

from __future__ import annotations

import pytest

from controlplane.kube.backups import DIRECTORY_MISSING, BackupReport
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, PersistentVolume
from controlplane.qd.procedures.volumes.move import _missing


class LateCluster:
    """A client and its clock. The cluster learns after some seconds that the directory of ``shop/lost`` is missing."""

    def __init__(self, learns_s):
        self.now_s, self._learns_s = 0.0, learns_s

    def monotonic(self):
        return self.now_s

    async def sleep(self, seconds):
        self.now_s += seconds

    async def get(self, kind, name, namespace):
        failures = {"shop/lost": f"{DIRECTORY_MISSING} on n1"} if self.now_s >= self._learns_s else {}
        return ConfigMap(data={"volumes": BackupReport(failures=failures).encode()})


def volume(claim):
    return PersistentVolume(spec={"claimRef": {"namespace": "shop", "name": claim}})


@pytest.mark.parametrize("learns_s", [0, 12])
async def test_a_missing_volume_is_found_as_soon_as_the_node_reports_it(learns_s):
    cluster = LateCluster(learns_s)
    assert await _missing(cluster, "n1", [volume("kept"), volume("lost")], cluster) == [volume("lost")]
    assert cluster.now_s == pytest.approx(learns_s, abs=0.1)


async def test_the_wait_for_a_node_with_all_its_volumes_ends():
    cluster = LateCluster(0)
    assert await _missing(cluster, "n1", [volume("kept")], cluster) == []
    assert cluster.now_s == pytest.approx(30, abs=0.1)
