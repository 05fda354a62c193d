"""How an agent reads the objects that its pods refer to, and renews their tokens."""

from __future__ import annotations

import json
from typing import Any

import pytest

from controlplane.base.errors import Code
from controlplane.client.interface import ApiError, NotFoundError, UnavailableError
from controlplane.kube.volumes import LOCAL_PROVISIONER
from controlplane.pb.k8s.core_v1_pb2 import ServiceAccountTokenProjection
from controlplane.pb.quarterdeck.v1 import api_pb2
from node.storage.device_volumes import FileSystem
from node.storage.nfs_volumes import NfsExport
from node.storage.pod_sources import ApiSources, BoundVolume, NotNowError, SharedSources
from tests.unit.node.support import make_pod
from tests.unit.node.virtual import VirtualClock

WANTED = ServiceAccountTokenProjection(path="token", expirationSeconds=1_000)


class Replicas:
    """Replicas of the control plane, some of which are behind. Each token is a number."""

    def __init__(self) -> None:
        self.clock = VirtualClock()
        self.known_here = True
        #: The claims and volumes, and the older versions that a replica which is behind still has.
        self.specs: dict[str, dict[str, Any]] = {}
        self.old_specs: dict[str, dict[str, Any]] = {}
        self.error: ApiError | None = None
        self.tokens = 0
        self.asked: list[api_pb2.CreateTokenRequest] = []

    def _answer(self, *, serializable: bool) -> None:
        if self.error is not None:
            raise self.error
        if serializable and not self.known_here:
            raise NotFoundError(Code.NOT_FOUND, "not found")

    async def get_for_pod(
        self, resource: str, namespace: str, name: str, *, for_pod: str, serializable: bool = False
    ) -> api_pb2.Object:
        self._answer(serializable=serializable)
        found = api_pb2.Object()
        if resource == "configmaps":
            found.config_map.data["name"] = name
        elif resource == "runtimeclasses":
            found.unstructured.fields.text = json.dumps({"handler": f"{name}-handler"}).encode()
        elif resource in self.specs:
            spec = (self.specs | (self.old_specs if serializable else {}))[resource]
            found.unstructured.metadata.name, found.unstructured.metadata.uid = name, "c1"
            found.unstructured.fields.text = json.dumps({"spec": spec}).encode()
        else:
            found.unstructured.fields.text = json.dumps({"data": {"k": "c2FsdA=="}}).encode()
        return found

    async def create_token(self, request: api_pb2.CreateTokenRequest) -> api_pb2.CreateTokenResponse:
        self._answer(serializable=False)
        self.tokens += 1
        self.asked.append(request)
        ends_at_s = self.clock.wall_ms() // 1000 + request.expiration_seconds
        return api_pb2.CreateTokenResponse(token=str(self.tokens), expires_at_s=ends_at_s)


async def test_a_token_is_replaced_when_four_fifths_of_its_life_are_over() -> None:
    replicas = Replicas()
    sources, pod = ApiSources(replicas, replicas.clock), make_pod("a")
    assert await sources.token(pod, WANTED) == "1"
    asked = replicas.asked[0]
    assert (asked.service_account, asked.for_pod, asked.pod_uid) == ("default", "a", "uid-a")
    replicas.clock.advance(790)
    assert await sources.token(pod, WANTED) == "1"
    replicas.clock.advance(20)
    assert await sources.token(pod, WANTED) == "2"
    assert await sources.token(make_pod("b"), WANTED) == "3", "each pod has its own"


@pytest.mark.parametrize("jump_s", [-86_400, -120, 900, 86_400])
async def test_a_token_is_replaced_if_a_jump_of_the_clock_makes_it_invalid(jump_s: int) -> None:
    replicas = Replicas()
    sources, pod = ApiSources(replicas, replicas.clock), make_pod("a")
    assert await sources.token(pod, WANTED) == "1"
    replicas.clock.jump(jump_s)
    assert await sources.token(pod, WANTED) == "2"
    replicas.clock.advance(700)
    assert await sources.token(pod, WANTED) == "2"


@pytest.mark.parametrize("jump_s", [-86_400, 86_400])
async def test_a_token_from_a_replica_with_a_wrong_clock_is_replaced_after_a_pause(jump_s: int) -> None:
    replicas, clock = Replicas(), VirtualClock()
    sources, pod = ApiSources(replicas, clock), make_pod("a")
    replicas.clock.jump(jump_s)
    assert [await sources.token(pod, WANTED) for _ in range(2)] == ["1", "1"]
    replicas.clock.jump(-jump_s)
    for _ in range(3):
        clock.advance(20)
        assert await sources.token(pod, WANTED) == "2"


@pytest.mark.parametrize("difference_s", [-240, 240])
async def test_the_allowed_difference_of_clocks_causes_no_renewal(difference_s: int) -> None:
    replicas, clock = Replicas(), VirtualClock()
    sources, pod = ApiSources(replicas, clock), make_pod("a")
    replicas.clock.jump(difference_s)
    for _ in range(8):
        assert await sources.token(pod, WANTED) == "1"
        clock.advance(100)


