"""Kubernetes' audit log: the events for HTTP and gRPC requests, and the behaviour when the disk fails."""

from __future__ import annotations

import json
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from aiohttp import web

from controlplane.api import service
from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.rand import SystemRand
from controlplane.kube.encoding.envelope import unpacked
from controlplane.kube.users import Attributes, UserInfo
from controlplane.pb.k8s.core_v1_pb2 import Namespace
from controlplane.pb.quarterdeck.v1 import api_pb2, api_pb2_grpc
from controlplane.rest import audit_log
from controlplane.rest.audit import AuditInterceptor, AuditRecorder
from controlplane.rest.audit_log import AuditLogFile
from controlplane.rest.audit_policy import AuditPolicy
from controlplane.rest.bodies import PROTOBUF
from controlplane.transport.ports.http import ObservabilityServer
from controlplane.transport.server import ServerOptions, listen, new_server
from tests.unit.api.support import config_map, pod
from tests.unit.rest.server_support import MAPS, Site

POLICY = """
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
omitManagedFields: true
rules:
- {level: None, resources: [{group: "", resources: [events]}]}
- {level: None, nonResourceURLs: [/api*, /openapi*]}
- {level: Metadata, resources: [{group: "", resources: [secrets]}]}
- {level: RequestResponse, verbs: [create, update, patch, delete]}
- {level: Metadata, omitStages: []}
"""


def policy(folder: Path, text: str = POLICY) -> AuditPolicy:
    (folder / "policy.yaml").write_text(text)
    return AuditPolicy.read(folder / "policy.yaml")


