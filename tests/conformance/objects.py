"""Manifests, requests and checks that the tests of workloads, networks, scheduling and kubectl share."""

import json

from tests.conformance.support import BUSYBOX, IMAGE, pod

APPS, BATCH, NETWORKING = "/apis/apps/v1", "/apis/batch/v1", "/apis/networking.k8s.io/v1"
ROOTS = {
    **dict.fromkeys(("deployments", "replicasets", "statefulsets", "daemonsets", "controllerrevisions"), APPS),
    **dict.fromkeys(("jobs", "cronjobs"), BATCH),
    **dict.fromkeys(("ingresses", "ingressclasses", "ipaddresses", "servicecidrs"), NETWORKING),
    "poddisruptionbudgets": "/apis/policy/v1",
    "endpointslices": "/apis/discovery.k8s.io/v1",
    "volumeattachments": "/apis/storage.k8s.io/v1",
    "priorityclasses": "/apis/scheduling.k8s.io/v1",
}
PATCHES = {
    "merge": "application/merge-patch+json",
    "strategic": "application/strategic-merge-patch+json",
    "json": "application/json-patch+json",
}


class Space:
    """Sends HTTP requests for the objects of one namespace, or of all namespaces."""

    def __init__(self, api, ns=None):
        self.api, self.ns = api, ns

    def path(self, plural, name="", sub=""):
        where = f"/namespaces/{self.ns}" if self.ns else ""
        return "/".join(filter(None, (f"{ROOTS.get(plural, '/api/v1')}{where}/{plural}", name, sub)))

    def create(self, plural, body):
        return self.api.ok("POST", self.path(plural), compact(body))

    def get(self, plural, name, sub=""):
        return self.api.ok("GET", self.path(plural, name, sub))

    def gone(self, plural, name):
        return self.api.request("GET", self.path(plural, name))[0] == 404

    def list(self, plural, selector="", more=""):
        return self.api.ok("GET", f"{self.path(plural)}?labelSelector={selector}{more}")["items"]

    def patch(self, plural, name, change, sub="", kind="merge"):
        return self.api.ok("PATCH", self.path(plural, name, sub), change, content=PATCHES[kind])

    def update(self, plural, name, change, sub="", read=None):
        """Update an object. ``read`` names the subresource to read if ``sub`` can only be written."""
        source = self.path(plural, name, sub if read is None else read)
        return update(self.api, self.path(plural, name, sub), change, source)

    def delete(self, plural, name="", selector="", propagation="Background"):
        return self.api.ok(
            "DELETE",
            f"{self.path(plural, name)}?propagationPolicy={propagation}"
            + (f"&labelSelector={selector}" if selector else ""),
        )

    def pods(self, selector="", phase=None):
        """Return the pods that are not being deleted."""
        return [
            p
            for p in self.list("pods", selector)
            if "deletionTimestamp" not in p["metadata"] and phase in (None, p["status"].get("phase"))
        ]

    def ready(self, selector, count, seconds=90):
        """Wait until exactly this number of pods exists and all are ready, and return the pods."""

        def look():
            found = self.pods(selector)
            return found or "none" if len(found) == count and all(map(is_ready, found)) else None

        if count:
            self.api.wait(lambda: self.list("pods", selector), 20, f"any pod {selector}")
        found = self.api.wait(look, seconds, f"{count} ready pods {selector}")
        return found if count else []


def update(api, path, change, source=None):
    """Read an object, change it in place and write it. Repeat after a conflict, which a controller can cause."""
    for _ in range(20):
        found = api.ok("GET", source or path)
        change(found)
        status, answer = api.request("PUT", path, compact(found))
        if status != 409:
            assert status == 200, f"PUT {path}: {status} {answer}"
            return answer
    raise AssertionError(f"PUT {path}: conflicts only")


def compact(body):
    """Encode JSON without spaces, because the data of a ControllerRevision is compared byte by byte."""
    return json.dumps(body, separators=(",", ":"))


def is_ready(one):
    return any(c["type"] == "Ready" and c["status"] == "True" for c in one["status"].get("conditions", ()))


def names(objects):
    return {o["metadata"]["name"] for o in objects}


def condition(one, kind):
    return next(
        (c for c in one.get("status", {}).get("conditions") or () if c["type"] == kind),
        {"status": None, "reason": None},
    )


