"""The features of a pod on a real cluster: Secrets, mounted volumes, a token for the API, and an image."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from controlplane.qd.local_cluster.containerd_image import find_busybox, write_archive
from tests.conftest import not_run
from tests.e2e.support import PATIENCE_S, Qd, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

PORT_BASE = 22_150
#: Reads the same files and sends the same requests as the official clients.
IN_CLUSTER = """
import json, os, pathlib, ssl, urllib.request
place = pathlib.Path("/var/run/secrets/kubernetes.io/serviceaccount")
host, port = (os.environ["KUBERNETES_SERVICE_" + name] for name in ("HOST", "PORT"))
url = f"https://{host}:{port}/api/v1/namespaces/{(place / 'namespace').read_text()}/pods"
request = urllib.request.Request(url, headers={"Authorization": "Bearer " + (place / "token").read_text()})
answer = urllib.request.urlopen(request, context=ssl.create_default_context(cafile=place / "ca.crt"))
print([pod["metadata"]["name"] for pod in json.load(answer)["items"]])
by_name = urllib.request.Request(f"https://{os.environ['API_NAME']}:{port}/version", headers=request.headers)
answer = urllib.request.urlopen(by_name, context=ssl.create_default_context(cafile=place / "ca.crt"))
print(answer.status, os.uname().nodename, open("/etc/hostname").read().strip())
print(open("/etc/qd-app/password").read(), os.environ["PASSWORD"], os.environ["WEB_SERVICE_PORT"])
"""
#: Agents can serve DNS only if they may open port 53.
MAY_HAVE_PORT_53 = os.geteuid() == 0 or int(Path("/proc/sys/net/ipv4/ip_unprivileged_port_start").read_text()) <= 53
API_NAME = "kubernetes.default.svc" if MAY_HAVE_PORT_53 else "$(KUBERNETES_SERVICE_HOST)"
SECRET = {"name": "app", "key": "password"}
OBJECTS = [
    {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "app"}, "stringData": {"password": "a1"}},
    {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}, "spec": {"ports": [{"port": 8080}]}},
    {
        "apiVersion": "rbac.authorization.k8s.io/v1",
        "kind": "RoleBinding",
        "metadata": {"name": "see"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "view"},
        "subjects": [{"kind": "ServiceAccount", "name": "default", "namespace": "default"}],
    },
    {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "operator"},
        "spec": {
            "restartPolicy": "OnFailure",
            "containers": [
                {
                    "name": "main",
                    "image": "host",
                    "command": ["python3", "-c", IN_CLUSTER],
                    "env": [
                        {"name": "PASSWORD", "valueFrom": {"secretKeyRef": SECRET}},
                        {"name": "API_NAME", "value": API_NAME},
                    ],
                    "volumeMounts": [{"name": "app", "mountPath": "/etc/qd-app"}],
                }
            ],
            "volumes": [{"name": "app", "secret": {"secretName": "app"}}],
        },
    },
]
SERVICE = "kubernetes.default.svc.cluster.local"
#: Without DNS, the Service's name is in /etc/hosts once the agent knows the Service. nslookup does not read that file.
FIND_SERVICE = (
    f"nslookup {SERVICE} 2>&1 | grep -m1 ^Name | grep -o {SERVICE}"
    if MAY_HAVE_PORT_53
    else f"until grep -o {SERVICE} /etc/hosts; do sleep 1; done"
)
#: This pod has a namespace of its own, because the other program lists the pods in its namespace.
OF_IMAGE = f"""
trap 'exit 0' TERM
cat /etc/page/text
{FIND_SERVICE}
echo "$0 as $(id -un) in $(pwd)" >/dev/stderr; echo >/written
sleep 1000 & wait
"""
CONTAINERS = [
    {
        "name": "main",
        "image": "localhost/busybox:1",
        "args": ["sh", "-c", OF_IMAGE],
        "readinessProbe": {"exec": {"command": ["test", "-e", "/written"]}, "periodSeconds": 1},
        "volumeMounts": [{"name": "page", "mountPath": "/etc/page"}],
    },
    {"name": "absent", "image": "redis:7"},
]
IMAGES = [
    {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "images"}},
    {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": "page", "namespace": "images"},
        "data": {"text": "hi\n"},
    },
    {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "packed", "namespace": "images"},
        "spec": {"containers": CONTAINERS, "volumes": [{"name": "page", "configMap": {"name": "page"}}]},
    },
]


@pytest.fixture(scope="module")
def qd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Qd]:
    made = Qd(tmp_path_factory.mktemp("pods"))
    try:
        made.ok("local", "up", "--replicas", "1", "--nodes", "1", "--port-base", str(PORT_BASE))
        yield made
    finally:
        made.clean_up()


def test_a_program_in_a_pod_finds_the_api_by_name_and_asks_as_its_service_account(qd: Qd) -> None:
    (qd.folder / "app.json").write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": OBJECTS}))
    qd.ok("apply", "-f", "app.json")
    wait_until(lambda: "Succeeded" in qd.run("get", "pod", "operator", "-o", "json").stdout, 2 * PATIENCE_S)
    assert qd.ok("logs", "operator").stdout == "['operator']\n200 operator operator\na1 a1 8080\n"


def test_an_image_from_a_file_runs_with_its_volumes_names_and_probes(qd: Qd) -> None:
    busybox = find_busybox()
    if busybox is None:
        not_run("no static busybox (package busybox-static)")
        return
    write_archive(qd.root / "images" / "busybox.tar", busybox)
    (qd.folder / "images.json").write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": IMAGES}))
    qd.ok("apply", "-f", "images.json")

    def containers() -> dict[str, dict[str, Any]]:
        status = json.loads(qd.ok("get", "pod", "packed", "-n", "images", "-o", "json").stdout).get("status", {})
        return {one["name"]: one for one in status.get("containerStatuses", ())}

    wait_until(lambda: containers().get("main", {}).get("ready", False), 2 * PATIENCE_S)
    waiting = containers()["absent"]["state"]["waiting"]
    assert waiting["reason"] == "ErrImageNeverPull"
    assert f"no archive in {qd.root / 'images'} has docker.io/library/redis:7" in waiting["message"]
    logs = ("logs", "packed", "-c", "main", "-n", "images")
    wait_until(lambda: " in /" in qd.ok(*logs).stdout, PATIENCE_S)
    assert qd.ok(*logs).stdout == f"hi\n{SERVICE}\nsh as root in /\n"
    qd.ok("delete", "pod", "packed", "-n", "images")
    wait_until(lambda: not any((qd.root / "nodes/node-1/pods").glob("*/main/written")), PATIENCE_S)
