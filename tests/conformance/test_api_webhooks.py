"""Admission webhooks and conversion webhooks: their server is a pod behind a Service."""

import base64
import subprocess
import threading
import time

import pytest

from tests.conformance.support import PATIENCE, pod, unique

#: What the server answers depends on the path. Objects ask to be denied with ``data.ask: deny`` or the label ``ask:
#: deny``.
SERVER = r"""
import base64, http.server, json, ssl, time
def add(path, value):
    return {"op": "add", "path": path, "value": value}
def admit(path, asked):
    new = asked.get("object") or asked.get("oldObject") or {}
    data, labels = new.get("data") or {}, (new.get("metadata") or {}).get("labels") or {}
    if path == "/deny" or labels.get("probe") == "yes":
        return False, []
    if path == "/deny-if-asked":
        if labels.get("ask") == "hang":
            time.sleep(40)
        return "deny" not in (data.get("ask"), labels.get("ask")), []
    if path == "/slow":
        time.sleep(5)
    if path == "/first" and "start" in data:
        return True, [add("/data/first", "yes")]
    if path == "/second" and "first" in data:
        return True, [add("/data/second", "yes")]
    if path == "/both":
        return True, [add("/data/first", "yes"), add("/data/second", "yes")]
    if path == "/label":
        return True, [add("/metadata/labels", {**labels, "mutated": "yes"})]
    if path == "/init":
        image = new["spec"]["containers"][0]["image"]
        return True, [add("/spec/initContainers", [{"name": "added", "image": image, "command": ["true"]}])]
    return True, []
def convert(one, version):
    "v1 has hostPort, v2 has host and port."
    one = dict(one, apiVersion=version)
    if version.endswith("/v2") and "hostPort" in one:
        one["host"], one["port"] = one.pop("hostPort").split(":")
    elif version.endswith("/v1") and "host" in one:
        one["hostPort"] = one.pop("host") + ":" + one.pop("port")
    return one
class Answer(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        asked, path = review.pop("request"), self.path.split("?")[0]
        if path == "/convert":
            objects = [convert(o, asked["desiredAPIVersion"]) for o in asked["objects"]]
            review["response"] = {"uid": asked["uid"], "result": {"status": "Success"}, "convertedObjects": objects}
        else:
            allowed, changes = admit(path, asked)
            status = {"message": "the conformance webhook says no"}
            review["response"] = {"uid": asked["uid"], "allowed": allowed, "status": status}
            if changes:
                patch = base64.b64encode(json.dumps(changes).encode()).decode()
                review["response"].update(patchType="JSONPatch", patch=patch)
        body = json.dumps(review).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
server = http.server.ThreadingHTTPServer(("", 8444), Answer)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("/pki/tls.crt", "/pki/tls.key")
server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
server.serve_forever()
"""
NO = "the conformance webhook says no"
CONFIGURATIONS = "/apis/admissionregistration.k8s.io/v1/{}webhookconfigurations"


class Webhooks:
    def __init__(self, api, namespace, ca):
        self.api, self.namespace, self.ca, self.made = api, namespace, ca, []

    def client(self, path):
        return {
            "service": {"namespace": self.namespace, "name": "hooks", "path": path, "port": 443},
            "caBundle": self.ca,
        }

    def hook(self, path, ns=None, resources=("configmaps",), operations=("CREATE",), group="", **more):
        """Return a webhook for the objects of one namespace, or for the objects that ``more`` selects."""
        select = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": ns}}} if ns else {}
        rule = {
            "apiGroups": [group],
            "apiVersions": ["*"],
            "operations": list(operations),
            "resources": list(resources),
        }
        return {
            "name": f"{unique('hook')}.conf.example",
            "clientConfig": self.client(path),
            "rules": [rule],
            "sideEffects": "None",
            "admissionReviewVersions": ["v1"],
            **select,
            **more,
        }

    def register(self, kind, *hooks, labels=None, probe=None):
        """Create a configuration. If ``probe`` names a namespace, wait until the configuration is in effect there."""
        first = [self.hook("/deny", probe, objectSelector={"matchLabels": {"probe": "yes"}})] if probe else []
        path = CONFIGURATIONS.format(kind)
        body = {
            "apiVersion": "admissionregistration.k8s.io/v1",
            "kind": f"{kind.title()}WebhookConfiguration",
            "metadata": {"name": unique("conf"), "labels": labels or {}},
            "webhooks": [*first, *hooks],
        }
        made = self.api.ok("POST", path, body)
        self.made.append(f"{path}/{made['metadata']['name']}")
        if probe:
            self.api.wait(
                lambda: (
                    NO
                    in self.config_map(probe, {"a": "b"}, labels={"probe": "yes"}, dry="?dryRun=All")[1].get(
                        "message", ""
                    )
                ),
                30,
                "the webhook counts",
            )
            time.sleep(1)  # on other replicas too
        return self.made[-1], made

    def config_map(self, ns, data, name=None, labels=None, dry=""):
        body = {"metadata": {"name": name or unique("cm"), "labels": labels or {}}, "data": data}
        return self.api.request("POST", f"/api/v1/namespaces/{ns}/configmaps{dry}", body, timeout=60)


