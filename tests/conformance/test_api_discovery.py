"""Discovery, and aggregated API servers."""

import base64
import json
import subprocess

from tests.conformance.support import pod, unique

AGGREGATED = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"
#: One or more of each group that has been stable for long.
BUILT_IN = [
    "v1/namespaces",
    "v1/pods",
    "v1/services",
    "admissionregistration.k8s.io/v1/validatingwebhookconfigurations",
    "apiextensions.k8s.io/v1/customresourcedefinitions",
    "apiregistration.k8s.io/v1/apiservices",
    "apps/v1/deployments",
    "authentication.k8s.io/v1/tokenreviews",
    "authorization.k8s.io/v1/selfsubjectaccessreviews",
    "autoscaling/v1/horizontalpodautoscalers",
    "autoscaling/v2/horizontalpodautoscalers",
    "batch/v1/jobs",
    "certificates.k8s.io/v1/certificatesigningrequests",
    "coordination.k8s.io/v1/leases",
    "discovery.k8s.io/v1/endpointslices",
    "events.k8s.io/v1/events",
    "networking.k8s.io/v1/ingresses",
    "node.k8s.io/v1/runtimeclasses",
    "policy/v1/poddisruptionbudgets",
    "scheduling.k8s.io/v1/priorityclasses",
    "storage.k8s.io/v1/csinodes",
]


def aggregated(api, accept=AGGREGATED):
    """All resources that the two aggregated documents name, as GROUP/VERSION/RESOURCE."""
    found = set()
    for path in ("/api", "/apis"):
        answer = api.ok("GET", path, headers={"Accept": accept})
        assert answer["kind"] == "APIGroupDiscoveryList", f"{path}: {answer['kind']} {answer['apiVersion']}"
        assert answer["apiVersion"] == "apidiscovery.k8s.io/v2", f"{path}: {answer['kind']} {answer['apiVersion']}"
        found |= {
            "/".join(filter(None, (g["metadata"].get("name"), v["version"], r["resource"])))
            for g in answer["items"]
            for v in g["versions"]
            for r in v["resources"]
        }
    return found


def by_kubectl(api):
    """Return the resources that kubectl finds in the aggregated documents, without its cache."""
    rows = [line.split() for line in api.kubectl("api-resources", "--no-headers", "--cached=false").splitlines()]
    return {f"{row[-3]}/{row[0]}" for row in rows}


def test_raw(api):
    """[sig-api-machinery] AggregatedDiscovery should support raw aggregated discovery endpoint Accept headers"""
    missing = set(BUILT_IN) - aggregated(api)
    assert not missing


def test_interface(api):
    """[sig-api-machinery] AggregatedDiscovery should support aggregated discovery interface"""
    older = AGGREGATED.replace("v=v2", "v=v2beta1")
    missing = set(BUILT_IN) - aggregated(api, f"{AGGREGATED},{older},application/json")
    assert not missing
    assert {"v1/pods", "apps/v1/deployments"} <= by_kubectl(api)


def test_raw_custom(api, crd):
    """[sig-api-machinery] AggregatedDiscovery should support raw aggregated discovery request for CRDs"""
    group, _ = crd()
    api.wait(lambda: f"{group}/v1/things" in aggregated(api), 30, "the custom kind")


def test_interface_custom(api, crd):
    """[sig-api-machinery] AggregatedDiscovery should support aggregated discovery interface for CRDs"""
    group, _ = crd()
    api.wait(lambda: f"{group}/v1/things" in by_kubectl(api), 30, "the custom kind")


def groups(api):
    """Return the API groups, except the temporary groups of other tests."""
    return [g for g in api.ok("GET", "/apis")["groups"] if not g["name"].endswith((".example", ".example.com"))]


def test_resource_in_each_group(api):
    """[sig-api-machinery] Discovery should locate the groupVersion and a resource within each APIGroup"""
    found = groups(api)
    assert len(found) > 10
    for group in found:
        for version in group["versions"]:
            listed = api.ok("GET", f"/apis/{version['groupVersion']}")
            assert (listed["kind"], listed["groupVersion"]) == ("APIResourceList", version["groupVersion"])
            assert version["groupVersion"] == f"{group['name']}/{version['version']}"
            assert listed["resources"], version
            assert all(r["name"] and r["kind"] and r["verbs"] for r in listed["resources"]), version


def test_preferred_version(api):
    """[sig-api-machinery] Discovery should validate PreferredVersion for each APIGroup"""
    for group in groups(api):
        assert group["preferredVersion"] in group["versions"], group
        status, answer = api.request("GET", f"/apis/{group['name']}/", raw=True)
        assert status == 200, f"GET /apis/{group['name']}/: {status}"
        assert json.loads(answer)["preferredVersion"] == group["preferredVersion"]


def test_version(api):
    """[sig-api-machinery] server version should find the server version"""
    found = api.ok("GET", "/version")
    assert found["major"].isdigit(), found
    assert found["minor"].isdigit(), found


def test_no_table(api):
    """[sig-api-machinery] Servers with support for Table transformation should return a 406 for a backend which does
    not implement metadata"""
    body = {
        "apiVersion": "authorization.k8s.io/v1",
        "kind": "SelfSubjectAccessReview",
        "spec": {"resourceAttributes": {"verb": "get", "resource": "pods"}},
    }
    status, answer = api.request(
        "POST",
        "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews",
        body,
        headers={"Accept": "application/json;as=Table;v=v1;g=meta.k8s.io"},
    )
    assert status == 406, f"{status} {json.dumps(answer)[:300]}"


