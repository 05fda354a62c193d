"""Call every public gRPC method of a local cluster, and record the answers as they were sent."""

from __future__ import annotations

import hashlib
import json
import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPSConnection
from typing import Any, NamedTuple

import grpc
from google.protobuf import descriptor_pool
from google.protobuf.descriptor import Descriptor
from google.protobuf.message_factory import GetMessageClass
from google.rpc.status_pb2 import Status  # type: ignore[import-untyped]

from controlplane.pb.k8s import meta_v1_pb2, openapi_v2_pb2
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Pod, Secret
from controlplane.pb.k8s.runtime_pb2 import TypeMeta, Unknown
from controlplane.pb.quarterdeck.internal.v1.snapshot_pb2 import SnapshotHeader
from controlplane.qd.local_cluster.cluster import LocalCluster
from tests.e2e.support import PATIENCE_S, wait_until

_WEB = {"namespace": "default", "name": "web"}
#: The beginning of the full name of each service that is not in ``etcdserverpb``.
_PACKAGES = {
    "Election": "v3electionpb",
    "Lock": "v3lockpb",
    "Health": "grpc.health.v1",
    "ServerReflection": "grpc.reflection.v1alpha",
    **dict.fromkeys(("Resources", "Operator", "Nodes", "Agent", "ChaosAgent"), "quarterdeck.v1"),
}


class Answer(NamedTuple):
    """One message of a server. ``method`` is empty for the details of an error, and for answers over HTTP."""

    method: str
    type: Descriptor
    data: bytes


