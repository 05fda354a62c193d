"""The output of kubectl's commands: a transcript that is played on one cluster.

Each command is followed by its output, including errors but not warnings, and by its exit code if that is not 0, such
as ``[1]``. ``…`` matches anything within a line, a line with only ``…`` matches any lines, and several blanks count as
one. A version after a command, such as ``# 1.24``, means that older versions of kubectl skip the command, because they
lack it or print something else.
"""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

import pytest

from tests.e2e.kubectl_support import Kubectl
from tests.e2e.support import PATIENCE_S, WEB, Qd, wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(300), pytest.mark.needs("kubectl", "kubernetes-client")]

PORT_BASE = 17000
EXAMPLES = WEB.parent

FINDING_ONES_WAY = """
$ kubectl version --client
Client Version: …
…
$ kubectl cluster-info
Kubernetes …is running at …https://127.…
…
$ kubectl api-versions | grep -c .
…
$ kubectl api-resources --api-group=apps --no-headers
…
deployments deploy apps/v1 true Deployment
…
$ kubectl explain pod.spec.nodeName                                                                           # 1.27
KIND: Pod
VERSION: v1
FIELD: nodeName <string>
DESCRIPTION:
…
$ kubectl get --raw /readyz
ok
$ kubectl get nodes
NAME STATUS ROLES AGE VERSION
node-1 Ready <none> … v…
node-2 Ready <none> … v…
$ kubectl get namespaces -o name
namespace/default
…
$ kubectl get ships
error: the server doesn't have a resource type "ships"
[1]
"""

MAKING_OBJECTS = """
$ kubectl create namespace harbour
namespace/harbour created
$ kubectl config set-context --current --namespace=harbour
Context "…" modified.
$ kubectl create configmap settings --from-literal=colour=blue
configmap/settings created
$ kubectl create configmap settings
…: configmaps "settings" already exists
[1]
$ kubectl create configmap Settings
…metadata.name: Invalid value: "Settings": …
[1]
$ kubectl create secret generic token --from-literal=key=value
secret/token created
$ kubectl create secret docker-registry puller --docker-server=r.example --docker-username=u --docker-password=p
secret/puller created
$ kubectl create serviceaccount robot
serviceaccount/robot created
$ kubectl create quota few --hard=pods=10
resourcequota/few created
$ kubectl create ingress web --rule='a.example/*=web:80'
ingress.networking.k8s.io/web created
$ kubectl create job once --image=host -- echo hello
job.batch/once created
$ kubectl create cronjob hourly --image=host --schedule=@hourly -- date                                         # 1.21
cronjob.batch/hourly created
$ kubectl create poddisruptionbudget web --selector=app=web --min-available=1                                   # 1.21
poddisruptionbudget.policy/web created
$ kubectl create priorityclass high --value=0
priorityclass.scheduling.k8s.io/high created
$ kubectl create service clusterip web --tcp=80:8080
service/web created
$ kubectl create role reader --verb=get,list --resource=pods
role.rbac.authorization.k8s.io/reader created
$ kubectl create rolebinding readers --role=reader --serviceaccount=harbour:robot
rolebinding.rbac.authorization.k8s.io/readers created
$ kubectl create clusterrole looker --verb=get --resource=nodes
clusterrole.rbac.authorization.k8s.io/looker created
$ kubectl create clusterrolebinding lookers --clusterrole=looker --user=alice
clusterrolebinding.rbac.authorization.k8s.io/lookers created
$ kubectl get configmaps,secrets
NAME DATA AGE
configmap/kube-root-ca.crt 1 …
configmap/settings 1 …
NAME TYPE DATA AGE
secret/puller kubernetes.io/dockerconfigjson 1 …
secret/token Opaque 1 …
$ kubectl get secret token -o 'jsonpath={.data.key}' | base64 -d
value
$ kubectl describe secret token
Name: token
Namespace: harbour
…
key: 5 bytes
$ kubectl get ingress web
NAME CLASS HOSTS ADDRESS PORTS AGE
web quarterdeck a.example …
$ kubectl get priorityclass high -o 'jsonpath={.value}'
0
$ kubectl get configmap missing
Error from server (NotFound): configmaps "missing" not found
[1]
$ kubectl delete clusterrole/looker clusterrolebinding/lookers priorityclass/high
clusterrole.rbac.authorization.k8s.io "looker" deleted
clusterrolebinding.rbac.authorization.k8s.io "lookers" deleted
priorityclass.scheduling.k8s.io "high" deleted
$ kubectl delete secrets --all
secret "puller" deleted…
secret "token" deleted…
$ kubectl delete job/once --wait=false
job.batch "once" deleted…
$ kubectl config set-context --current --namespace=default
Context "…" modified.
$ kubectl delete namespace harbour
namespace "harbour" deleted
$ kubectl get configmaps -n harbour
No resources found in harbour namespace.
"""

