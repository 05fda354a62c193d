"""kube-controller-manager adopts our ControllerRevisions only if their data has the bytes that it would write."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.api.registry import built_in
from controlplane.api.stored import storage, versions
from controlplane.controllers.ownership import controller_reference
from controlplane.controllers.workloads.revisions import HASH_LABEL, Revisions
from controlplane.kube.encoding.unstructured import fields_of, set_fields, to_stored
from controlplane.kube.kinds import KindInfo, info_of
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.pb.k8s.apps_v1_pb2 import DaemonSet
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from controlplane.rest.negotiation import WHOLE
from controlplane.rest.tables import ObjectTexts
from tests.fakes.api import FakeApi
from tests.unit.controllers.frozen_caches import with_frozen_caches
from tests.unit.controllers.workload_rig import fleet
from tests.unit.controllers.workloads.daemonset_support import SET

REVISION: Any = KindInfo(Unstructured, "ControllerRevision", "apps/v1", "controllerrevisions", "unstructured", True)
MANIFEST = SET.replace("command: [sleep]", 'command: ["a && b > é"], tty: false')
DATA = (
    r'"data":{"spec":{"template":{"$patch":"replace","metadata":{"labels":{"app":"log"}},"spec":{"containers":[{'
    r'"command":["a \u0026\u0026 b \u003e é"],"image":"host","imagePullPolicy":"IfNotPresent","name":"main",'
    r'"resources":{},'
    r'"terminationMessagePath":"/dev/termination-log","terminationMessagePolicy":"File"}],"dnsPolicy":"ClusterFirst",'
    r'"restartPolicy":"Always","schedulerName":"default-scheduler","securityContext":{},'
    r'"terminationGracePeriodSeconds":30}}}}'
).encode()


async def test_a_revision_is_stored_and_served_with_the_bytes_of_kubernetes() -> None:
    async with fleet() as f:
        await f.apply(MANIFEST)
        await f.live(0.3)
        (revision,) = (await f.client.list(REVISION)).items
        assert DATA in to_stored(revision, "apps/v1")
        kind = built_in("apps/v1", "ControllerRevision")
        key = storage.storage_key(kind, revision.metadata.namespace, revision.metadata.name)
        stored = versions.read(kind, KeyValue(key=key, value=to_stored(revision, "apps/v1"), mod_revision=1))
        assert DATA in await ObjectTexts(f.clock).one(WHOLE, stored)


async def test_a_revision_of_an_earlier_release_is_rewritten_and_its_pods_stay() -> None:
    async with fleet() as f:
        await f.apply(MANIFEST)
        await f.live(0.5)
        pods = (await f.pods()).keys()
        (revision,) = (await f.client.list(REVISION)).items
        fields = fields_of(revision)
        del fields["data"]["spec"]["template"]["spec"]["containers"][0]["resources"]
        set_fields(revision, fields)
        await f.store_unchecked(revision)
        await f.client.patch(info_of(DaemonSet).as_type, "log", {"spec": {"minReadySeconds": 1}}, namespace="default")
        await f.live(0.3)
        (revision,) = (await f.client.list(REVISION)).items
        assert DATA in to_stored(revision, "apps/v1")
        assert (await f.pods()).keys() == pods


@pytest.mark.quick
@pytest.mark.parametrize(
    ("live", "limit", "kept"),
    [([], 1, ["r3"]), (["r1"], 0, ["r1"]), (["hash-1"], 0, ["r1"]), ([], -1, ["r1", "r2", "r3"])],
)
async def test_revisions_in_use_stay_and_a_negative_limit_keeps_all(
    live: list[str], limit: int, kept: list[str]
) -> None:
    api, owner = FakeApi(), DaemonSet(metadata={"name": "log", "uid": "set"})
    for number in (1, 2, 3):
        metadata = {"name": f"r{number}", "namespace": "default", "labels": {HASH_LABEL: f"hash-{number}"}}
        revision = Unstructured(api_version="apps/v1", kind="ControllerRevision", metadata=metadata)
        revision.metadata.ownerReferences.append(controller_reference(owner))
        set_fields(revision, {"revision": number})
        api.put(revision)
    await (await with_frozen_caches(api, Revisions)).trim(owner, live, limit)
    assert [one.metadata.name for one in api.all(REVISION)] == kept
