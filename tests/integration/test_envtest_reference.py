"""Started with the same flags, our programs and etcd with kube-apiserver have the same objects and give the same
answers."""

from contextlib import ExitStack

import pytest

from tests.api_diff.launch import HOW_TO_INSTALL, find_apiserver
from tests.conftest import not_run
from tests.integration.envtest_rig import CONFIG_MAPS, PODS, RBAC, EnvtestUser, admin_of, grant, pod_named
from tests.waiting import wait_until
from tools.bench.envtest import EnvtestPrograms, our_programs, started_like_envtest

pytestmark = pytest.mark.needs("etcd", "etcd-server")

DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
FLAGS = (
    "--enable-admission-plugins=OwnerReferencesPermissionEnforcement,AlwaysPullImages,DenyServiceExternalIPs",
    "--allow-privileged=false",
    "--service-node-port-range=100-101",
    "--default-not-ready-toleration-seconds=7",
    "--api-audiences=one,two",
)


@pytest.fixture(scope="module")
def both(tmp_path_factory):
    if (apiserver := find_apiserver()) is None:
        not_run(HOW_TO_INSTALL)
    folder = tmp_path_factory.mktemp("programs")
    (folder / "tokens").write_text('secret,ann,1,"a,b"\n')
    flags = (*FLAGS, f"--token-auth-file={folder / 'tokens'}")
    with ExitStack() as stack:
        runs = [
            stack.enter_context(started_like_envtest(programs, tmp_path_factory.mktemp("run"), flags))
            for programs in (EnvtestPrograms("etcd", apiserver), our_programs(folder))
        ]
        # Unlike ours, kube-apiserver can be healthy before it has all its objects.
        wait_until(lambda: len(admin_of(runs[0]).names("/api/v1/configmaps")) == 2)
        wait_until(lambda: len(admin_of(runs[0]).names("/api/v1/namespaces")) == 4)
        wait_until(lambda: admin_of(runs[0]).names("/apis/coordination.k8s.io/v1/leases"))
        wait_until(lambda: admin_of(runs[0]).names("/api/v1/services"))
        yield runs


def agreed(both, observe):
    """Return what ``observe`` sees on kube-apiserver, which must be what it sees on ours."""
    theirs, ours = map(observe, both)
    assert ours == theirs
    return theirs


@pytest.mark.parametrize("resource", ["clusterroles", "clusterrolebindings", "roles", "rolebindings"])
def test_roles_and_bindings_are_equal(both, resource):
    def observe(run):
        items = admin_of(run).get(f"{RBAC}/{resource}?labelSelector=kubernetes.io/bootstrapping")["items"]
        for item in items:
            item["metadata"] = [item["metadata"].get(key) for key in ("namespace", "name", "labels", "annotations")]
        return [{key: value for key, value in item.items() if key not in ("kind", "apiVersion")} for item in items]

    assert agreed(both, observe)


@pytest.mark.parametrize(
    "path",
    ["/api/v1/namespaces?fieldSelector=status.phase=Active", "/api/v1/namespaces/kube-system/serviceaccounts",
     "/api/v1/services", "/api/v1/nodes",
     "/api/v1/namespaces/kube-system/configmaps", "/apis/storage.k8s.io/v1/storageclasses",
     "/apis/networking.k8s.io/v1/ingressclasses", "/apis/networking.k8s.io/v1/servicecidrs",
     "/apis/scheduling.k8s.io/v1/priorityclasses", "/apis/coordination.k8s.io/v1/leases"],
)  # fmt: skip
def test_the_first_objects_have_the_same_names(both, path):
    agreed(both, lambda run: admin_of(run).names(path))


@pytest.mark.parametrize(
    ("name", "groups"),
    [("plain", []), ("two words", ["team/a"]), ("system:serviceaccount:ops:operator", []),
     ("system:node:n1", ["system:nodes"]), ("system:kube-scheduler", []), ("boss", ["system:masters"])],
)  # fmt: skip
def test_a_user_has_the_same_groups_and_permissions(both, name, groups):
    def observe(run):
        user = EnvtestUser(run, name, groups)
        return user.who(), [user.ask("GET", path)[0] for path in (PODS, CONFIG_MAPS, "/api/v1/services", "/apis")]

    agreed(both, observe)


def test_static_tokens_wrong_tokens_and_strangers(both):
    def observe(run):
        codes = [EnvtestUser(run, token=token).ask("GET", PODS)[0] for token in ("secret", "wrong", "")]
        return codes, EnvtestUser(run, token="secret").who()

    assert agreed(both, observe)[0] == [403, 401, 403]


