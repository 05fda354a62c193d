"""The number of a replica's series does not grow with the names that clients invent."""

from __future__ import annotations

import re
import subprocess

import grpc
import pytest

from controlplane.pb.etcd.rpc_pb2 import RangeRequest
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.qd.local_cluster.cluster import LocalCluster
from tests.e2e.prometheus import get
from tests.e2e.support import Qd
from tests.manual.metrics import declarations

NAMES = [f"invented{number}" for number in range(40)]


@pytest.mark.needs("curl", "curl")
def test_invented_resources_paths_methods_and_user_agents_become_no_labels(shared_cluster: Qd) -> None:
    cluster = LocalCluster.open(shared_cluster.root)
    replica, admin = cluster.spec.replicas[0], cluster.pki.admin
    credentials = grpc.ssl_channel_credentials(admin.ca.read_bytes(), admin.key.read_bytes(), admin.cert.read_bytes())
    for name in NAMES[:3]:
        paths = [
            f"/{name}", f"/readyz/{name}", f"/readyz?exclude={name}", f"/api/v1/{name}", f"/api/{name}/pods",
            f"/apis/{name}/v1/{name}?watch=1", f"/api/v1/namespaces/{name}/pods/{name}/{name}", f"/v3/{name}/{name}",
            f"/api/v1/pods?dryRun={name}", f"/api/v1/nodes/{name}/proxy/{name}", f"/prometheus/nodes?others={name}",
        ]  # fmt: skip
        for method in ("GET", "POST", name.upper()):
            for path in paths:
                get(replica.metrics, path, method, **{"User-Agent": name})
            curl = ["curl", "-s", "--noproxy", "*", "--cacert", admin.ca, "--cert", admin.cert, "--key", admin.key]
            urls = [f"https://{replica.client}{path}" for path in paths]
            subprocess.run([*curl, "-X", method, "-A", name, *urls], capture_output=True, check=True)
    options = [("grpc.primary_user_agent", NAMES[0]), ("grpc.enable_http_proxy", 0)]
    with grpc.secure_channel(replica.client, credentials, options) as channel:
        for name in NAMES:
            for method, request in (
                (f"/quarterdeck.{name}/{name}", b""),
                (f"/etcdserverpb.KV/{name}", b""),
                ("/quarterdeck.v1.Resources/Get", api_pb2.GetRequest(resource=name, name=name).SerializeToString()),
            ):
                with pytest.raises(grpc.RpcError):
                    channel.unary_unary(method)(request)
            read = RangeRequest(key=name.encode()).SerializeToString()
            channel.unary_unary("/etcdserverpb.KV/Range")(read, metadata=[("client-api-version", name)])

    invented = [line for line in get(replica.metrics, "/metrics")[1].splitlines() if "invented" in line.lower()]
    # etcd has a label for the client's version. It gets at most 32 values.
    assert {line.partition("{")[0] for line in invented} <= {"etcd_server_client_requests_total"}
    assert len(invented) <= 32


def test_the_reference_lists_every_metric_of_running_replicas(shared_cluster: Qd) -> None:
    """Regression: the reference omitted metrics whose names were computed."""
    texts = [get(one.metrics, "/metrics")[1] for one in LocalCluster.open(shared_cluster.root).spec.replicas]
    served = set(re.findall(r"^# TYPE (?!process_|python_|\w+_healthcheck)(\w+)", "".join(texts), re.MULTILINE))
    assert served - {one.name for one in declarations()} == set()


def test_series_that_the_mixins_add_or_subtract_exist_before_their_first_event(shared_cluster: Qd) -> None:
    text = get(LocalCluster.open(shared_cluster.root).spec.replicas[0].metrics, "/metrics")[1]
    for verb in ("GET", "POST"):
        assert re.search(rf'^apiserver_request_total{{code="500",.*verb="{verb}"', text, re.MULTILINE)
    started, ended = (
        set(re.findall(rf'^grpc_server_{name}_total{{.*grpc_method="(\w+)"', text, re.MULTILINE))
        for name in ("started", "handled")
    )
    assert started == ended