CHANGING_OBJECTS = """
$ kubectl apply -f - <<END
> apiVersion: v1
> kind: ConfigMap
> metadata: {name: sign}
> data: {text: open}
> END
configmap/sign created
$ kubectl apply -f - <<END
> apiVersion: v1
> kind: ConfigMap
> metadata: {name: sign}
> data: {text: open}
> END
configmap/sign unchanged
$ kubectl diff -f - <<END
> apiVersion: v1
> kind: ConfigMap
> metadata: {name: sign}
> data: {text: closed}
> END
…
- text: open
+ text: closed
…
[1]
$ kubectl label configmap sign place=door
configmap/sign labeled
$ kubectl label configmap sign place=gate
error: 'place' already has a value (door), and --overwrite is false
[1]
$ kubectl label configmap sign place=gate --overwrite
configmap/sign …labeled
$ kubectl annotate configmap sign note='of wood'
configmap/sign annotated
$ kubectl get configmap sign --show-labels
NAME DATA AGE LABELS
sign 1 … place=gate
$ kubectl get configmaps -l place=gate -o name
configmap/sign
$ kubectl get configmaps -l 'place notin (gate)' -o name
configmap/kube-root-ca.crt
$ kubectl get configmaps --field-selector metadata.name=sign -o name
configmap/sign
$ kubectl patch configmap sign -p '{"data": {"size": "big"}}'
configmap/sign patched
$ kubectl patch configmap sign --type=merge -p '{"data": {"text": null}}'
configmap/sign patched
$ kubectl patch configmap sign --type=json -p '[{"op": "test", "path": "/data/size", "value": "small"}]'
…
[1]
$ kubectl get configmap sign -o 'jsonpath={.data}'
{"size":"big"}
$ kubectl get configmap sign -o yaml | sed 's/big/small/' | kubectl replace -f -
configmap/sign replaced
$ KUBE_EDITOR="sed -i s/small/tiny/" kubectl edit configmap sign
configmap/sign edited
$ kubectl get configmap sign -o 'go-template={{.data.size}}'
tiny
$ kubectl create configmap other --from-literal=a=b --dry-run=server -o name
configmap/other
$ kubectl get configmap other
Error from server (NotFound): configmaps "other" not found
[1]
$ kubectl delete configmap sign
configmap "sign" deleted…
$ kubectl apply --server-side -f - <<END
> apiVersion: v1
> kind: ConfigMap
> metadata: {name: rota}
> data: {monday: ann}
> END
configmap/rota serverside-applied
$ kubectl apply --server-side --field-manager=another -f - <<END
> apiVersion: v1
> kind: ConfigMap
> metadata: {name: rota}
> data: {monday: bob}
> END
error: Apply failed with 1 conflict: conflict with "kubectl": .data.monday
…
[1]
$ kubectl delete configmap rota
configmap "rota" deleted…
"""

