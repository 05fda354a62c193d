"""Compare the forecast with what Kubernetes' own control plane does when a node of a random cluster falls silent.

Each cluster is a namespace with its own nodes and zones, and twenty of them share a control plane. KWOK plays the
kubelets, and the test plays the CSI attacher. ``FORECAST_SEEDS=7,8`` replays the manifests of these clusters.
"""

from __future__ import annotations

import json
import os
import random
import shutil
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.api_diff.launch import find_apiserver, kube_apiserver
from tests.api_diff.servers import MERGE_PATCH
from tests.e2e.stock_parts import eventually, program, service, workload
from tools.bench.go_programs import current_etcd

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(1200),
    pytest.mark.needs("go", "golang-go"),
    pytest.mark.needs("kubectl", "kubernetes-client"),
    pytest.mark.needs("kube-controller-manager", "conda-forge's kubernetes-server"),
    pytest.mark.needs("kwok", "a release of github.com/kubernetes-sigs/kwok"),
]

HOST, ZONE = "kubernetes.io/hostname", "topology.kubernetes.io/zone"
REPLAYED = [int(seed) for seed in os.environ.get("FORECAST_SEEDS", "").split(",") if seed]
BATCHES = [REPLAYED] if REPLAYED else [range(first, first + 20) for first in range(0, 100, 20)]
ATTACHMENTS = "/apis/storage.k8s.io/v1/volumeattachments"
CONTROLLERS = (
    "deployment,replicaset,statefulset,daemonset,job,endpointslice,persistentvolume-binder,attachdetach,nodelifecycle,"
    "taint-eviction-controller"
)
QUIET_S = 25


def manifest(kind, name, version="v1", labels=None, **fields):
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name, "labels": labels}, **fields}


def create(server, obj, namespace=""):
    kind, version = obj["kind"].lower(), obj["apiVersion"]
    scope = f"namespaces/{namespace}/" if namespace and kind not in ("namespace", "node", "persistentvolume") else ""
    path = f"/{'api' if version == 'v1' else 'apis'}/{version}/{scope}{kind}{'es' if kind.endswith('s') else 's'}"
    answer = server.send("POST", path, obj)
    assert answer.accepted, answer.body


def listed(server, path):
    return server.send("GET", path).body["items"]


def cluster(seed):
    """Yield the objects of a cluster. Its first node will fail.

    Only two applications request resources, in equal amounts. So the scheduler's choice between nodes that fit does not
    change how many pods of each application run.
    """
    rand, name = random.Random(seed), f"c{seed}"
    yield manifest("Namespace", name)
    nodes = [
        {"cluster": name, HOST: f"{name}-n{i}", ZONE: f"{name}-z{rand.randrange(3)}"} for i in range(rand.randint(2, 5))
    ]
    for number, labels in enumerate(nodes):
        room = {"cpu": str(rand.randint(1, 2)), "memory": "8Gi", "pods": "110"}
        closed = rand.choice(
            [{"unschedulable": True}, {"taints": [{"key": "own", "effect": "NoSchedule"}]}, {}, {}, {}]
        )
        node = manifest("Node", labels[HOST], labels={**labels, "alive": "yes"}, spec=closed if number > 1 else {})
        node["metadata"]["annotations"] = {"volumes.kubernetes.io/controller-managed-attach-detach": "true"}
        yield node | {"status": {"capacity": room, "allocatable": room}}
    for app in [
        "high",
        "low",
        *rand.sample(["apart", "spread", "port", "picky", "disk", "disk2", "patient", "job"], 5),
    ]:
        yield from application(rand, app, nodes)
        yield service(app)