class Recorder:
    """Makes calls as the administrator. A method is named ``Service.Method``, and a request is a dict of its fields."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.cluster = cluster
        self.answers: list[Answer] = []
        admin = cluster.pki.admin
        self._tls = grpc.ssl_channel_credentials(*(file.read_bytes() for file in (admin.ca, admin.key, admin.cert)))

    def call(self, name: str, request: dict[str, Any] | None = None, *, at: str = "") -> Any:
        """Send one request, and return the last answer."""
        with self.stream(name, request or {}, at=at) as answers:
            return list(answers)[-1]

    def refused(self, name: str, request: dict[str, Any]) -> None:
        """Make a call that must fail, and record the details of its error."""
        try:
            self.call(name, request)
        except grpc.RpcError as error:
            metadata: Any = error.trailing_metadata()
            data = dict(metadata)["grpc-status-details-bin"]
        else:
            raise AssertionError(f"{name} accepted {request}")
        self.answers.append(Answer("", Status.DESCRIPTOR, data))
        for detail in Status.FromString(data).details:
            self.answers.append(
                Answer("", descriptor_pool.Default().FindMessageTypeByName(detail.TypeName()), detail.value)
            )

    def once_accepted(self, name: str, request: dict[str, Any], *, at: str = "") -> None:
        """Repeat a call until the cluster is ready for it."""

        def is_accepted() -> bool:
            try:
                self.call(name, request, at=at)
            except grpc.RpcError as error:
                if error.code() not in (grpc.StatusCode.FAILED_PRECONDITION, grpc.StatusCode.UNAVAILABLE):
                    raise
                return False
            return True

        wait_until(is_accepted, PATIENCE_S)

    @contextmanager
    def stream(self, name: str, *requests: dict[str, Any], at: str = "", is_open: bool = False) -> Iterator[Any]:
        """Send requests, and yield an iterator of the answers. With ``is_open``, the requests have no end."""
        method = descriptor_pool.Default().FindMethodByName(
            f"{_PACKAGES.get(name.partition('.')[0], 'etcdserverpb')}.{name}"
        )
        encoded = [GetMessageClass(method.input_type)(**request).SerializeToString() for request in requests]
        done = threading.Event()

        def send() -> Iterator[bytes]:
            yield from encoded
            if is_open:
                done.wait()

        def record(data: bytes) -> Any:
            self.answers.append(Answer(method.full_name, method.output_type, data))
            return GetMessageClass(method.output_type).FromString(data)

        options = [("grpc.enable_http_proxy", 0)]
        with grpc.secure_channel(at or self.cluster.spec.replicas[0].client, self._tls, options) as channel:
            path = f"/{method.containing_service.full_name}/{method.name}"
            call: Any = channel.stream_stream(path)
            try:
                yield map(record, call(send(), timeout=PATIENCE_S))
            finally:
                done.set()


def _until(answers: Iterator[Any], holds: Callable[[Any], object]) -> Any:
    return next(answer for answer in answers if holds(answer))


def _pod(name: str, **spec: str) -> dict[str, Any]:
    """A pod that the scheduler ignores."""
    spec_of: Any = {"schedulerName": "none", "containers": [{"name": "main", "image": "host", "command": ["true"]}]}
    return {"pod": {"metadata": {"namespace": "default", "name": name}, "spec": spec_of | spec}}


def foreign_objects(to: Recorder) -> None:
    """Store objects as other writers do, through the etcd API."""

    def encoded(name: str, version: str = "", **data: str) -> bytes:
        made = ConfigMap(data=data)
        made.metadata.namespace, made.metadata.name, made.metadata.resourceVersion = "default", name, version
        return made.SerializeToString()

    for name, raw in {
        "by-kube-apiserver": encoded("by-kube-apiserver", key="value"),  # it writes the empty resource version too
        "repeated": encoded("first", "1", key="first", other="kept") + encoded("repeated", "2", key="second"),
        "metadata-last": ConfigMap(immutable=True).SerializeToString() + encoded("metadata-last"),
        "mistyped": encoded("mistyped") + b"\x08\x7f",  # a number in the field metadata
    }.items():
        value = Unknown(typeMeta=TypeMeta(apiVersion="v1", kind="ConfigMap"), raw=raw).SerializeToString()
        to.call("KV.Put", {"key": f"/registry/configmaps/default/{name}".encode(), "value": b"k8s\0" + value})
        to.call("Resources.Get", {"resource": "configmaps", "namespace": "default", "name": name})


def reads(to: Recorder) -> None:
    for kind in to.call("Resources.Kinds").kinds:
        to.call("Resources.List", {"resource": kind.resource})
    for resource in ("pods", "deployments", "configmaps", "secrets", "services"):
        to.call("Resources.Get", {"resource": resource, **_WEB})
        with to.stream("Resources.Watch", {"resource": resource}) as events:
            _until(events, lambda event: event.type == event.BOOKMARK)
    token = to.call("Resources.List", {"resource": "configmaps", "limit": 2}).continue_token
    assert to.call("Resources.List", {"resource": "configmaps", "limit": 2, "continue_token": token}).items
    assert to.call("Resources.List", {"resource": "pods", "label_selector": "app=web"}).items
    to.refused("Resources.Get", {"resource": "pods", "namespace": "default", "name": "missing"})


def over_http(to: Recorder) -> None:
    """Read Kubernetes' API in protobuf."""
    admin = to.cluster.pki.admin
    tls = ssl.create_default_context(cafile=admin.ca)
    tls.load_cert_chain(admin.cert, admin.key)

    def get(path: str, accept: str = "application/vnd.kubernetes.protobuf") -> bytes:
        with closing(HTTPSConnection(to.cluster.spec.replicas[0].client, context=tls, timeout=PATIENCE_S)) as http:
            http.request("GET", path, headers={"Accept": accept})
            answer = http.getresponse()
            return answer.read(int.from_bytes(answer.read(4)) if "watch=1" in path else None)

    def record(kind: Any, data: bytes) -> Any:
        to.answers.append(Answer("", kind.DESCRIPTOR, data))
        return kind.FromString(data)

    def unwrap(kind: Any, data: bytes) -> Any:
        assert data.startswith(b"k8s\0"), data[:200]
        return record(kind, record(Unknown, data[4:]).raw)

    base = "/api/v1/namespaces/default"
    for kind, path in ((Pod, "pods/web"), (Secret, "secrets/web"), (ConfigMap, "configmaps/repeated")):
        unwrap(kind, get(f"{base}/{path}"))
    unwrap(meta_v1_pb2.Status, get(f"{base}/pods/missing"))
    unwrap(Pod, record(meta_v1_pb2.WatchEvent, get(f"{base}/pods?watch=1")).object.raw)
    only_metadata = "application/vnd.kubernetes.protobuf;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"
    assert unwrap(meta_v1_pb2.PartialObjectMetadataList, get(f"{base}/configmaps?limit=5", only_metadata)).items
    # No list has a message here, but all have the same field numbers.
    assert unwrap(meta_v1_pb2.PartialObjectMetadataList, get(f"{base}/configmaps?limit=5")).items
    record(openapi_v2_pb2.Document, get("/openapi/v2", "application/com.github.proto-openapi.spec.v2@v1.0+protobuf"))


