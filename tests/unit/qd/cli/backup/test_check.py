"""The problems that make ``qd backup status --check`` fail."""

from __future__ import annotations

from dataclasses import replace

import pytest

from controlplane.kube.backup_health import gaps_of, problems_of
from controlplane.kube.backups import EXCLUDE, SUSPENDED, BackupPlan, BackupReport, BackupStatus
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolumeClaim

STATUS = replace(BackupStatus.of({}), plan=BackupPlan(place="/my backups"), objects=BackupReport(point_ms=1))


@pytest.mark.parametrize(
    ("volume", "annotations", "gaps"),
    [("saved", {}, []), ("new", {}, ["shop/data has no backup"]), ("new", {EXCLUDE: "true"}, []), ("", {}, [])],
)
def test_every_bound_claim_needs_a_backup_unless_it_is_excluded(volume, annotations, gaps):
    meta = {"namespace": "shop", "name": "data", "annotations": annotations}
    claim = PersistentVolumeClaim(metadata=meta, spec={"volumeName": volume})
    assert [one.what for one in gaps_of(STATUS, [claim], {"saved"})] == gaps


@pytest.mark.parametrize("change", [{"plan": BackupPlan(enabled=False)}, {"objects": BackupReport()}])
def test_disabled_backups_and_unsaved_objects_are_gaps(change):
    assert len(list(gaps_of(replace(STATUS, **change), [], ()))) == 1


def test_a_restored_cluster_without_backups_gets_only_the_advice_to_enable_them():
    """Regression: it was also told to upgrade its replicas."""
    (problem,) = problems_of(replace(STATUS, volumes=BackupReport(failures={SUSPENDED: "restored"})), 10**12)
    assert "`qd backup enable '/my backups'`" in problem.remedy