@pytest.fixture(scope="session")
def server(api, tmp_path_factory):
    """The webhook server, in a namespace of its own."""
    folder, name = tmp_path_factory.mktemp("pki"), unique("conf-hooks")
    (folder / "extensions").write_text(f"subjectAltName=DNS:hooks.{name}.svc")
    for words in (
        [
            "req",
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:prime256v1",
            "-nodes",
            "-keyout",
            "ca.key",
            "-out",
            "ca.crt",
            "-subj",
            "/CN=conf-ca",
            "-days",
            "2",
        ],
        [
            "req",
            "-new",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:prime256v1",
            "-nodes",
            "-keyout",
            "tls.key",
            "-out",
            "request",
            "-subj",
            "/CN=hooks",
        ],
        [
            "x509",
            "-req",
            "-in",
            "request",
            "-CA",
            "ca.crt",
            "-CAkey",
            "ca.key",
            "-CAcreateserial",
            "-out",
            "tls.crt",
            "-days",
            "2",
            "-extfile",
            "extensions",
        ],
    ):
        subprocess.run(["openssl", *words], cwd=folder, check=True, capture_output=True)
    api.kubectl("create", "namespace", name)
    api.kubectl("create", "secret", "tls", "pki", "-n", name, f"--cert={folder}/tls.crt", f"--key={folder}/tls.key")
    api.apply(
        pod(
            "hooks",
            ["python3", "-c", SERVER],
            container={
                "readinessProbe": {"tcpSocket": {"port": 8444}, "periodSeconds": 1},
                "volumeMounts": [{"name": "pki", "mountPath": "/pki"}],
            },
            volumes=[{"name": "pki", "secret": {"secretName": "pki"}}],
        ),
        {
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": "hooks"},
            "spec": {"selector": {"app": "hooks"}, "ports": [{"port": 443, "targetPort": 8444}]},
        },
        ns=name,
    )
    api.kubectl("wait", "--for=condition=Ready", "pod/hooks", "-n", name, "--timeout=120s", timeout=130)
    yield Webhooks(api, name, base64.b64encode((folder / "ca.crt").read_bytes()).decode())
    api.kubectl("delete", "namespace", name, "--wait=false")


@pytest.fixture
def hooks(server):
    yield server
    for path in server.made:
        server.api.request("DELETE", path)
    server.made.clear()


def test_list_mutating(api, ns, hooks):
    """[sig-api-machinery] AdmissionWebhook listing mutating webhooks should work"""
    label = unique("many")
    names = [
        hooks.register("mutating", hooks.hook("/both", ns), labels={"many": label}, probe=ns if i == 9 else None)[1][
            "metadata"
        ]["name"]
        for i in range(10)
    ]
    path = f"{CONFIGURATIONS.format('mutating')}?labelSelector=many%3D{label}"
    assert sorted(o["metadata"]["name"] for o in api.ok("GET", path)["items"]) == sorted(names)
    assert hooks.config_map(ns, {"a": "b"})[1]["data"] == {"a": "b", "first": "yes", "second": "yes"}
    api.ok("DELETE", path)
    assert api.ok("GET", path)["items"] == []
    api.wait(lambda: hooks.config_map(ns, {"a": "b"})[1]["data"] == {"a": "b"}, 20, "no longer mutated")


