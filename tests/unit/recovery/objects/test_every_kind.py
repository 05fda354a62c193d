"""The samples of every namespaced kind are the same after a backup, the loss of the namespace, and a restore."""

import asyncio
import copy
import json

import pytest

from controlplane.api.codec import to_dict
from controlplane.api.kinds import BUILT_IN
from controlplane.base.clock import SystemClock
from controlplane.client.inprocess import InProcessClient
from controlplane.pb.etcd.rpc_pb2 import RangeRequest
from controlplane.recovery.objects.plan import plan_namespace
from controlplane.recovery.objects.writer import PlanWriter
from controlplane.recovery.resources import contents_of, object_of
from tests.api_diff import data
from tests.api_diff.sampling import all_samples, written
from tests.unit.qd.cli.rig import Rig

NAMESPACE = "api-diff"
KINDS = sorted({kind.kind for kind in BUILT_IN if kind.namespaced})
DEFINITION = "CustomResourceDefinition"
LEFT_OUT = ("Event", "PodCertificateRequest")


def client_of(rig):
    return InProcessClient(rig.api, clock=SystemClock(), rand=rig.rand, timeout_ms=60_000)


async def state_of(rig):
    return contents_of((await rig.api._kv.range(RangeRequest(key=b"/registry/", range_end=b"/registry0"))).kvs)


async def create(rig, manifest):
    manifest = copy.deepcopy(manifest)
    if manifest["kind"] in KINDS:
        manifest["metadata"]["namespace"] = NAMESPACE
    manifest["metadata"].pop("ownerReferences", None)  # these owners do not exist
    await client_of(rig).create(object_of(manifest)[1])


def comparable(obj):
    """The whole object without its identity, times and status. It does not use the rules under test."""
    manifest = json.loads(json.dumps(to_dict(obj)).replace(obj.metadata.uid, "UID"))
    for name in ("resourceVersion", "creationTimestamp"):
        del manifest["metadata"][name]
    for entry in manifest["metadata"].get("managedFields", ()):
        del entry["time"]
    return manifest | {"status": None}


@pytest.mark.parametrize("kind", KINDS)
def test_every_sample_comes_back_unchanged(kind):
    samples = [one for one in all_samples() if one.kind == kind and not one.refused and one.part != ("metadata",)]
    if kind in ("Job", "CronJob"):  # this pod restarts its containers, so it is no valid template for a Job
        samples = [one for one in samples if one.label != "of-pod-resources"]
    assert samples
    asyncio.run(round_trip(samples, Rig(), Rig()))


def test_every_custom_sample_comes_back_with_its_definition(app):
    definitions = [one for one in data.fixtures() if one["metadata"]["name"].endswith(".diff.example.com")]
    samples = [one.obj for one in written() if one.kind in ("Widget", "Gizmo") and one.is_storable]
    for manifest in (*definitions, *samples):
        app.call(lambda client, one=manifest: client.apply(one, default_namespace=app.namespace))
        app.wait(lambda: all(app.run("get", one["metadata"]["name"]).exit_code == 0 for one in app.all(DEFINITION)))

    def custom_objects():
        app.save()
        objects = contents_of(app.file).objects
        return {which: comparable(obj) for which, obj in objects.items() if which.is_custom and which.namespace}

    assert (before := custom_objects())
    for one in definitions:
        app.delete(DEFINITION, one["metadata"]["name"])
    app.restore()
    assert custom_objects() == before


async def round_trip(samples, old, new):
    new.rand.token(1)  # the new cluster chooses other uids
    nodes = {one.obj.get("spec", {}).get("nodeName") for one in samples} - {None}
    for name in nodes:
        await create(new, {"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}})
    fixtures = [one for one in data.fixtures() if "namespace" not in one["metadata"]]
    for manifest in [*fixtures, *(one.obj for one in samples)]:
        await create(old, manifest)
    saved, client = await state_of(old), client_of(new)
    plan = await plan_namespace(client, saved, NAMESPACE, now_ms=0)
    await (writer := PlanWriter(client, plan, SystemClock(), print, print)).write(plan.steps)
    assert writer.failures() == []
    before, after = (
        {which: comparable(obj) for which, obj in state.objects.items() if which.namespace == NAMESPACE}
        for state in (saved, await state_of(new))
    )
    assert list(plan.left_out) == [which for which in before if which.kind in LEFT_OUT or which.name == "mirror"]
    for which in before.keys() - plan.left_out.keys():
        assert after[which] == before[which], which
    assert (await plan_namespace(client, saved, NAMESPACE, now_ms=0)).changes == []