#: An API server of one kind, which keeps its objects in memory.
EXTENSION = r"""
import http.server, json, ssl, sys
group, kept = sys.argv[1], {}
version = {"groupVersion": group + "/v1", "version": "v1"}
whole = {"kind": "APIGroup", "apiVersion": "v1", "name": group, "versions": [version], "preferredVersion": version}
verbs = ["create", "delete", "get", "list"]
flunders = {"name": "flunders", "singularName": "flunder", "namespaced": True, "kind": "Flunder", "verbs": verbs}
documents = {
    "/apis": {"kind": "APIGroupList", "apiVersion": "v1", "groups": [whole]},
    "/apis/" + group: whole,
    "/apis/" + group + "/v1":
        {"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": group + "/v1", "resources": [flunders]},
    "/openapi/v2": {"swagger": "2.0", "info": {"title": "x", "version": "1"}, "paths": {}},
}
class Answer(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def say(self, value, status=200):
        body = json.dumps(value).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
    def no(self):
        self.say({"kind": "Status", "apiVersion": "v1", "status": "Failure", "reason": "NotFound", "code": 404}, 404)
    def do_GET(self):
        path = self.path.split("?")[0].rstrip("/")
        if path in documents:
            self.say(documents[path])
        elif path in kept:
            self.say(kept[path])
        elif path.endswith("/flunders"):
            items = [v for k, v in kept.items() if k.startswith(path + "/")]
            self.say({"kind": "FlunderList", "apiVersion": group + "/v1", "metadata": {}, "items": items})
        else:
            self.no()
    def do_POST(self):
        one = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        one["metadata"]["annotations"] = {"user": self.headers.get("X-Remote-User", "")}
        kept[self.path.split("?")[0] + "/" + one["metadata"]["name"]] = one
        self.say(one, 201)
    def do_DELETE(self):
        self.rfile.read(int(self.headers.get("Content-Length") or 0))
        if kept.pop(self.path.split("?")[0], None):
            self.say({"kind": "Status", "apiVersion": "v1", "status": "Success"})
        else:
            self.no()
server = http.server.ThreadingHTTPServer(("", 8445), Answer)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("/pki/tls.crt", "/pki/tls.key")
server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
server.serve_forever()
"""


def test_aggregator(api, ns, tmp_path):
    """[sig-api-machinery] Aggregator Should be able to support the 1.17 Sample API Server using the current
    Aggregator"""
    group, services = f"{unique('wardle')}.conf.example", "/apis/apiregistration.k8s.io/v1/apiservices"
    subprocess.run(
        [
            "openssl",
            "req",
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:prime256v1",
            "-nodes",
            "-keyout",
            "tls.key",
            "-out",
            "tls.crt",
            "-subj",
            "/CN=ext",
            "-days",
            "2",
            "-addext",
            f"subjectAltName=DNS:ext.{ns}.svc",
        ],
        cwd=tmp_path,
        check=True,
        capture_output=True,
    )
    api.kubectl("create", "secret", "tls", "pki", "-n", ns, f"--cert={tmp_path}/tls.crt", f"--key={tmp_path}/tls.key")
    api.apply(
        pod(
            "ext",
            ["python3", "-c", EXTENSION, group],
            container={
                "readinessProbe": {"tcpSocket": {"port": 8445}, "periodSeconds": 1},
                "volumeMounts": [{"name": "pki", "mountPath": "/pki"}],
            },
            volumes=[{"name": "pki", "secret": {"secretName": "pki"}}],
        ),
        {
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": "ext"},
            "spec": {"selector": {"app": "ext"}, "ports": [{"port": 443, "targetPort": 8445}]},
        },
        ns=ns,
    )
    api.kubectl("wait", "--for=condition=Ready", "pod/ext", "-n", ns, "--timeout=120s", timeout=130)
    spec = {
        "group": group,
        "version": "v1",
        "groupPriorityMinimum": 2000,
        "versionPriority": 200,
        "service": {"namespace": ns, "name": "ext"},
        "caBundle": base64.b64encode((tmp_path / "tls.crt").read_bytes()).decode(),
    }
    status, answer = api.request(
        "POST",
        services,
        {
            "apiVersion": "apiregistration.k8s.io/v1",
            "kind": "APIService",
            "metadata": {"name": f"v1.{group}"},
            "spec": spec,
        },
        raw=True,
    )
    assert status == 201, f"POST {services}: {status} {answer[:200]}"
    try:
        api.wait(
            lambda: (
                {c["type"]: c["status"] for c in api.ok("GET", f"{services}/v1.{group}")["status"]["conditions"]}
                == {"Available": "True"}
            ),
            60,
            "available",
        )
        path = f"/apis/{group}/v1/namespaces/{ns}/flunders"
        api.wait(lambda: api.request("GET", path, raw=True)[0] == 200, 30, "served")
        api.wait(lambda: f"{group}/v1/flunders" in by_kubectl(api), 30, "discovered")
        made = api.ok("POST", path, {"apiVersion": f"{group}/v1", "kind": "Flunder", "metadata": {"name": "one"}})
        assert made["metadata"]["annotations"]["user"], "the user is passed on"
        assert api.kubectl("get", f"flunders.v1.{group}", "-n", ns, "-o", "name") == f"flunder.{group}/one"
        api.ok("DELETE", f"{path}/one")
        assert api.ok("GET", path)["items"] == []
    finally:
        api.ok("DELETE", f"{services}/v1.{group}")
