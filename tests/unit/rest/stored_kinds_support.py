"""Helpers that ``test_stored_kinds`` shares with other test files."""

from __future__ import annotations

JOBS = "/apis/batch/v1/namespaces/default/jobs"
JOB = {
    "metadata": {"name": "once"},
    "spec": {"template": {"spec": {"restartPolicy": "Never", "containers": [{"name": "a", "image": "host"}]}}},
}
