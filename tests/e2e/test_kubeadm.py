"""Kubernetes' kubeadm adds a machine with a kubelet to a cluster whose other machine runs our agent."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.cluster.kubelet_machine import CUT_OFF, KILL, RECONNECT, RESTART
from controlplane.qd.local_cluster.containerd_image import IMAGE
from tests.e2e.kubelets import (
    NEEDS_KUBELET,
    WAIT,
    WEB,
    MixedCluster,
    booted,
    named,
    need_kubelets,
    running,
    serving_on_agent,
    workload,
)
from tests.e2e.machines import PATIENCE_S, machines_on
from tests.e2e.support import wait_until
from tests.unit.node.policy.support import app, manifest

pytestmark = [pytest.mark.long, pytest.mark.hosts, pytest.mark.timeout(600), NEEDS_KUBELET]

NEIGHBORS = ("on-agent", "on-kubelet")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MixedCluster]:
    folder = tmp_path_factory.mktemp("kubeadm")
    need_kubelets(folder, "kube-proxy", "coredns")
    with machines_on(folder, ["m1", "k1"], network=378) as machines, booted(machines, "k1") as k1:
        machines.type("m1", "server")
        machines.wait_said("m1", " --node")
        assert "This node has joined the cluster" in k1.ok(machines.qd("m1", "token", "create", "--kubelet"))
        made = MixedCluster(k1, folder / "m1" / "kubeconfig")
        made.wait_ready("k1")
        made.allow_host_pods()
        yield made


def route_to_agent(cluster: MixedCluster) -> None:
    """Give k1 the route to the pods of m1, as a network plugin would."""
    m1 = cluster.get("node m1")
    cluster.k1.ok(f"ip route replace {m1['spec']['podCIDR']} via {m1['status']['addresses'][0]['address']}")


def test_the_node_has_a_pod_range_and_renews_its_lease(cluster: MixedCluster) -> None:
    assert cluster.get("node k1")["spec"]["podCIDR"] != cluster.get("node m1")["spec"]["podCIDR"]
    # A kubelet creates its Lease only after its Node, and tries every 10 s.
    cluster.kubectl(f"wait lease/k1 -n kube-node-lease --for=create {WAIT}")
    first = cluster.get("lease k1 -n kube-node-lease")["spec"]["renewTime"]
    wait_until(lambda: cluster.get("lease k1 -n kube-node-lease")["spec"]["renewTime"] > first, PATIENCE_S)


def test_workloads_run_with_probes_hooks_and_volumes(cluster: MixedCluster) -> None:
    hook = {"postStart": {"exec": {"command": ["touch", "/hooked"]}}}
    probe = {"httpGet": {"port": 8080}, "periodSeconds": 2}
    size = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}
    stateful = running(f"echo start >> /data/starts; {WEB}", volumeMounts=[{"name": "data", "mountPath": "/data"}])
    job = {"template": {"spec": {**running("echo done"), "restartPolicy": "Never"}}}
    cluster.apply(
        workload("Deployment", "web", running(WEB, lifecycle=hook, readinessProbe=probe)),
        workload("StatefulSet", "db", stateful, volumeClaimTemplates=[{"metadata": {"name": "data"}, "spec": size}]),
        workload("DaemonSet", "daemon", running(WEB)),
        named("batch/v1", "Job", "once", spec=job),
    )
    static = json.dumps(named("v1", "Pod", "static", spec=running(WEB)))
    (cluster.k1.folder / "static.json").write_text(static)
    cluster.k1.ok("cp $MACHINE/static.json /etc/kubernetes/manifests")
    for name in ("deployment/web", "statefulset/db", "daemonset/daemon"):
        cluster.kubectl(f"rollout status {name} {WAIT}")
    cluster.kubectl(f"wait job/once --for=condition=Complete {WAIT}")
    cluster.kubectl(f"wait pod/static-k1 --for=condition=Ready {WAIT}")
    cluster.kubectl("exec deployment/web -- ls /hooked")
    cluster.kubectl(f"delete pod db-0 {WAIT}")
    wait_until(lambda: cluster.run("exec db-0 -- cat /data/starts").stdout == "start\nstart\n", PATIENCE_S)


def test_kubectl_reaches_containers_through_the_kubelet(cluster: MixedCluster) -> None:
    cluster.start("target", running(WEB))
    wait_until(lambda: cluster.kubectl("logs target --tail=1") == "serving\n", PATIENCE_S)
    done = cluster.run("exec target -- sh -c 'echo out; echo err >&2; exit 3'")
    assert (done.returncode, done.stdout, done.stderr.splitlines()[0]) == (3, "out\n", "err")
    cluster.k1.ok("head -c 3000000 /dev/urandom > /run/sent")
    cluster.kubectl("cp /run/sent target:/tmp/copy")
    cluster.kubectl("cp target:tmp/copy /run/received")
    cluster.k1.ok("cmp /run/sent /run/received")
    # Without stdinOnce, containerd detaches the output as soon as the input ends.
    reader = running("read word; echo got $word", stdin=True, stdinOnce=True)
    cluster.start("reader", {**reader, "restartPolicy": "Never"})
    assert "got ahoy" in cluster.kubectl("attach -i reader <<END\nahoy\nEND")
    cluster.kubectl("port-forward target 18080:8080 > /run/forward.log 2>&1 &")
    wait_until(lambda: cluster.k1.run("busybox wget -qO- http://127.0.0.1:18080").stdout == "target\n", PATIENCE_S)
    cluster.kubectl(f"debug target --image={IMAGE} --profile=general -c debugger -- echo debugging")
    wait_until(lambda: cluster.run("logs target -c debugger").stdout == "debugging\n", PATIENCE_S)
    wait_until(lambda: "target" in cluster.run("top pod target").stdout, PATIENCE_S)
    assert "k1" in cluster.kubectl("top node k1")
    assert cluster.kubectl("get --raw /api/v1/nodes/k1/proxy/healthz") == "ok"


def test_the_kubelet_cannot_read_the_pods_and_secrets_of_another_node(cluster: MixedCluster) -> None:
    host = {"containers": [{"name": "main", "image": "host", "command": ["sleep", "3600"]}]}
    for name, spec in (("mine", running(WEB)), ("theirs", host)):
        spec["containers"][0]["envFrom"] = [{"secretRef": {"name": name}}]
        cluster.apply(named("v1", "Secret", name, stringData={"WORD": name}))
        cluster.start(name, spec)
    assert cluster.get("pod theirs")["spec"]["nodeName"] == "m1"
    assert cluster.kubectl("exec mine -- sh -c 'echo $WORD'") == "mine\n"
    kubelet = MixedCluster(cluster.k1, Path("/etc/kubernetes/kubelet.conf"))
    kubelet.kubectl("get pod/mine secret/mine")
    for words in ("get pod theirs", "get secret theirs", "get secrets", "delete pod theirs", "label node m1 a=b"):
        assert "Forbidden" in kubelet.run(words).stderr, words


def test_services_and_dns_work_between_the_two_kinds_of_nodes(cluster: MixedCluster) -> None:
    """The kubelet's machine gets what it has in any cluster: routes of a network plugin, kube-proxy and CoreDNS."""
    k1 = cluster.k1
    route_to_agent(cluster)
    untuned = "--conntrack-max-per-core=0 --conntrack-tcp-timeout-established=0 --conntrack-tcp-timeout-close-wait=0"
    k1.ok(f"kube-proxy --kubeconfig {cluster.kubeconfig} --proxy-mode=nftables {untuned} > $MACHINE/proxy.log 2>&1 &")
    dns_ip = k1.ok("grep -A1 clusterDNS /var/lib/kubelet/config.yaml").split()[-1]
    corefile = f".:1053 {{\n kubernetes cluster.local {{\n kubeconfig {cluster.kubeconfig}\n }}\n}}\n"
    (k1.folder / "Corefile").write_text(corefile)
    k1.ok("coredns -conf $MACHINE/Corefile > $MACHINE/coredns.log 2>&1 &")
    dns = {"ports": [{"port": 1053, "protocol": "UDP"}], "addresses": [{"ip": k1.ok("echo $ADDRESS").strip()}]}
    ports = [{"port": 80, "targetPort": 8080}]
    cluster.apply(
        named("v1", "Service", "dns", spec={"clusterIP": dns_ip, "ports": [{**dns["ports"][0], "port": 53}]}),
        named("v1", "Endpoints", "dns", subsets=[dns]),
        *(named("v1", "Service", name, spec={"selector": {"app": name}, "ports": ports}) for name in NEIGHBORS),
    )
    cluster.start("on-agent", serving_on_agent("on-agent"))
    cluster.start("on-kubelet", running(WEB))

    def reaches(client: str, server: str) -> bool:
        fetch = f"timeout 10 busybox wget -qO- http://{server}.default.svc.cluster.local"
        return cluster.run(f"exec {client} -- {fetch}").stdout == f"{server}\n"

    wait_until(lambda: reaches(*NEIGHBORS), PATIENCE_S)
    wait_until(lambda: reaches(*reversed(NEIGHBORS)), PATIENCE_S)


