"""A saved Job can be created again, although its selector and its labels contain its old uid."""

import pytest

from controlplane.kube.kinds import info_of
from controlplane.pb.etcd.rpc_pb2 import RangeRequest
from controlplane.pb.k8s.batch_v1_pb2 import Job
from tests.unit.recovery.resources_support import file_of

JOBS = info_of(Job).as_type
MANIFEST = """\
apiVersion: batch/v1
kind: Job
metadata: {name: once}
spec:
  template:
    spec: {restartPolicy: Never, containers: [{name: main, image: host}]}
"""


@pytest.fixture
def saved(rig, tmp_path):
    """A snapshot with a Job that has been deleted since."""
    rig.ok("apply", "-f", "-", stdin=MANIFEST)
    jobs = rig.do(rig.api._kv.range(RangeRequest(key=b"/registry/jobs/", range_end=b"/registry/jobs0"))).kvs
    rig.delete(JOBS, "once")
    return str(file_of(tmp_path / "a.qdsnap", *jobs))


def test_a_job_is_imported_with_its_new_uid(rig, saved, tmp_path):
    folder = str(tmp_path / "out")
    rig.ok("snapshot", "export", saved, folder)
    assert [rig.ok("snapshot", "import", folder).split()[-1] for _ in range(2)] == ["created", "unchanged"]
    meta = rig.get(JOBS, "once").metadata
    assert meta.labels["controller-uid"] == meta.uid


def test_a_job_is_restored_and_changed_back(rig, saved):
    restore = ("snapshot", "restore", saved, "--namespace", "default")
    assert [rig.ok(*restore).split()[-1] for _ in range(2)] == ["created", "unchanged"]
    rig.do(rig.client().patch(JOBS, "once", {"spec": {"parallelism": 3}}, namespace="default"))
    assert "spec.parallelism: 3 -> 1" in rig.ok(*restore)