def test_the_token_of_an_account_has_the_audiences_of_the_flag(both):
    def observe(run):
        accounts = "/api/v1/namespaces/default/serviceaccounts"
        admin_of(run).create(accounts, {"metadata": {"name": "robot"}})
        made = admin_of(run).create(f"{accounts}/robot/token", {"spec": {}})
        issuer = admin_of(run).get("/.well-known/openid-configuration")["issuer"].removeprefix(run.prepared.url)
        return made["spec"]["audiences"], issuer, EnvtestUser(run, token=made["status"]["token"]).who()

    assert agreed(both, observe)[0] == ["one", "two"]


def test_a_pod_needs_no_account_and_gets_the_same_spec(both):
    spec = agreed(both, lambda run: admin_of(run).create(PODS, pod_named("web"))["spec"])
    assert spec["containers"][0]["imagePullPolicy"] == "Always"
    assert [one["tolerationSeconds"] for one in spec["tolerations"]] == [7, 300]


def test_flags_refuse_privileges_ports_and_external_addresses(both):
    def observe(run):
        admin, services = admin_of(run), "/api/v1/namespaces/default/services?dryRun=All"
        privileged = admin.ask("POST", PODS, pod_named("root", securityContext={"privileged": True}))[1]
        service = {"metadata": {"name": "s"}, "spec": {"type": "NodePort", "ports": [{"port": 80, "nodePort": 30_000}]}}
        outside = admin.ask("POST", services.partition("?")[0], service)[1]
        service["spec"] = {"ports": [{"port": 80}], "externalIPs": ["192.0.2.7"]}
        return [(one["code"], one["message"]) for one in (privileged, outside, admin.ask("POST", services, service)[1])]

    assert [code for code, _ in agreed(both, observe)] == [422, 422, 403]


def test_a_deleted_definition_disappears_but_a_deleted_namespace_stays(both):
    def observe(run):
        admin = admin_of(run)
        version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": {"type": "object"}}}
        spec = {"group": "a.example", "scope": "Cluster", "names": {"plural": "bs", "kind": "B"}, "versions": [version]}
        admin.create("/api/v1/namespaces", {"metadata": {"name": "team"}})
        admin.ask("DELETE", "/api/v1/namespaces/team")
        admin.create(DEFINITIONS, {"metadata": {"name": "bs.a.example"}, "spec": spec})
        wait_until(lambda: admin.ask("DELETE", f"{DEFINITIONS}/bs.a.example")[0] != 409)
        wait_until(lambda: "bs.a.example" not in admin.names(DEFINITIONS))
        return admin.get("/api/v1/namespaces/team")["status"]

    assert agreed(both, observe) == {"phase": "Terminating"}


def test_an_apply_fails_if_the_version_of_another_manager_lacks_a_field(both):
    def version(name, *fields):
        schema = {"type": "object", "properties": {field: {"type": "string"} for field in fields}}
        return {"name": name, "served": True, "storage": name == "v2", "schema": {"openAPIV3Schema": schema}}

    def observe(run):
        admin, names = admin_of(run), {"plural": "ds", "kind": "D"}
        versions = [version("v1", "old"), version("v2", "old", "new")]
        spec = {"group": "c.example", "scope": "Cluster", "names": names, "versions": versions}
        admin.create(DEFINITIONS, {"metadata": {"name": "ds.c.example"}, "spec": spec})

        def patch(version, manager, how, **fields):
            body = {"apiVersion": f"c.example/{version}", "kind": "D", "metadata": {"name": "d"}, **fields}
            path = f"/apis/c.example/{version}/ds/d?fieldManager={manager}"
            return admin.ask("PATCH", path, body, f"application/{how}")

        wait_until(lambda: patch("v1", "first", "apply-patch+yaml", old="a")[0] == 201)
        known, unknown = (
            patch("v2", "second", "apply-patch+yaml", **fields) for fields in ({"old": "a"}, {"new": "b"})
        )
        why = unknown[1]["message"].partition("c.example/v1: ")[2]
        return known[0], unknown[0], why, patch("v2", "second", "merge-patch+json", new="b")[0]

    assert agreed(both, observe) == (200, 500, ".new: field not declared in schema", 200)


def test_owner_references_need_permissions(both):
    def observe(run):
        rule = {"apiGroups": [""], "resources": ["configmaps"], "verbs": ["get", "create", "update"]}
        grant(admin_of(run), "owner", rule)
        user = EnvtestUser(run, "owner")
        wait_until(lambda: user.ask("GET", f"{CONFIG_MAPS}/child")[0] == 404)
        owner = {"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "1"}
        asked = [("POST", "", {**owner, "blockOwnerDeletion": True}), ("POST", "", owner), ("PUT", "/child", owner),
                 ("PUT", "/child", {**owner, "uid": "2"})]  # fmt: skip
        return [
            user.ask(method, CONFIG_MAPS + path, {"metadata": {"name": "child", "ownerReferences": [reference]}})[0]
            for method, path, reference in asked
        ]

    assert agreed(both, observe) == [403, 201, 200, 403]