A_DEPLOYMENT = """
$ kubectl create deployment web --image=host --replicas=2 -- sh -c 'echo here; exec sleep 1000'
deployment.apps/web created
$ kubectl rollout status deployment/web
…
deployment "web" successfully rolled out
$ kubectl get deployment web
NAME READY UP-TO-DATE AVAILABLE AGE
web 2/2 2 2 …
$ kubectl get all -l app=web
NAME READY STATUS RESTARTS AGE
pod/web-… 1/1 Running 0 …
pod/web-… 1/1 Running 0 …
NAME READY UP-TO-DATE AVAILABLE AGE
deployment.apps/web 2/2 2 2 …
NAME DESIRED CURRENT READY AGE
replicaset.apps/web-… 2 2 2 …
$ until [ $(kubectl logs -l app=web | wc -l) -ge 2 ]; do sleep 0.1; done
$ kubectl logs deployment/web --tail=1
Found 2 pods, using pod/web-…
here
$ kubectl logs -l app=web
here
here
$ kubectl expose deployment web --port=80 --target-port=8080
service/web exposed
$ kubectl describe service web
Name: web
…
$ kubectl scale deployment web --replicas=3
deployment.apps/web scaled
$ kubectl scale deployment web --current-replicas=2 --replicas=1
error: …Expected replicas to be 2, was 3
[1]
$ kubectl wait deployment/web --for=condition=Available --timeout=100s
deployment.apps/web condition met
$ kubectl set env deployment/web COLOUR=blue
deployment.apps/web env updated
$ kubectl set resources deployment/web --requests=cpu=10m
deployment.apps/web resource requirements updated
$ kubectl rollout status deployment/web
…
deployment "web" successfully rolled out
$ kubectl rollout history deployment/web
deployment.apps/web
REVISION CHANGE-CAUSE
1 <none>
…
$ kubectl rollout undo deployment/web --to-revision=1
deployment.apps/web rolled back
$ kubectl rollout pause deployment/web
deployment.apps/web paused
$ kubectl rollout resume deployment/web
deployment.apps/web resumed
$ kubectl rollout restart deployment/web
deployment.apps/web restarted
$ kubectl rollout status deployment/web
…
deployment "web" successfully rolled out
$ until [ $(kubectl get pods -l app=web -o name | wc -l) = 3 ]; do sleep 0.1; done
$ kubectl get pods -l app=web -o 'custom-columns=PHASE:.status.phase' --no-headers
Running
Running
Running
$ kubectl describe deployment web
Name: web
…
Replicas: 3 desired | 3 updated | 3 total | 3 available | 0 unavailable
…
$ kubectl get events --field-selector involvedObject.name=web
LAST SEEN TYPE REASON OBJECT MESSAGE
… Normal ScalingReplicaSet deployment/web …
…
$ kubectl delete deployment,service web
deployment.apps "web" deleted…
service "web" deleted…
"""

WORKLOADS = f"""
$ kubectl apply -f {EXAMPLES}/job.yaml -f {EXAMPLES}/cronjob.yaml
job.batch/squares created
cronjob.batch/clock created
$ kubectl wait --for=condition=complete job/squares --timeout=100s
job.batch/squares condition met
$ kubectl get job squares                                                                                      # 1.30
NAME STATUS COMPLETIONS DURATION AGE
squares Complete 6/6 … …
$ kubectl logs -l job-name=squares | sort | tail -1
5 squared is 25
$ kubectl create job now --from=cronjob/clock
job.batch/now created
$ kubectl wait --for=condition=complete job/now --timeout=100s
job.batch/now condition met
$ kubectl logs job/now | grep -c :
1
$ kubectl create cronjob never --image=host --schedule='60 * * * *' -- date                                     # 1.21
…spec.schedule: Invalid value: "60 * * * *": minute: '60' must be 0 to 59
[1]
$ kubectl delete job/squares job/now cronjob/clock
job.batch "squares" deleted…
job.batch "now" deleted…
cronjob.batch "clock" deleted…
$ kubectl apply -f {EXAMPLES}/daemonset.yaml -f {EXAMPLES}/statefulset.yaml
daemonset.apps/load created
service/counter created
statefulset.apps/counter created
$ kubectl rollout status daemonset/load
…
daemon set "load" successfully rolled out
$ kubectl rollout status statefulset/counter
…
partitioned roll out complete: 3 new pods have been updated...
$ kubectl get statefulset counter
NAME READY AGE
counter 3/3 …
$ kubectl get pods -l app=counter -o name
pod/counter-0
pod/counter-1
pod/counter-2
$ kubectl set env statefulset/counter COLOUR=blue
statefulset.apps/counter env updated
$ kubectl rollout status statefulset/counter
…
partitioned roll out complete: 3 new pods have been updated...
$ kubectl rollout history statefulset/counter
statefulset.apps/counter
REVISION CHANGE-CAUSE
1 <none>
2 <none>
$ kubectl rollout undo statefulset/counter
statefulset.apps/counter rolled back
$ kubectl rollout status statefulset/counter
…
partitioned roll out complete: 3 new pods have been updated...
$ kubectl get daemonset load
NAME DESIRED CURRENT READY UP-TO-DATE AVAILABLE NODE SELECTOR AGE
load 2 2 2 2 2 <none> …
$ kubectl drain node-1 --ignore-daemonsets --timeout=100s
node/node-1 cordoned
…
node/node-1 …
$ kubectl get pods -l app=load -o 'jsonpath={{.items[*].spec.nodeName}}' | wc -w
2
$ kubectl uncordon node-1
node/node-1 uncordoned
$ kubectl delete -f {EXAMPLES}/daemonset.yaml -f {EXAMPLES}/statefulset.yaml
daemonset.apps "load" deleted…
service "counter" deleted…
statefulset.apps "counter" deleted…
"""