def writes(to: Recorder) -> None:
    made = to.call("Resources.Create", {"object": _pod("written")})
    named = {"namespace": "default", "name": "written"}
    with to.stream(
        "Resources.Watch", {"resource": "pods", "resource_version": made.pod.metadata.resourceVersion}
    ) as events:
        made.pod.metadata.labels["step"] = "update"
        made = to.call("Resources.Update", {"object": made})
        made.pod.status.message = "status"
        to.call("Resources.UpdateStatus", {"object": made})
        patch = b'{"metadata": {"labels": {"step": "patch"}}}'
        to.call("Resources.Patch", {"resource": "pods", **named, "type": "MERGE", "patch": patch})
        bindings = [{**named, "node_name": "elsewhere"}, {**named, "name": "missing", "node_name": "elsewhere"}]
        to.call("Resources.Bind", {"bindings": bindings})
        to.call("Resources.Evict", {**named, "grace_period_seconds": 0})
        _until(events, lambda event: event.type == event.DELETED)
    manifest = {"apiVersion": "v1", "kind": "Secret", "metadata": named, "stringData": {"key": "value"}}
    to.call("Resources.Apply", {"manifest": json.dumps(manifest).encode()})
    to.call("Resources.Delete", {"resource": "secrets", **named})
    token = {"namespace": "default", "service_account": "default", "for_pod": "web"}
    uid = to.call("Resources.Get", {"resource": "pods", **_WEB}).pod.metadata.uid
    to.call("Resources.CreateToken", {**token, "pod_uid": uid})
    to.refused("Resources.Create", {"object": _pod("Not A Name")})


def containers(to: Recorder) -> None:
    pod, node = {"namespace": "default", "pod": "web"}, to.cluster.spec.nodes[0]
    command = {**pod, "command": ["sh", "-c", "echo out; echo error >&2; exit 3"]}
    for service, at in (("Resources", ""), ("Agent", node.listen)):
        with to.stream(f"{service}.Logs", {**pod, "follow": True}, at=at) as chunks:
            next(chunks)
        with to.stream(f"{service}.Exec", {"start": command}, at=at, is_open=True) as outputs:
            _until(outputs, lambda output: output.exit_code == 3)
        assert to.call(f"{service}.Usage", {"node": node.name}, at=at).nodes
        _forward(to, service, at)
    assert to.call("Agent.Identify", {}, at=node.listen).node_name == node.name


def _forward(to: Recorder, service: str, at: str) -> None:
    """The pod is a process on this machine, so the test can listen on the pod's address."""
    address = to.call("Resources.Get", {"resource": "pods", **_WEB}).pod.status.podIP
    assert address.startswith("127.")
    with socket.create_server((address, 0)) as server, ThreadPoolExecutor() as threads, ExitStack() as stack:
        server.settimeout(PATIENCE_S)
        accepted = threads.submit(server.accept)
        start = {"namespace": "default", "pod": "web", "port": server.getsockname()[1]}
        outputs = stack.enter_context(to.stream(f"{service}.Forward", {"start": start}, at=at, is_open=True))
        assert next(outputs).connected
        stack.enter_context(accepted.result()[0]).sendall(b"hello")
        _until(outputs, lambda output: output.data)