def test_list_validating(api, ns, hooks):
    """[sig-api-machinery] AdmissionWebhook listing validating webhooks should work"""
    label = unique("many")
    names = [
        hooks.register(
            "validating", hooks.hook("/deny-if-asked", ns), labels={"many": label}, probe=ns if i == 9 else None
        )[1]["metadata"]["name"]
        for i in range(10)
    ]
    path = f"{CONFIGURATIONS.format('validating')}?labelSelector=many%3D{label}"
    assert sorted(o["metadata"]["name"] for o in api.ok("GET", path)["items"]) == sorted(names)
    status, answer = hooks.config_map(ns, {"ask": "deny"})
    assert status >= 400
    assert NO in answer["message"]
    api.ok("DELETE", path)
    assert api.ok("GET", path)["items"] == []
    api.wait(lambda: hooks.config_map(ns, {"ask": "deny"})[0] == 201, 20, "no longer denied")


def operations_changed(api, path, operations, verb):
    """Set the operations of the last webhook in a configuration."""
    now = api.ok("GET", path)
    now["webhooks"][-1]["rules"][0]["operations"] = operations
    if verb == "PUT":
        return api.ok("PUT", path, now)
    return api.ok(
        "PATCH",
        path,
        [{"op": "replace", "path": f"/webhooks/{len(now['webhooks']) - 1}/rules/0/operations", "value": operations}],
        content="application/json-patch+json",
    )


def test_update_mutating(api, ns, hooks):
    """[sig-api-machinery] AdmissionWebhook patching/updating a mutating webhook should work"""
    path, _ = hooks.register("mutating", hooks.hook("/both", ns), probe=ns)
    assert "first" in hooks.config_map(ns, {"a": "b"})[1]["data"]
    operations_changed(api, path, ["UPDATE"], "PUT")
    api.wait(lambda: hooks.config_map(ns, {"a": "b"})[1]["data"] == {"a": "b"}, 20, "not mutated")
    operations_changed(api, path, ["CREATE"], "PATCH")
    api.wait(lambda: "first" in hooks.config_map(ns, {"a": "b"})[1]["data"], 20, "mutated again")


def test_update_validating(api, ns, hooks):
    """[sig-api-machinery] AdmissionWebhook patching/updating a validating webhook should work"""
    path, _ = hooks.register("validating", hooks.hook("/deny-if-asked", ns), probe=ns)
    assert NO in hooks.config_map(ns, {"ask": "deny"})[1]["message"]
    operations_changed(api, path, ["UPDATE"], "PUT")
    api.wait(lambda: hooks.config_map(ns, {"ask": "deny"})[0] == 201, 20, "not denied")
    operations_changed(api, path, ["CREATE"], "PATCH")
    api.wait(lambda: NO in hooks.config_map(ns, {"ask": "deny"})[1].get("message", ""), 20, "denied again")


def conditions_kept(api, ns, hooks, kind):
    first = [{"name": "one", "expression": "object.metadata.name != 'a'"}]
    path, made = hooks.register(kind, hooks.hook("/allow", ns, matchConditions=first))
    assert api.ok("GET", path)["webhooks"][0]["matchConditions"] == first
    second = [
        {"name": "two", "expression": "object.metadata.name != 'b'"},
        {"name": "three", "expression": "request.operation == 'CREATE'"},
    ]
    made["webhooks"][0]["matchConditions"] = second
    api.ok("PUT", path, made)
    assert api.ok("GET", path)["webhooks"][0]["matchConditions"] == second


def test_mutating_conditions(api, ns, hooks):
    """[sig-api-machinery] AdmissionWebhook should be able to create and update mutating webhook configurations with
    match conditions"""
    conditions_kept(api, ns, hooks, "mutating")


def test_validating_conditions(api, ns, hooks):
    """[sig-api-machinery] AdmissionWebhook should be able to create and update validating webhook configurations
    with match conditions"""
    conditions_kept(api, ns, hooks, "validating")


