"""``kubectl debug``: the subresource that adds containers to a running pod."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest

from tests.unit.api.support import Cluster, pod
from tests.unit.rest.server_support import Site

PATH = "/api/v1/namespaces/default/pods/web"
STRATEGIC = "application/strategic-merge-patch+json"


@pytest.fixture
async def site() -> AsyncIterator[Site]:
    async with Site(Cluster()) as made:
        await made.cluster.create(pod("web", node="n1"))
        yield made


def debugger(name: str = "debugger", **fields: Any) -> dict[str, Any]:
    """An ephemeral container as kubectl sends it."""
    one = {"name": name, "image": "host", "command": ["sh"], "resources": {}, "stdin": True, "tty": True, **fields}
    return {"spec": {"ephemeralContainers": [one]}}


async def test_each_patch_adds_a_container_and_the_pod_keeps_the_earlier_ones(site: Site) -> None:
    for name in ("one", "two"):
        status, changed = await site.ask("PATCH", f"{PATH}/ephemeralcontainers", debugger(name), STRATEGIC)
        assert status == 200, changed
    _, stored = await site.ask("GET", PATH)
    ephemeral = {one["name"]: one for one in stored["spec"]["ephemeralContainers"]}
    assert set(ephemeral) == {"one", "two"}
    assert ephemeral["one"]["command"] == ["sh"]
    assert ephemeral["one"]["terminationMessagePolicy"] == "File"


async def test_an_update_may_add_but_not_change_or_remove_and_nothing_else_of_the_pod_counts(site: Site) -> None:
    await site.ask("PATCH", f"{PATH}/ephemeralcontainers", debugger("one"), STRATEGIC)
    _, stored = await site.ask("GET", f"{PATH}/ephemeralcontainers")
    stored["spec"]["ephemeralContainers"].append({"name": "two", "image": "host"})
    stored["metadata"]["labels"] = {"not": "taken"}
    status, changed = await site.ask("PUT", f"{PATH}/ephemeralcontainers", stored)
    assert (status, len(changed["spec"]["ephemeralContainers"])) == (200, 2), changed
    assert "labels" not in changed["metadata"]
    changed["spec"]["ephemeralContainers"][0]["command"] = ["bash"]
    del changed["spec"]["ephemeralContainers"][1]
    status, refused = await site.ask("PUT", f"{PATH}/ephemeralcontainers", changed)
    assert (status, refused["reason"]) == (422, "Invalid")
    assert 'existing ephemeral containers "one" may not be changed' in refused["message"]
    assert 'existing ephemeral containers "two" may not be removed' in refused["message"]


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        ({"name": "main"}, "Duplicate value"),
        ({"image": ""}, "image: Required value"),
        ({"ports": [{"containerPort": 80}]}, "ports: Forbidden: cannot be set for an Ephemeral Container"),
        ({"livenessProbe": {"exec": {"command": ["true"]}}}, "livenessProbe: Forbidden: cannot be set"),
        ({"targetContainerName": "other"}, 'targetContainerName: Not found: "other"'),
        ({"volumeMounts": [{"name": "none", "mountPath": "/x"}]}, 'name: Not found: "none"'),
    ],
)
async def test_what_an_ephemeral_container_cannot_have_is_refused(site: Site, fields: dict[str, Any], why: str) -> None:
    patch = debugger(**fields)
    status, refused = await site.ask("PATCH", f"{PATH}/ephemeralcontainers", patch, STRATEGIC)
    assert (status, why in refused["message"]) == (422, True), refused


async def test_they_come_by_no_other_way_and_do_not_stand_in_the_way_of_other_changes(site: Site) -> None:
    status, refused = await site.ask("PATCH", PATH, debugger(), STRATEGIC)
    assert (status, "spec.ephemeralContainers" in refused["message"]) == (422, True), refused
    await site.ask("PATCH", f"{PATH}/ephemeralcontainers", debugger(), STRATEGIC)
    status, changed = await site.ask("PATCH", PATH, {"metadata": {"labels": {"a": "b"}}}, STRATEGIC)
    assert (status, changed["metadata"]["labels"]) == (200, {"a": "b"}), changed


async def test_the_version_says_all_that_clients_want(site: Site) -> None:
    """Regression: the official Python client refused an answer without fields such as ``goVersion``."""
    said = site.api.versions
    wanted = {"major", "minor", "gitVersion", "gitCommit", "gitTreeState", "buildDate", "goVersion", "compiler"}
    assert said.keys() == wanted | {"platform", "emulationMajor", "emulationMinor"}
