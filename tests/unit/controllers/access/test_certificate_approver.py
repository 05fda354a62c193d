"""With a token from ``qd token create --kubelet``, a kubelet gets its certificate and later renews it."""

from __future__ import annotations

import base64
import ipaddress
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID

from controlplane.api.access.bootstrap_tokens import BootstrapToken
from controlplane.api.request import AuthenticatedCaller
from controlplane.base.rand import SeededRand
from controlplane.base.security.identity import kubelet
from controlplane.base.security.pki import Authority, read_certificate
from controlplane.controllers.access.certificate_approver import CertificateApprover
from controlplane.controllers.access.certificate_signer import (
    CLIENT_SIGNER,
    KUBELET_SIGNER,
    REQUESTS,
    CertificateSigner,
)
from controlplane.kube.encoding.unstructured import fields_of, set_fields
from controlplane.kube.errors import ApiError
from controlplane.kube.users import UserInfo
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Node
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.qd.machine.kubeadm import KubeletTokens, kubeadm_command
from tests.unit.api.support import Cluster, service
from tests.unit.controllers.real_api_support import Replica
from tests.unit.rest.certificate_kinds_support import KEY

NODE_A = UserInfo("system:node:a", ("system:nodes",))
SUBJECT = "CN=system:node:a,O=system:nodes"
SERVING = {"signerName": "kubernetes.io/kubelet-serving", "usages": ["server auth"], "addresses": ["192.0.2.7"]}


@dataclass
class PreparedCluster:
    """A cluster with the approver, the signer and one token."""

    cluster: Cluster
    replica: Replica
    authority: Authority
    tokens: KubeletTokens
    token: BootstrapToken

    @property
    def newcomer(self) -> UserInfo:
        user = self.token.user_of(self.token.text, self.cluster.clock.wall_ms())
        assert user is not None
        return user

    async def ask(self, user: UserInfo, subject: str = SUBJECT, addresses: Sequence[str] = (), **spec: Any) -> Any:
        """Create a request as a user, and return its status."""
        builder = x509.CertificateSigningRequestBuilder(x509.Name.from_rfc4514_string(subject))
        if addresses:
            names = [x509.IPAddress(ipaddress.ip_address(one)) for one in addresses]
            builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        pem = base64.b64encode(builder.sign(KEY, hashes.SHA256()).public_bytes(Encoding.PEM)).decode()
        made = api_pb2.Unstructured(api_version=REQUESTS.api_version, kind=REQUESTS.kind, metadata=ObjectMeta(name="r"))
        set_fields(made, {"spec": {"signerName": KUBELET_SIGNER, "usages": ["client auth"], "request": pem, **spec}})
        api = self.cluster.api.acting_as(AuthenticatedCaller(user, False, ""))
        await api.create(api_pb2.CreateRequest(object=api_pb2.Object(unstructured=made)))
        return await self.status()

    async def approve(self) -> Any:
        patch = {"status": {"conditions": [{"type": "Approved", "status": "True"}]}}
        await self.replica.client.patch(REQUESTS.as_type, "r", patch, subresource="approval")
        return await self.status()

    async def status(self) -> Any:
        await self.replica.live(0.3)
        return fields_of(await self.replica.client.get(REQUESTS.as_type, "r")).get("status") or {}


@pytest.fixture
async def prepared() -> AsyncIterator[PreparedCluster]:
    cluster = await Cluster().start()
    authority = Authority.create("ca", now_ms=cluster.clock.wall_ms())
    approver = partial(CertificateApprover, why=cluster.api.access.why)
    replica = Replica(cluster, [approver, partial(CertificateSigner, authority=lambda: authority)])
    try:
        await replica.lead()
        await cluster.create(service("kubernetes"))
        tokens = KubeletTokens(replica.client, clock=cluster.clock, rand=SeededRand("tokens"))
        token = await tokens.create("192.0.2.1:7410", authority.pair.certificate, 3600)
        yield PreparedCluster(cluster, replica, authority, tokens, token)
    finally:
        await replica.stop()


def purposes(pem: bytes) -> list[x509.ObjectIdentifier]:
    return list(x509.load_pem_x509_certificate(pem).extensions.get_extension_for_class(x509.ExtendedKeyUsage).value)


@pytest.mark.parametrize("renewal", [False, True])
async def test_a_kubelet_gets_a_client_certificate_that_is_no_agents(prepared: PreparedCluster, renewal: bool) -> None:
    pem = base64.b64decode((await prepared.ask(NODE_A if renewal else prepared.newcomer))["certificate"])
    assert read_certificate(pem).identity == kubelet("a")
    assert purposes(pem) == [ExtendedKeyUsageOID.CLIENT_AUTH]


async def test_a_kubelet_gets_no_certificate_of_another_node(prepared: PreparedCluster, monkeypatch) -> None:
    with pytest.raises(ApiError, match="can only create a node CSR with CN=system:node:a"):
        await prepared.ask(NODE_A, "CN=system:node:b,O=system:nodes")
    monkeypatch.setattr(prepared.cluster.api.access, "restrict_node", lambda *_: None)  # as in an earlier release
    assert await prepared.ask(NODE_A, "CN=system:node:b,O=system:nodes") == {}


@pytest.mark.parametrize(
    "request_",
    [
        {"subject": "CN=system:member:a,O=system:members"},
        {"subject": "CN=root,O=system:masters"},
        {"addresses": ["192.0.2.1"]},
        {"usages": ["client auth", "server auth"]},
        {"signerName": CLIENT_SIGNER},
    ],
)
async def test_other_requests_are_neither_approved_nor_signed(prepared: PreparedCluster, request_: Any) -> None:
    assert await prepared.ask(prepared.newcomer, **request_) == {}
    assert [one["type"] for one in (await prepared.approve())["conditions"]] == ["Approved", "Failed"]


async def test_a_token_does_not_give_the_name_of_an_agents_node(prepared: PreparedCluster) -> None:
    node = await prepared.replica.client.create(Node(metadata=ObjectMeta(name="a")))
    node.status.daemonEndpoints.kubeletEndpoint.Port = 7420
    await prepared.replica.client.update_status(node)
    await prepared.replica.live(0.1)
    assert await prepared.ask(prepared.newcomer) == {}


async def test_a_serving_certificate_needs_an_administrators_approval(prepared: PreparedCluster) -> None:
    assert await prepared.ask(NODE_A, **SERVING) == {}
    pem = base64.b64decode((await prepared.approve())["certificate"])
    assert (read_certificate(pem).names, purposes(pem)) == (("192.0.2.7",), [ExtendedKeyUsageOID.SERVER_AUTH])


async def test_cluster_info_has_a_signature_for_each_valid_token(prepared: PreparedCluster) -> None:
    create = partial(prepared.tokens.create, "192.0.2.1:7410", prepared.authority.pair.certificate)
    lasting = await create(7200)
    prepared.cluster.clock.advance(3601)
    newest = await create(60)
    info = await prepared.replica.client.get(ConfigMap, "cluster-info", namespace="kube-public")
    assert set(info.data) == {"kubeconfig", f"jws-kubeconfig-{lasting.id}", f"jws-kubeconfig-{newest.id}"}
    assert [await prepared.tokens.revoke(one.id) for one in (prepared.token, lasting)] == [False, True]
    assert await prepared.tokens.all() == [newest]
    command = kubeadm_command("192.0.2.1:7410", newest, prepared.authority.pair.certificate)
    assert command.startswith(
        f"kubeadm join 192.0.2.1:7410 --token {newest.text} --discovery-token-ca-cert-hash sha256:"
    )
