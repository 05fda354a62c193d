"""Authorization over Kubernetes' HTTP API, and the access reviews that report permissions."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
from prometheus_client import REGISTRY

from controlplane.base.security.identity import ADMINS
from tests.unit.api.access.access_support import READ_PODS, binding
from tests.unit.api.support import config_map, pod
from tests.unit.rest.access_support import MAY_I, MAY_THEY, PODS, WHO, Site, site

__all__ = ["site"]

RULES = "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews"


async def test_a_refusal_is_kubernetes_own(site: Site) -> None:
    status, refused = await site.ask("alice", "GET", f"{PODS}/x")
    assert (status, refused["reason"], refused["code"]) == (403, "Forbidden", 403)
    assert refused["message"] == (
        'pods "x" is forbidden: User "alice" cannot get resource "pods" in API group "" in the namespace "default"'
    )


async def test_a_request_asks_for_what_its_url_says(site: Site) -> None:
    """Permissions follow the URL and not the internal calls that answer it. For instance, a scale is a patch of the
    Deployment, and a deletion of a collection is a list with deletions."""
    await site.gate.cluster.create(config_map("x"))
    maps = "/api/v1/namespaces/default/configmaps"
    await site.gate.let({"verbs": ["deletecollection"], "apiGroups": [""], "resources": ["configmaps"]}, "default")
    assert (await site.ask("alice", "GET", maps))[0] == 403
    assert (await site.ask("alice", "DELETE", f"{maps}/x"))[0] == 403
    assert (await site.ask("alice", "DELETE", maps))[0] == 200
    named = {"verbs": ["create", "list"], "apiGroups": [""], "resources": ["pods"], "resourceNames": ["x"]}
    await site.gate.let(named, "default", "named")
    assert (await site.ask("alice", "GET", f"{PODS}?fieldSelector=metadata.name%3Dx"))[0] == 200
    body = {"metadata": {"name": "y"}, "spec": {"containers": [{"name": "a", "image": "host"}]}}
    assert (await site.ask("alice", "POST", f"{PODS}?fieldSelector=metadata.name%3Dx", body))[0] == 403
    assert (await site.ask("alice", "DELETE", f"{PODS}?fieldSelector=metadata.name%3Dx"))[0] == 403


async def test_a_scheduler_needs_a_role_for_bindings(site: Site) -> None:
    await site.gate.cluster.create(pod("p"))
    bindings, body = "/api/v1/namespaces/default/bindings", {"metadata": {"name": "p"}, "target": {"name": "n"}}
    assert (await site.ask("alice", "POST", bindings, body))[0] == 403
    await site.gate.let({"verbs": ["create"], "apiGroups": [""], "resources": ["bindings"]}, "default")
    assert (await site.ask("alice", "POST", bindings, body))[0] == 201


async def test_a_user_is_told_what_roles_allow(site: Site) -> None:
    assert not await site.may("alice", "get", "pods")
    await site.gate.let(READ_PODS, "default")
    assert await site.may("alice", "get", "pods")
    assert not await site.may("alice", "get", "pods", subresource="exec")
    assert not await site.may("alice", "get", "pods", namespace="")
    assert await site.may(f"root,{ADMINS}", "*", "*", group="*", namespace="")
    url = {"spec": {"nonResourceAttributes": {"verb": "get", "path": "/healthz"}}}
    assert (await site.ask("alice", "POST", MAY_I, url))[1]["status"]["allowed"]
    assert (await site.ask("alice", "POST", MAY_I, {"spec": {}}))[0] == 422


async def test_a_user_is_told_all_that_roles_allow_in_a_namespace(site: Site) -> None:
    await site.gate.let(READ_PODS, "default")
    _, review = await site.ask("alice", "POST", RULES, {"spec": {"namespace": "default"}})
    assert {"apiGroups": [""], "resources": ["pods"], "verbs": ["get", "list", "watch"]} in review["status"][
        "resourceRules"
    ]
    assert any("/healthz" in rule["nonResourceURLs"] for rule in review["status"]["nonResourceRules"])


async def test_a_user_is_told_name_and_groups(site: Site) -> None:
    _, review = await site.ask("alice,devs", "POST", WHO, {})
    assert review["status"]["userInfo"] == {
        "username": "alice",
        "groups": ["devs", "quarterdeck:users", "system:authenticated"],
    }
    account = "system:serviceaccount:team:robot"
    _, review = await site.ask(f"root,{ADMINS}", "POST", WHO, {}, Impersonate_User=account)
    assert review["status"]["userInfo"] == {
        "username": account,
        "groups": ["system:serviceaccounts", "system:serviceaccounts:team", "system:authenticated"],
    }
    assert (await site.ask("alice", "POST", WHO, {}, Impersonate_User="bob"))[0] == 403


async def test_what_others_may_do_is_told_to_who_may_ask(site: Site) -> None:
    await site.gate.let(READ_PODS, "default")
    attributes = {"verb": "get", "resource": "pods", "namespace": "default"}
    spec = {"spec": {"user": "alice", "resourceAttributes": attributes}}
    status, review = await site.ask(f"root,{ADMINS}", "POST", MAY_THEY, spec)
    assert (status, review["status"]["allowed"]) == (201, True)
    status, refused = await site.ask("alice", "POST", MAY_THEY, spec)
    assert (status, refused["reason"]) == (403, "Forbidden")
    local = "/apis/authorization.k8s.io/v1/namespaces/{}/localsubjectaccessreviews"
    assert (await site.ask(f"root,{ADMINS}", "POST", local.format("default"), spec))[0] == 201
    assert (await site.ask(f"root,{ADMINS}", "POST", local.format("other"), spec))[0] == 422


async def test_impersonation_holds_for_every_request(site: Site) -> None:
    await site.gate.cluster.create(pod("p"))
    admin = f"root,{ADMINS}"
    assert (await site.ask(admin, "GET", f"{PODS}/p"))[0] == 200
    assert (await site.ask(admin, "GET", f"{PODS}/p", Impersonate_User="alice"))[0] == 403
    assert (await site.ask(admin, "DELETE", PODS, Impersonate_User="alice"))[0] == 403


async def test_a_token_is_made_and_reviewed(site: Site) -> None:
    admin = f"root,{ADMINS}"
    accounts = "/api/v1/namespaces/default/serviceaccounts"
    assert (await site.ask(admin, "POST", accounts, {"metadata": {"name": "robot"}}))[0] == 201
    assert (await site.ask("alice", "POST", f"{accounts}/robot/token", {}))[0] == 403
    assert (await site.ask(admin, "POST", f"{accounts}/robot/token", {"spec": {"attestations": {"a": []}}}))[0] == 422
    status, made = await site.ask(admin, "POST", f"{accounts}/robot/token", {"spec": {"expirationSeconds": 600}})
    token = made["status"]["token"]
    assert (status, made["kind"], made["status"]["expirationTimestamp"][-1]) == (201, "TokenRequest", "Z")
    review = "/apis/authentication.k8s.io/v1/tokenreviews"
    _, told = await site.ask(admin, "POST", review, {"spec": {"token": token}})
    assert told["status"]["user"]["username"] == "system:serviceaccount:default:robot"
    _, told = await site.ask(admin, "POST", review, {"spec": {"token": "x"}})
    assert told["status"] == {"user": {}, "error": "invalid bearer token"}
    _, me = await site.ask(admin, "POST", WHO, {}, Authorization=f"Bearer {token}")
    assert me["status"]["userInfo"]["username"] == "system:serviceaccount:default:robot"
    site.gate.cluster.api.access.certificates = True
    status, refused = await site.ask(admin, "POST", WHO, {}, Authorization=f"Bearer {token}")
    assert (status, "only over HTTPS" in refused["message"]) == (401, True)


async def test_no_body_is_read_before_its_sender_is_known(site: Site) -> None:
    """Regression: a broken body with an invalid token was answered by 400, so the server read the bodies of unknown
    callers."""
    root = f"root,{ADMINS}"
    await site.ask(root, "POST", "/api/v1/namespaces/default/serviceaccounts", {"metadata": {"name": "robot"}})
    _, made = await site.ask(root, "POST", "/api/v1/namespaces/default/serviceaccounts/robot/token", {"spec": {}})
    forged = made["status"]["token"][:-4] + "AAAA"

    async def endless() -> AsyncIterator[bytes]:
        yield b"{"
        await asyncio.Event().wait()

    for path in (PODS, f"{PODS}/x/eviction", WHO):
        headers = {"Test-User": "alice", "Authorization": f"Bearer {forged}", "Content-Type": "application/json"}
        url = f"http://127.0.0.1:{site.server.port}{path}"
        async with asyncio.timeout(10), site.http.post(url, data=endless(), headers=headers) as answer:
            assert (answer.status, (await answer.json())["reason"]) == (401, "Unauthorized")


async def test_requests_without_a_known_caller_are_counted(site: Site) -> None:
    """Regression: only refused gRPC calls were."""
    labels = {"kind": "nobody", "service": "quarterdeck.v1.Resources"}

    def count() -> float:
        return REGISTRY.get_sample_value("quarterdeck_requests_denied_total", labels) or 0

    before = count()
    site.anonymous = site.gate.cluster.api.access.certificates = True
    assert (await site.ask("", "GET", PODS))[0] == 401
    assert (await site.ask("", "POST", PODS, {}))[0] == 401
    assert count() == before + 2


async def test_a_certificate_that_names_nobody_is_unauthorized(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(site.api, "_authenticate", lambda _request: {"x509_pem_cert": [b"none"]})
    for method, body in (("GET", None), ("POST", {})):
        status, refused = await site.ask("", method, PODS, body)
        assert (status, refused["reason"]) == (401, "Unauthorized")


async def test_discovery_tells_of_reviews(site: Site) -> None:
    _, found = await site.ask("alice", "GET", "/apis/authorization.k8s.io/v1")
    rows = {row["name"]: row["verbs"] for row in found["resources"]}
    assert rows["selfsubjectaccessreviews"] == ["create"]


@pytest.mark.parametrize("path", ["/api", "/api/v1", "/apis/", "/apis/apps", "/apis/apps/v1", "/openapi/v3"])
async def test_discovery_and_schemas_need_credentials_unless_a_role_opens_them(site: Site, path: str) -> None:
    assert (await site.ask("alice", "GET", path))[0] == 200
    site.gate.cluster.api.access.certificates = True
    site.anonymous = True
    status, refused = await site.ask("", "GET", path)
    assert status == 403
    assert refused["message"].startswith('forbidden: User "system:anonymous" cannot get path "/')
    await site.gate.write_directly(binding("system:discovery", subject="system:anonymous"))
    site.gate.cluster.clock.advance(2)
    assert (await site.ask("", "GET", path))[0] == 200


async def test_nobody_has_definitions_read_who_may_not_ask_for_the_kind(site: Site) -> None:
    """Regression: any request for an unknown API group read all CustomResourceDefinitions, whoever sent it."""
    looks: list[str] = []

    async def look() -> None:
        looks.append("")

    site.api.refresh = look
    ships = "/apis/sea.example.com/v1/namespaces/default/ships"
    status, refused = await site.ask("alice", "GET", ships)
    assert status == 403
    assert 'cannot list resource "ships" in API group "sea.example.com"' in refused["message"]
    site.gate.cluster.api.access.certificates = True
    site.anonymous = True
    for path, code in {ships: 401, "/apis/sea.example.com/v1": 403, "/apis/sea.example.com": 403}.items():
        assert (await site.ask("", "GET", path))[0] == code
    assert not looks
    site.anonymous = False
    async with site.http.get(
        f"http://127.0.0.1:{site.server.port}{ships}", headers={"Test-User": f"root,{ADMINS}"}
    ) as answer:
        assert answer.status == 404
    assert len(looks) == 1


@pytest.mark.parametrize(
    ("method", "content_type"), [("PATCH", "application/apply-patch+yaml"), ("PUT", "application/json")]
)
async def test_an_apply_or_update_creates_only_the_objects_that_the_caller_may_create(
    site: Site, method: str, content_type: str
) -> None:
    """Regression: a permission to create with ``resourceNames`` was ignored, although the URL names the object."""

    async def write(name: str) -> int:
        body = {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": name}}
        path = f"/apis/coordination.k8s.io/v1/namespaces/default/leases/{name}?fieldManager=alice"
        return (await site.ask("alice", method, path, body, Content_Type=content_type))[0]

    leases = {"apiGroups": ["coordination.k8s.io"], "resources": ["leases"]}
    await site.gate.let({"verbs": ["patch", "update"], **leases}, "default")
    assert await write("mine") == 403
    await site.gate.let({"verbs": ["create"], "resourceNames": ["mine"], **leases}, "default", "creator")
    assert (await write("mine"), await write("other")) == (201, 403)
    assert await site.gate.cluster.names("leases", namespace="default") == ["mine"]


async def test_impersonating_a_uid_or_an_extra_needs_its_own_permission(site: Site) -> None:
    headers = {"Impersonate-User": "bob", "Impersonate-Uid": "7", "Impersonate-Extra-Example.org%2fTeam-Name": "a"}
    for group, resource, name in (
        ("", "users", "bob"),
        ("authentication.k8s.io", "userextras/example.org/team-name", "a"),
        ("authentication.k8s.io", "uids", "7"),
    ):
        _, refused = await site.ask("alice", "POST", WHO, {}, **headers)
        assert f'cannot impersonate resource "{resource}"' in refused["message"]
        rule = {"verbs": ["impersonate"], "apiGroups": [group], "resources": [resource], "resourceNames": [name]}
        await site.gate.let(rule, "", name)
    user = (await site.ask("alice", "POST", WHO, {}, **headers))[1]["status"]["userInfo"]
    assert (user["username"], user["uid"], user["extra"]) == ("bob", "7", {"example.org/team-name": ["a"]})
    assert (await site.ask("alice", "GET", PODS, Impersonate_Uid="7"))[0] == 400


async def test_every_user_learns_that_an_old_version_of_a_review_is_not_served(site: Site) -> None:
    """Clients try several versions, and continue only after 404."""
    site.api.refresh = lambda: asyncio.sleep(0)
    assert (await site.ask("alice", "POST", WHO.replace("/v1/", "/v1alpha1/"), {}))[0] == 404
