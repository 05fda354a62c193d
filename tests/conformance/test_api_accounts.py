"""Service accounts, tokens, access reviews, events, and the number of nodes."""

import base64
import json

from tests.conformance.api_operations_support import found_in_discovery
from tests.conformance.pods import logs, ready
from tests.conformance.support import Watching, pod, unique

MOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"
MERGE = {"content": "application/merge-patch+json"}


def core(ns, plural, name=""):
    return f"/api/v1/namespaces/{ns}/{plural}" + (f"/{name}" if name else "")


def reviewed(api, token, **spec):
    return api.ok(
        "POST",
        "/apis/authentication.k8s.io/v1/tokenreviews",
        {"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": token, **spec}},
    )["status"]


def test_token_and_review(api, ns):
    """[sig-auth] ServiceAccounts should create a serviceAccountToken and ensure a successful TokenReview"""
    api.ok("POST", core(ns, "serviceaccounts"), {"metadata": {"name": "one"}})
    made = api.ok(
        "POST",
        core(ns, "serviceaccounts", "one/token"),
        {"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}},
    )
    assert made["status"]["token"]
    assert made["status"]["expirationTimestamp"]
    status = reviewed(api, made["status"]["token"])
    assert status["authenticated"]
    assert not status.get("error")
    assert status["user"]["username"] == f"system:serviceaccount:{ns}:one"
    assert not reviewed(api, made["status"]["token"][:-6] + "AAAAAA").get("authenticated")


def test_root_ca(api, ns):
    """[sig-auth] ServiceAccounts should guarantee kube-root-ca.crt exist in any namespace"""
    path = core(ns, "configmaps", "kube-root-ca.crt")
    first = api.wait(lambda: api.ok("GET", path), 30, "made")
    assert "BEGIN CERTIFICATE" in first["data"]["ca.crt"]
    api.ok("DELETE", path)
    api.wait(lambda: api.ok("GET", path)["metadata"]["uid"] != first["metadata"]["uid"], 30, "created again")
    api.ok("PUT", path, {"metadata": {"name": "kube-root-ca.crt"}, "data": {"ca.crt": ""}})
    api.wait(lambda: api.ok("GET", path)["data"] == first["data"], 15, "reconciled")


def test_mounted(api, ns):
    """[sig-auth] ServiceAccounts should mount an API token into pods"""
    files = {"c": "token", "ca": "ca.crt", "space": "namespace"}
    first, *others = (
        pod("x", f"cat {MOUNT}/{file}; echo; exec sleep 100000")["spec"]["containers"][0] | {"name": name}
        for name, file in files.items()
    )
    api.apply(pod("one", container=first, containers=others), ns=ns)
    running = ready(api, ns, "one")
    assert all(MOUNT in [m["mountPath"] for m in c["volumeMounts"]] for c in running["spec"]["containers"])
    token, ca, space = (
        api.wait(lambda name=name: logs(api, ns, "one", name), 30, f"the log of {name}") for name in files
    )
    assert space == ns
    assert ca == api.ok("GET", core(ns, "configmaps", "kube-root-ca.crt"))["data"]["ca.crt"].strip()
    user = reviewed(api, token)["user"]
    assert user["username"] == f"system:serviceaccount:{ns}:default"
    assert {"system:authenticated", "system:serviceaccounts", f"system:serviceaccounts:{ns}"} <= set(user["groups"])
    assert user["extra"]["authentication.kubernetes.io/pod-uid"] == [running["metadata"]["uid"]]


def test_projected_token(api, ns):
    """[sig-auth] ServiceAccounts should mount projected service account token"""
    source = {"serviceAccountToken": {"path": "token", "expirationSeconds": 43200, "audience": "conf"}}
    phase, log = api.run(
        ns,
        "one",
        "cat /tokens/token",
        volumes=[{"name": "t", "projected": {"sources": [source]}}],
        container={"volumeMounts": [{"name": "t", "mountPath": "/tokens", "readOnly": True}]},
    )
    assert phase == "Succeeded"
    # The pod is over, and its tokens may end with it: what it says is read instead.
    claims = json.loads(base64.urlsafe_b64decode(log.split(".")[1] + "=="))
    assert claims["aud"] == ["conf"]
    assert claims["sub"] == f"system:serviceaccount:{ns}:default"
    assert claims["exp"] - claims["iat"] == 43200


def test_opting_out(api, ns):
    """[sig-auth] ServiceAccounts should allow opting out of API token automount"""
    said = {"none": {}, "yes": {"automountServiceAccountToken": True}, "no": {"automountServiceAccountToken": False}}
    for account, more in said.items():
        api.ok("POST", core(ns, "serviceaccounts"), {"metadata": {"name": f"account-{account}"}, **more})
    cases = [(p, a) for p in said for a in said]
    api.apply(
        *(
            pod(
                f"pod-{p}-{a}",
                f"test -e {MOUNT}/token && echo mounted || echo absent",
                restartPolicy="Never",
                serviceAccountName=f"account-{a}",
                **said[p],
            )
            for p, a in cases
        ),
        ns=ns,
    )
    found = {}
    for p, a in cases:
        api.phase(f"pod-{p}-{a}", ns, "Succeeded", seconds=120)
        found[p, a] = api.kubectl("logs", f"pod-{p}-{a}", "-n", ns)
    assert found == {(p, a): "absent" if p == "no" or (p == "none" and a == "no") else "mounted" for p, a in cases}


def test_account_life(api, ns):
    """[sig-auth] ServiceAccounts should run through the lifecycle of a ServiceAccount"""
    label = unique("account")
    everywhere = f"/api/v1/serviceaccounts?labelSelector=conf%3D{label}"
    watching = Watching(
        api, f"{everywhere}&watch=1&resourceVersion={api.ok('GET', everywhere)['metadata']['resourceVersion']}"
    )
    api.ok("POST", core(ns, "serviceaccounts"), {"metadata": {"name": "one", "labels": {"conf": label}}})
    assert watching.wait("ADDED")["metadata"]["labels"] == {"conf": label}
    assert (
        api.ok(
            "PATCH",
            core(ns, "serviceaccounts", "one"),
            {"automountServiceAccountToken": False},
            content="application/strategic-merge-patch+json",
        )["automountServiceAccountToken"]
        is False
    )
    [found] = api.ok("GET", everywhere)["items"]
    assert (found["metadata"]["namespace"], found["automountServiceAccountToken"]) == (ns, False)
    api.ok("DELETE", f"{core(ns, 'serviceaccounts')}?labelSelector=conf%3D{label}")
    watching.wait("DELETED")
    watching.ended = True


def test_account_update(api, ns):
    """[sig-auth] ServiceAccounts should update a ServiceAccount"""
    made = api.ok("POST", core(ns, "serviceaccounts"), {"metadata": {"name": "one"}})
    assert (
        api.ok("PUT", core(ns, "serviceaccounts", "one"), made | {"automountServiceAccountToken": True})[
            "automountServiceAccountToken"
        ]
        is True
    )
    assert api.ok("GET", core(ns, "serviceaccounts", "one"))["automountServiceAccountToken"] is True


def test_subject_reviews(api, ns):
    """[sig-auth] SubjectReview should support SubjectReview API operations"""
    api.ok("POST", core(ns, "serviceaccounts"), {"metadata": {"name": "one"}})
    user = f"system:serviceaccount:{ns}:one"
    spec = {
        "user": user,
        "resourceAttributes": {"verb": "list", "resource": "configmaps", "namespace": ns, "version": "v1"},
    }
    reviews = {
        "SubjectAccessReview": "subjectaccessreviews",
        "LocalSubjectAccessReview": f"namespaces/{ns}/localsubjectaccessreviews",
    }

    def answers():
        """Return whether the account has access, according to its own request and to each review."""
        status = api.request("GET", core(ns, "configmaps"), headers={"Impersonate-User": user})[0]
        assert status in (200, 403)
        body = {"apiVersion": "authorization.k8s.io/v1", "spec": spec, "metadata": {"namespace": ns}}
        said = [
            api.ok(
                "POST",
                f"/apis/authorization.k8s.io/v1/{path}",
                body | {"kind": kind, "metadata": {"namespace": ns} if kind[0] == "L" else {}},
            )["status"]["allowed"]
            for kind, path in reviews.items()
        ]
        return [status == 200, *said]

    assert answers() == [False] * 3
    api.kubectl("create", "rolebinding", "view", "--clusterrole=view", f"--serviceaccount={ns}:one", "-n", ns)
    api.wait(lambda: answers() == [True] * 3, 20, "allowed")


#: Checks the signature of the pod's own token with the keys that the API server publishes.
DISCOVER = rf'''
import base64, hashlib, json, os, ssl, urllib.request
token = open("{MOUNT}/token").read()
context = ssl.create_default_context(cafile="{MOUNT}/ca.crt")
def bits(text): return base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))
def number(text): return int.from_bytes(bits(text), "big")
def get(path):
    where = "https://%s:%s" % (os.environ["KUBERNETES_SERVICE_HOST"], os.environ["KUBERNETES_SERVICE_PORT"])
    request = urllib.request.Request(where + path, headers={{"Authorization": "Bearer " + token}})
    return json.load(urllib.request.urlopen(request, context=context))
head, claims, signature = token.split(".")
told = get("/.well-known/openid-configuration")
assert told["issuer"] == json.loads(bits(claims))["iss"], told
assert told["jwks_uri"].endswith("/openid/v1/jwks") and "RS256" in told["id_token_signing_alg_values_supported"], told
key = next(k for k in get("/openid/v1/jwks")["keys"] if k["kid"] == json.loads(bits(head))["kid"])
size = len(bits(key["n"]))
shown = pow(number(signature), number(key["e"]), number(key["n"])).to_bytes(size, "big")
digest = bytes.fromhex("3031300d060960864801650304020105000420")
digest += hashlib.sha256((head + "." + claims).encode()).digest()
assert shown == b"\0\1" + b"\xff" * (size - len(digest) - 3) + b"\0" + digest, "wrong signature"
print("verified")
'''


def test_issuer_discovery(api, ns):
    """[sig-auth] ServiceAccounts ServiceAccountIssuerDiscovery should support OIDC discovery of service account
    issuer"""
    phase, log = api.run(ns, "one", ["python3", "-c", DISCOVER])
    assert (phase, log) == ("Succeeded", "verified"), log[-500:]


def test_two_nodes(api):
    """[sig-architecture] Conformance Tests should have at least two untainted nodes"""
    nodes = api.ok("GET", "/api/v1/nodes")["items"]
    ready = [
        n
        for n in nodes
        if not n["spec"].get("unschedulable")
        and "True" in [c["status"] for c in n["status"]["conditions"] if c["type"] == "Ready"]
    ]
    assert (
        len([n for n in ready if not [t for t in n["spec"].get("taints") or [] if t["effect"] != "PreferNoSchedule"]])
        >= 2
    )


def event(ns, name, label, new):
    """Return an Event of v1, or of events.k8s.io/v1 if ``new`` is set."""
    about, body = (
        {"kind": "Pod", "namespace": ns, "name": "absent"},
        {"metadata": {"name": name, "namespace": ns, "labels": {"conf": label}}, "type": "Normal", "reason": "Tried"},
    )
    if not new:
        return body | {"involvedObject": about, "message": "first", "source": {"component": "conf"}, "count": 1}
    return body | {
        "regarding": about,
        "note": "first",
        "action": "Try",
        "eventTime": "2024-01-02T03:04:05.000000Z",
        "reportingController": "conf.example/tests",
        "reportingInstance": "one",
    }


def life_of_event(api, ns, root, text, new):
    """Run all verbs on an Event. With events.k8s.io/v1, Kubernetes lets only the series change, not the note."""
    label = unique("event")
    path, everywhere = f"{root}/namespaces/{ns}/events", f"{root}/events?labelSelector=conf%3D{label}"
    api.ok("POST", path, event(ns, "one", label, new))
    [found] = api.ok("GET", everywhere)["items"]
    assert (found["metadata"]["name"], found[text]) == ("one", "first")
    series = [{"count": n, "lastObservedTime": f"2024-01-02T03:04:0{n}.000000Z"} for n in (2, 3)]
    patch = {"series": series[0]} if new else {text: "second"}
    api.ok("PATCH", f"{path}/one", patch, content="application/strategic-merge-patch+json")
    now = api.ok("GET", f"{path}/one")
    assert patch.items() <= now.items()
    api.ok("PUT", f"{path}/one", now | {"series": series[1]})
    assert api.ok("GET", f"{path}/one")["series"] == series[1]
    api.ok("DELETE", f"{path}/one")
    assert api.ok("GET", everywhere)["items"] == []
    assert api.request("GET", f"{path}/one")[0] == 404


def events_deleted(api, ns, root, new):
    label = unique("event")
    path = f"{root}/namespaces/{ns}/events"
    for name in ("one", "two", "three"):
        api.ok("POST", path, event(ns, name, label, new))
    api.ok("POST", path, event(ns, "other", "other", new))
    assert len(api.ok("GET", f"{path}?labelSelector=conf%3D{label}")["items"]) == 3
    api.ok("DELETE", f"{path}?labelSelector=conf%3D{label}")
    assert api.ok("GET", f"{path}?labelSelector=conf%3D{label}")["items"] == []
    assert api.request("GET", f"{path}/other")[0] == 200


def test_event(api, ns):
    """[sig-instrumentation] Events should manage the lifecycle of an event"""
    life_of_event(api, ns, "/api/v1", "message", new=False)


def test_events(api, ns):
    """[sig-instrumentation] Events should delete a collection of events"""
    events_deleted(api, ns, "/api/v1", new=False)


def test_new_event(api, ns):
    """[sig-instrumentation] Events API should ensure that an event can be fetched, patched, deleted, and listed"""
    found_in_discovery(api, "events.k8s.io", "v1", "events")
    life_of_event(api, ns, "/apis/events.k8s.io/v1", "note", new=True)


def test_new_events(api, ns):
    """[sig-instrumentation] Events API should delete a collection of events"""
    found_in_discovery(api, "events.k8s.io", "v1", "events")
    events_deleted(api, ns, "/apis/events.k8s.io/v1", new=True)