STORAGE = f"""
$ kubectl get storageclasses
NAME PROVISIONER RECLAIMPOLICY VOLUMEBINDINGMODE ALLOWVOLUMEEXPANSION AGE
local (default) local.quarterdeck.dev Delete WaitForFirstConsumer true …
$ kubectl apply -f {EXAMPLES}/storage.yaml
service/store created
statefulset.apps/store created
$ kubectl rollout status statefulset/store
…
partitioned roll out complete: 1 new pods have been updated...
$ kubectl get pvc
NAME STATUS VOLUME CAPACITY ACCESS MODES STORAGECLASS VOLUMEATTRIBUTESCLASS AGE
data-store-0 Bound pvc-… 100Mi RWO local <unset> …
$ kubectl get pv
NAME CAPACITY ACCESS MODES RECLAIM POLICY STATUS CLAIM STORAGECLASS VOLUMEATTRIBUTESCLASS REASON AGE
pvc-… 100Mi RWO Delete Bound default/data-store-0 local <unset> …
$ kubectl describe pvc data-store-0
Name: data-store-0
…
Used By: store-0
…
"""

A_POD = """
$ kubectl run one --image=host --restart=Never --command -- sh -c 'echo first; echo second; exec sleep 1000'
pod/one created
$ kubectl wait pod one --for=condition=Ready --timeout=100s
pod/one condition met
$ kubectl get pod one
NAME READY STATUS RESTARTS AGE
one 1/1 Running 0 …
$ kubectl get pod one -o wide
NAME READY STATUS RESTARTS AGE IP NODE NOMINATED NODE READINESS GATES
one 1/1 Running 0 … 127.… node-… <none> <none>
$ until [ $(kubectl logs one | wc -l) -ge 2 ]; do sleep 0.1; done
$ kubectl logs one
first
second
$ kubectl logs one --tail=1
second
$ kubectl logs one --since=1h --limit-bytes=6
first
$ kubectl exec one -- sh -c 'echo $POD_NAME; exit 3'
one
command terminated with exit code 3
[3]
$ echo hello | kubectl exec -i one -- cat
hello
$ kubectl port-forward pod/one :80 >~/told & until grep -s Forwarding ~/told; do sleep 0.1; done; kill %1
Forwarding from 127.0.0.1:… -> 80
…
$ kubectl top pod one
NAME CPU(cores) MEMORY(bytes)
one …m …Mi
$ kubectl logs one -c other
error: container other is not valid for pod one…
[1]
$ kubectl describe pod one
Name: one
…
Status: Running
…
$ kubectl debug one --image=host -c looker -- sh -c 'echo seen $POD_NAME'                                     # 1.25
…
$ kubectl wait pod one --for=jsonpath={.status.ephemeralContainerStatuses[0].state.terminated.exitCode}=0     # 1.25
pod/one condition met
$ kubectl logs one -c looker                                                                                  # 1.25
seen one
$ kubectl get pods -l run=one --field-selector status.phase=Running -o name
pod/one
$ kubectl get pods -l run=one -w --no-headers >~/seen & until grep -s one ~/seen; do sleep 0.1; done; kill %1
one 1/1 Running 0 …
$ kubectl delete pod one --now
pod "one" deleted…
$ kubectl wait pod one --for=delete
…
"""

