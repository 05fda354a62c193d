"""Commands of kubectl."""

import http.client
import json
import re
import socket
import subprocess
import time

import pytest

from tests.conformance.objects import client, service, serving, workload
from tests.conformance.support import BUSYBOX, IMAGE, PATIENCE, manifest, pod

SLEEP = "exec sleep 100000"


@pytest.fixture
def run(api, ns):
    """kubectl in the test's namespace."""
    return lambda *words, **more: api.kubectl("-n", ns, *words, **more)


#: ``store PORT``: keeps what /set?WORD says and lists it; ``follow PORT URL``: has what another one lists; ``front PORT
#: SET GET``: passes on.
GUESTBOOK = """import http.server as h, sys, urllib.request as u
role, port, *places = sys.argv[1:]
words = []
def get(url): return u.urlopen(url, timeout=5).read().decode()
class H(h.BaseHTTPRequestHandler):
    def do_GET(self):
        path, _, word = self.path.partition("?")
        if role == "front": text = get((places[0] if path == "/set" else places[1]) + self.path)
        elif role == "follow": text = get(places[0] + "/get")
        else:
            words.extend([word] if path == "/set" else [])
            text = ",".join(words)
        self.send_response(200); self.send_header("Content-Length", str(len(text))); self.end_headers()
        self.wfile.write(text.encode())
h.ThreadingHTTPServer(("", int(port)), H).serve_forever()
"""


