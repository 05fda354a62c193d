"""Default Pod Security: a role in one namespace does not lead to the files of a node."""

from __future__ import annotations

import errno
import json
from pathlib import Path
from typing import Any

import pytest

from chaos.faults import floods
from controlplane.api import service
from controlplane.api.codec import decode
from controlplane.api.server import ApiServer
from controlplane.base.clock import SystemClock
from controlplane.base.security import sharing
from controlplane.base.security.identity import ADMINS, Identity, node, user
from controlplane.base.security.sharing import OWNER_ONLY_LABEL
from controlplane.kube.objects import MIRROR_ANNOTATION
from controlplane.pb.quarterdeck.v1 import api_pb2 as pb
from controlplane.qd.cli import prometheus
from controlplane.transport.handlers import HandlerTable
from controlplane.transport.interceptors import StatusInterceptor
from tests.unit.api.access.access_support import ALICE, Gate, RefusedError, binding
from tests.unit.api.signing_support import SIGNING_SPEC
from tests.unit.rest.access_support import Site

Json = dict[str, Any]
OWNER = user("admin", (ADMINS,))
ENFORCE = "pod-security.kubernetes.io/enforce"
COMMAND = f"kubectl label namespace default {ENFORCE}=privileged"
HOST: Json = {"containers": [{"name": "a", "image": "host", "command": ["true"]}]}
PLAIN: Json = {"containers": [{"name": "a", "image": "nginx"}]}


def manifest(kind: str, name: str, meta: Json | None = None, **fields: Any) -> Json:
    return {"apiVersion": "v1", "kind": kind, "metadata": {"name": name, **(meta or {})}, **fields}


def pod(spec: Json = HOST, namespace: str = "default", name: str = "p", **meta: Any) -> Json:
    return manifest("Pod", name, {"namespace": namespace, **meta}, spec=spec)


def labelled(**labels: str) -> Json:
    return manifest("Namespace", "default", {"labels": labels})


class Replica(Gate):
    """A replica that demands certificates. With ``is_local``, it belongs to the local cluster in its folder."""

    def __init__(self, folder: Path, *, is_local: bool, disabled: tuple[str, ...] = ()) -> None:
        folder.mkdir(exist_ok=True)
        super().__init__(folder)
        self.agents = _Agents()
        self.cluster.api = ApiServer(
            self.cluster.kv, clock=self.cluster.clock, agents=self.agents, certificates=True,
            disabled_plugins=disabled, local_folder=folder if is_local else None,
        )  # fmt: skip
        self.handlers = HandlerTable([StatusInterceptor(SystemClock())])
        self.service = service.add_services(self.handlers, self.cluster.api)

    async def start(self) -> Replica:
        await self.cluster.start()
        return self

    async def apply(self, obj: Json, who: Identity | None = OWNER, *, dry_run: bool = False, **headers: str) -> Any:
        request = pb.ApplyRequest(manifest=json.dumps(obj).encode(), default_namespace="default")
        request.options.dry_run = dry_run
        return await self.ask(who, "Apply", request, **headers)

    async def accepts_host_pods(self) -> bool:
        try:
            await self.apply(pod(name="probe"), dry_run=True)
        except RefusedError as error:
            if COMMAND not in str(error):
                raise
            return False
        return True

    async def enter(self, who: Identity, method: str) -> None:
        exec_start = pb.ExecStart(namespace="default", pod="p", command=["sh"] * (method == "exec"))
        if method == "portforward":
            await self.ask(who, "Forward", pb.ForwardInput(start={"namespace": "default", "pod": "p", "port": 80}))
        else:
            await self.ask(who, "Exec", pb.ExecInput(start=exec_start))


class _Agents:
    def __init__(self) -> None:
        self.uids: list[str] = []

    async def ask(self, *_: Any, **__: Any) -> Any:
        raise NotImplementedError

    async def stream(self, _node: Any, _method: str, inputs: Any) -> Any:
        self.uids.append((await anext(inputs)).start.pod_uid)
        yield pb.ExecOutput()


@pytest.fixture
async def machine(tmp_path: Path) -> Replica:
    return await Replica(tmp_path, is_local=False).start()


@pytest.fixture
async def local(tmp_path: Path) -> Replica:
    return await Replica(tmp_path, is_local=True).start()


# -- on machines ----------------------------------------------------------------------------------------------------


async def test_a_namespace_without_the_label_enforces_baseline_and_the_refusal_names_the_command(machine: Replica):
    with pytest.raises(RefusedError, match=f'violates PodSecurity "baseline:latest": host image .* run: {COMMAND}$'):
        await machine.apply(pod())
    await machine.apply(pod(PLAIN, name="plain"))
    await machine.apply(pod(namespace="kube-system"))
    await machine.apply(labelled(**{ENFORCE: "privileged"}))
    await machine.apply(pod())