def test_a_policy_on_an_agents_pod_admits_only_the_selected_pod_of_the_kubelet(cluster: MixedCluster) -> None:
    route_to_agent(cluster)
    cluster.start("guarded", serving_on_agent("guarded"))
    for name in ("friend", "stranger"):
        cluster.start(name, running(WEB))
    fetch = f"timeout 5 busybox wget -qO- http://{cluster.get('pod guarded')['status']['podIP']}:8080"

    def reaches(client: str) -> bool:
        return cluster.run(f"exec {client} -- {fetch}").stdout == "guarded\n"

    wait_until(lambda: reaches("friend") and reaches("stranger"), PATIENCE_S)
    cluster.apply(manifest("guarded", ingress=[{"from": [app("friend")]}]))
    wait_until(lambda: not reaches("stranger") and reaches("friend"), PATIENCE_S)
    assert not reaches("stranger")
    cluster.kubectl("delete networkpolicy guarded")
    wait_until(lambda: reaches("stranger"), PATIENCE_S)


@pytest.mark.parametrize(
    ("fault", "repair"),
    [
        pytest.param(KILL, RESTART, id="killed"),
        pytest.param(CUT_OFF, RECONNECT, id="cut-off"),
    ],
)
def test_the_pod_of_a_silent_kubelet_is_replaced_and_the_node_returns(
    cluster: MixedCluster, fault: str, repair: str
) -> None:
    unreachable = {"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute"}
    at_once = [{**unreachable, "tolerationSeconds": 1}]
    cluster.apply(workload("Deployment", "movable", {**running(WEB), "tolerations": at_once}))
    cluster.kubectl(f"rollout status deployment/movable {WAIT}")
    (first,) = (pod["metadata"]["name"] for pod in cluster.get("pods -l app=movable")["items"])
    cluster.k1.ok(fault)
    try:
        cluster.kubectl(f"wait node/k1 --for=condition=Ready=Unknown {WAIT}")
        wait_until(lambda: len(cluster.get("pods -l app=movable")["items"]) > 1, PATIENCE_S)
    finally:
        cluster.k1.ok(repair)
    cluster.kubectl(f"wait pod/{first} --for=delete {WAIT}")
    cluster.kubectl(f"rollout status deployment/movable {WAIT}")