NODES = """
$ kubectl cordon node-1
node/node-1 cordoned
$ kubectl get node node-1
NAME STATUS ROLES AGE VERSION
node-1 Ready,SchedulingDisabled <none> … v…
$ kubectl drain node-1 --ignore-daemonsets --force
node/node-1 already cordoned
…
$ kubectl uncordon node-1
node/node-1 uncordoned
$ kubectl taint nodes node-1 wet=yes:NoSchedule
node/node-1 tainted
$ kubectl taint nodes node-1 wet-
node/node-1 untainted
$ kubectl describe node node-1
Name: node-1
…
$ kubectl top nodes
NAME CPU(cores) CPU… MEMORY(bytes) MEMORY…
node-1 …
node-2 …
"""

CUSTOM_RESOURCES = """
$ kubectl apply -f - <<END
> apiVersion: apiextensions.k8s.io/v1
> kind: CustomResourceDefinition
> metadata: {name: ships.example.com}
> spec:
>   group: example.com
>   scope: Namespaced
>   names: {plural: ships, singular: ship, kind: Ship, shortNames: [sh]}
>   versions:
>     - name: v1
>       served: true
>       storage: true
>       additionalPrinterColumns: [{name: Masts, type: integer, jsonPath: .spec.masts}]
>       schema:
>         openAPIV3Schema:
>           type: object
>           properties: {spec: {type: object, properties: {masts: {type: integer, maximum: 7}}}}
> END
customresourcedefinition.apiextensions.k8s.io/ships.example.com created
$ kubectl wait crd/ships.example.com --for=condition=Established
customresourcedefinition.apiextensions.k8s.io/ships.example.com condition met
$ kubectl apply -f - <<END
> apiVersion: example.com/v1
> kind: Ship
> metadata: {name: preussen}
> spec: {masts: 5}
> END
ship.example.com/preussen created
$ kubectl apply -f - <<END
> apiVersion: example.com/v1
> kind: Ship
> metadata: {name: preussen}
> spec: {masts: 4}
> END
ship.example.com/preussen configured
$ kubectl get sh
NAME MASTS
preussen 4
$ kubectl patch ship preussen --type=merge -p '{"spec": {"masts": 8}}'
The Ship "preussen" is invalid: spec.masts: Invalid value: 8: …
[1]
$ kubectl delete crd ships.example.com
customresourcedefinition.apiextensions.k8s.io "ships.example.com" deleted
$ kubectl get ships
Error from server (NotFound): … the server could not find the requested resource …
[1]
"""

PERMISSIONS = """
$ kubectl auth can-i create deployments
yes
$ kubectl auth can-i --list
Resources Non-Resource URLs Resource Names Verbs
*.* [] [] [*]
…
$ kubectl auth whoami                                                                                           # 1.28
ATTRIBUTE VALUE
Username admin
…
$ kubectl create serviceaccount lookout
serviceaccount/lookout created
$ kubectl create role look --verb=get,list --resource=pods
role.rbac.authorization.k8s.io/look created
$ kubectl create rolebinding look --role=look --serviceaccount=default:lookout
rolebinding.rbac.authorization.k8s.io/look created
$ kubectl --token="$(kubectl create token lookout)" get pods -l app=none -o name                               # 1.24
$ kubectl --token="$(kubectl create token lookout)" get secrets                                                # 1.24
Error from server (Forbidden): secrets is forbidden: User "system:serviceaccount:default:lookout" cannot list …
[1]
$ kubectl auth can-i delete pods --as=system:serviceaccount:default:lookout
no
[1]
$ kubectl delete rolebinding/look role/look serviceaccount/lookout
rolebinding.rbac.authorization.k8s.io "look" deleted…
role.rbac.authorization.k8s.io "look" deleted…
serviceaccount "lookout" deleted…
"""