def wrong_condition(api, ns, hooks, kind):
    body = {
        "metadata": {"name": unique("conf")},
        "webhooks": [
            hooks.hook("/allow", ns, matchConditions=[{"name": "bad", "expression": "... [] bad expression"}])
        ],
    }
    status, answer = api.request("POST", CONFIGURATIONS.format(kind), body)
    assert status == 422, answer
    assert "compilation failed" in answer["message"], answer


def test_wrong_mutating_condition(api, ns, hooks):
    """[sig-api-machinery] AdmissionWebhook should reject mutating webhook configurations with invalid match
    conditions"""
    wrong_condition(api, ns, hooks, "mutating")


def test_wrong_validating_condition(api, ns, hooks):
    """[sig-api-machinery] AdmissionWebhook should reject validating webhook configurations with invalid match
    conditions"""
    wrong_condition(api, ns, hooks, "validating")


def test_skip_me(api, ns, hooks):
    """[sig-api-machinery] AdmissionWebhook should mutate everything except 'skip-me' configmaps"""
    hooks.register(
        "mutating",
        hooks.hook(
            "/both", ns, matchConditions=[{"name": "skip-me", "expression": "object.metadata.name != 'skip-me'"}]
        ),
        probe=ns,
    )
    assert hooks.config_map(ns, {"a": "b"}, name="skip-me")[1]["data"] == {"a": "b"}
    assert hooks.config_map(ns, {"a": "b"}, name="other")[1]["data"] == {"a": "b", "first": "yes", "second": "yes"}


def test_deny_attach(api, ns, hooks):
    """[sig-api-machinery] AdmissionWebhook should be able to deny attaching pod"""
    api.apply(pod("one", "sleep 600"), ns=ns)
    api.phase("one", ns, "Running")
    hooks.register("validating", hooks.hook("/deny", ns, resources=["pods/attach"], operations=["CONNECT"]), probe=ns)
    done = api.kubectl("attach", "one", "-n", ns, "-i", "-c=c", ok=False, timeout=30)
    assert done.returncode != 0, done.stderr
    assert NO in done.stderr, done.stderr


def test_deny_custom_resource(api, ns, hooks, crd):
    """[sig-api-machinery] AdmissionWebhook should be able to deny custom resource creation, update and deletion"""
    group, _ = crd()
    hooks.register(
        "validating", hooks.hook("/deny-if-asked", ns, ["things"], ["CREATE", "UPDATE", "DELETE"], group), probe=ns
    )
    path = f"/apis/{group}/v1/namespaces/{ns}/things"
    thing = {"apiVersion": f"{group}/v1", "kind": "Thing", "metadata": {"name": "one"}, "data": {"ask": "deny"}}
    assert NO in api.request("POST", path, thing)[1]["message"]
    made = api.ok("POST", path, thing | {"data": {"a": "b"}})
    assert NO in api.request("PUT", f"{path}/one", made | {"data": {"ask": "deny"}})[1]["message"]
    assert (
        NO
        in api.request("PATCH", f"{path}/one", {"data": {"ask": "deny"}}, content="application/merge-patch+json")[1][
            "message"
        ]
    )
    assert api.ok("GET", f"{path}/one")["data"] == {"a": "b"}
    hooks.register("validating", hooks.hook("/deny", ns, ["things"], ["DELETE"], group), probe=ns)
    assert NO in api.request("DELETE", f"{path}/one")[1]["message"]
    assert "deletionTimestamp" not in api.ok("GET", f"{path}/one")["metadata"]


