"""The problems that a status of the backups shows."""

from dataclasses import replace

import pytest

from controlplane.kube.backup_health import problems_of
from controlplane.kube.backups import BackupStatus


@pytest.mark.parametrize(("enabled", "causes"), [(True, ["backup_failed"]), (False, [])])
def test_a_failed_archive_is_a_problem_only_while_backups_are_enabled(enabled, causes):
    """Regression: nothing replaces the last report after `qd backup disable`, so its alert fired for ever."""
    empty = BackupStatus.of({})
    status = replace(
        empty,
        plan=replace(empty.plan, enabled=enabled),
        objects=replace(empty.objects, failures={"objects": "the location is gone"}),
    )
    assert [problem.cause for problem in problems_of(status, now_ms=0)] == causes