#: This prints lines for eight seconds.
COUNTING = "for number in $(seq 80); do echo $number; sleep 0.1; done"


@dataclass
class Step:
    """One command, and its expected lines."""

    command: str
    since: tuple[int, int] = (1, 0)
    printed: list[str] = field(default_factory=list)

    @property
    def pattern(self) -> str:
        """A regular expression for the whole output without blanks and empty lines."""
        lines = ["(?:.*\n)*?" if line == "…" else f"{re.escape(line).replace('…', '.*')}\n" for line in self.printed]
        return "".join(lines)


def steps(transcript: str) -> Iterator[Step]:
    step: Step | None = None
    for line in transcript.strip().splitlines():
        if line.startswith("$ "):
            if step is not None:
                yield step
            command, _, since = line[2:].partition("  # ")
            step = Step(command.strip())
            if since:
                major, minor = since.split(".")
                step.since = int(major), int(minor)
        elif line.startswith("> "):
            step.command += f"\n{line[2:]}"
        else:
            step.printed.append(line)
    if step is not None:
        yield step


def plain(text: str) -> str:
    lines = (" ".join(line.split()) for line in re.sub(r"\x1b\[[\d;]*m", "", text).splitlines())
    return "".join(f"{line}\n" for line in lines if line and not line.startswith("Warning: "))


def play(transcript: str, kubectl: Shell) -> None:
    """Run each command and compare its output. All differences are reported together."""
    version = kubectl.version()
    different = []
    for step in steps(transcript):
        if version < step.since:
            continue
        done = kubectl.shell(step.command)
        printed = plain(done.stdout) + (f"[{done.returncode}]\n" if done.returncode else "")
        if not re.fullmatch(step.pattern, printed):
            different.append("\n".join([f"$ {step.command}", printed, "instead of", *step.printed, ""]))
    assert not different, "\n".join(["", *different])