def test_deny_pods_and_config_maps(api, ns, hooks):
    """[sig-api-machinery] AdmissionWebhook should be able to deny pod and configmap creation"""
    free = unique("conf-free")
    api.ok("POST", "/api/v1/namespaces", {"metadata": {"name": free, "labels": {"group": ns, "free": "yes"}}})
    api.ok(
        "PATCH",
        f"/api/v1/namespaces/{ns}",
        {"metadata": {"labels": {"group": ns}}},
        content="application/merge-patch+json",
    )
    try:
        select = {
            "matchLabels": {"group": ns},
            "matchExpressions": [{"key": "free", "operator": "NotIn", "values": ["yes"]}],
        }
        hooks.register(
            "validating",
            hooks.hook(
                "/deny-if-asked",
                None,
                ["pods", "configmaps"],
                ["CREATE", "UPDATE"],
                namespaceSelector=select,
                timeoutSeconds=5,
            ),
            probe=ns,
        )
        pods, maps = f"/api/v1/namespaces/{ns}/pods", f"/api/v1/namespaces/{ns}/configmaps"
        assert NO in api.request("POST", pods, pod("bad", "true", labels={"ask": "deny"}))[1]["message"]
        start = time.monotonic()
        status, answer = api.request("POST", pods, pod("hung", "true", labels={"ask": "hang"}), timeout=60)
        assert status >= 400, answer
        assert "deadline" in answer["message"] or "timeout" in answer["message"].lower().replace("?timeout=", ""), (
            answer
        )
        assert 4 < time.monotonic() - start < 5 + 10 * PATIENCE
        assert api.request("GET", f"{pods}/hung")[0] == 404
        api.ok("POST", pods, pod("good", "exec sleep 600"))
        made, asks = api.phase("good", ns, "Running"), {"metadata": {"labels": {"ask": "deny"}}}
        assert NO in api.request("PATCH", f"{pods}/good", asks, content="application/merge-patch+json")[1]["message"]
        assert (
            NO
            in api.request("PUT", f"{pods}/good", made | {"metadata": {"name": "good", **asks["metadata"]}})[1][
                "message"
            ]
        )
        assert NO in hooks.config_map(ns, {"ask": "deny"})[1]["message"]
        good = hooks.config_map(ns, {"a": "b"}, name="good")[1]
        assert NO in api.request("PUT", f"{maps}/good", good | {"data": {"ask": "deny"}})[1]["message"]
        assert (
            NO
            in api.request("PATCH", f"{maps}/good", {"data": {"ask": "deny"}}, content="application/merge-patch+json")[
                1
            ]["message"]
        )
        assert hooks.config_map(free, {"ask": "deny"})[0] == 201
    finally:
        api.kubectl("delete", "namespace", free, "--wait=false")


def test_deny_definitions(api, hooks, crd):
    """[sig-api-machinery] AdmissionWebhook should deny crd creation"""
    label = unique("no")
    hooks.register(
        "validating",
        hooks.hook(
            "/deny",
            None,
            ["customresourcedefinitions"],
            group="apiextensions.k8s.io",
            objectSelector={"matchLabels": {"conf": label}},
        ),
    )
    group, path = crd()
    body = api.ok("GET", path)
    body["metadata"] = {"name": f"things.no{group}", "labels": {"conf": label}}
    body["spec"]["group"] = f"no{group}"
    body.pop("status")

    def denied():
        status, answer = api.request("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions?dryRun=All", body)
        return status >= 400 and NO in answer["message"]

    api.wait(denied, 20, "denied")
    time.sleep(1)
    assert NO in api.request("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", body)[1]["message"]


def test_timeout(api, ns, hooks):
    """[sig-api-machinery] AdmissionWebhook should honor timeout"""
    for timeout, policy, allowed in ((1, "Fail", False), (1, "Ignore", True), (10, "Fail", True), (None, "Fail", True)):
        more = {"timeoutSeconds": timeout} if timeout else {}
        path, made = hooks.register(
            "validating",
            hooks.hook("/slow", ns, failurePolicy=policy, objectSelector={"matchLabels": {"slow": "yes"}}, **more),
            probe=ns,
        )
        assert made["webhooks"][-1]["timeoutSeconds"] == (timeout or 10)
        start = time.monotonic()
        status, answer = hooks.config_map(ns, {"a": "b"}, labels={"slow": "yes"})
        took = time.monotonic() - start
        assert (status == 201) == allowed, (timeout, policy, answer)
        assert took >= 5 if timeout != 1 else took < 4.9, (timeout, policy, took)
        assert allowed or "deadline" in answer["message"] or "timeout" in answer["message"].replace("?timeout=", ""), (
            answer
        )
        api.ok("DELETE", path)
        time.sleep(1.5)