def test_guestbook(at, run):
    """[sig-cli] Kubectl client Guestbook application should create and stop a working application"""
    probe = {"readinessProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 1, "timeoutSeconds": 10}}
    parts = {
        "leader": (1, ["store"]),
        "follower": (2, ["follow", "http://leader"]),
        "frontend": (2, ["front", "http://leader", "http://follower"]),
    }
    objects = [service(name, name) for name in parts]
    for name, (replicas, (role, *places)) in parts.items():
        objects.append(
            workload(
                "Deployment",
                name,
                replicas,
                ["python3", "-c", GUESTBOOK, role, "8080", *places],
                image=IMAGE,
                container=probe,
            )
        )
    text = manifest(objects)
    run("create", "-f", "-", stdin=text)
    for name in parts:
        run("rollout", "status", f"deployment/{name}", "--timeout", f"{int(100 * PATIENCE)}s")
    ask = client(at)
    at.api.wait(lambda: ask("curl -sm9 http://frontend/get") == "", 30)
    assert ask("curl -sm9 'http://frontend/set?TestEntry'") == "TestEntry"
    at.api.wait(lambda: ask("curl -sm9 http://frontend/get") == "TestEntry", 30)
    run("delete", "--grace-period=0", "-f", "-", stdin=text)
    at.api.wait(lambda: {p["metadata"]["name"] for p in at.list("pods")} == {"client"} and not at.list("services"), 60)


def test_api_versions(run):
    """[sig-cli] Kubectl client Kubectl api-versions should check if v1 is in available api versions"""
    assert "v1" in run("api-versions").splitlines()


def test_cluster_info(run):
    """[sig-cli] Kubectl client Kubectl cluster-info should check if Kubernetes control plane services is included in
    cluster-info"""
    assert re.search(
        r"Kubernetes control plane is running at https?://\S+", re.sub(r"\x1b\[[\d;]*m", "", run("cluster-info"))
    )


def leader(at, run, replicas=1):
    """Create a ReplicationController whose pods listen on port 6379, and return the names of the pods."""
    body = workload("ReplicationController", "leader", replicas, **serving("tcp:6379"))
    body["spec"]["template"]["spec"]["containers"][0]["ports"] = [{"name": "redis", "containerPort": 6379}]
    run("create", "-f", "-", stdin=json.dumps(body))
    return [p["metadata"]["name"] for p in at.ready("app=leader", replicas)]


def has(text, **fields):
    """The text of a description has these fields with these values."""
    for name, value in fields.items():
        assert re.search(rf"(?m)^\s*{name.replace('_', ' ')}:\s+{value}", text), f"{name}: {value} is not in\n{text}"


def test_describe(at, run):
    """[sig-cli] Kubectl client Kubectl describe should check if kubectl describe prints relevant information for rc
    and pods"""
    (name,) = leader(at, run)
    run("create", "-f", "-", stdin=json.dumps(service("leader", "leader", [{"port": 6379, "targetPort": "redis"}])))
    one = at.get("pods", name)
    has(
        run("describe", "pod", name),
        Name=name,
        Namespace=at.ns,
        Node=one["spec"]["nodeName"],
        Labels="app=leader",
        Status="Running",
        IP=one["status"]["podIP"],
        Controlled_By="ReplicationController/leader",
        Image=IMAGE,
        State="Running",
    )
    has(
        run("describe", "rc", "leader"),
        Name="leader",
        Namespace=at.ns,
        Selector="app=leader",
        Labels="app=leader",
        Replicas="1 current / 1 desired",
        Pods_Status="1 Running / 0 Waiting / 0 Succeeded / 0 Failed",
        Image=IMAGE,
    )
    at.api.wait(lambda: f"{one['status']['podIP']}:6379" in run("describe", "service", "leader"), 30)
    has(
        run("describe", "service", "leader"),
        Name="leader",
        Namespace=at.ns,
        Selector="app=leader",
        Type="ClusterIP",
        IP=r"\d",
        Port=r"<unset>\s+6379/TCP",
        Endpoints=rf"{one['status']['podIP']}:6379",
        Session_Affinity="None",
    )
    has(
        run("describe", "node", one["spec"]["nodeName"]),
        Name=one["spec"]["nodeName"],
        Labels=r"\S+",
        Annotations="",
        CreationTimestamp=r"\S+",
        Conditions="",
        Addresses="",
        Capacity="",
        Kubelet_Version=r"\S+",
        PodCIDR=r"\d",
    )
    has(at.api.kubectl("describe", "namespace", at.ns), Name=at.ns, Labels=r"\S+", Status="Active")


def test_diff(run):
    """[sig-cli] Kubectl client Kubectl diff should check if kubectl diff finds a difference for Deployments"""
    run("create", "-f", "-", stdin=json.dumps(workload("Deployment", image=IMAGE)))
    done = run("diff", "-f", "-", stdin=json.dumps(workload("Deployment", image=BUSYBOX)), ok=False)
    assert done.returncode == 1, done.stderr
    assert re.search(rf"(?m)^-\s+.*image: {IMAGE}$", done.stdout)
    assert re.search(rf"(?m)^\+\s+.*image: {BUSYBOX}$", done.stdout)


def test_expose(at, run):
    """[sig-cli] Kubectl client Kubectl expose should create services for rc"""
    (name,) = leader(at, run)
    ask = client(at)
    for source, made, port in (("rc/leader", "rm2", 1234), ("service/rm2", "rm3", 2345)):
        run("expose", source, f"--name={made}", f"--port={port}", "--target-port=6379")
        (one,) = at.get("services", made)["spec"]["ports"]
        assert (one["port"], one["targetPort"]) == (port, 6379)
        at.api.wait(lambda made=made, port=port: ask(f"nc -w2 {made} {port} </dev/null") == name, 30, f"{made}:{port}")


def test_label(at, run):
    """[sig-cli] Kubectl client Kubectl label should update the label on a resource"""
    run("create", "-f", "-", stdin=json.dumps(pod("one", SLEEP)))
    at.ready("app=one", 1)
    run("label", "pods", "one", "testing-label=testing-label-value")
    assert run("get", "pod", "one", "-L", "testing-label", "--no-headers").split()[-1] == "testing-label-value"
    assert run("get", "pod", "-l", "testing-label=testing-label-value", "-o", "name") == "pod/one"
    run("label", "pods", "one", "testing-label-")
    assert "testing-label" not in run("get", "pod", "one", "-L", "testing-label", "--no-headers")
    assert run("get", "pod", "-l", "testing-label", "-o", "name") == ""


def test_patch(at, run):
    """[sig-cli] Kubectl client Kubectl patch should add annotations for pods in rc"""
    for name in leader(at, run, 2):
        run("patch", "pod", name, "-p", '{"metadata":{"annotations":{"x":"y"}}}')
    assert [p["metadata"]["annotations"]["x"] for p in at.ready("app=leader", 2)] == ["y", "y"]


def test_replace(at, run):
    """[sig-cli] Kubectl client Kubectl replace should update a single-container pod's image"""
    run("run", "one", f"--image={IMAGE}", "--labels=run=one", "--command", "--", "sleep", "100000")
    uid = at.ready("run=one", 1)[0]["metadata"]["uid"]
    run(
        "replace",
        "-f",
        "-",
        stdin=run("get", "pod", "one", "-o", "json").replace(f'"image": "{IMAGE}"', f'"image": "{BUSYBOX}"', 1),
    )
    found = at.get("pods", "one")
    assert (found["metadata"]["uid"], found["spec"]["containers"][0]["image"]) == (uid, BUSYBOX)
    at.api.wait(
        lambda: at.get("pods", "one")["status"]["containerStatuses"][0]["image"].endswith(BUSYBOX),
        60,
        "a container of the new image",
    )
    run("replace", "--force", "-f", "-", stdin=json.dumps(pod("one", SLEEP, labels={"run": "one"})))
    assert at.get("pods", "one")["metadata"]["uid"] != uid
    at.ready("run=one", 1)


def test_run(at, run):
    """[sig-cli] Kubectl client Kubectl run pod should create a pod from an image when restart is Never"""
    run("run", "one", "--restart=Never", f"--image={IMAGE}")
    spec = at.get("pods", "one")["spec"]
    assert (spec["restartPolicy"], [c["image"] for c in spec["containers"]]) == ("Never", [IMAGE])


def test_dry_run(at, run):
    """[sig-cli] Kubectl client Kubectl server-side dry-run should check if kubectl can dry-run update Pods"""
    run("run", "one", f"--image={IMAGE}", "--labels=run=one")
    at.ready("run=one", 1)
    change = json.dumps({"spec": {"containers": [{"name": "one", "image": BUSYBOX}]}})
    assert (
        json.loads(run("patch", "pod", "one", "-p", change, "--dry-run=server", "-o", "json"))["spec"]["containers"][0][
            "image"
        ]
        == BUSYBOX
    )
    assert at.get("pods", "one")["spec"]["containers"][0]["image"] == IMAGE


def test_version(run):
    """[sig-cli] Kubectl client Kubectl version should check is all data is printed"""
    assert re.findall(r"(?m)^(Client|Server) Version: v\d", run("version")) == ["Client", "Server"]
    found = json.loads(run("version", "-o", "json"))
    for side in ("clientVersion", "serverVersion"):
        assert re.fullmatch(r"\d+", found[side]["major"])
        assert re.fullmatch(r"\d+\+?", found[side]["minor"])
        missing = [
            k
            for k in ("gitVersion", "gitCommit", "gitTreeState", "buildDate", "goVersion", "compiler", "platform")
            if not found[side].get(k)
        ]
        assert not missing, f"{side} lacks {missing}"


def proxied(api, connection, *words):
    """Read /api through ``kubectl proxy``. ``connection`` gets the proxy's first line and connects to it."""
    process = subprocess.Popen([*api.command, "proxy", *words], stdout=subprocess.PIPE, text=True)
    try:
        link = connection(process.stdout.readline())
        link.request("GET", "/api/")
        assert "v1" in json.loads(link.getresponse().read())["versions"]
    finally:
        process.terminate()
        process.wait(20)


def test_proxy_socket(api, tmp_path):
    """[sig-cli] Kubectl client Proxy server should support --unix-socket=/path"""

    def connect(line):
        link = http.client.HTTPConnection("localhost", timeout=30)
        link.sock = socket.socket(socket.AF_UNIX)
        link.sock.connect(str(tmp_path / "s"))
        return link

    proxied(api, connect, f"--unix-socket={tmp_path / 's'}")


def test_proxy_port(api):
    """[sig-cli] Kubectl client Proxy server should support proxy with --port 0"""
    proxied(
        api, lambda line: http.client.HTTPConnection("127.0.0.1", int(line.rsplit(":", 1)[1]), timeout=30), "--port=0"
    )


def test_rc_runs(at, run):
    """[sig-cli] Kubectl client Update Demo should create and stop a replication controller"""
    assert len(leader(at, run, 2)) == 2
    run("delete", "rc", "leader")
    at.api.wait(lambda: not at.list("pods"), 60)


def test_rc_scales(at, run):
    """[sig-cli] Kubectl client Update Demo should scale a replication controller"""
    leader(at, run, 2)
    for replicas in (1, 2):
        run("scale", "rc", "leader", f"--replicas={replicas}", f"--timeout={int(60 * PATIENCE)}s")
        at.ready("app=leader", replicas)


def test_logs(at, run):
    """[sig-cli] Kubectl logs logs should be able to retrieve and filter logs"""
    at.create("pods", pod("one", "for i in $(seq 100); do echo line $i; done; exec sleep 100000"))
    every = [f"line {i}" for i in range(1, 101)]
    at.api.wait(lambda: run("logs", "one", "c").splitlines() == every, 60)
    assert run("logs", "one", "c", "--tail=1") == "line 100"
    assert run("logs", "one", "c", "--limit-bytes=1") == "l"
    stamp, text = run("logs", "one", "c", "--tail=1", "--timestamps").split(" ", 1)
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?(Z|[+-]\d\d:\d\d)", stamp)
    assert text == "line 100"
    time.sleep(2.5)
    assert run("logs", "one", "c", "--since=1s") == ""
    assert run("logs", "one", "c", "--since=24h").splitlines() == every
