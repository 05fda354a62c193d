"""A real kubelet mounts the volume of a CSI driver. The test plays the driver's attacher and resizer."""

from __future__ import annotations

import json
import sys

import pytest

from tests.e2e import csi_driver
from tests.e2e.kubelets import NEEDS_KUBELET, WAIT, WEB, MixedCluster, booted, named, need_kubelets, running
from tests.e2e.machines import machines_on
from tests.e2e.stock_parts import eventually

pytestmark = [pytest.mark.long, pytest.mark.hosts, pytest.mark.timeout(900), NEEDS_KUBELET]


@pytest.fixture
def cluster(tmp_path):
    need_kubelets(tmp_path)
    with machines_on(tmp_path, ["m1", "k1"], network=353) as machines, booted(machines, "k1") as k1:
        machines.type("m1", "server")
        machines.wait_said("m1", " --node")
        k1.ok(machines.qd("m1", "token", "create", "--kubelet"))
        made = MixedCluster(k1, tmp_path / "m1" / "kubeconfig")
        made.wait_ready("k1")
        yield made


def test_a_volume_is_attached_mounted_expanded_and_detached(cluster):
    def patch(what, **fields):
        status = "--subresource=status" if "status" in fields else ""
        cluster.kubectl(f"patch {what} {status} --type=merge -p '{json.dumps(fields)}'")

    def run_pod():
        pod = running(f"echo start >> /data/starts; {WEB}", volumeMounts=[{"name": "data", "mountPath": "/data"}])
        pod["volumes"] = [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]
        cluster.apply(named("v1", "Pod", "db", spec=pod))
        eventually(lambda: cluster.kubectl("get volumeattachments -o name"))
        attachment = cluster.kubectl("get volumeattachments -o name").strip()
        assert "volumesAttached" not in cluster.get("node k1")["status"]
        patch(attachment, status={"attached": True, "attachmentMetadata": {"device": "7"}})
        cluster.kubectl(f"wait pod/db --for=condition=Ready {WAIT}")
        status = cluster.get("node k1")["status"]
        assert [one["name"] for one in status["volumesAttached"]] == status["volumesInUse"]
        cluster.kubectl("delete pod db --force")
        cluster.kubectl(f"wait {attachment} --for=delete {WAIT}")
        assert cluster.k1.ok("tail -2 $MACHINE/csi.log").split() == ["NodeUnpublishVolume", "NodeUnstageVolume"]

    cluster.k1.ok(f"{sys.executable} -P {csi_driver.__file__} > $MACHINE/csi.log 2> $MACHINE/csi.errors &")
    eventually(lambda: "machine-1" in cluster.kubectl("get csinodes -o json"))
    cluster.kubectl("create secret generic disk -n kube-system --from-literal=key=sesame")
    csi = {
        "driver": csi_driver.NAME,
        "volumeHandle": "1",
        "nodeStageSecretRef": {"namespace": "kube-system", "name": "disk"},
    }
    both = {"accessModes": ["ReadWriteOnce"], "storageClassName": "disks"}
    small, large = {"storage": "1Gi"}, {"storage": "2Gi"}
    cluster.apply(
        named("storage.k8s.io/v1", "StorageClass", "disks", provisioner=csi_driver.NAME, allowVolumeExpansion=True),
        named("v1", "PersistentVolume", "disk", spec={**both, "capacity": small, "csi": csi}),
        named("v1", "PersistentVolumeClaim", "data", spec={**both, "resources": {"requests": small}}),
    )
    run_pod()
    patch("pvc/data", spec={"resources": {"requests": large}})
    patch("pv/disk", spec={"capacity": large})
    patch(
        "pvc/data", status={"allocatedResources": large, "allocatedResourceStatuses": {"storage": "NodeResizePending"}}
    )
    run_pod()
    assert "NodeExpandVolume" in cluster.k1.ok("cat $MACHINE/csi.log")
    assert cluster.get("pvc data")["status"]["capacity"] == large
    assert cluster.k1.ok(f"cat {csi_driver.DISK}/starts") == "start\nstart\n"