def test_discovery(api):
    """[sig-api-machinery] AdmissionWebhook should include webhook resources in discovery documents"""
    group = next(g for g in api.ok("GET", "/apis")["groups"] if g["name"] == "admissionregistration.k8s.io")
    assert {"groupVersion": "admissionregistration.k8s.io/v1", "version": "v1"} in group["versions"]
    served = {r["name"] for r in api.ok("GET", "/apis/admissionregistration.k8s.io/v1")["resources"]}
    assert {"mutatingwebhookconfigurations", "validatingwebhookconfigurations"} <= served
    status, answer = api.request("GET", "/apis/admissionregistration.k8s.io", raw=True)
    assert status == 200, f"GET /apis/admissionregistration.k8s.io: {status}"
    assert b'admissionregistration.k8s.io/v1"' in answer, f"GET /apis/admissionregistration.k8s.io: {status}"


def test_two_in_order(api, ns, hooks):
    """[sig-api-machinery] AdmissionWebhook should mutate configmap"""
    hooks.register("mutating", hooks.hook("/first", ns), hooks.hook("/second", ns), probe=ns)
    assert hooks.config_map(ns, {"start": "yes"})[1]["data"] == {"start": "yes", "first": "yes", "second": "yes"}
    assert hooks.config_map(ns, {"a": "b"})[1]["data"] == {"a": "b"}


def test_custom_resource(api, ns, hooks, crd):
    """[sig-api-machinery] AdmissionWebhook should mutate custom resource"""
    group, _ = crd()
    hooks.register(
        "mutating",
        hooks.hook("/first", ns, ["things"], group=group),
        hooks.hook("/second", ns, ["things"], group=group),
        probe=ns,
    )
    made = api.ok(
        "POST",
        f"/apis/{group}/v1/namespaces/{ns}/things",
        {"apiVersion": f"{group}/v1", "kind": "Thing", "metadata": {"name": "one"}, "data": {"start": "yes"}},
    )
    assert made["data"] == {"start": "yes", "first": "yes", "second": "yes"}


def test_other_stored_version(api, ns, hooks, crd):
    """[sig-api-machinery] AdmissionWebhook should mutate custom resource with different stored version"""
    group, definition = crd(versions=("v1", "v2"))
    hooks.register("mutating", hooks.hook("/both", ns, ["things"], ["CREATE", "UPDATE"], group), probe=ns)
    path = f"/apis/{group}/v1/namespaces/{ns}/things"
    api.ok(
        "POST",
        path,
        {"apiVersion": f"{group}/v1", "kind": "Thing", "metadata": {"name": "one"}, "data": {"start": "yes"}},
    )
    api.ok(
        "PATCH",
        definition,
        [
            {"op": "replace", "path": "/spec/versions/0/storage", "value": False},
            {"op": "replace", "path": "/spec/versions/1/storage", "value": True},
        ],
        content="application/json-patch+json",
    )
    api.wait(lambda: api.ok("GET", definition)["status"]["storedVersions"] == ["v1", "v2"], 20, "storedVersions")
    time.sleep(1)
    patched = api.ok("PATCH", f"{path}/one", {"data": {"more": "x"}}, content="application/merge-patch+json")
    assert patched["data"] == {"start": "yes", "more": "x", "first": "yes", "second": "yes"}
    assert api.ok("GET", f"{path}/one".replace("/v1/", "/v2/"))["data"] == patched["data"]


def test_pruning(api, ns, hooks, crd):
    """[sig-api-machinery] AdmissionWebhook should mutate custom resource with pruning"""
    text = {"type": "string"}
    group, _ = crd(
        schema={
            "type": "object",
            "properties": {"data": {"type": "object", "properties": {"start": text, "first": text}}},
        }
    )
    hooks.register("mutating", hooks.hook("/both", ns, ["things"], group=group), probe=ns)
    path = f"/apis/{group}/v1/namespaces/{ns}/things"
    api.ok(
        "POST",
        path,
        {"apiVersion": f"{group}/v1", "kind": "Thing", "metadata": {"name": "one"}, "data": {"start": "yes"}},
    )
    assert api.ok("GET", f"{path}/one")["data"] == {"start": "yes", "first": "yes"}


