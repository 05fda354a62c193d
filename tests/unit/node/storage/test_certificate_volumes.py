"""The projected volumes ``clusterTrustBundle`` and ``podCertificate``, on the real API with a node's permissions."""

from __future__ import annotations

import base64
import json
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from controlplane.api.access.node_access import why_not_for_agent
from controlplane.base.errors import StatusError
from controlplane.base.rand import SeededRand
from controlplane.base.security.identity import node
from controlplane.client.interface import InvalidError, ListResult
from controlplane.client.typed import TypedClient
from controlplane.kube.encoding.unstructured import fields_of, set_fields
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.transport.authorization import deny
from node.layout import Layout
from node.storage.pod_certificates import PodCertificates
from node.storage.pod_sources import ApiSources
from node.storage.volumes import PodVolumes, VolumeError
from tests.unit.api.support import Cluster
from tests.unit.node.storage.volumes_support import FACTS
from tests.unit.rest.certificate_kinds_support import ANCHOR, KEY, OTHER_KEY, bundle, certificate, outcome

SIGNER = "example.com/s"
WANTED = {"signerName": SIGNER, "keyType": "ED25519", "credentialBundlePath": "all.pem", "keyPath": "key.pem"}
REQUESTS = "podcertificaterequests"


class NodeOfCluster:
    """The volumes of the node ``n1``, and its client. The pod ``a`` has the volume ``v``."""

    def __init__(self, cluster: Cluster, directory: Path, uid: str) -> None:
        self.cluster = cluster
        self.pod = Pod()
        self._layout = Layout(directory)
        self._sources = ApiSources(self, cluster.clock, PodCertificates(self, cluster.clock, lambda: uid).get)
        self._volumes = PodVolumes(self._layout, self._sources, cluster.clock)

    async def _authorize(self, method: str, request: Any) -> None:
        if why := await why_not_for_agent(node("n1"), method, request, self.cluster.api):
            deny(node("n1"), method, why)

    async def get_for_pod(self, resource: str, namespace: str, name: str, **more: Any) -> api_pb2.Object:
        request = api_pb2.GetRequest(resource=resource, namespace=namespace, name=name, **more)
        await self._authorize("GET", request)
        return await self.cluster.api.get(request)

    async def list(self, kind: Any, **options: Any) -> ListResult[Any]:
        await self._authorize("LIST", api_pb2.ListRequest(resource=kind.resource))
        return await TypedClient(self.cluster.api, rand=SeededRand(1)).list(kind, **options)

    async def create(self, obj: api_pb2.Unstructured) -> api_pb2.Unstructured:
        request = api_pb2.CreateRequest(object=api_pb2.Object(unstructured=obj))
        await self._authorize("POST", request)
        return (await self.cluster.api.create(request)).unstructured

    async def create_token(self, request: api_pb2.CreateTokenRequest) -> api_pb2.CreateTokenResponse:
        raise AssertionError("the pod has no token")

    async def add_pod(self, **source: Any) -> None:
        spec = {
            "nodeName": "n1",
            "automountServiceAccountToken": False,
            "containers": [{"name": "main", "image": "host"}],
            "volumes": [{"name": "v", "projected": {"sources": [source]}}],
        }
        meta = {"name": "a", "namespace": "default"}
        await self.cluster.apply({"apiVersion": "v1", "kind": "Pod", "metadata": meta, "spec": spec})
        self.pod = await self.cluster.get("pods", "a")

    async def read(self, path: str) -> str:
        """Create or update the volume, and read one of its files."""
        await self._volumes.refresh(self.pod, FACTS, self._sources)
        if not (self._layout.volume(self.pod.metadata.uid, "v") / path).exists():
            await self._volumes.make(self.pod, FACTS)
        return (self._layout.volume(self.pod.metadata.uid, "v") / path).read_text()

    async def open_request(self) -> api_pb2.Unstructured:
        """Return the only request without an answer."""
        found = [await self.cluster.get(REQUESTS, name) for name in await self.cluster.names(REQUESTS)]
        (request,) = (one for one in found if not fields_of(one).get("status"))
        return request

    async def answer(self, status: dict[str, Any] | None = None) -> None:
        """Answer the open request. By default, issue a certificate for two hours, to be renewed after one."""
        request = await self.open_request()
        key = x509.load_der_x509_csr(base64.b64decode(fields_of(request)["spec"]["stubPKCS10Request"])).public_key()
        now = datetime.fromtimestamp(self.cluster.clock.wall_ms() // 1000, UTC)
        names = ("notBefore", "beginRefreshAt", "notAfter")
        times = {name: now + timedelta(hours=hours) for hours, name in enumerate(names)}
        subject = x509.Name.from_rfc4514_string("CN=a")
        signed = x509.CertificateBuilder(subject, subject, key, 1, now, times["notAfter"]).sign(KEY, hashes.SHA256())
        issued = {name: time.strftime("%Y-%m-%dT%H:%M:%SZ") for name, time in times.items()}
        issued["certificateChain"] = signed.public_bytes(Encoding.PEM).decode()
        request.status.text = json.dumps(status or {**outcome("Issued"), **issued}).encode()
        await self.cluster.update_status(request)


@pytest.fixture
async def n1(tmp_path: Path) -> NodeOfCluster:
    cluster = await Cluster().start()
    made = Node()
    made.metadata.name = "n1"
    await cluster.apply(
        {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default", "namespace": "default"}}
    )
    return NodeOfCluster(cluster, tmp_path, (await cluster.create(made)).metadata.uid)


async def test_the_selected_bundles_of_a_signer_are_merged_and_follow_changes(n1: NodeOfCluster) -> None:
    async def put(name: str, pem: str, live: str) -> None:
        made = bundle(f"example.com:s:{name}", signerName=SIGNER, trustBundle=f"a comment\n{pem}")
        made["metadata"]["labels"] = {"live": live}
        await n1.cluster.apply(made)

    other = certificate(OTHER_KEY)
    for name, pem, live in (("a", ANCHOR, "yes"), ("b", ANCHOR, "yes"), ("c", other, "no")):
        await put(name, pem, live)
    selector = {"matchLabels": {"live": "yes"}}
    await n1.add_pod(clusterTrustBundle={"signerName": SIGNER, "labelSelector": selector, "path": "ca.pem"})
    assert await n1.read("ca.pem") == ANCHOR
    await put("c", other, "yes")
    assert await n1.read("ca.pem") in (ANCHOR + other, other + ANCHOR)


async def test_a_pod_waits_for_the_bundle_that_it_names(n1: NodeOfCluster) -> None:
    await n1.add_pod(clusterTrustBundle={"name": "roots", "path": "ca.pem"})
    with pytest.raises(VolumeError, match='volume "v": clustertrustbundle "roots" not found'):
        await n1.read("ca.pem")
    await n1.cluster.apply(bundle("roots"))
    assert await n1.read("ca.pem") == ANCHOR


async def test_an_absent_selector_selects_no_bundle(n1: NodeOfCluster) -> None:
    await n1.cluster.apply(bundle("example.com:s:a", signerName=SIGNER))
    await n1.add_pod(clusterTrustBundle={"signerName": SIGNER, "optional": True, "path": "ca.pem"})
    assert await n1.read("ca.pem") == ""


@pytest.mark.parametrize("key_type", ["ED25519", "ECDSAP384"])
async def test_a_pod_waits_for_its_certificate_which_is_renewed_in_time(n1: NodeOfCluster, key_type: str) -> None:
    await n1.add_pod(podCertificate={**WANTED, "keyType": key_type, "userAnnotations": {"example.com/a": "b"}})
    for _ in range(2):
        with pytest.raises(VolumeError, match=r"waiting for signer example\.com/s"):
            await n1.read("all.pem")
    assert fields_of(await n1.open_request())["spec"]["unverifiedUserAnnotations"] == {"example.com/a": "b"}
    await n1.answer()
    first = await n1.read("all.pem")
    key = await n1.read("key.pem")
    issued = x509.load_pem_x509_certificate(first.removeprefix(key).encode())
    assert issued.public_key() == load_pem_private_key(key.encode(), None).public_key()
    for _ in range(2):
        n1.cluster.clock.advance(1801)
        assert await n1.read("all.pem") == first
    await n1.answer()
    assert await n1.read("key.pem") != key


async def test_a_certificate_that_begins_in_the_future_is_replaced(n1: NodeOfCluster, monkeypatch) -> None:
    clock = n1.cluster.clock
    await n1.add_pod(podCertificate=WANTED)
    with monkeypatch.context() as patch:
        tomorrow_ms = clock.wall_ms() + 86_400_000
        patch.setattr(clock, "wall_ms", lambda: tomorrow_ms)
        with pytest.raises(VolumeError):
            await n1.read("key.pem")
        await n1.answer()
        key = await n1.read("key.pem")
    clock.advance(60)
    assert await n1.read("key.pem") == key
    await n1.answer()
    assert await n1.read("key.pem") != key


async def test_a_denied_request_is_reported_and_not_repeated(n1: NodeOfCluster) -> None:
    await n1.add_pod(podCertificate=WANTED)
    with pytest.raises(VolumeError):
        await n1.read("all.pem")
    await n1.answer(outcome("Denied"))
    for _ in range(2):
        with pytest.raises(VolumeError, match="Denied: Decided"):
            await n1.read("all.pem")
    assert len(await n1.cluster.names(REQUESTS)) == 1


def _spec(**changes: str) -> Callable[[api_pb2.Unstructured], None]:
    return lambda request: set_fields(request, {"spec": {**fields_of(request)["spec"], **changes}})


@pytest.mark.parametrize(
    ("change", "why"),
    [
        (_spec(nodeName="n2"), "another node"),
        (_spec(podName="b"), "not found"),
        (_spec(podUID="x"), "podUID does not match"),
        (_spec(serviceAccountName="admin"), "serviceAccountName does not match"),
        (_spec(serviceAccountUID="x"), "serviceAccountUID does not match"),
        (_spec(nodeUID="x"), "nodeUID does not match"),
        (_spec(signerName="example.com/other"), "no volume of the pod names that signer"),
        (lambda request: request.metadata.finalizers.append("example.com/stay"), "no finalizers"),
    ],
)
async def test_a_node_requests_only_what_its_pod_names(n1: NodeOfCluster, change: Any, why: str) -> None:
    await n1.add_pod(podCertificate=WANTED)
    with pytest.raises(VolumeError):
        await n1.read("all.pem")
    request = await n1.open_request()
    change(request)
    with pytest.raises(StatusError, match=why):
        await n1.create(request)


@pytest.mark.parametrize(
    ("source", "why"),
    [
        ({"podCertificate": {**WANTED, "maxExpirationSeconds": 3599}}, "maxExpirationSeconds must be >= 3600"),
        ({"podCertificate": {**WANTED, "maxExpirationSeconds": 91 * 86400 + 1}}, "must be <= 7862400"),
        ({"podCertificate": {**WANTED, "keyType": "DSA"}}, "keyType"),
        ({"podCertificate": {**WANTED, "keyPath": "../key"}}, "keyPath"),
        ({"clusterTrustBundle": {"path": "ca.pem"}}, "either `name` or `signerName`"),
        ({"clusterTrustBundle": {"name": "a", "labelSelector": {}, "path": "ca.pem"}}, "labelSelector"),
    ],
)
async def test_an_invalid_source_is_refused(n1: NodeOfCluster, source: dict[str, Any], why: str) -> None:
    with pytest.raises(InvalidError, match=why):
        await n1.add_pod(**source)
