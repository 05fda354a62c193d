"""What a kubelet may read and write, and how a new one authenticates."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from controlplane.api.access.bootstrap_tokens import BootstrapToken
from controlplane.api.registry import kind_of_resource
from controlplane.api.request import Request
from controlplane.api.stored import storage
from controlplane.base.errors import StatusError
from controlplane.base.security import identity
from controlplane.kube.errors import ApiError
from controlplane.kube.ingresses import EXCLUDED_LABEL, PROXY_ANNOTATION
from controlplane.kube.objects import MIRROR_ANNOTATION
from controlplane.kube.users import Attributes
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.transport.authorization import authorize
from tests.unit.api.access.access_support import Gate
from tests.unit.api.support import config_map, pod
from tests.unit.rest.access_support import MAY_THEY, PODS, WHO, Site
from tests.unit.rest.certificate_kinds_support import BUNDLES, REQUESTS, request

CORE = "/api/v1/namespaces/default"
NODES = "/api/v1/nodes"
LEASES = "/apis/coordination.k8s.io/v1/namespaces/{}/leases"
SLICES = "/apis/resource.k8s.io/v1/resourceslices"
INFO = "/api/v1/namespaces/kube-public/configmaps"
MERGE = {"Content_Type": "application/merge-patch+json"}
ROOT, KUBELET, AGENT, NOBODY = "root", "kubelet", "agent", "nobody"
TOKEN = BootstrapToken("abcdef", "0123456789abcdef", None, ("system:bootstrappers:a",))


class KubeletSite(Site):
    """Node a runs the pod mine, and node b the pod theirs. Each pod refers to objects with its own name."""

    def _certificate(self, request: Any) -> dict[str, list[bytes]]:
        holders = {
            ROOT: identity.user("root", [identity.ADMINS]),
            KUBELET: identity.kubelet("a"),
            AGENT: identity.node("a"),
        }
        who = holders.get(request.headers["Test-User"])
        return {"x509_pem_cert": [self.gate.certificate(who)]} if who else {}

    async def put(self, path: str, name: str, **fields: Any) -> Any:
        status, made = await self.ask(ROOT, "POST", path, {"metadata": {"name": name}, **fields})
        assert status == 201, made
        return made

    async def add_pod(self, name: str, node: str) -> None:
        volumes = [
            {"name": "s", "secret": {"secretName": name}},
            {"name": "m", "configMap": {"name": name}},
            {"name": "c", "persistentVolumeClaim": {"claimName": name}},
        ]
        size = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}
        volume = {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Mi"}, "hostPath": {"path": "/data"}}
        await self.put(NODES, node)
        await self.put(f"{CORE}/secrets", name)
        await self.put(f"{CORE}/serviceaccounts", name)
        await self.put(f"{CORE}/persistentvolumeclaims", name, spec=size)
        claim = {"namespace": "default", "name": name}
        await self.put("/api/v1/persistentvolumes", name, spec={**volume, "claimRef": claim})
        await self.gate.cluster.create(config_map(name))
        spec = {"nodeName": node, "serviceAccountName": name, "volumes": volumes}
        await self.put(PODS, name, spec={**spec, "containers": [{"name": "a", "image": "a"}]})

    async def codes(self, method: str, paths: list[str], body: Any = None, **headers: str) -> list[int]:
        return [(await self.ask(KUBELET, method, path, body, **headers))[0] for path in paths]


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[KubeletSite]:
    site = KubeletSite(Gate(tmp_path))
    await site.gate.cluster.start()
    await site.server.start()
    await site.add_pod("mine", "a")
    await site.add_pod("theirs", "b")
    yield site
    await site.http.close()
    await site.server.stop()


@pytest.mark.parametrize("who", [KUBELET, AGENT])
async def test_a_node_reads_only_what_its_pods_refer_to(site: KubeletSite, who: str) -> None:
    resources = "pods", "secrets", "configmaps", "persistentvolumeclaims", "serviceaccounts"
    one = [f"{CORE}/{resource}/" for resource in resources]
    for path in (*one, "/api/v1/persistentvolumes/", f"{CORE}/secrets?fieldSelector=metadata.name%3D"):
        codes = [(await site.ask(who, "GET", path + name))[0] for name in ("mine", "theirs", "absent")]
        assert codes == [200, 403, 403], path


async def test_a_kubelet_lists_only_with_a_selector_for_itself(site: KubeletSite) -> None:
    pods, nodes = "/api/v1/pods?fieldSelector=spec.nodeName", f"{NODES}?fieldSelector=metadata.name"
    assert await site.codes("GET", [f"{pods}%3Da", f"{nodes}%3Da", f"{NODES}/a", "/api/v1/services"]) == [200] * 4
    refused = [
        PODS, f"{PODS}?watch=1", f"{pods}%3Db", f"{pods}!%3Da", f"{PODS}?fieldSelector=metadata.name%3Dtheirs", NODES,
        f"{nodes}%3Db", f"{NODES}/b", f"{CORE}/secrets", "/api/v1/secrets?fieldSelector=metadata.name%3Dmine",
        f"{PODS}/mine/log", "/apis/apps/v1/deployments",
    ]  # fmt: skip
    assert await site.codes("GET", refused) == [403] * len(refused)
    selected = f"{SLICES}?fieldSelector=spec.nodeName"
    assert await site.codes("DELETE", [f"{selected}%3Da", f"{selected}%3Db", SLICES]) == [200, 403, 403]


async def test_a_kubelet_requests_and_reads_only_the_certificates_of_its_pods(site: KubeletSite) -> None:
    source = {"podCertificate": {"signerName": "example.com/s", "keyType": "ED25519", "credentialBundlePath": "b"}}
    spec = {"containers": [{"name": "a", "image": "a"}], "volumes": [{"name": "v", "projected": {"sources": [source]}}]}
    await site.put(PODS, "signed", spec={**spec, "nodeName": "a", "serviceAccountName": "mine"})
    own, paths = {}, {"pod": f"{PODS}/signed", "serviceAccount": f"{CORE}/serviceaccounts/mine", "node": f"{NODES}/a"}
    for owner, path in paths.items():
        meta = (await site.ask(KUBELET, "GET", path))[1]["metadata"]
        own |= {f"{owner}Name": meta["name"], f"{owner}UID": meta["uid"]}
    for wrong in (*({field: "theirs"} for field in own), {"podName": "absent"}, {"signerName": "example.com/other"}):
        assert await site.codes("POST", [REQUESTS], request(**own | wrong)) == [403], wrong
    assert await site.codes("POST", [REQUESTS], request(**own)) == [201]

    await site.put(REQUESTS, "theirs", spec=request(nodeName="b")["spec"])
    selected = "/apis/certificates.k8s.io/v1/podcertificaterequests?fieldSelector=spec.nodeName%3D"
    assert await site.codes("GET", [f"{selected}a", f"{REQUESTS}/r", BUNDLES]) == [200] * 3
    assert await site.codes("GET", [f"{selected}b", f"{REQUESTS}/theirs", REQUESTS]) == [403] * 3
    assert await site.codes("PATCH", [f"{REQUESTS}/r", f"{REQUESTS}/r/status"], {}, **MERGE) == [403] * 2


async def test_a_kubelet_changes_only_the_status_of_its_own_pods(site: KubeletSite) -> None:
    paths = [f"{PODS}/mine/status", f"{PODS}/theirs/status", f"{PODS}/absent/status", f"{PODS}/mine"]
    assert await site.codes("PATCH", paths, {"status": {"phase": "Running"}}, **MERGE) == [200, 403, 404, 403]
    assert await site.codes("PATCH", paths[:1], {"metadata": {"labels": {"app": "bank"}}}, **MERGE) == [403]
    assert await site.codes("DELETE", [f"{PODS}/mine", f"{PODS}/theirs", PODS]) == [200, 403, 403]


async def test_a_kubelet_creates_only_mirror_pods_that_refer_to_nothing(site: KubeletSite) -> None:
    uid = (await site.gate.cluster.api.get(api_pb2.GetRequest(resource="nodes", name="a"))).node.metadata.uid
    owner = {"apiVersion": "v1", "kind": "Node", "name": "a", "uid": uid, "controller": True}
    meta = {"name": "static", "annotations": {MIRROR_ANNOTATION: "1"}, "ownerReferences": [owner]}
    spec = {"nodeName": "a", "containers": [{"name": "a", "image": "a"}]}
    for refused in (
        {"metadata": {**meta, "annotations": {}}, "spec": spec},
        {"metadata": {**meta, "ownerReferences": []}, "spec": spec},
        {"metadata": {**meta, "ownerReferences": [{**owner, "controller": False}]}, "spec": spec},
        {"metadata": meta, "spec": {**spec, "nodeName": "b"}},
        {"metadata": meta, "spec": {**spec, "volumes": [{"name": "s", "secret": {"secretName": "theirs"}}]}},
        {"metadata": meta, "spec": {**spec, "imagePullSecrets": [{"name": "theirs"}]}},
    ):
        assert await site.codes("POST", [PODS], refused) == [403], refused
    assert await site.codes("POST", [PODS], {"metadata": meta, "spec": spec}) == [201]


@pytest.mark.parametrize("who", [KUBELET, AGENT, ROOT])
async def test_a_status_update_cannot_turn_a_mirror_pod_into_a_pod_with_secrets(site: KubeletSite, who: str) -> None:
    mirror = pod("static", node="a")
    mirror.metadata.annotations[MIRROR_ANNOTATION] = "1"
    mirror = await site.gate.cluster.create(mirror)
    mirror.spec.imagePullSecrets.add(name="theirs")  # admission refuses this today, but earlier releases stored it
    pods = kind_of_resource("pods")
    await site.gate.cluster.put_raw(storage.storage_key(pods, "default", "static"), storage.encode(pods, mirror)[0])
    for name, value in (("static", None), ("mine", "1")):
        patch = {"metadata": {"annotations": {MIRROR_ANNOTATION: value}}}
        _, refusal = await site.ask(who, "PATCH", f"{PODS}/{name}/status", patch, **MERGE)
        assert "mirror pod annotation" in refusal["message"]
    assert await site.codes("GET", [f"{CORE}/secrets/theirs"]) == [403]


@pytest.mark.parametrize("who", [KUBELET, AGENT])
async def test_a_node_cannot_make_itself_a_server_of_ingresses(site: KubeletSite, who: str) -> None:
    async def code(user: str, path: str, **metadata: Any) -> int:
        return (await site.ask(user, "PATCH", path, {"metadata": metadata}, **MERGE))[0]

    assert await code(who, f"{NODES}/a", labels={EXCLUDED_LABEL: ""}, annotations={"example.com/a": "b"}) == 200
    for path in (f"{NODES}/a", f"{NODES}/a/status"):
        assert await code(who, path, labels={EXCLUDED_LABEL: None}) == 403
        assert await code(who, path, annotations={PROXY_ANNOTATION: "true"}) == 403
    assert await code(ROOT, f"{NODES}/a", labels={EXCLUDED_LABEL: None}) == 200


async def test_a_kubelet_cannot_attract_pods_or_traffic_to_its_node(site: KubeletSite) -> None:
    allowed = {"metadata": {"labels": {"kubernetes.io/os": "linux", "node.kubernetes.io/a": "b", "disk": "ssd"}}}
    paths = [f"{NODES}/a", f"{NODES}/a/status", f"{NODES}/b", f"{NODES}/b/status"]
    assert await site.codes("PATCH", paths, allowed, **MERGE) == [200, 200, 403, 403]
    for label in ("node-restriction.kubernetes.io/secure", "node-role.kubernetes.io/control-plane"):
        assert await site.codes("PATCH", paths[:2], {"metadata": {"labels": {label: ""}}}, **MERGE) == [403, 403]
    for spec in ({"taints": [{"key": "a", "effect": "NoSchedule"}]}, {"podCIDR": "10.0.0.0/8"}):
        assert await site.codes("PATCH", paths[:1], {"spec": spec}, **MERGE) == [403]
    assert await site.codes("DELETE", paths[:1]) == [403]


async def test_a_kubelet_creates_only_objects_with_its_own_name(site: KubeletSite) -> None:
    await site.ask(ROOT, "DELETE", f"{NODES}/a")
    kinds = {NODES: {}, LEASES.format("kube-node-lease"): {}, "/apis/storage.k8s.io/v1/csinodes": {"drivers": []}}
    for path, spec in kinds.items():
        for name, code in (("c", 403), ("a", 201)):
            assert await site.codes("POST", [path], {"metadata": {"name": name}, "spec": spec}) == [code], path
    assert await site.codes("POST", [LEASES.format("kube-system")], {"metadata": {"name": "a"}}) == [403]
    for host, code in (("b", 403), ("a", 201)):
        event = {"metadata": {"name": "e"}, "involvedObject": {"kind": "Node", "name": "a"}, "source": {"host": host}}
        assert await site.codes("POST", [f"{CORE}/events"], event) == [code]


async def test_a_kubelet_gets_only_tokens_that_are_bound_to_its_pods(site: KubeletSite) -> None:
    async def code(account: str, name: str, **spec: Any) -> int:
        if name:
            uid = (await site.ask(ROOT, "GET", f"{PODS}/{name}"))[1]["metadata"]["uid"]
            spec["boundObjectRef"] = {"kind": "Pod", "apiVersion": "v1", "name": name, "uid": uid}
        return (await site.ask(KUBELET, "POST", f"{CORE}/serviceaccounts/{account}/token", {"spec": spec}))[0]

    elsewhere = pod("elsewhere", node="b")
    elsewhere.spec.serviceAccountName = "mine"
    await site.gate.cluster.create(elsewhere)
    assert await code("mine", "mine") == 201
    assert [await code("mine", ""), await code("mine", "elsewhere"), await code("theirs", "theirs")] == [403] * 3
    assert await code("mine", "mine", audiences=["vault"]) == 403


async def test_a_kubelet_learns_that_only_replicas_may_call_it_without_a_role(site: KubeletSite) -> None:
    attributes = {"verb": "create", "resource": "nodes", "subresource": "proxy", "name": "a"}
    for caller, allowed in ((identity.member("r1"), True), (identity.kubelet("b"), False)):
        spec = {"user": caller.common_name, "groups": caller.organizations, "resourceAttributes": attributes}
        assert (await site.ask(KUBELET, "POST", MAY_THEY, {"spec": spec}))[1]["status"]["allowed"] is allowed


@pytest.mark.parametrize(
    "method",
    [
        "/etcdserverpb.KV/Range",
        "/etcdserverpb.Cluster/MemberList",
        "/quarterdeck.v1.Nodes/Session",
        "/quarterdeck.v1.Operator/Snapshot",
        "/quarterdeck.v1.Resources/CreateToken",
        "/quarterdeck.internal.v1.Peers/Call",
    ],
)
def test_the_certificate_of_a_kubelet_opens_no_other_api(method: str) -> None:
    with pytest.raises(StatusError, match="a kubelet's certificate may not call it"):
        authorize(identity.kubelet("a"), method)


async def test_a_bootstrap_token_is_valid_while_its_secret_says_so(site: KubeletSite) -> None:
    access, clock = site.gate.cluster.api.access, site.gate.cluster.clock
    access.certificates = True
    now_s = clock.wall_ms() // 1000

    async def groups(stored: BootstrapToken, presented: str = TOKEN.text) -> tuple[str, ...]:
        await site.ask(ROOT, "DELETE", "/api/v1/namespaces/kube-system/secrets")
        await site.gate.write_directly(stored.manifest())
        clock.advance(2)
        request = Request(clock, Attributes(""), headers=[("authorization", f"Bearer {presented}")])
        try:
            return (await access.caller(request)).user.groups
        except ApiError as error:
            return (error.reason,)

    valid = replace(TOKEN, until_s=now_s + 3600)
    assert await groups(valid) == ("system:bootstrappers", "system:bootstrappers:a", "system:authenticated")
    assert await groups(valid, "abcdef.0123456789abcdee") == ("Unauthorized",)
    assert await groups(valid, "absent.0123456789abcdef") == ("Unauthorized",)
    for change in ({"until_s": now_s}, {"authenticates": False}, {"groups": ("system:masters",)}):
        assert await groups(replace(valid, **change)) == ("Unauthorized",), change


async def test_a_stranger_reads_only_cluster_info_and_only_with_a_role(site: KubeletSite) -> None:
    site.gate.cluster.api.access.certificates = True
    for name in ("cluster-info", "other"):
        await site.put(INFO, name)
    assert (await site.ask(NOBODY, "GET", f"{INFO}/cluster-info"))[0] == 401
    await site.put(
        "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings",
        "everybody",
        roleRef={"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"},
        subjects=[{"apiGroup": "rbac.authorization.k8s.io", "kind": "Group", "name": "system:unauthenticated"}],
    )
    site.gate.cluster.clock.advance(2)
    assert (await site.ask(NOBODY, "GET", f"{INFO}/cluster-info"))[0] == 200
    for method, path in (("GET", f"{INFO}/other"), ("GET", INFO), ("DELETE", f"{INFO}/cluster-info"), ("POST", WHO)):
        assert (await site.ask(NOBODY, method, path))[0] == 401


async def test_a_kubelet_uses_only_the_storage_objects_of_its_own_volumes(site: KubeletSite) -> None:
    storage, secrets = "/apis/storage.k8s.io/v1", "/api/v1/namespaces/kube-system/secrets"
    uses = ("nodeStage", "nodePublish", "nodeExpand", "controllerPublish", "controllerExpand")
    for name, node in (("mine", "a"), ("theirs", "b")):
        csi = {f"{use}SecretRef": {"namespace": "kube-system", "name": f"{name}-{use.lower()}"} for use in uses}
        spec = {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Mi"}}
        spec |= {
            "csi": {"driver": "d", "volumeHandle": name, **csi},
            "claimRef": {"namespace": "default", "name": name},
        }
        await site.put("/api/v1/persistentvolumes", f"csi-{name}", spec=spec)
        spec = {"attacher": "d", "nodeName": node, "source": {"persistentVolumeName": name}}
        await site.put(f"{storage}/volumeattachments", name, spec=spec)
        await site.put(f"{storage}/csinodes", node, spec={"drivers": []})
    paths = [f"{secrets}/{name}-{use.lower()}" for name in ("mine", "theirs") for use in uses]
    assert await site.codes("GET", [*paths, f"{CORE}/secrets/mine-nodestage"]) == [404] * 3 + [403] * 8
    paths = [f"{storage}/volumeattachments{name}" for name in ("/mine", "/theirs", "/absent", "")]
    assert await site.codes("GET", paths) == [200, 403, 403, 403]
    assert await site.codes("DELETE", [paths[0], f"{storage}/csinodes/b", f"{storage}/csinodes/a"]) == [403, 403, 200]
    paths = [f"{CORE}/persistentvolumeclaims/{name}" for name in ("mine/status", "theirs/status", "mine")]
    assert await site.codes("PATCH", paths, {"status": {"capacity": {"storage": "2Mi"}}}, **MERGE) == [200, 403, 403]
    for refused in ({"status": {"phase": "Lost"}}, {"metadata": {"annotations": {"a": "b"}}}):
        assert await site.codes("PATCH", paths[:1], refused, **MERGE) == [403]