@pytest.mark.parametrize(
    "source",
    [
        {"nfs": {"server": "nas", "path": "/backups"}},
        {"iscsi": {"targetPortal": "nas:3260", "iqn": "iqn.2001-04.com.example:backups", "lun": 0}},
    ],
)
async def test_only_a_label_lets_a_pod_name_shared_storage_and_baseline_is_enough(machine: Replica, source: Json):
    """Regression: a user with `edit` could mount the export with the cluster's backups."""
    mounting = pod({**PLAIN, "volumes": [{"name": "v", **source}]})
    with pytest.raises(RefusedError, match=f'shared storage .volume "v" must use a claim.* {ENFORCE}=baseline$'):
        await machine.apply(mounting)
    await machine.apply(
        pod({**PLAIN, "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]}, name="c")
    )
    await machine.apply(labelled(**{ENFORCE: "baseline"}))
    await machine.apply(mounting)


@pytest.mark.parametrize("label", ["warn", "audit"])
async def test_the_other_labels_do_not_replace_the_default(machine: Replica, label: str):
    await machine.apply(labelled(**{f"pod-security.kubernetes.io/{label}": "privileged"}))
    assert not await machine.accepts_host_pods()


async def test_a_deployment_gets_a_warning_with_the_command(machine: Replica):
    template = {"metadata": {"labels": {"a": "b"}}, "spec": HOST}
    spec = {"selector": {"matchLabels": {"a": "b"}}, "template": template}
    answer = await machine.apply({**manifest("Deployment", "web", spec=spec), "apiVersion": "apps/v1"})
    violation, advice = pb.ApplyResponse.FromString(answer.SerializeToString()).warnings
    assert "host image" in violation
    assert advice.endswith(COMMAND)


async def test_only_a_node_may_create_a_mirror_pod_that_violates_the_default(machine: Replica):
    await machine.apply(manifest("Node", "n1"))
    uid = (await machine.cluster.api.get(pb.GetRequest(resource="nodes", name="n1"))).node.metadata.uid
    owner = {"apiVersion": "v1", "kind": "Node", "name": "n1", "uid": uid, "controller": True}
    mirror = pod({**HOST, "nodeName": "n1"}, annotations={MIRROR_ANNOTATION: "x"}, ownerReferences=[owner])
    with pytest.raises(RefusedError, match="host image"):
        await machine.apply(mirror)
    await machine.ask(node("n1"), "Create", pb.CreateRequest(object=pb.Object(pod=decode(mirror).message)))


async def test_without_the_plugin_only_the_labels_decide(tmp_path: Path):
    stock = await Replica(tmp_path, is_local=False, disabled=("DefaultPodSecurity",)).start()
    assert await stock.accepts_host_pods()
    await stock.apply(labelled(**{ENFORCE: "baseline"}))
    with pytest.raises(RefusedError, match=r"node's files\)$"):
        await stock.apply(pod())


@pytest.mark.parametrize("labels", [{ENFORCE: "privileged"}, {f"{ENFORCE}-version": "v1.0"}])
@pytest.mark.parametrize("subresource", ["", "/status", "/finalize"])
async def test_a_role_in_the_namespace_cannot_change_its_level(machine: Replica, labels: Json, subresource: str):
    await machine.apply(binding("cluster-admin", namespace="default"))
    site = Site(machine)
    await site.server.start()
    try:
        path = f"/api/v1/namespaces/default{subresource}"
        wanted = {**labelled(**labels), "spec": {"finalizers": ["kubernetes"]}, "status": {"phase": "Active"}}
        code, answer = await site.ask("alice,quarterdeck:limited", "PUT", path, wanted)
        assert (code, "is not enough to change the label" in answer["message"]) == (403, True)
        harmless = {**wanted, **labelled(team="a")}
        assert (await site.ask("alice,quarterdeck:limited", "PUT", path, harmless))[0] == 200
    finally:
        await site.http.close()
        await site.server.stop()


@pytest.mark.parametrize("method", ["exec", "attach", "portforward"])
async def test_a_role_in_the_namespace_cannot_enter_a_pod_from_before_the_default(local: Replica, method: str):
    limited = user("alice", ("quarterdeck:limited",))
    await local.apply(manifest("Node", "n1"))
    await local.apply(pod({**HOST, "nodeName": "n1"}))
    await local.apply(binding("edit", namespace="default"))
    with pytest.raises(RefusedError, match=f"only an administrator may enter a pod that violates .* {COMMAND}$"):
        await local.enter(limited, method)
    await local.enter(OWNER, method)
    await local.apply(labelled(**{ENFORCE: "privileged"}))
    await local.enter(limited, method)


async def test_a_pod_that_only_violates_restricted_can_be_entered(machine: Replica):
    await machine.apply(manifest("Node", "n1"))
    await machine.apply(pod({**PLAIN, "nodeName": "n1"}))
    await machine.apply(labelled(**{ENFORCE: "restricted"}))
    await machine.apply(binding("edit", namespace="default"))
    await machine.enter(user("alice", ("quarterdeck:limited",)), "exec")


async def test_a_forged_mirror_pod_does_not_lead_into_a_static_pod(machine: Replica):
    await machine.apply(manifest("Node", "n1"))
    await machine.apply(binding("edit", namespace="default"))
    await machine.apply(pod({**PLAIN, "nodeName": "n1"}, annotations={MIRROR_ANNOTATION: "x"}), ALICE)
    with pytest.raises(RefusedError, match="only an administrator may enter a static pod"):
        await machine.enter(ALICE, "exec")


@pytest.mark.parametrize("method", ["exec", "portforward"])
async def test_the_node_learns_the_uid_of_the_pod_that_was_checked(machine: Replica, method: str):
    await machine.apply(manifest("Node", "n1"))
    await machine.apply(pod({**PLAIN, "nodeName": "n1"}))
    await machine.enter(OWNER, method)
    stored = await machine.cluster.api.get(pb.GetRequest(resource="pods", namespace="default", name="p"))
    assert machine.agents.uids == [stored.pod.metadata.uid]


async def test_a_role_in_the_namespace_cannot_take_the_traffic_of_other_addresses(machine: Replica):
    def service_at(ips: list[str], *ports: int) -> Json:
        return manifest(
            "Service", "s", spec={"externalIPs": ips, "ports": [{"name": f"p{n}", "port": n} for n in ports]}
        )

    await machine.apply(binding("admin", namespace="default"))
    with pytest.raises(RefusedError, match=r"spec\.externalIPs"):
        await machine.apply(service_at(["192.0.2.1"], 80), ALICE)
    await machine.apply(service_at(["192.0.2.1"], 80, 81))
    await machine.apply(service_at(["192.0.2.1"], 80), ALICE)
    for more in (service_at(["192.0.2.1"], 80, 22), service_at(["192.0.2.1", "192.0.2.2"], 80)):
        with pytest.raises(RefusedError, match=r"spec\.externalIPs"):
            await machine.apply(more, ALICE)
    await machine.apply(binding("edit"))
    machine.cluster.clock.advance(2)
    await machine.apply(service_at(["192.0.2.2"], 22), ALICE)


# -- in a local cluster ---------------------------------------------------------------------------------------------

ACCOUNT = "system:serviceaccount:default:default"
TOKEN_SECRET = manifest(
    "Secret", "token", {"annotations": {"kubernetes.io/service-account.name": "default"}},
    type="kubernetes.io/service-account-token",
)  # fmt: skip
TO_GROUP = {**binding("view"), "subjects": [{"kind": "Group", "name": "devs"}]}
GRANTS = [binding("view"), binding("view", namespace="default"), TO_GROUP, TOKEN_SECRET]


async def token_of(replica: Replica, account: str = "default") -> str:
    """Issue a token as an earlier release did, without any record."""
    return (await replica.cluster.api.access.tokens.issue("default", account, {}))[0]


async def test_the_work_of_the_owner_and_of_the_owners_pods_keeps_a_local_cluster_open(local: Replica, tmp_path: Path):
    (tmp_path / "pki/users").mkdir(parents=True)
    for program in (prometheus._READER, floods._ETCD_USER):
        (tmp_path / f"pki/users/{program.name}.crt").touch()
        await local.apply(binding("view", subject=program.name))
    await local.apply(binding("edit", subject=ACCOUNT) | {"metadata": {"name": "operator"}})
    await local.apply(binding("view"), dry_run=True)
    await local.apply(pod({**HOST, "nodeName": "n1"}))
    asked = pb.CreateTokenRequest(namespace="default", service_account="default", for_pod="p")
    asked.pod_uid = (
        await local.cluster.api.get(pb.GetRequest(resource="pods", namespace="default", name="p"))
    ).pod.metadata.uid
    token = (await local.ask(node("n1"), "CreateToken", asked)).token
    await local.apply(pod(name="of-operator"), None, authorization=f"Bearer {token}")
    await local.apply(pod(name="impersonated"), impersonate_user=ACCOUNT)
    assert await local.accepts_host_pods()


@pytest.mark.parametrize("grant", GRANTS)
async def test_an_object_that_gives_access_shares_the_cluster_on_all_replicas_and_after_a_restore(
    local: Replica, tmp_path: Path, grant: Json
):
    restored = await Replica(tmp_path, is_local=True).start()  # its store never has the object
    assert await restored.accepts_host_pods()
    answer = await local.apply(grant)
    assert "is now shared" in pb.ApplyResponse.FromString(answer.SerializeToString()).warnings[0]
    assert not await local.accepts_host_pods()
    assert not await restored.accepts_host_pods()


@pytest.mark.parametrize("grant", GRANTS)
async def test_the_leader_notices_access_that_an_earlier_release_has_stored(tmp_path: Path, grant: Json):
    replica = await Replica(tmp_path, is_local=False).start()
    await replica.apply(grant)
    upgraded = ApiServer(replica.cluster.kv, certificates=True, local_folder=tmp_path)
    assert not upgraded.chain.newcomers.is_shared()
    await upgraded.chain.newcomers.notice_stored()
    assert upgraded.chain.newcomers.is_shared()


async def test_a_certificate_in_the_folder_shares_the_cluster_for_good(local: Replica, tmp_path: Path):
    (tmp_path / "pki/users").mkdir(parents=True)
    (tmp_path / "pki/users/bob.crt").touch()
    assert not await local.accepts_host_pods()
    (tmp_path / "pki/users/bob.crt").unlink()
    assert not await (await Replica(tmp_path, is_local=True).start()).accepts_host_pods()


async def test_an_approved_signing_request_and_a_requested_token_share_the_cluster(tmp_path: Path):
    requests = "/apis/certificates.k8s.io/v1/certificatesigningrequests"
    spec = {**SIGNING_SPEC, "signerName": "kubernetes.io/kube-apiserver-client"}
    csr = {"metadata": {"name": "bob"}, "spec": spec}
    approved = {**csr, "status": {"conditions": [{"type": "Approved", "status": "True"}]}}
    token = "/api/v1/namespaces/default/serviceaccounts/default/token"
    for name, method, path, body in (
        ("csr", "PUT", f"{requests}/bob/approval", approved),
        ("token", "POST", token, {"spec": {}}),
    ):
        replica = await Replica(tmp_path / name, is_local=True).start()
        site = Site(replica)
        await site.server.start()
        try:
            assert (await site.ask(f"admin,{ADMINS}", "POST", requests, csr))[0] == 201
            assert await replica.accepts_host_pods()
            assert (await site.ask(f"admin,{ADMINS}", method, path, body))[0] in (200, 201)
            assert not await replica.accepts_host_pods()
        finally:
            await site.http.close()
            await site.server.stop()


async def test_the_first_pod_of_an_unrecorded_token_is_refused(local: Replica):
    await local.apply(binding("edit", subject=ACCOUNT) | {"metadata": {"name": "robot"}})
    with pytest.raises(RefusedError, match="host image"):
        await local.apply(pod(), None, authorization=f"Bearer {await token_of(local)}")


async def test_the_first_pod_of_a_certificate_from_elsewhere_is_refused(local: Replica):
    await local.apply({**binding("edit"), "subjects": [{"kind": "Group", "name": "system:authenticated"}]})
    assert await local.accepts_host_pods()
    with pytest.raises(RefusedError, match="host image"):
        await local.apply(pod(), ALICE)


async def test_a_token_that_stays_with_the_owner_does_not_share_the_cluster(local: Replica):
    await local.apply(manifest("ServiceAccount", "load", {"labels": {OWNER_ONLY_LABEL: "true"}}))
    await local.apply(binding("edit", subject="system:serviceaccount:default:load") | {"metadata": {"name": "load"}})
    token = f"Bearer {await token_of(local, 'load')}"
    await local.apply(pod(), None, authorization=token)
    await local.cluster.delete("serviceaccounts", "load")
    with pytest.raises(RefusedError, match="UNAUTHENTICATED"):
        await local.apply(pod(PLAIN, name="late"), None, authorization=token)
    assert await local.accepts_host_pods()


async def test_access_is_not_given_if_it_cannot_be_recorded(local: Replica, monkeypatch: pytest.MonkeyPatch):
    def full_disk(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(sharing, "replace_file", full_disk)
    with pytest.raises(RefusedError, match="cannot record in the cluster's folder"):
        await local.apply(binding("view"))
    with pytest.raises(RefusedError, match="NOT_FOUND"):
        await local.ask(OWNER, "Get", pb.GetRequest(resource="clusterrolebindings", name="alice-view"))