def workload(
    kind, name="app", replicas=1, command="exec sleep 100000", image=None, container=None, template=None, **spec
):
    """Return a Deployment or a similar workload, whose small pods have the label ``app: NAME``."""
    labels = {"app": name}
    made = pod(name, command, image=image or BUSYBOX, container=container, **(template or {}))["spec"]
    controller = kind == "ReplicationController"
    return {
        "apiVersion": "v1" if controller else "apps/v1",
        "kind": kind,
        "metadata": {"name": name, "labels": labels},
        "spec": {
            **({} if kind == "DaemonSet" else {"replicas": replicas}),
            "selector": labels if controller else {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": made},
            **spec,
        },
    }


def status_works(at, plural, name="app"):
    """A status can be read, updated and patched, and the next read shows it."""

    def new(kind):
        return {
            "type": kind,
            "status": "True",
            "reason": "Test",
            "message": "by a test",
            "lastTransitionTime": "2024-01-01T00:00:00Z",
        }

    assert at.get(plural, name, "status")["metadata"]["name"] == name
    answer = at.update(
        plural,
        name,
        lambda o: o.setdefault("status", {}).update(conditions=[*o["status"].get("conditions", ()), new("Updated")]),
        "status",
    )
    assert condition(answer, "Updated")["status"] == "True"
    assert condition(at.get(plural, name, "status"), "Updated")["message"] == "by a test"
    rest = at.get(plural, name)["status"].get("conditions", [])
    answer = at.patch(
        plural,
        name,
        {"metadata": {"annotations": {"patched": "yes"}}, "status": {"conditions": [*rest, new("Patched")]}},
        "status",
    )
    assert condition(answer, "Patched")["status"] == "True"
    found = at.get(plural, name)
    assert condition(found, "Patched")["message"] == "by a test"
    return found


def is_discovered(api, group, version, *plurals):
    """Check that discovery lists the group, its version and its resources."""
    groups = {g["name"]: g for g in api.ok("GET", "/apis")["groups"]}
    assert version in [v["version"] for v in groups[group]["versions"]]
    status, answer = api.request("GET", f"/apis/{group}", raw=True)
    assert status == 200, f"GET /apis/{group}: {status} {answer}"
    assert version in [v["version"] for v in json.loads(answer)["versions"]]
    assert set(plurals) <= {r["name"] for r in api.ok("GET", f"/apis/{group}/{version}")["resources"]}


def crud_works(at, plural, bodies, change, label):
    """Create, get, list, watch, patch, update, delete and delete a collection.

    ``bodies`` are three objects with the label ``label``, ``change`` changes one in place for the update.
    """
    api, selector = at.api, f"labelSelector={label}"
    first, *_ = made = [at.create(plural, body) for body in bodies]
    name = first["metadata"]["name"]
    assert at.get(plural, name)["metadata"]["uid"] == first["metadata"]["uid"]
    listed = api.ok("GET", f"{at.path(plural)}?{selector}")
    assert names(listed["items"]) == names(made)
    if at.ns:
        assert names(Space(api).list(plural, label)) == names(made)
    patched = at.patch(plural, name, {"metadata": {"annotations": {"patched": "yes"}}})
    assert patched["metadata"]["annotations"]["patched"] == "yes"

    def both(found):
        found["metadata"]["annotations"]["updated"] = "yes"
        change(found)

    updated = at.update(plural, name, both)
    assert updated["metadata"]["annotations"] == {**patched["metadata"]["annotations"], "updated": "yes"}
    assert at.get(plural, name)["metadata"]["annotations"]["updated"] == "yes"
    at.delete(plural, name)
    api.wait(lambda: at.gone(plural, name), 30)
    assert names(at.list(plural, label)) == names(made[1:])
    at.delete(plural, selector=label)
    api.wait(lambda: not at.list(plural, label), 30)
    events = api.watch(
        f"{at.path(plural)}?watch=1&{selector}&resourceVersion={listed['metadata']['resourceVersion']}",
        10,
        until=lambda t, o: t == "DELETED" and o["metadata"]["name"] == names(made[-1:]).pop(),
    )
    seen = [(t, o["metadata"].get("annotations", {})) for t, o in events if o["metadata"]["name"] == name]
    assert [t for t, _ in seen if t != "MODIFIED"] == ["DELETED"], seen
    assert any(a.get("patched") and not a.get("updated") for t, a in seen if t == "MODIFIED"), seen
    assert any(a.get("updated") for t, a in seen if t == "MODIFIED"), seen


#: Answers with the pod's name on every port that it is told: ``http:8080 tcp:8081 udp:8082``.
SERVER = """import http.server as h, os, socketserver as s, sys, threading
me = os.uname().nodename.encode()
class Http(h.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200); self.send_header("Content-Length", str(len(me))); self.end_headers()
        self.wfile.write(me)
class Tcp(s.BaseRequestHandler):
    def handle(self): self.request.sendall(me)
class Udp(s.BaseRequestHandler):
    def handle(self): self.request[1].sendto(me, self.client_address)
kinds = {"http": (h.ThreadingHTTPServer, Http), "tcp": (s.ThreadingTCPServer, Tcp), "udp": (s.ThreadingUDPServer, Udp)}
for word in sys.argv[1:]:
    kind, port = word.split(":")
    threading.Thread(target=(lambda make, handler: make(("", int(port)), handler).serve_forever)(*kinds[kind])).start()
"""


def serving(*ports):
    """Return the arguments of ``pod`` and ``workload`` for a server with a readiness probe."""
    first = next((p for p in ports if not p.startswith("udp")), None)
    probe = (
        {"readinessProbe": {"tcpSocket": {"port": int(first.split(":")[1])}, "periodSeconds": 1, "timeoutSeconds": 10}}
        if first
        else {}
    )
    return {"command": ["python3", "-c", SERVER, *ports], "image": IMAGE, "container": probe}


def client(at, name="client", **spec):
    """Create a pod, and return a function that runs a shell command in it. A failed command returns None."""
    at.create("pods", pod(name, "exec sleep 100000", **spec))
    at.ready(f"app={name}", 1)

    def run(command, ok=False):
        done = at.api.kubectl("exec", name, "-n", at.ns, "--", "sh", "-c", command, ok=False)
        assert not ok or done.returncode == 0, f"{command}: {done.stdout} {done.stderr}"
        return done.stdout.strip() if done.returncode == 0 else None

    return run


def service(name="web", app="app", ports=None, **spec):
    """Return a Service for the pods with the label ``app: APP``. With ``app=None``, it has no selector."""
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": name},
        "spec": {
            **({"selector": {"app": app}} if app else {}),
            "ports": ports or [{"port": 80, "targetPort": 8080}],
            **spec,
        },
    }


def nodes(at):
    """The names of the nodes that take pods."""
    return {
        n["metadata"]["name"]
        for n in at.api.ok("GET", "/api/v1/nodes")["items"]
        if is_ready(n) and not n["spec"].get("unschedulable") and not n["spec"].get("taints")
    }