def agents(to: Recorder) -> None:
    to.call("Resources.Create", {"object": _pod("assigned", nodeName="played")})
    hello = {"node_name": "played", "boot_id": "1", "protocol_version": 1, "node": {"metadata": {"name": "played"}}}
    messages = {"hello": hello}, {"heartbeat": {"sequence": 1}}, {"statuses": {"sequence": 1}}
    with to.stream("Nodes.Session", *messages, is_open=True) as answers:
        cluster_id = next(answers).welcome.cluster_id
        missing = {"assignments", "heartbeat_ack", "status_ack"}
        while missing:
            missing.discard(next(answers).WhichOneof("message"))
    node = to.cluster.spec.nodes[0]
    volume = {"handle": "data", "cluster_id": cluster_id}
    to.call("Agent.MakeVolume", volume, at=node.listen)
    assert to.call("Agent.RunVolumeJobs", {"cluster_id": cluster_id}, at=node.listen).handles
    to.call("Agent.RemoveVolume", volume, at=node.listen)
    digest = hashlib.sha256(b"blob").hexdigest()
    (to.cluster.node_dir(node.name) / "pulled/blobs/sha256" / digest).write_bytes(b"blob")
    to.call("Agent.Image", {"name": "example.org/web:1", "digest": f"sha256:{digest}"}, at=node.listen)


def chaos(to: Recorder, at: str) -> None:
    order = {"id": "order", "process": to.cluster.spec.nodes[0].name, "act": "pause", "deadline_ms": 30_000}
    to.call("ChaosAgent.Strike", order, at=at)
    assert to.call("ChaosAgent.Describe", at=at).orders
    to.call("ChaosAgent.Heal", {"id": "order"}, at=at)


def keys(to: Recorder) -> None:
    lease = to.call("Lease.LeaseGrant", {"TTL": 600}).ID
    first = to.call("KV.Put", {"key": b"/k/a", "value": b"1", "lease": lease}).header.revision
    to.call("KV.Put", {"key": b"/k/a", "value": b"2", "lease": lease, "prev_kv": True})
    # The store reads a range of more than 1,000 keys in steps, and sends it in pieces.
    for batch in range(12):
        puts = [{"request_put": {"key": b"/k/%d/%d" % (batch, n), "value": b"v"}} for n in range(100)]
        to.call("KV.Txn", {"success": puts})
    every = {"key": b"/k/", "range_end": b"/k0"}
    for options in ({}, {"keys_only": True}, {"count_only": True}, {"limit": 3}, {"sort_order": "DESCEND"}):
        to.call("KV.Range", {**every, **options})
        to.call("KV.Range", {"key": b"/k/a", **options})
        to.call("KV.Txn", {"success": [{"request_range": {**every, **options}}]})
    inner = [{"request_put": {"key": b"/k/a", "ignore_lease": True, "prev_kv": True}}, {"request_range": every}]
    removal = {"request_delete_range": {"key": b"/k/0/0", "prev_kv": True}}
    to.call("KV.Txn", {"success": [{"request_txn": {"success": inner}}, removal]})
    to.call("KV.DeleteRange", {"key": b"/k/1/", "range_end": b"/k/10", "prev_kv": True})
    watch = {**every, "start_revision": first, "prev_kv": True, "fragment": True}
    with to.stream("Watch.Watch", {"create_request": watch}, {"progress_request": {}}, is_open=True) as answers:
        _until(answers, lambda answer: answer.watch_id == -1)
        to.call("KV.Put", {"key": b"/k/single"})
        _until(answers, lambda answer: answer.events)
        for name in (b"/k/large/1", b"/k/large/2"):
            to.call("KV.Put", {"key": name, "value": bytes(900_000)})
        to.call("KV.DeleteRange", {"key": b"/k/large/", "range_end": b"/k/large0"})
        _until(answers, lambda answer: answer.fragment)
    with to.stream("Lease.LeaseKeepAlive", {"ID": lease}, is_open=True) as answers:
        next(answers)
    assert to.call("Lease.LeaseTimeToLive", {"ID": lease, "keys": True}).keys
    to.call("Lease.LeaseLeases")
    to.call("KV.Compact", {"revision": first + 1})
    with to.stream("Watch.Watch", {"create_request": watch}, is_open=True) as answers:
        _until(answers, lambda answer: answer.compact_revision)
    to.call("Lock.Unlock", {"key": to.call("Lock.Lock", {"name": b"/lock", "lease": lease}).key})
    leader = to.call("Election.Campaign", {"name": b"/election", "lease": lease, "value": b"1"}).leader
    to.call("Election.Proclaim", {"leader": leader, "value": b"2"})
    to.call("Election.Leader", {"name": b"/election"})
    with to.stream("Election.Observe", {"name": b"/election"}) as answers:
        next(answers)
    to.call("Election.Resign", {"leader": leader})
    to.call("Lease.LeaseRevoke", {"ID": lease})


