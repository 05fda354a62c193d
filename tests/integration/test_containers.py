"""Real containers: a cluster whose node runs images on its own containerd, as with `qd local up --runtime cri`.

All steps use one cluster, because each start occupies both processors for seconds.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from typing import Any
from urllib.request import ProxyHandler, build_opener

import pytest

from controlplane.qd.local_cluster.containerd import IMAGE, missing
from tests.conftest import not_run
from tests.e2e.support import Qd, wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.needs("kubectl", "kubernetes-client"),
]

PORT_BASE = 21_000
#: A limit that only detects hangs, because the machine may be busy.
PATIENCE_S = 60.0


def a_pod(name: str, *command: str, **container: Any) -> dict[str, Any]:
    main = {"name": "main", "image": IMAGE, "command": command, **container}
    spec = {"restartPolicy": "Always", "terminationGracePeriodSeconds": 1, "containers": [main]}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}


SERVE = """
trap 'exit 0' TERM
mkdir /srv && echo "$POD_NAME" >/srv/index.html
echo serving; echo "as $(id -u)" >&2
httpd -f -p 8080 -h /srv &
wait
"""


def runtime_class(handler: str) -> dict[str, Any]:
    return {"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": {"name": handler}, "handler": handler}


def by_handler(handler: str) -> dict[str, Any]:
    made = a_pod(f"by-{handler}", "sleep", "1000")
    made["spec"]["runtimeClassName"] = handler
    return made


WEB = a_pod("", "sh", "-c", SERVE, readinessProbe={"httpGet": {"port": 8080}, "periodSeconds": 1})
OBJECTS = [
    {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "web"},
        "spec": {
            "replicas": 2,
            "selector": {"matchLabels": {"app": "web"}},
            "template": {"metadata": {"labels": {"app": "web"}}, "spec": WEB["spec"]},
        },
    },
    {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": "web"},
        "spec": {"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 8080}]},
    },
    a_pod("hungry", "tail", "/dev/zero", resources={"limits": {"memory": "32Mi"}}),
    a_pod(
        "sick",
        "sleep",
        "1000",
        livenessProbe={"exec": {"command": ["false"]}, "periodSeconds": 1, "failureThreshold": 1},
    ),
    a_pod("absent", "true", image="localhost/absent:1", imagePullPolicy="Never"),
    *map(runtime_class, ("runc", "runsc")),
    *map(by_handler, ("runc", "runsc")),
]


@pytest.fixture
def qd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Qd]:
    if (why := missing()) is not None:
        not_run(why)
    made = Qd(tmp_path_factory.mktemp("cri"))  # the path of a socket must be short
    yield made
    made.clean_up()


def kubectl(qd: Qd, *words: str, said: str = "") -> subprocess.CompletedProcess[str]:
    """Run kubectl, which starts ten times as fast as ``qd``."""
    command = ["kubectl", f"--kubeconfig={qd.root / 'kubeconfig'}", "--context=r1", *words]
    return subprocess.run(command, input=said, capture_output=True, text=True, check=False, timeout=PATIENCE_S)


def run_in(qd: Qd, pod: str, *command: str, said: str = "") -> subprocess.CompletedProcess[str]:
    """Run a command in a pod. ``said`` is its standard input."""
    return kubectl(qd, "exec", "-i", pod, "--", *command, said=said)


def pods(qd: Qd) -> dict[str, dict[str, Any]]:
    """The status of each pod's container, by the name of the pod. Pods without a container status are omitted."""
    found = json.loads(kubectl(qd, "get", "pods", "-o", "json").stdout)["items"]
    return {
        pod["metadata"]["name"]: {**pod["status"]["containerStatuses"][0], "ip": pod["status"].get("podIP")}
        for pod in found
        if "containerStatuses" in pod.get("status", {})
    }


def reasons(qd: Qd, pod: str) -> set[str]:
    """The known reasons why the pod's container is waiting, or why it ended before."""
    container = pods(qd).get(pod, {})
    states = {**container.get("state", {}), **container.get("lastState", {})}
    return {state.get("reason", "") for state in states.values()}


