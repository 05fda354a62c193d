"""Secrets in the forms that people write."""

from __future__ import annotations

import pytest

from tests.unit.rest.server_support import Site

SECRETS = "/api/v1/namespaces/default/secrets"
MERGE = "application/merge-patch+json"


async def test_string_data_becomes_data(site: Site) -> None:
    body = {"metadata": {"name": "s"}, "data": {"a": "eA==", "b": "eA=="}, "stringData": {"a": "grün", "c": ""}}
    _, made = await site.ask("POST", SECRETS, body)
    assert (made["data"], made["type"]) == ({"a": "Z3LDvG4=", "b": "eA==", "c": ""}, "Opaque")
    assert "stringData" not in made
    _, changed = await site.ask("PATCH", f"{SECRETS}/s", {"stringData": {"b": "y"}}, MERGE)
    assert changed["data"] == {"a": "Z3LDvG4=", "b": "eQ==", "c": ""}
    config = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "t"}, "stringData": {"b": "y"}}
    for status in (201, 200):
        apply = site.ask("PATCH", f"{SECRETS}/t?fieldManager=me", config, "application/apply-patch+yaml")
        got, applied = await apply
        assert (got, applied["data"]) == (status, {"b": "eQ=="})


async def test_base64_is_stored_in_one_piece(site: Site) -> None:
    """Regression: clients written in Go could not read a Secret whose base64 contained blanks, so `helm list` failed
    for its whole namespace."""
    assert (await site.ask("POST", SECRETS, {"metadata": {"name": "s"}, "data": {"a": "Z3LD vG4="}}))[0] == 400
    status, made = await site.ask("POST", SECRETS, {"metadata": {"name": "s"}, "data": {"a": "Z3LD\nvG4="}})
    assert (status, made["data"]) == (201, {"a": "Z3LDvG4="})
    hook = {"url": "https://127.0.0.1", "caBundle": "Z3LD\nvG4="}
    webhook = {"name": "a.example.com", "clientConfig": hook, "sideEffects": "None", "admissionReviewVersions": ["v1"]}
    path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations"
    status, made = await site.ask("POST", path, {"metadata": {"name": "w"}, "webhooks": [webhook]})
    assert (status, made["webhooks"][0]["clientConfig"]["caBundle"]) == (201, "Z3LDvG4=")


@pytest.mark.parametrize("key", ["", "a b", "..", "a/b", "ä", "a" * 254])
async def test_a_key_is_a_file_name(site: Site, key: str) -> None:
    status, refused = await site.ask("POST", SECRETS, {"metadata": {"name": "s"}, "data": {key: "eA=="}})
    assert status == 422
    assert refused["details"]["causes"][0]["field"].startswith(f"data[{key}"[:100])


@pytest.mark.parametrize(
    ("form", "data", "missing"),
    [
        ("kubernetes.io/tls", {"tls.crt": "eA=="}, ["data[tls.key]"]),
        ("kubernetes.io/ssh-auth", {"ssh-privatekey": ""}, ["data[ssh-privatekey]"]),
        ("kubernetes.io/basic-auth", {}, ["data[username]", "data[password]"]),
        ("kubernetes.io/dockerconfigjson", {}, ["data[.dockerconfigjson]"]),
        ("kubernetes.io/dockerconfigjson", {".dockerconfigjson": "eA=="}, ["data[.dockerconfigjson]"]),
        ("kubernetes.io/dockerconfigjson", {".dockerconfigjson": "e30="}, []),
        ("example.com/any", {}, []),
    ],
)
async def test_a_type_asks_for_keys(site: Site, form: str, data: dict[str, str], missing: list[str]) -> None:
    status, answer = await site.ask("POST", SECRETS, {"metadata": {"name": "s"}, "type": form, "data": data})
    assert status == (422 if missing else 201)
    assert [cause["field"] for cause in answer.get("details", {}).get("causes", [])] == missing


async def test_an_immutable_secret_and_a_type_stay(site: Site) -> None:
    await site.ask("POST", SECRETS, {"metadata": {"name": "s"}, "data": {"a": "eA=="}})
    status, refused = await site.ask("PATCH", f"{SECRETS}/s", {"type": "kubernetes.io/tls"}, MERGE)
    assert (status, "type" in {cause["field"] for cause in refused["details"]["causes"]}) == (422, True)
    assert (await site.ask("PATCH", f"{SECRETS}/s", {"immutable": True}, MERGE))[0] == 200
    for change in ({"immutable": None}, {"data": {"a": "eQ=="}}, {"stringData": {"b": "y"}}):
        assert (await site.ask("PATCH", f"{SECRETS}/s", change, MERGE))[0] == 422
    assert (await site.ask("PATCH", f"{SECRETS}/s", {"metadata": {"labels": {"a": "b"}}}, MERGE))[0] == 200