async def test_without_a_control_plane_a_token_is_used_to_its_end() -> None:
    replicas = Replicas()
    sources, pod = ApiSources(replicas, replicas.clock), make_pod("a")
    await sources.token(pod, WANTED)
    replicas.error = UnavailableError(Code.UNAVAILABLE, "no leader")
    replicas.clock.advance(990)
    assert await sources.token(pod, WANTED) == "1"
    replicas.clock.advance(20)
    with pytest.raises(NotNowError, match="no leader"):
        await sources.token(pod, WANTED)


async def test_a_replica_that_is_behind_is_no_proof_that_there_is_nothing() -> None:
    """Regression: a pod that was applied together with its ConfigMap waited five seconds for it."""
    replicas = Replicas()
    replicas.known_here = False
    sources, pod = ApiSources(replicas, replicas.clock), make_pod("a")
    config_map, secret = await sources.config_map(pod, "cm"), await sources.secret(pod, "s")
    assert config_map is not None
    assert secret is not None
    assert dict(secret.data) == {"k": b"salt"}
    assert await sources.runtime_handler(pod, "gvisor") == "gvisor-handler"
    replicas.error = NotFoundError(Code.NOT_FOUND, "not found")
    assert (await sources.config_map(pod, "cm"), await sources.token(pod, WANTED)) == (None, None)
    assert await sources.runtime_handler(pod, "gvisor") is None
    replicas.error = UnavailableError(Code.UNAVAILABLE, "no leader")
    with pytest.raises(NotNowError, match=r'^cannot read runtimeclasses "gvisor" now: no leader$'):
        await sources.runtime_handler(pod, "gvisor")


@pytest.mark.parametrize(
    ("spec", "bound"),
    [
        ({"csi": {"driver": LOCAL_PROVISIONER, "volumeHandle": "pvc-1"}}, BoundVolume("pv", handle="pvc-1")),
        ({"iscsi": {"lun": 1}}, BoundVolume("pv", unsupported='spec.iscsi of PersistentVolume "pv"')),
        ({"nfs": {"server": "a", "path": "/srv"}}, BoundVolume("pv", nfs=NfsExport("a", "/srv"))),
        ({"local": {"path": "/disk"}}, BoundVolume("pv", path="/disk", file_system=FileSystem())),
        ({"hostPath": {"path": "/srv", "type": ""}}, BoundVolume("pv", path="/srv", is_host_path=True)),
    ],
)
async def test_a_claim_leads_to_its_volume(spec: dict[str, Any], bound: BoundVolume) -> None:
    replicas = Replicas()
    given = {"claimRef": {"uid": "c1"}, **spec}
    replicas.specs = {"persistentvolumeclaims": {"volumeName": "pv"}, "persistentvolumes": given}
    sources = ApiSources(replicas, replicas.clock)
    assert await sources.volume(make_pod("a"), "data") == bound
    replicas.specs["persistentvolumeclaims"] = {}
    assert await sources.volume(make_pod("a"), "data") is None


async def test_a_replica_that_is_behind_is_not_asked_where_data_is() -> None:
    """Regression: the replica still had an older claim of that name. The pod wrote to the older claim's volume, and the
    next pod did not find the data."""
    replicas = Replicas()
    given = {"claimRef": {"uid": "c1"}, "csi": {"driver": LOCAL_PROVISIONER, "volumeHandle": "new"}}
    replicas.specs = {"persistentvolumeclaims": {"volumeName": "pv"}, "persistentvolumes": given}
    replicas.old_specs = {"persistentvolumeclaims": {"volumeName": "old"}}
    assert await ApiSources(replicas, replicas.clock).volume(make_pod("a"), "data") == BoundVolume("pv", handle="new")


async def test_a_claim_that_only_names_a_volume_does_not_get_it() -> None:
    """Anybody may name the volume of another namespace. Regression: a pod with its own nodeName was given that volume,
    with the data."""
    replicas = Replicas()
    others = {"claimRef": {"uid": "c2"}, "csi": {"volumeHandle": "pvc-c2"}}
    for spec in (others, {"csi": {"volumeHandle": "free"}}):
        replicas.specs = {"persistentvolumeclaims": {"volumeName": "pv"}, "persistentvolumes": spec}
        assert await ApiSources(replicas, replicas.clock).volume(make_pod("a"), "data") is None


async def test_what_many_pods_refer_to_is_asked_for_once() -> None:
    """Every pod mounts the certificate of its namespace, and the agent refreshes it every few seconds."""
    replicas = Replicas()
    shared = SharedSources(ApiSources(replicas, replicas.clock))
    found = [await shared.config_map(make_pod(name), "cm") for name in ("a", "b")]
    assert found[0] is found[1] is not None
    replicas.error = UnavailableError(Code.UNAVAILABLE, "no leader")
    assert await shared.config_map(make_pod("c"), "cm") is found[0]
    for name in ("a", "b"):
        with pytest.raises(NotNowError):
            await shared.secret(make_pod(name), "s")
        replicas.error = None
