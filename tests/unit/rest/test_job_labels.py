"""A new Job shares the generated labels of its pods only if the client gave it a name and no labels."""

from __future__ import annotations

from typing import Any

import pytest

from tests.unit.rest.server_support import Site

JOBS = "/apis/batch/v1/namespaces/default/jobs"
GENERATED = {"batch.kubernetes.io/controller-uid", "batch.kubernetes.io/job-name", "controller-uid", "job-name"}


def job(labels: dict[str, str]) -> dict[str, Any]:
    pod = {"restartPolicy": "Never", "containers": [{"name": "main", "image": "app"}]}
    spec = {"template": {"metadata": {"labels": {"app": "sum"}}, "spec": pod}}
    return {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "sum", "labels": labels}, "spec": spec}


@pytest.mark.parametrize(("labels", "wanted"), [({}, {"app", *GENERATED}), ({"app": "sum"}, {"app"})])
@pytest.mark.parametrize(
    ("method", "path", "content_type"),
    [("POST", JOBS, "application/json"), ("PATCH", f"{JOBS}/sum?fieldManager=a", "application/apply-patch+yaml")],
)
async def test_only_a_job_without_labels_gets_the_generated_labels(
    labels: dict[str, str], wanted: set[str], method: str, path: str, content_type: str
):
    """Regression: a Job whose labels equalled those of its template got them too."""
    async with Site() as site:
        _, made = await site.ask(method, path, job(labels), content_type)
    assert made["metadata"]["labels"].keys() == wanted
    assert made["spec"]["template"]["metadata"]["labels"].keys() == {"app", *GENERATED}


async def test_job_with_a_generated_name_gets_only_the_labels_that_its_template_had():
    async with Site() as site:
        _, made = await site.ask("POST", JOBS, {**job({}), "metadata": {"generateName": "sum-"}})
    assert made["metadata"]["labels"] == {"app": "sum"}


async def test_update_keeps_the_generated_labels_of_a_stored_job():
    async with Site() as site:
        _, made = await site.ask("POST", JOBS, job({}))
        status, updated = await site.ask("PUT", f"{JOBS}/sum", {**made, "spec": {**made["spec"], "suspend": True}})
    assert (status, updated["metadata"]["labels"]) == (200, made["metadata"]["labels"])