class Shell(Kubectl):
    """A bash in which kubectl uses the cluster."""

    def __init__(self, qd: Qd) -> None:
        super().__init__(qd)
        self.qd = qd

    @contextmanager
    def under_way(self, *argv: str) -> Iterator[subprocess.Popen[str]]:
        """Run a command in the background until it ends, or until the end of the ``with`` block."""
        with subprocess.Popen(
            ["kubectl", *argv], env=self.environment, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        ) as process:
            try:
                yield process
            finally:
                process.kill()

    def shell(self, command: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["bash", "-c", command], env=self.environment, text=True, timeout=2 * PATIENCE_S, check=False,
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip

    def version(self) -> tuple[int, int]:
        told = json.loads(self("version", "--client", "-o", "json"))["clientVersion"]
        return int(told["major"]), int(told["minor"].rstrip("+"))


@pytest.fixture(scope="module")
def kubectl(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shell]:
    qd = Qd(tmp_path_factory.mktemp("commands"))
    qd.ok("local", "up", "--replicas", "3", "--nodes", "2", "--port-base", str(PORT_BASE))
    qd.ok("certs", "issue", "user", "alice")  # some transcripts would share the cluster, in any order
    qd.ok("apply", "-f", "examples/privileged/default.yaml")
    yield Shell(qd)
    qd.clean_up()
    assert qd.processes() == []


@pytest.mark.parametrize(
    "transcript",
    [
        pytest.param(FINDING_ONES_WAY, id="finding one's way"),
        pytest.param(MAKING_OBJECTS, id="making objects"),
        pytest.param(CHANGING_OBJECTS, id="changing objects"),
        pytest.param(A_DEPLOYMENT, id="a deployment"),
        pytest.param(A_POD, id="a pod"),
        pytest.param(WORKLOADS, id="workloads"),
        pytest.param(NODES, id="nodes"),
        pytest.param(CUSTOM_RESOURCES, id="custom resources"),
        pytest.param(PERMISSIONS, id="permissions"),
    ],
)
def test_kubectl_prints_what_the_transcript_says(transcript: str, kubectl: Shell) -> None:
    play(transcript, kubectl)


def test_what_is_under_way_goes_on_when_the_leader_is_killed(kubectl: Shell) -> None:
    replicas = kubectl.qd.status()["replicas"]
    leader = kubectl.qd.leader()
    context = kubectl("config", "current-context")
    kubectl("config", "use-context", next(r["name"] for r in replicas if r["name"] != leader))
    kubectl("create", "deployment", "slow", "--image=host", "--replicas=3", "--", "sleep", "1000")
    kubectl("patch", "deployment", "slow", "-p", '{"spec": {"minReadySeconds": 2}}')
    kubectl("run", "counter", "--image=host", "--restart=Never", "--command", "--", "sh", "-c", COUNTING)
    kubectl("wait", "pod", "counter", "--for=condition=Ready", "--timeout=100s")
    kubectl("rollout", "status", "deployment/slow")

    with (
        kubectl.under_way("logs", "-f", "counter") as log,
        kubectl.under_way("get", "pods", "-l", "app=slow", "-w", "-o", "name") as watch,
    ):
        seen = {watch.stdout.readline() for _ in range(3)}
        kubectl("set", "env", "deployment/slow", "COLOUR=blue")
        with kubectl.under_way("rollout", "status", "deployment/slow") as rollout:
            assert "Waiting for deployment" in rollout.stdout.readline()
            kubectl.qd.ok("local", "kill", leader)
            told, _ = rollout.communicate(timeout=2 * PATIENCE_S)
        assert (rollout.returncode, 'deployment "slow" successfully rolled out' in told) == (0, True), told
        now = set(kubectl("get", "pods", "-l", "app=slow", "-o", "name").splitlines())
        while not now <= {line.strip() for line in seen}:
            seen.add(watch.stdout.readline())
            assert "" not in seen, "the watch ended"
        counted, _ = log.communicate(timeout=PATIENCE_S)
        assert counted.split() == [str(number) for number in range(1, 81)]
    kubectl("delete", "deployment/slow", "pod/counter")
    kubectl("config", "use-context", context)
    kubectl.qd.ok("local", "start", leader)


#: Sends a request to the store in examples/storage.yaml, from the store's own pod.
ASK = """
import os, sys, urllib.request as web
method, value = sys.argv[1], " ".join(sys.argv[2:]).encode()
request = web.Request(f"http://{os.environ['POD_IP']}:8000/name", data=value or None, method=method)
print(web.urlopen(request).read().decode())
"""


def test_data_outlives_its_pod_and_the_agent_of_its_node(kubectl: Shell) -> None:
    ask = ("exec", "store-0", "--", "python3", "-ISc", ASK)
    play(STORAGE, kubectl)
    kubectl(*ask, "PUT", "the", "first")
    kubectl("delete", "pod", "store-0")
    wait_until(lambda: kubectl("get", "pods", "-l", "app=store", "-o", "name") != "", PATIENCE_S)
    kubectl("wait", "pod", "store-0", "--for=condition=Ready", "--timeout=100s")
    assert kubectl(*ask, "GET") == "the first"

    node = kubectl("get", "pod", "store-0", "-o", "jsonpath={.spec.nodeName}")
    uid = kubectl("get", "pod", "store-0", "-o", "jsonpath={.metadata.uid}")
    bound = kubectl("get", "pvc", "data-store-0", "-o", "jsonpath={.spec.volumeName}")
    volume = kubectl.qd.root / "nodes" / node / "volumes" / bound
    assert sorted(volume.parent.iterdir()) == [volume]
    kubectl.qd.ok("local", "stop", node, "--with-pods")
    kubectl.qd.ok("local", "start", node)
    pods = ("get", "pods", "-l", "app=store", "-o", "jsonpath={.items[*].metadata.uid}")
    wait_until(lambda: kubectl(*pods) not in ("", uid), PATIENCE_S)
    kubectl("wait", "pod", "store-0", "--for=condition=Ready", "--timeout=100s")
    assert kubectl(*ask, "GET") == "the first"

    kubectl("delete", "-f", f"{EXAMPLES}/storage.yaml")
    assert volume.is_dir(), "the claim stays, and with it the data"
    kubectl("delete", "pvc", "--all")
    wait_until(lambda: not volume.exists(), 60)
    wait_until(lambda: kubectl("get", "pv", "-o", "name") == "", 60)
