"""The real kubectl applies objects to a server. The tests check its requests and how it handles the answers."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from tests.unit.rest.server_support import WEB, Site

pytestmark = [pytest.mark.slow, pytest.mark.needs("kubectl", "kubernetes-client")]

Kubectl = Callable[..., Awaitable[tuple[int, str]]]
SERVER_SIDE = ("apply", "--server-side", "-f", "-")


@pytest.fixture
async def kubectl(tmp_path: Path) -> AsyncIterator[Kubectl]:
    """Runs kubectl with an object as its input. Returns the exit code and the complete output."""
    async with Site() as site:

        async def run(*argv: str, given: Any = None) -> tuple[int, str]:
            child = await asyncio.create_subprocess_exec(
                "kubectl", f"--server={site.url('')}", *argv,
                env={**os.environ, "HOME": str(tmp_path), "KUBECONFIG": ""},
                stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT,
            )  # fmt: skip
            printed, _ = await child.communicate(json.dumps(given).encode())
            assert child.returncode is not None
            return child.returncode, printed.decode().strip()

        yield run


def web(*without: str, **spec: Any) -> dict[str, Any]:
    spec = {**WEB["spec"], "minReadySeconds": 1, **spec}
    return {**WEB, "spec": {name: value for name, value in spec.items() if name not in without}}


async def spec_of_web(kubectl: Kubectl) -> dict[str, Any]:
    _, text = await kubectl("get", "deployment", "web", "-o", "json")
    found: dict[str, Any] = json.loads(text)["spec"]
    return found


async def test_a_new_object_is_applied_changed_and_defended_against_others(kubectl: Kubectl) -> None:
    done = (0, "deployment.apps/web serverside-applied")
    assert await kubectl(*SERVER_SIDE, given=web()) == done
    assert await kubectl(*SERVER_SIDE, given=web("minReadySeconds", replicas=3)) == done
    spec = await spec_of_web(kubectl)
    assert (spec["replicas"], "minReadySeconds" in spec) == (3, False)

    code, refused = await kubectl(*SERVER_SIDE, "--field-manager=ci", given=web(replicas=5))
    assert code == 1
    assert refused.startswith('error: Apply failed with 1 conflict: conflict with "kubectl": .spec.replicas\n')
    assert await kubectl(*SERVER_SIDE, "--field-manager=ci", "--force-conflicts", given=web(replicas=5)) == done
    assert (await spec_of_web(kubectl))["replicas"] == 5


async def test_what_was_applied_by_the_client_is_taken_over_and_back(kubectl: Kubectl) -> None:
    assert await kubectl("apply", "-f", "-", given=web("replicas")) == (0, "deployment.apps/web created")
    await kubectl("scale", "deployment/web", "--replicas=4")
    done = (0, "deployment.apps/web serverside-applied")
    assert await kubectl(*SERVER_SIDE, given=web("replicas", "minReadySeconds", paused=True)) == done
    spec = await spec_of_web(kubectl)
    assert (spec["replicas"], spec["paused"], "minReadySeconds" in spec) == (4, True, False)
    _, managers = await kubectl("get", "deployment", "web", "-o", "jsonpath={.metadata.managedFields[*].manager}")
    assert sorted(managers.split()) == ["kubectl", "kubectl", "kubectl-last-applied"]  # one is `kubectl scale`

    assert await kubectl("apply", "-f", "-", given=web("replicas")) == (0, "deployment.apps/web configured")
    spec = await spec_of_web(kubectl)
    assert (spec["replicas"], "paused" in spec, spec["minReadySeconds"]) == (4, False, 1)


async def test_client_side_apply_merges_the_lists_of_a_kind_that_is_not_built_into_kubectl(kubectl: Kubectl) -> None:
    """OpenAPI offered no strategic merge patch, so kubectl sent a merge patch that removed the items of others."""
    service = {
        "apiVersion": "apiregistration.k8s.io/v1",
        "kind": "APIService",
        "metadata": {"name": "v1.example.com", "finalizers": ["a.io/own"]},
        "spec": {"group": "example.com", "version": "v1", "groupPriorityMinimum": 100, "versionPriority": 10},
    }
    await kubectl("apply", "-f", "-", given=service)
    await kubectl("patch", "apiservice/v1.example.com", "-p", '{"metadata": {"finalizers": ["a.io/other"]}}')
    code, kept = await kubectl("apply", "-f", "-", "-o", "jsonpath={.metadata.finalizers[*]}", given=service)
    assert (code, sorted(kept.split())) == (0, ["a.io/other", "a.io/own"])


async def test_a_field_that_does_not_exist_is_refused_or_warned_of(kubectl: Kubectl) -> None:
    odd = web(replica=3)
    code, refused = await kubectl(*SERVER_SIDE, given=odd)
    assert (code, ".spec.replica: field not declared in schema" in refused) == (1, True)
    code, refused = await kubectl("create", "-f", "-", given=odd)
    assert (code, 'strict decoding error: unknown field "spec.replica"' in refused) == (1, True)
    assert await kubectl("create", "--validate=warn", "-f", "-", given=odd) == (
        0,
        'Warning: unknown field "spec.replica"\ndeployment.apps/web created',
    )