def traces(*command: str, of: str) -> list[str]:
    done = subprocess.run(command, check=True, capture_output=True, text=True)
    return [line for line in done.stdout.splitlines() if of in line]


def test_a_service_of_containers_is_read_watched_over_adopted_and_put_away(qd: Qd) -> None:
    manifest = qd.folder / "objects.json"
    manifest.write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": OBJECTS}))
    shape = ("--replicas", "1", "--nodes", "1", "--port-base", str(PORT_BASE), "--runtime", "cri")
    qd.ok("local", "up", *shape, "--apply", str(manifest), "--timeout", "120", timeout_s=150)

    # Both pods answer at the Service's address from this host, and at the Service's name from a pod.
    web = {name: found for name, found in pods(qd).items() if name.startswith("web-")}
    assert len(web) == 2
    address = json.loads(kubectl(qd, "get", "service", "web", "-o", "json").stdout)["spec"]["clusterIP"]
    answers: set[str] = set()
    direct = build_opener(ProxyHandler({}))

    def all_answered() -> bool:
        with suppress(OSError), direct.open(f"http://{address}/", timeout=10) as answer:
            answers.add(answer.read().decode().strip())
        return answers == set(web)

    wait_until(all_answered, PATIENCE_S)
    one = min(web)
    assert run_in(qd, one, "wget", "-qO-", "http://web/").stdout.strip() in web
    assert set(kubectl(qd, "logs", one).stdout.splitlines()) == {"serving", "as 0"}
    counted = run_in(qd, one, "sh", "-c", "wc -c; exit 7", said="x" * 200_000)
    assert (counted.stdout.strip(), counted.returncode) == ("200000", 7)

    # The node proxy has the usage of the containers, with the figures of their control groups and networks.
    usage = kubectl(qd, "get", "--raw", "/api/v1/nodes/node-1/proxy/metrics/cadvisor").stdout
    measured = {line.partition("{")[0] for line in usage.splitlines() if f'pod="{one}"' in line}
    assert measured >= {"container_memory_cache", "container_network_receive_bytes_total"}
    summary = json.loads(kubectl(qd, "get", "--raw", "/api/v1/nodes/node-1/proxy/stats/summary").stdout)
    assert {found["podRef"]["name"] for found in summary["pods"]} >= set(web)

    # The status of a failed container shows the reason, and the container is restarted.
    wait_until(lambda: "OOMKilled" in reasons(qd, "hungry"), PATIENCE_S)
    wait_until(lambda: pods(qd).get("sick", {}).get("restartCount", 0) > 0, PATIENCE_S)
    wait_until(lambda: "ErrImageNeverPull" in reasons(qd, "absent"), PATIENCE_S)

    # The runtime supports one of the two handlers that the RuntimeClasses name.
    wait_until(lambda: "running" in pods(qd).get("by-runc", {}).get("state", {}), PATIENCE_S)
    wait_until(lambda: "FailedCreatePodSandBox" in reasons(qd, "by-runsc"), PATIENCE_S)
    assert "runsc" in pods(qd)["by-runsc"]["state"]["waiting"]["message"]

    # An agent dies, and the next one adopts its containers.
    qd.ok("local", "kill", "node-1")
    qd.ok("local", "start", "node-1")
    wait_until(lambda: run_in(qd, one, "true").returncode == 0, PATIENCE_S)
    after = pods(qd)
    assert {name: after[name]["containerID"] for name in web} == {name: web[name]["containerID"] for name in web}
    assert all(after[name]["restartCount"] == 0 for name in web)

    # Nothing remains: no process, no mount and no network.
    qd.ok("local", "down", "--destroy", "--yes")
    assert not qd.root.exists()
    wait_until(lambda: qd.processes() == [], PATIENCE_S)  # the last shim processes end by themselves
    assert traces("ip", "-brief", "link", of="qdpods79") == []
    assert traces("ip", "route", "show", "table", "local", of="241.79.0.0") == []
    assert traces("nft", "list", "tables", of="qdpods79") == []