def application(rand, app, nodes):
    name, key = nodes[0]["cluster"], rand.choice([HOST, ZONE])
    container, spec = {"name": "main", "image": "fake"}, {"replicas": rand.randint(1, 3)}
    pod = {"containers": [container], "nodeSelector": {"cluster": name}}
    pod["terminationGracePeriodSeconds"] = rand.choice([0, 1, 1])
    kind = rand.choice(["Deployment", "Deployment", "StatefulSet"])
    term = {"topologyKey": key, "labelSelector": {"matchLabels": {"app": app}}}
    if app in ("high", "low"):
        kind, container["resources"] = "Deployment", {"requests": {"cpu": "1"}}
        pod["priorityClassName"] = app
    elif app == "apart":
        pod["affinity"] = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}
    elif app == "spread":
        term |= {
            "maxSkew": 1,
            "whenUnsatisfiable": "DoNotSchedule",
            "nodeTaintsPolicy": rand.choice(["Honor", "Ignore"]),
        }
        pod["topologySpreadConstraints"] = [term]
    elif app == "port":
        container["ports"] = [{"containerPort": 80, "hostPort": 80}]
    elif app == "picky":
        kind, pod["nodeSelector"][key] = rand.choice([kind, "Pod"]), nodes[0][key]
    elif app == "patient":
        limit = {"tolerationSeconds": rand.choice([None, 0, 5])}
        pod["tolerations"] = [{"operator": "Exists", "effect": "NoExecute", **limit}]
    else:
        first = {"matchExpressions": [{"key": HOST, "operator": "In", "values": [nodes[0][HOST]]}]}
        wish = [{"weight": 100, "preference": first}]
        pod["affinity"] = {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": wish}}
    if app == "job":
        kind, pod["restartPolicy"], pod["terminationGracePeriodSeconds"] = "Job", "Never", 1
        spec = rand.choice([{}, {"backoffLimit": 0}, {"podReplacementPolicy": "Failed"}])
    elif app.startswith("disk"):
        spec, pod["volumes"] = {"replicas": 1}, [{"name": "data", "persistentVolumeClaim": {"claimName": app}}]
        modes = {"accessModes": [rand.choice(["ReadWriteOnce", "ReadWriteOnce", "ReadWriteMany", "ReadWriteOncePod"])]}
        key, size, volume = rand.choice([key, "cluster"]), {"storage": "1Gi"}, f"{name}-{app}"
        terms = [{"matchExpressions": [{"key": key, "operator": "In", "values": [nodes[0][key]]}]}]
        source = {"csi": {"driver": rand.choice(["disk.test", "share.test"]), "volumeHandle": volume}, "capacity": size}
        labels = {ZONE: nodes[0][ZONE]} if key == ZONE and rand.randrange(2) else None
        source["nodeAffinity"] = None if labels else {"required": {"nodeSelectorTerms": terms}}
        yield manifest("PersistentVolume", volume, labels=labels, spec=modes | source)
        yield manifest(
            "PersistentVolumeClaim", app, spec=modes | {"volumeName": volume, "resources": {"requests": size}}
        )
    yield manifest(kind, app, labels={"app": app}, spec=pod) if kind == "Pod" else workload(kind, app, pod=pod, **spec)


@contextmanager
def control_plane(folder):
    """Yield the API server. KWOK abandons a node that loses the label ``alive=yes``, and completes no Job."""
    stages = Path(shutil.which("kwok")).with_name("stage-fast.yaml").read_text().split("\n---")
    (folder / "stages.yaml").write_text("\n---".join(one for one in stages if "name: pod-complete" not in one))
    api_flags = ["--default-unreachable-toleration-seconds=2", "--disable-admission-plugins=ServiceAccount"]
    with ExitStack() as stack:
        apiserver = Path(find_apiserver())
        server = stack.enter_context(kube_apiserver(apiserver, [*api_flags, "--enable-priority-and-fairness=false"]))
        config = f"--kubeconfig={server.kubeconfig}"
        flags = [config, "--leader-elect=false", "--secure-port=0", "--kube-api-qps=5000", "--kube-api-burst=5000"]
        manager = [
            f"--controllers={CONTROLLERS}",
            "--pvclaimbinder-sync-period=5s",
            "--flex-volume-plugin-dir=plugins",
        ]
        for name, more in (("kube-controller-manager", manager), ("kube-scheduler", [])):
            stack.enter_context(program(folder / f"{name}.log", apiserver.with_name(name), *flags, *more))
        kwok = ["--config=stages.yaml", "--manage-nodes-with-label-selector=alive=yes", "--cidr=10.0.0.1/16"]
        kwok += [config, "--node-lease-duration-seconds=60", "--v=WARN"]
        stack.enter_context(program(folder / "kwok.log", "kwok", *kwok))
        yield server


def observe(server):
    """Count the working pods of each application. KWOK starts a pod without its volume, which a kubelet does not."""
    attached = set()
    for one in listed(server, ATTACHMENTS):
        attached.add((one["spec"]["source"]["persistentVolumeName"], one["spec"]["nodeName"]))
        if not one["status"]["attached"]:
            server.send(
                "PATCH", f"{ATTACHMENTS}/{one['metadata']['name']}/status", {"status": {"attached": True}}, MERGE_PATCH
            )
    volumes = [one["spec"]["csi"] for one in listed(server, "/api/v1/persistentvolumes")]
    disks, working = {one["volumeHandle"] for one in volumes if one["driver"] == "disk.test"}, Counter()
    for one in listed(server, "/apis/discovery.k8s.io/v1/endpointslices"):
        app = f"{one['metadata']['namespace']}/{one['metadata']['labels']['kubernetes.io/service-name']}"
        volume = app.replace("/", "-")
        for endpoint in one["endpoints"] or ():
            if endpoint["conditions"]["ready"] and (volume not in disks or (volume, endpoint["nodeName"]) in attached):
                working[app] += 1
    return working


def settle(server):
    last, since = None, 0.0
    while (now := observe(server)) != last or not now or time.monotonic() - since < QUIET_S:
        last, since = now, since if now == last else time.monotonic()
        time.sleep(2)
    return now


def forecast(*words):
    command = [Path(sys.executable).with_name("qd"), "forecast", "-ojson", *words]
    done = subprocess.run(command, stdout=subprocess.PIPE, check=False)
    found = json.loads(done.stdout)
    assert done.returncode == bool(found["unread"])  # a dump is incomplete if the cluster has no object of a kind
    return found


@pytest.mark.parametrize("seeds", BATCHES, ids=lambda seeds: f"from-{seeds[0]}")
def test_the_forecast_comes_true_on_kubernetes(tmp_path, monkeypatch, seeds):
    etcd = Path(current_etcd(None, print))  # the watches of KWOK fail with Debian's etcd
    monkeypatch.setenv("PATH", str(etcd.parent), prepend=os.pathsep)
    lost = [f"c{seed}-n0" for seed in seeds]
    with control_plane(tmp_path) as server:
        create(server, manifest("CSIDriver", "share.test", "storage.k8s.io/v1", spec={"attachRequired": False}))
        for name, value in (("high", 100), ("low", -1)):
            create(server, manifest("PriorityClass", name, "scheduling.k8s.io/v1", value=value))
        objects = [(one, f"c{seed}") for seed in seeds for one in cluster(seed)]
        for one, namespace in sorted(objects, key=lambda pair: pair[0]["kind"] not in ("Namespace", "Node")):
            create(server, one, namespace)
        before = settle(server)
        found = forecast(f"--kubeconfig={server.kubeconfig}", *lost)
        kinds = "nodes,pods,ns,svc,rs,sts,jobs,pvc,pv,csidrivers"
        dump = subprocess.check_output(["kubectl", f"--kubeconfig={server.kubeconfig}", "get", kinds, "-A", "-ojson"])
        (tmp_path / "dump.json").write_bytes(dump)
        server.close()  # the idle connection may have timed out; the next request opens a new one
        for path in (f"/api/v1/nodes/{name}" for name in lost):
            node = server.send("PATCH", path, {"metadata": {"labels": {"alive": "no"}}}, MERGE_PATCH).body
            mounted = [one["name"] for one in node["status"].get("volumesAttached", ())]
            server.send("PATCH", f"{path}/status", {"status": {"volumesInUse": mounted}}, MERGE_PATCH)
        for name in lost:
            eventually(lambda name=name: "NoExecute" in str(server.send("GET", f"/api/v1/nodes/{name}").body["spec"]))
        after = settle(server)
    assert (found["unread"], forecast("-f", tmp_path / "dump.json", *lost)["places"]) == ([], found["places"])
    missing, unserved, effects = Counter(), set(), [one for place in found["places"] for one in place["failure"]]
    for one in effects:
        is_later = " 412 s" in one["message"]  # the test does not wait for a forced detachment
        if one["kind"] == "no-endpoint" and (is_later or one["severity"] == "lasting"):
            unserved.update(one["objects"])
        elif one["kind"] in ("no-room", "not-replaced") or is_later:
            missing.update(name.partition("-")[0] for name in one["objects"])
    sys.stdout.write(f"{before.total()} pods, {missing.total()} lost; {Counter(one['kind'] for one in effects)}\n")
    assert (missing, unserved) == (before - after, before.keys() - after.keys()), "the namespace c7 has the seed 7"