def test_defaults_after_mutation(api, ns, hooks):
    """[sig-api-machinery] AdmissionWebhook should mutate pod and apply defaults after mutation"""
    hooks.register("mutating", hooks.hook("/init", ns, ["pods"]), probe=ns)
    made = api.ok("POST", f"/api/v1/namespaces/{ns}/pods", pod("one", "true", restartPolicy="Never"))
    assert [c["name"] for c in made["spec"]["initContainers"]] == ["added"]
    assert made["spec"]["initContainers"][0]["terminationMessagePolicy"] == "File"


def test_configurations_are_not_shown(api, ns, hooks):
    """[sig-api-machinery] AdmissionWebhook should not be able to mutate or prevent deletion of webhook configuration
    objects"""
    label, both = unique("conf"), ["mutatingwebhookconfigurations", "validatingwebhookconfigurations"]
    select = {"objectSelector": {"matchLabels": {"conf": label}}}
    hooks.register(
        "mutating",
        hooks.hook("/label", None, both, ["CREATE", "UPDATE"], "admissionregistration.k8s.io", **select),
        probe=ns,
    )
    hooks.register(
        "validating", hooks.hook("/deny", None, both, ["DELETE"], "admissionregistration.k8s.io", **select), probe=ns
    )
    for kind in ("mutating", "validating"):
        path, made = hooks.register(kind, hooks.hook("/allow", ns), labels={"conf": label})
        assert made["metadata"]["labels"] == {"conf": label}
        api.ok("DELETE", path)
        assert api.request("GET", path)[0] == 404


def test_fail_closed(api, ns, hooks):
    """[sig-api-machinery] AdmissionWebhook should unconditionally reject operations on fail closed webhook"""
    hook = hooks.hook("/allow", ns, failurePolicy="Fail", objectSelector={"matchLabels": {"closed": "yes"}})
    del hook["clientConfig"]["caBundle"]
    hooks.register("validating", hook, probe=ns)
    status, answer = hooks.config_map(ns, {"a": "b"}, labels={"closed": "yes"})
    assert status == 500, answer
    assert "failed calling webhook" in answer["message"], answer
    assert hooks.config_map(ns, {"a": "b"})[0] == 201


TEXT = {"type": "string"}
HOST_PORT = {
    "v1": {"type": "object", "properties": {"hostPort": TEXT}},
    "v2": {"type": "object", "properties": {"host": TEXT, "port": TEXT}},
}


def converted(hooks, crd, **spec):
    return crd(
        versions=("v1", "v2"),
        schema=HOST_PORT,
        conversion={
            "strategy": "Webhook",
            "webhook": {"conversionReviewVersions": ["v1"], "clientConfig": hooks.client("/convert")},
        },
        **spec,
    )


def test_convert(api, ns, hooks, crd):
    """[sig-api-machinery] CustomResourceConversionWebhook should be able to convert from CR v1 to CR v2"""
    group, _ = converted(hooks, crd)
    path = f"/apis/{group}/v1/namespaces/{ns}/things"
    api.ok(
        "POST",
        path,
        {"apiVersion": f"{group}/v1", "kind": "Thing", "metadata": {"name": "one"}, "hostPort": "localhost:8080"},
    )
    other = api.ok("GET", f"{path}/one".replace("/v1/", "/v2/"))
    assert (other["apiVersion"], other["host"], other["port"]) == (
        f"{group}/v2",
        "localhost",
        "8080",
    )
    assert "hostPort" not in other