class Recorded(Site):
    """A site with an audit log."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.log = AuditLogFile(str(folder / "audit.log"), SystemClock())
        api = self.cluster.api
        self.audit = AuditRecorder(policy(folder), self.log, api.access, api.served_kinds, SystemClock(), SystemRand())
        self.api._audit = self.audit
        self._file = folder / "audit.log"

    def events(self) -> list[dict[str, Any]]:
        """Close the log and return all its events."""
        self.log.close()
        return [json.loads(line) for line in self._file.read_text().splitlines()]


@pytest.fixture(autouse=True)
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """Wait longer for the log to close, because a busy machine may stall for seconds."""
    monkeypatch.setattr(audit_log, "_CLOSE_S", 60.0)


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Recorded]:
    async with Recorded(tmp_path) as site:
        yield site


def without_times(event: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in event.items() if "Timestamp" not in name and name != "auditID"}


async def test_the_answer_is_recorded_if_the_client_prefers_protobuf(site: Recorded) -> None:
    manifest = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}}
    async with site.http.post(site.url(MAPS), json=manifest, headers={"Accept": PROTOBUF}) as answer:
        made = unpacked(await answer.read())
    made["metadata"].pop("managedFields", None)
    assert [event["responseObject"] for event in site.events()] == [made]


async def test_a_write_is_recorded_with_what_was_sent_and_answered(site: Recorded) -> None:
    manifest = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"k": "v"}}
    headers = {"User-Agent": "test/1", "Audit-Id": "mine", "X-Forwarded-For": "10.1.2.3, rubbish"}
    async with site.http.post(site.url(f"{MAPS}?dryRun=All"), json=manifest, headers=headers) as answer:
        assert answer.headers["Audit-Id"] == "mine"
        made = await answer.json()
    del made["metadata"]["managedFields"]  # the policy omits them
    (event,) = site.events()
    assert event["auditID"] == "mine"
    assert without_times(event) == {
        "kind": "Event", "apiVersion": "audit.k8s.io/v1", "level": "RequestResponse", "stage": "ResponseComplete",
        "requestURI": f"{MAPS}?dryRun=All", "verb": "create", "userAgent": "test/1",
        "user": {"username": "system:unsecured", "groups": ["system:masters", "system:authenticated"]},
        "sourceIPs": ["10.1.2.3", "127.0.0.1"],
        "objectRef": {"resource": "configmaps", "namespace": "default", "name": "a", "apiVersion": "v1"},
        "responseStatus": {"metadata": {}, "code": 201}, "requestObject": manifest, "responseObject": made,
        "annotations": {
            "authorization.k8s.io/decision": "allow",
            "authorization.k8s.io/reason": "",
        },
    }  # fmt: skip


async def test_violations_of_pod_security_are_in_the_audit_log(site: Recorded) -> None:
    """As in Kubernetes, they are annotations of the event."""
    labels = {"pod-security.kubernetes.io/audit": "baseline"}
    await site.ask("POST", "/api/v1/namespaces", {"metadata": {"name": "team", "labels": labels}})
    account = {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}}
    await site.ask("POST", "/api/v1/namespaces/team/serviceaccounts", account)
    manifest = {
        "metadata": {"name": "p"},
        "spec": {"hostNetwork": True, "containers": [{"name": "a", "image": "host"}]},
    }
    status, _ = await site.ask("POST", "/api/v1/namespaces/team/pods", manifest)
    assert status == 201
    annotations = site.events()[-1]["annotations"]
    assert annotations["pod-security.kubernetes.io/enforce-policy"] == "privileged:latest"
    violations = annotations["pod-security.kubernetes.io/audit-violations"]
    assert violations.startswith('would violate PodSecurity "baseline:latest": host namespaces')


async def test_violations_of_pod_security_over_grpc_are_in_the_audit_log(site: Recorded) -> None:
    team = Namespace()
    team.metadata.name = "team"
    team.metadata.labels["pod-security.kubernetes.io/enforce"] = "baseline"
    team.metadata.labels["pod-security.kubernetes.io/audit"] = "baseline"
    await site.cluster.create(team)
    server = new_server(ServerOptions(), interceptors=[AuditInterceptor(site.audit)])
    service.add_services(server, site.cluster.api)
    port = listen(server, "127.0.0.1:0")
    await server.start()
    refused = pod("p", namespace="team")
    refused.spec.hostNetwork = True
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        stub: Any = api_pb2_grpc.ResourcesStub(channel)
        with pytest.raises(grpc.aio.AioRpcError):
            await stub.Create(api_pb2.CreateRequest(object=api_pb2.Object(pod=refused)))
    await server.stop(0)
    annotations = site.events()[-1]["annotations"]
    assert annotations["pod-security.kubernetes.io/enforce-policy"] == "baseline:latest"
    assert "host namespaces" in annotations["pod-security.kubernetes.io/audit-violations"]


async def test_failures_secrets_and_who_is_impersonated(site: Recorded) -> None:
    await site.ask("GET", f"{MAPS}/none")
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "a"}, "data": {"k": "aHVzaA=="}}
    await site.ask("POST", "/api/v1/namespaces/default/secrets", secret)
    as_alice = {"Impersonate-User": "alice", "Impersonate-Group": "team"}
    async with site.http.get(site.url("/api/v1/nodes"), headers=as_alice) as answer:
        assert answer.status == 403
    await site.ask("GET", "/api/v1")  # the policy has the level None for this request
    missing, written, refused = site.events()
    assert missing["responseStatus"]["reason"] == "NotFound"
    assert missing["responseStatus"]["code"] == 404
    assert written["objectRef"]["name"] == "a"
    assert "requestObject" not in written
    assert "aHVzaA" not in json.dumps(written)
    assert refused["user"]["username"] == "system:unsecured"
    assert refused["impersonatedUser"]["username"] == "alice"
    assert refused["annotations"]["authorization.k8s.io/decision"] == "forbid"


async def test_a_watch_is_recorded_when_it_begins_and_when_it_ends(site: Recorded) -> None:
    async with site.http.get(site.url(f"{MAPS}?watch=1&timeoutSeconds=1")) as answer:
        await answer.read()
    events = site.events()
    assert [(e["stage"], e["verb"], e["responseStatus"]["code"]) for e in events] == [
        ("ResponseStarted", "watch", 200), ("ResponseComplete", "watch", 200),
    ]  # fmt: skip
    assert {e["annotations"]["authorization.k8s.io/decision"] for e in events} == {"allow"}


async def test_grpc_is_recorded_alike(site: Recorded) -> None:
    server = new_server(ServerOptions(), interceptors=[AuditInterceptor(site.audit)])
    service.add_services(server, site.cluster.api)
    port = listen(server, "127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        stub: Any = api_pb2_grpc.ResourcesStub(channel)
        await stub.Create(api_pb2.CreateRequest(object=api_pb2.Object(config_map=config_map("a", k="v"))))
        with pytest.raises(grpc.aio.AioRpcError):
            await stub.Get(api_pb2.GetRequest(resource="configmaps", namespace="default", name="none"))
        watching = stub.Watch(api_pb2.WatchRequest(resource="configmaps", namespace="default"))
        await watching.read()
        watching.cancel()
        await stub.List(api_pb2.ListRequest(resource="pods"))
    await server.stop(0)
    made, missing, *others = site.events()
    assert (made["requestURI"], made["verb"]) == ("/quarterdeck.v1.Resources/Create", "create")
    assert made["objectRef"] == {"resource": "configmaps", "namespace": "default", "name": "a", "apiVersion": "v1"}
    assert made["requestObject"]["data"] == made["responseObject"]["data"] == {"k": "v"}
    assert made["responseObject"]["metadata"]["uid"]
    assert (missing["responseStatus"]["code"], missing["responseStatus"]["reason"]) == (404, "NotFound")
    assert sorted((e["verb"], e["stage"]) for e in others) == [
        ("list", "ResponseComplete"), ("watch", "ResponseComplete"), ("watch", "ResponseStarted"),
    ]  # fmt: skip


async def test_a_token_for_a_pod_is_recorded_as_a_token_request(site: Recorded) -> None:
    """Regression: the tokens that agents request for their pods were recorded as a POST to a URL."""
    account = api_pb2.Unstructured(api_version="v1", kind="ServiceAccount")
    account.metadata.name, account.metadata.namespace = "robot", "default"
    await site.cluster.create(account)
    made = pod("p")
    made.spec.serviceAccountName = "robot"
    made = await site.cluster.create(made)
    server = new_server(ServerOptions(), interceptors=[AuditInterceptor(site.audit)])
    service.add_services(server, site.cluster.api)
    port = listen(server, "127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        stub: Any = api_pb2_grpc.ResourcesStub(channel)
        asked = {"for_pod": "p", "pod_uid": made.metadata.uid, "expiration_seconds": 600, "audiences": ["vault"]}
        request = api_pb2.CreateTokenRequest(namespace="default", service_account="robot", **asked)
        token = (await stub.CreateToken(request)).token
    await server.stop(0)
    (event,) = site.events()
    assert (event["verb"], event["responseStatus"]["code"]) == ("create", 201)
    assert event["objectRef"] == {
        "resource": "serviceaccounts", "subresource": "token", "namespace": "default", "name": "robot",
        "apiVersion": "v1",
    }  # fmt: skip
    assert event["requestObject"]["kind"] == event["responseObject"]["kind"] == "TokenRequest"
    assert event["requestObject"]["spec"] == {
        "audiences": ["vault"], "expirationSeconds": 600,
        "boundObjectRef": {"kind": "Pod", "apiVersion": "v1", "name": "p", "uid": made.metadata.uid},
    }  # fmt: skip
    assert event["responseObject"]["status"]["token"] == token


async def test_what_a_read_by_grpc_is_answered_is_recorded(site: Recorded, tmp_path: Path) -> None:
    """Regression: at this level, the events of reads were lost."""
    (tmp_path / "all").mkdir()
    rules = POLICY.partition("rules:")[0] + "rules: [{level: RequestResponse}]"
    api = site.cluster.api
    audit = AuditRecorder(
        policy(tmp_path / "all", rules), site.log, api.access, api.served_kinds, SystemClock(), SystemRand()
    )
    server = new_server(ServerOptions(), interceptors=[AuditInterceptor(audit)])
    service.add_services(server, api)
    port = listen(server, "127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        stub: Any = api_pb2_grpc.ResourcesStub(channel)
        await stub.Get(api_pb2.GetRequest(resource="namespaces", name="default"))
        await stub.List(api_pb2.ListRequest(resource="namespaces"))
    await server.stop(0)
    got, listed = site.events()
    assert got["responseObject"]["metadata"]["name"] == "default"
    assert "default" in [one["metadata"]["name"] for one in listed["responseObject"]["items"]]


async def test_a_body_that_cannot_be_read_hides_no_request(site: Recorded) -> None:
    async with site.http.post(site.url(MAPS), data=b"{", headers={"Content-Type": "application/json"}) as answer:
        assert answer.status == 400
    (event,) = site.events()
    assert event["responseStatus"]["code"] == 400
    assert "requestObject" not in event
    assert "not valid JSON" in event["annotations"]["requestObject-unreadable"]


async def test_requests_of_other_routes_are_urls(site: Recorded) -> None:
    """The JSON gateway of the etcd API can read every Secret."""

    async def handle(_request: web.Request) -> web.Response:
        return web.json_response({"kvs": ["hush"]})

    (route,) = site.api.recorded([web.post("/v3/kv/range", handle)])
    server = ObservabilityServer("127.0.0.1:0", {}, routes=[route])
    await server.start()
    async with site.http.post(f"http://127.0.0.1:{server.port}/v3/kv/range", json={"key": "AA=="}) as answer:
        assert answer.status == 200
    await server.stop()
    (event,) = site.events()
    assert (event["verb"], event["requestURI"], event["level"]) == ("post", "/v3/kv/range", "Metadata")
    assert "hush" not in json.dumps(event)


# -- the policy -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("rule", "asked", "matches"),
    [
        ("users: [alice]", Attributes("get", resource="pods"), True),
        ("users: [bob]", Attributes("get", resource="pods"), False),
        ("userGroups: [team]", Attributes("get", url="/version"), True),
        ("verbs: [list]", Attributes("get", resource="pods"), False),
        ("namespaces: ['']", Attributes("get", resource="nodes"), True),
        ("namespaces: ['']", Attributes("get", url="/version"), False),
        ("resources: [{group: apps}]", Attributes("get", "apps", "deployments"), True),
        ("resources: [{group: apps}]", Attributes("get", "", "pods"), False),
        ("resources: [{resources: [pods]}]", Attributes("get", "", "pods", "log"), False),
        ("resources: [{resources: [pods/*]}]", Attributes("get", "", "pods", "log"), True),
        ("resources: [{resources: ['*/status']}]", Attributes("get", "", "pods", "status"), True),
        ("resources: [{resources: [pods], resourceNames: [a]}]", Attributes("get", "", "pods", name="b"), False),
        ("nonResourceURLs: ['/api*']", Attributes("get", url="/apis/apps"), True),
        ("nonResourceURLs: ['/api']", Attributes("get", url="/apis/apps"), False),
    ],
)
def test_a_rule_matches_as_in_kubernetes(rule: str, asked: Attributes, matches: bool, tmp_path: Path) -> None:
    text = f"apiVersion: audit.k8s.io/v1\nkind: Policy\nrules:\n- level: Request\n  {rule}\n"
    found = policy(tmp_path, text).rule_for(UserInfo("alice", ("team",)), asked)
    assert str(found.level) == ("Request" if matches else "None")


@pytest.mark.parametrize(
    ("rules", "said"),
    [
        ("[]", "line 3: rules: Required value"),
        ("\n- level: All", r'line 4: rules\[0\].level: Unsupported value: "All": supported values: None, Metadata'),
        ("\n- level: None\n  omitStages: [End]", r"line 5: rules\[0\].omitStages\[0\]: .*allowed stages are"),
        ("\n- {level: None, nonResourceURLs: [/a], namespaces: [b]}", "both regular resources and non-resource"),
        ("\n- {level: None, nonResourceURLs: ['/a*b']}", "at its end only"),
    ],
)
def test_a_wrong_policy_is_refused_with_line_and_reason(rules: str, said: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=said):
        policy(tmp_path, f"apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: {rules}")


# -- the log file -----------------------------------------------------------------------------------------------------


def test_a_file_is_turned_over_by_size_and_the_oldest_go(tmp_path: Path) -> None:
    old = tmp_path / "audit-2020-01-01T00-00-00.000.log"
    old.touch()
    (tmp_path / "audit-mine.log").touch()
    for number in range(4):
        log = AuditLogFile(str(tmp_path / "audit.log"), SystemClock(), bytes_max=12, backups_max=2)
        log.write(lambda number=number: b"event %d\n" % number, 8)  # type: ignore[misc]
        log.close()
    *backups, now = sorted(tmp_path.iterdir(), key=lambda one: (one.name == "audit.log", one.name))
    assert now.read_text() == "event 3\n"
    assert [one.read_text() for one in backups] == ["event 1\n", "event 2\n", ""]
    assert now.stat().st_mode & 0o777 == 0o600


def test_events_of_a_full_disk_are_lost_counted_and_logged_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Requests do not wait for such events, and the file keeps no partial line."""
    write, before = os.write, audit_log.ERRORS.labels("log")._value.get()

    def full(file: int, data: Any) -> int:
        if len(data) > 3:
            return write(file, data[:3])
        raise OSError(28, "No space left on device")

    log = AuditLogFile(str(tmp_path / "audit.log"), SystemClock())
    with monkeypatch.context() as disk:
        disk.setattr(audit_log.os, "write", full)
        log.write(lambda: b"lost\n", 5)
        log.close()
    log = AuditLogFile(str(tmp_path / "audit.log"), SystemClock())
    log.write(lambda: b"kept\n", 5)
    log.write(lambda: b"%d" % (1 // 0), 5)
    log.close()
    assert (tmp_path / "audit.log").read_text() == "kept\n"
    assert audit_log.ERRORS.labels("log")._value.get() == before + 2
    assert "No space left on device" in caplog.text


def test_what_waits_has_a_limit(tmp_path: Path) -> None:
    before = audit_log.ERRORS.labels("log")._value.get()
    log = AuditLogFile(str(tmp_path / "audit.log"), SystemClock())
    log.write(lambda: b"never\n", audit_log._BYTES_MAX + 1)
    log.close()
    assert (tmp_path / "audit.log").read_text() == ""
    assert audit_log.ERRORS.labels("log")._value.get() == before + 1
