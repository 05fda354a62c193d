"""Values that Kubernetes cannot decode: a whole object gets status 400, and a patch 422."""

from __future__ import annotations

import pytest

from tests.unit.api.support import pod
from tests.unit.rest.server_support import WEB, Site

DAEMON_SETS = "/apis/apps/v1/namespaces/default/daemonsets"


async def test_malformed_template_generation_gets_400_in_an_object_and_422_in_a_patch():
    spec = {name: WEB["spec"][name] for name in ("selector", "template")}
    annotations = {"annotations": {"deprecated.daemonset.template.generation": "first"}}
    async with Site() as site:
        assert (await site.ask("POST", DAEMON_SETS, {"metadata": {"name": "a"}, "spec": spec}))[0] == 201
        whole = {"metadata": {"name": "a", **annotations}, "spec": spec}
        assert (await site.ask("PUT", f"{DAEMON_SETS}/a", whole))[0] == 400
        patch = {"metadata": annotations}
        assert (await site.ask("PATCH", f"{DAEMON_SETS}/a", patch, "application/merge-patch+json"))[0] == 422


@pytest.mark.parametrize("name", ["apiVersion", "kind"])
async def test_eviction_with_a_number_as_the_type_of_its_options_is_refused(name):
    async with Site() as site:
        await site.cluster.create(pod("a"))
        eviction = {"metadata": {"name": "a"}, "deleteOptions": {name: 7}}
        assert (await site.ask("POST", "/api/v1/namespaces/default/pods/a/eviction", eviction))[0] == 400