def test_convert_mixed_list(api, ns, hooks, crd):
    """[sig-api-machinery] CustomResourceConversionWebhook should be able to convert a non homogeneous list of CRs"""
    group, definition = converted(hooks, crd)
    path = f"/apis/{group}/v1/namespaces/{ns}/things"
    api.ok(
        "POST",
        path,
        {"apiVersion": f"{group}/v1", "kind": "Thing", "metadata": {"name": "one"}, "hostPort": "localhost:8080"},
    )
    api.ok(
        "PATCH",
        definition,
        [
            {"op": "replace", "path": "/spec/versions/0/storage", "value": False},
            {"op": "replace", "path": "/spec/versions/1/storage", "value": True},
        ],
        content="application/json-patch+json",
    )
    api.wait(lambda: api.ok("GET", definition)["status"]["storedVersions"] == ["v1", "v2"], 20, "storedVersions")
    time.sleep(1)
    api.ok(
        "POST",
        path.replace("/v1/", "/v2/"),
        {"apiVersion": f"{group}/v2", "kind": "Thing", "metadata": {"name": "two"}, "host": "elsewhere", "port": "9"},
    )
    listed = api.ok("GET", path.replace("/v1/", "/v2/"))["items"]
    assert [(o["metadata"]["name"], o["apiVersion"], o["host"], o["port"]) for o in listed] == [
        ("one", f"{group}/v2", "localhost", "8080"),
        ("two", f"{group}/v2", "elsewhere", "9"),
    ]
    assert [o["hostPort"] for o in api.ok("GET", path)["items"]] == ["localhost:8080", "elsewhere:9"]


def test_selectable_fields(api, ns, hooks, crd):
    """[sig-api-machinery] CustomResourceFieldSelectors CustomResourceFieldSelectors MUST list and watch custom
    resources matching the field selector"""
    group, definition = converted(hooks, crd)
    fields = [
        {"op": "add", "path": "/spec/versions/0/selectableFields", "value": [{"jsonPath": ".hostPort"}]},
        {
            "op": "add",
            "path": "/spec/versions/1/selectableFields",
            "value": [{"jsonPath": ".host"}, {"jsonPath": ".port"}],
        },
    ]
    api.ok("PATCH", definition, fields, content="application/json-patch+json")
    time.sleep(2)
    path, second = (f"/apis/{group}/{v}/namespaces/{ns}/things" for v in ("v1", "v2"))
    for name, where in (("a", "host1:80"), ("b", "host1:8080"), ("c", "host2:80")):
        api.ok(
            "POST", path, {"apiVersion": f"{group}/v1", "kind": "Thing", "metadata": {"name": name}, "hostPort": where}
        )

    def names(path):
        return [o["metadata"]["name"] for o in api.ok("GET", path)["items"]]

    assert names(f"{path}?fieldSelector=hostPort%3Dhost1:80") == ["a"]
    assert names(f"{second}?fieldSelector=host%3Dhost1") == ["a", "b"]
    assert names(f"{second}?fieldSelector=host%3Dhost1,port%3D80") == ["a"]
    since, seen = api.ok("GET", second)["metadata"]["resourceVersion"], []
    watching = threading.Thread(
        target=lambda: seen.extend(
            api.watch(
                f"{second}?watch=1&fieldSelector=host%3Dhost1&resourceVersion={since}",
                20,
                lambda kind, o: o["metadata"]["name"] == "last",
            )
        )
    )
    watching.start()
    api.ok("DELETE", f"{path}/a")
    api.ok("PATCH", f"{path}/b", {"hostPort": "host2:8080"}, content="application/merge-patch+json")
    api.ok("PATCH", f"{path}/c", {"hostPort": "host1:81"}, content="application/merge-patch+json")
    api.ok(
        "POST",
        path,
        {"apiVersion": f"{group}/v1", "kind": "Thing", "metadata": {"name": "never"}, "hostPort": "host3:1"},
    )
    api.ok(
        "POST",
        path,
        {"apiVersion": f"{group}/v1", "kind": "Thing", "metadata": {"name": "last"}, "hostPort": "host1:1"},
    )
    watching.join()
    assert [(kind, o["metadata"]["name"]) for kind, o in seen] == [
        ("DELETED", "a"),
        ("DELETED", "b"),
        ("ADDED", "c"),
        ("ADDED", "last"),
    ]
    assert names(f"{second}?fieldSelector=host%3Dhost1") == ["c", "last"]
    assert names(f"{path}?fieldSelector=hostPort%3Dhost2:8080") == ["b"]