def maintenance(to: Recorder) -> None:
    for name in ("Status", "Defragment", "Hash", "HashKV", "Snapshot"):
        to.call(f"Maintenance.{name}")
    status = to.call("Operator.Status")
    for action in ("ACTIVATE", "GET", "DEACTIVATE"):
        to.call("Maintenance.Alarm", {"action": action, "memberID": status.member_id, "alarm": "NOSPACE"})
    to.call("Operator.Snapshot")
    to.call("Operator.CutSnapshot")
    header = SnapshotHeader(cluster_id=status.cluster_id, revision=status.revision)
    begin = {"header": header.SerializeToString(), "file_sha256": bytes(32), "total_bytes": 100}
    to.call("Operator.Restore", {"id": bytes(16), "begin": begin})
    to.call("Operator.Restore", {"id": bytes(16), "abort": {}})
    assert to.call("Health.List").statuses["etcdserverpb.KV"] == to.call("Health.Check")
    with to.stream("Health.Watch", {}) as answers:
        next(answers)
    for request in ({"list_services": ""}, {"file_containing_symbol": "etcdserverpb.KV"}, {"file_by_filename": "no"}):
        to.call("ServerReflection.ServerReflectionInfo", request)


def users(to: Recorder) -> None:
    permission = {"key": b"/a", "range_end": b"/b"}
    calls: list[tuple[str, dict[str, Any]]] = [
        ("RoleAdd", {"name": "root"}),
        ("UserAdd", {"name": "root", "password": "first"}),
        ("UserChangePassword", {"name": "root", "password": "second"}),
        ("UserGrantRole", {"user": "root", "role": "root"}),
        ("RoleGrantPermission", {"name": "root", "perm": {"permType": "READWRITE", **permission}}),
        ("RoleGet", {"role": "root"}),
        ("RoleList", {}),
        ("UserGet", {"name": "root"}),
        ("UserList", {}),
        ("AuthEnable", {}),
        ("AuthStatus", {}),
        ("Authenticate", {"name": "root", "password": "second"}),
        ("AuthDisable", {}),
        ("RoleRevokePermission", {"role": "root", **permission}),
        ("UserRevokeRole", {"name": "root", "role": "root"}),
        ("RoleDelete", {"role": "root"}),
        ("UserDelete", {"name": "root"}),
    ]
    for name, request in calls:
        to.call(f"Auth.{name}", request)


def members(to: Recorder) -> None:
    (first,) = to.call("Cluster.MemberList").members
    replica = to.cluster.add_replica()
    urls = {"peerURLs": [f"https://{replica.peer}"]}
    added = to.call("Cluster.MemberAdd", {**urls, "isLearner": True}).member.ID
    to.cluster.start(replica.name)
    to.once_accepted("Cluster.MemberPromote", {"ID": added})
    to.once_accepted("Cluster.MemberUpdate", {"ID": added, **urls})
    to.once_accepted("Maintenance.MoveLeader", {"targetID": added})
    to.once_accepted("Maintenance.MoveLeader", {"targetID": first.ID}, at=replica.client)
    to.once_accepted("Cluster.MemberRemove", {"ID": added})
    to.cluster.remove_replica(replica.name)
